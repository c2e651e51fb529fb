"""`init`: start a new mesh, or become the owner of one that is running, and write the mesh file."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from privhelper.addressing import Network
from wesher.common.admission.statements import Statements
from wesher.common.config.new_net import list_free_nets
from wesher.common.config.options import describe_value, parse_overlay_net
from wesher.common.mesh_file.inventory import Inventory, Login, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands.adding import START_TIMEOUT_S, Adding, Choices, inspect_host
from wesher.owner.fleet import census
from wesher.owner.fleet.census import pool_statements
from wesher.owner.local.editor import Edit, Editor
from wesher.owner.local.project import Project, list_logins, parse_hosts, write_logins
from wesher.owner.remote.session import Session, check_name
from wesher.owner.remote.ssh import Host
from wesher.owner.rollout import stepwise
from wesher.owner.rollout.signing import Signing
from wesher.owner.terminal import noting
from wesher.owner.views import firewalls

_PLAIN_HOST_NAME_REGEX: Final = "[A-Za-z0-9._-]{1,64}"

_EXAMPLE: Final = """\
# Until a node has access rules, every other device can reach all of its ports.
# To change that, adapt this example, and run `wesher-owner plan` and `wesher-owner apply`.
#
# ["@admins"]
# members = ["anna", "anna-*"]  # nodes and guests
#
# ["*"]
# allow = ["@admins:22"]
#
# ["db*"]
# allow = ["web*:5432"]
"""


class _Plan(NamedTuple):
    """The mesh that `init` is going to own. Either it has `nodes` already, or a `founder` starts it."""

    net: Network
    owners: Sequence[OwnerEntry]  # perhaps still without the user's own key
    nodes: Mapping[str, Running]
    founder: str = ""
    unsigned: str = ""  # the value of that setting: the Go nodes that may stay


def init(project: Project, words: Sequence[str], net: Network | None, choices: Choices) -> None:
    """Found a mesh on the hosts in `words`, or adopt the one that they run, and write the mesh file. Raises
    CommandError if a host fails or doesn't fit in, or if the user declines."""
    project = replace(project, may_create=True)
    named_hosts = parse_hosts(project.read_trusted().inventory, words)
    # Read the file again, with the named hosts' logins added in memory. Nothing is written yet.
    inventory = project.read_trusted(write_logins(named_hosts)).inventory
    hosts = named_hosts | list_logins(inventory)
    release = choices.read_release(project, inventory)
    if not hosts:
        raise CommandError("name the hosts, as in: wesher-owner init db1 web1")
    file_has_other_net = inventory.net is not None and inventory.net != net
    if net is not None and file_has_other_net:
        raise CommandError(f"{project.path} has the overlay net {inventory.net}; leave out --overlay-net")

    with project.open_session() as session:
        session.log_in(hosts)
        facts = session.each("looking for wesher", _inspect, hosts)
        session.require(hosts, "no node was changed")

        plan = _make_plan(project, session, inventory, facts, named_hosts, wanted_net=net or inventory.net)
        new_hosts = {name: facts[name] for name in facts if name not in plan.nodes}
        if release is None:
            release = choices.find_default_release(new_hosts)

        owners = _add_own_key(project, inventory, plan.owners, plan.net)
        project.edit(_write_mesh(inventory, plan.net, owners, named_hosts))
        file = project.read_trusted()  # as just written

        is_adopting_mesh = bool(plan.nodes)
        if is_adopting_mesh:
            with noting("init did not finish, so the mesh may accept unapproved nodes. Run the same command again."):
                _adopt(project, session, file.inventory, plan.nodes, plan.unsigned, yes=choices.yes)
            firewalls.quote_closed_ports(file, _select_facts(facts, plan.nodes), with_notes=True)
        if new_hosts:
            with noting("init did not finish. Run the same command again."):
                Adding(project, session, file, choices, release).run(new_hosts, plan.founder)

    terminal.show(
        f"You own the mesh of {abbreviate_list(list(hosts))}, in {plan.net}. Keep {project.path} in git.",
        f"Back up {project.key.path}*: without it, you cannot approve or revoke nodes.",
    )
    has_settings_for_adopted_nodes = any(file.select(name) for name in plan.nodes)
    if has_settings_for_adopted_nodes:
        terminal.show("To give the nodes their settings from the file, run: wesher-owner apply")


def _inspect(host: Host) -> Facts | None:
    """Return the host's facts, or None if wesher isn't installed. A node that is in a mesh already keeps its name, so
    this raises HostError if the user has typed another."""
    facts = inspect_host(host)
    if facts and facts.running and _is_in_mesh(facts.running):
        check_name(host, facts)
    return facts


def _is_in_mesh(node: Running) -> bool:
    return node.is_approved or bool(census.list_members(node))


def _select_facts(facts: Mapping[str, Facts | None], names: Collection[str]) -> dict[str, Facts]:
    """Return the facts of those hosts among `names` that have wesher."""
    return {name: host_facts for name, host_facts in facts.items() if host_facts and name in names}


def _make_plan(
    project: Project,
    session: Session,
    inventory: Inventory,
    facts: Mapping[str, Facts | None],
    named_hosts: Collection[str],
    wanted_net: Network | None,
) -> _Plan:
    """Decide whether to adopt a running mesh or to found one, and with which owners and overlay net.

    `facts` cover all hosts, and `named_hosts` are those on the command line. Raises CommandError if the hosts don't fit
    together or don't fit the file, or if the user declines.
    """
    hosts = list(facts)
    running = census.list_running(facts)
    joined = {name: node for name, node in running.items() if _is_in_mesh(node)}

    owners = _collect_owners(project, inventory, running)
    if inventory.owners:
        census.require_current_owners(joined, replace(inventory, owners=owners))
    _refuse_unnamed_newcomers(inventory, running, unnamed_hosts=[name for name in hosts if name not in named_hosts])

    if joined:  # there is a mesh to adopt
        net = _find_common_net(joined, wanted_net)
        unsigned = _check_mesh(session, joined, hosts)
        return _Plan(net, owners, nodes=joined, unsigned=unsigned)

    candidates = list(running) or hosts  # prefer a founder on which wesher already runs
    founder = candidates[0]
    net = wanted_net or _choose_net(session.hosts[founder], facts)
    return _Plan(net, owners, nodes={}, founder=founder)


def _write_mesh(inventory: Inventory, net: Network, owners: Sequence[OwnerEntry], logins: Mapping[str, Login]) -> Edit:
    """Return the edit that writes the overlay net, the owners and the logins. A new file also gets example rules."""

    def edit(editor: Editor) -> None:
        is_new = not editor.text
        if inventory.net is None:
            editor.set_head("overlay-net", str(net))
        editor.set_owners(owners)
        if is_new:
            editor.append(_EXAMPLE)
        write_logins(logins)(editor)

    return edit


def _collect_owners(project: Project, inventory: Inventory, nodes: Mapping[str, Running]) -> list[OwnerEntry]:
    """Return the file's owners, and any others that the nodes have apart from the user. Raises CommandError if a node
    or the file has owners and the user isn't among them, or if the user doesn't trust the others."""
    own_key = project.key.read_public().key if project.key.exists else None
    for name, node in nodes.items():
        _refuse_different_owner(name, node.owners, own_key)
    _refuse_different_owner(project.path, inventory.owner_keys, own_key)

    reporters: dict[OwnerEntry, str] = {}  # for each of the other owners, a node that has them
    for name, node in nodes.items():
        for key in node.owners:
            if key != own_key and key not in inventory.owner_keys:
                reporters[OwnerEntry(key)] = name

    if reporters:
        lines = [f"According to {name}, the mesh has another owner: {owner}" for owner, name in reporters.items()]
        terminal.confirm("Trust these owners to approve and revoke nodes?", *lines, option="", no="nothing was changed")
    return [*inventory.owners, *reporters]


def _refuse_different_owner(name: str, owner_keys: Collection[bytes], own_key: bytes | None) -> None:
    if owner_keys and own_key not in owner_keys:
        raise CommandError(
            f"{name} already has a different owner; have them run `wesher-owner owners add` or, if their key is "
            "lost, see: wesher-owner owners replace --help"
        )


def _refuse_unnamed_newcomers(inventory: Inventory, nodes: Mapping[str, Running], unnamed_hosts: Sequence[str]) -> None:
    """Raise CommandError if one of the `unnamed_hosts` lacks an approval. Those are the hosts that are in the file, but
    not on the command line.

    Suppose that a machine was stolen and revoked, but the user has an old copy of the file, which still has its login.
    The attacker could give the machine a new key, and `init` would approve that key as a new node's.

    The check is skipped if the file's owners have signed nothing yet, because no host can have an approval then.
    """
    if not inventory.net:
        return
    signed = pool_statements(nodes.values(), inventory.owner_keys, inventory.net)
    if not signed:
        return

    approved = {(certificate.name, certificate.public_key) for certificate in Statements(signed).certificates}
    newcomers = [name for name in unnamed_hosts if name not in nodes or (name, nodes[name].public_key) not in approved]
    if newcomers:
        raise CommandError(
            f"the mesh file has a login for {abbreviate_list(newcomers)}, which is not approved, and may have been "
            "revoked; update your copy or, if it should join, name it in this command"
        )


def _add_own_key(
    project: Project, inventory: Inventory, owners: Sequence[OwnerEntry], net: Network
) -> list[OwnerEntry]:
    """Return the `owners` with the user's key among them, and create that key if there is none.

    If the user's key already owns another mesh with this `net`, ask before using it, because an approval would count in
    both meshes. A hostile host could report the other mesh's net on purpose, have the user approve it here, and then
    join the other mesh with that approval.
    """
    if _owns_other_mesh(project, inventory, net):
        terminal.confirm(
            "Use it for these hosts?",
            f"{project.key.path} already owns a mesh with the overlay net {net}.",
            "Say no if these hosts are meant to be a separate mesh, because they would be approved for both.",
            option="",
            no="nothing was changed; for a separate mesh, pass a new path to --key",
        )

    own_entry = project.key.create_if_missing()
    if any(owner.key == own_entry.key for owner in owners):
        return list(owners)
    return [own_entry, *owners]


def _owns_other_mesh(project: Project, inventory: Inventory, net: Network) -> bool:
    """Return whether the user's key owns a mesh with this `net`, and the file's `inventory` isn't that mesh."""
    key = project.key

    def is_owned(mesh: Inventory) -> bool:
        return mesh.net == net and key.exists and key.read_public().key in mesh.owner_keys

    if is_owned(inventory):
        return False
    if key.read_record(net).names:  # it has signed for this net before
        return True
    return any(is_owned(mesh) for mesh in project.trust_file.list_all())


def _find_common_net(nodes: Mapping[str, Running], wanted_net: Network | None) -> Network:
    """Return the nodes' overlay net. Raises CommandError if they disagree, or if there is a different `wanted_net`."""
    nets = [node.net for node in nodes.values()]
    net = wanted_net or nets[0]
    for name, node in nodes.items():
        if node.net != net:
            raise CommandError(f"{name} uses the overlay net {node.net}, and not {net}; nothing was changed")
    return net


def _choose_net(founder: Host, facts: Mapping[str, Facts | None]) -> Network:
    """Return the overlay net for a new mesh: the one that the founder is set up for, or else a free one. Raises
    CommandError if the founder is a stopped member of a mesh, or if no net is free."""
    founder_facts = facts[founder.name]
    if founder_facts is None:  # wesher isn't installed there yet
        return _choose_free_net(facts)

    node = founder_facts.running
    if founder_facts.is_member and node is None:
        fix = founder.login.adapt_commands("sudo wesher leave")
        raise CommandError(f"{founder.name} has been in a mesh; start wesher there, or first run: {fix}")
    if node and node.owners:  # ask the running agent: if it was started by hand, no settings file has its net
        return node.net

    configured_net = dict(founder_facts.settings).get("WESHER_OVERLAY_NET", "")
    with suppress(ValueError):  # the setting is missing or invalid
        return parse_overlay_net(configured_net)
    return _choose_free_net(facts)


def _choose_free_net(facts: Mapping[str, Facts | None]) -> Network:
    """Return a random overlay net that overlaps no network of these hosts."""
    used_nets: list[Network] = []
    for host_facts in facts.values():
        if host_facts is not None:
            used_nets += host_facts.networks

    free_nets = list_free_nets(used_nets)
    if not free_nets:
        raise CommandError("these hosts use all the usual ranges; pass an unused one to --overlay-net")
    return secrets.choice(free_nets)


def _check_mesh(session: Session, nodes: Mapping[str, Running], hosts: Collection[str]) -> str:
    """Raise CommandError unless the nodes are one whole mesh. Return the names of the Go nodes that may stay, as a
    value for `unsigned`."""
    _check_nobody_is_left_out(nodes, hosts)
    is_adopted = all(node.owners and node.unsigned != "all" for node in nodes.values())
    if is_adopted:
        return ""

    if census.find_gap(nodes):  # a node may just be restarting
        gap = stepwise.await_contact(session, nodes, None, START_TIMEOUT_S)
        if gap:
            raise CommandError(f"{gap}; list only nodes of one mesh, and hosts that are in none")
    return ",".join(_confirm_go_nodes(nodes, hosts))


def _confirm_go_nodes(nodes: Mapping[str, Running], hosts: Collection[str]) -> list[str]:
    """Return the names of the mesh's Go nodes. Raises CommandError if one isn't safe to put into `unsigned`, or if the
    user doesn't want to keep them."""
    go_names = set()
    for member in census.chain_members(nodes.values()):
        if member.is_go and member.is_expected and member.name.raw not in hosts:
            go_names.add(member.name)
    names = sorted(go_names)
    if not names:
        return []

    lowercase_hosts = {host.lower() for host in hosts}
    for name in names:
        is_plain_host_name = re.fullmatch(_PLAIN_HOST_NAME_REGEX, name.raw)
        # A Go node called "all" would give us `unsigned=all`, which lets every unapproved node in.
        if not is_plain_host_name or name.raw == "all":
            raise CommandError(f"the Go node {name} needs a plain host name other than 'all'; rename it")
        if name.raw.lower() in lowercase_hosts:
            raise CommandError(f"the Go node {name} could impersonate a node, because names ignore case; rename it")

    terminal.confirm(
        "Keep them in the mesh?",
        f"These nodes run the Go wesher and cannot be approved: {', '.join(map(str, names))}",
        "As long as they remain, anyone with the cluster key can impersonate them, and read and disrupt gossip.",
        option="",
        no="nothing was changed; replace the Go nodes",
    )
    return [name.raw for name in names]


def _check_nobody_is_left_out(nodes: Mapping[str, Running], hosts: Collection[str]) -> None:
    """Raise CommandError if a member that needs an approval isn't among the `hosts`, and so would be locked out."""
    left_out = set()
    for member in census.chain_members(nodes.values()):
        needs_approval = member.is_expected and not member.is_go and member.signer is None
        if needs_approval and member.name.raw not in hosts:
            left_out.add(member.name)

    if left_out:
        raise CommandError(
            f"the mesh also includes {abbreviate_list(sorted(left_out))}; list every node, writing local for this "
            "computer, or if one no longer exists, run this on another: sudo wesher forget NAME"
        )


def _adopt(
    project: Project, session: Session, inventory: Inventory, nodes: Mapping[str, Running], unsigned: str, *, yes: bool
) -> None:
    """Give a running mesh its owners, approve its nodes, and then shut out all others but the `unsigned` names.

    The steps keep the tunnels up. A node that has an owner rejects unapproved peers, so each node gets `unsigned=all`
    along with its owners, and keeps it until all are approved. A repeated run doesn't reopen a node that has an owner.
    """
    arguments = [f"owner={describe_value(inventory.owner_keys)}", "unsigned=all"]
    ownerless = [name for name, node in nodes.items() if not node.owners]
    stepwise.change_each(session, "setting the owner", dict.fromkeys(ownerless, arguments))

    nodes = stepwise.survey_all(session, nodes)
    signing = Signing.open(project.key, inventory, nodes)
    for name, node in nodes.items():
        signing.approve_in_place(name, node)
    signing.deliver(session, signing.sign(yes=yes))
    stepwise.require_contact(session, nodes, inventory.owner_keys)
    _shut_out_unapproved(session, inventory, stepwise.survey_all(session, nodes), unsigned)


def _shut_out_unapproved(session: Session, inventory: Inventory, nodes: Mapping[str, Running], unsigned: str) -> None:
    """Replace `unsigned=all` with the `unsigned` names on the nodes that still have it, and check the result."""
    _check_nobody_is_left_out(nodes, session.hosts)
    still_open = {name: [f"unsigned={unsigned}"] for name, node in nodes.items() if node.unsigned == "all"}
    if still_open:
        stepwise.change_each(session, "blocking unapproved nodes", still_open)
        stepwise.require_contact(session, nodes, inventory.owner_keys)
        nodes = stepwise.survey_all(session, nodes)
    stepwise.check_closed(nodes)
