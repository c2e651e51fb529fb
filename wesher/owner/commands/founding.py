"""`init`: start a new mesh, or become the owner of one that is running, and write the mesh file.

A new mesh starts on one host, the *founder*, and the other hosts join it. To *adopt* a running mesh is to make the user
its owner, and to approve its nodes.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from privhelper.bounds import Network
from wesher.common.admission.statements import Statements
from wesher.common.config.new_net import list_free_nets
from wesher.common.mesh_file.inventory import Inventory, Login, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import pool_statements
from wesher.owner.invocation import word_for_colleague
from wesher.owner.local.editor import Edit, Editor
from wesher.owner.local.project import Project, list_logins, parse_hosts, write_logins
from wesher.owner.remote.session import check_name
from wesher.owner.remote.ssh import Host
from wesher.owner.rollout.adoption import adopt, check_adoptable
from wesher.owner.rollout.enrolment import Choices, Enrolment
from wesher.owner.survey.hosts import inspect_host
from wesher.owner.survey.requirements import require_current_owners
from wesher.owner.terminal import noting
from wesher.owner.views import firewalls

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


def init(project: Project, words: Sequence[str], net: Network | None, choices: Choices) -> None:
    """Found a mesh on the hosts in `words`, or adopt the one that they run, and write the mesh file. Raises
    CommandError if a host fails or doesn't fit in, or if the user declines."""
    project = replace(project, may_create=True)  # a missing file then reads as an empty one
    named_hosts = parse_hosts(project.read_trusted().inventory, words)
    inventory = project.read_trusted(edit=write_logins(named_hosts)).inventory  # the edit is only made in memory
    hosts = named_hosts | list_logins(inventory)
    release = choices.read_release(project, inventory)
    if not hosts:
        raise CommandError("name the hosts, as in: wesher-owner init db1 web1")
    if net and inventory.net and net != inventory.net:
        raise CommandError(f"{project.path} has the overlay net {inventory.net}; leave out --overlay-net")
    net = net or inventory.net

    with project.open_session() as session:
        session.log_in(hosts)
        facts = session.each("looking for wesher", _inspect, hosts)
        session.require(hosts, "no node was changed")
        running = census.list_running(facts)
        mesh_nodes = {name: node for name, node in running.items() if _is_in_mesh(node)}
        new_hosts = {name: facts[name] for name in hosts if name not in mesh_nodes}

        # Decide on the owners. An old copy of the file must not bring back a former owner or a revoked node.
        owners = _collect_owners(project, inventory, running)
        if inventory.owners:  # each of them must still be an owner of every node that has owners
            require_current_owners(mesh_nodes, replace(inventory, owners=owners))
        _refuse_unnamed_newcomers(inventory, running, unnamed_hosts=[name for name in hosts if name not in named_hosts])

        # Decide on the overlay net. A running mesh keeps the one that it has.
        founder = ""
        go_names = []  # the members that run the Go wesher, which can't be approved
        if mesh_nodes:
            net = _find_common_net(mesh_nodes, net)
            go_names = check_adoptable(session, mesh_nodes, hosts)
        else:
            founder = next(iter(running or hosts))  # prefer a host on which wesher already runs
            net = net or _find_prepared_net(session.hosts[founder], facts[founder]) or _choose_free_net(facts)
        release = release or choices.find_default_release(new_hosts)  # to install on the hosts that lack wesher

        owners = _add_own_key(project, inventory, owners, net)
        project.edit(_make_initial_edit(inventory, net, owners, named_hosts))
        file = project.read_trusted()  # as just written

        # Only now do the hosts change: adopt those that are in the mesh, and then have the others join.
        if mesh_nodes:
            with noting("init did not finish, so the mesh may accept unapproved nodes. Run the same command again."):
                adopted = adopt(session, project.key, file.inventory, mesh_nodes, go_names, yes=choices.yes)
            choices.inviter.remember_address(project.key, adopted)  # the value of --at, for later tokens
            mesh_facts = {name: node_facts for name, node_facts in facts.items() if node_facts and name in mesh_nodes}
            # Warn where a host's own firewall closes a port that the file's rules open.
            firewalls.quote_closed_ports(file, mesh_facts, with_notes=True)
        if new_hosts:
            with noting("init did not finish. Run the same command again."):
                Enrolment(project, session, file, new_hosts, choices, release, founder).run()

    terminal.show(
        f"You own the mesh of {abbreviate_list(list(hosts))}, in {net}. Keep {project.path} in git.",
        f"Back up {project.key.path}*: without it, you cannot approve or revoke nodes.",
    )
    if any(file.select(name) for name in mesh_nodes):  # the file has settings for an adopted node
        terminal.show("To give the nodes their settings from the file, run: wesher-owner apply")


def _inspect(host: Host) -> Facts | None:
    """Return the host's facts, or None if wesher isn't installed.

    `init` doesn't rename a node that is in a mesh already, so this raises HostError if the user has typed another name
    for it.
    """
    facts = inspect_host(host)
    if facts and facts.running and _is_in_mesh(facts.running):
        check_name(host, facts)
    return facts


def _is_in_mesh(node: Running) -> bool:
    """Return whether a node is approved or has company, as opposed to running alone or waiting for approval."""
    return node.is_approved or bool(census.list_members(node))


def _collect_owners(project: Project, inventory: Inventory, nodes: Mapping[str, Running]) -> list[OwnerEntry]:
    """Return the owners that the mesh is to have, apart from a key that the user has yet to add: those in the file, and
    any others that the nodes report, which the user has to confirm.

    Raises CommandError if a node or the file has owners and the user isn't among them, or if the user declines.
    """
    own_key = project.key.read_public().key if project.key.exists else None
    owners_by_holder = {name: node.owners for name, node in nodes.items()}
    owners_by_holder[project.path] = inventory.owner_keys
    for holder, owner_keys in owners_by_holder.items():
        if owner_keys and own_key not in owner_keys:
            raise CommandError(
                f"{holder} already has a different owner; have them run `{word_for_colleague('owners add')}` or, if "
                "their key is lost, see: wesher-owner owners replace --help"
            )

    reporters: dict[OwnerEntry, str] = {}  # for each of the other owners, a node that has them
    for name, node in nodes.items():
        for key in node.owners:
            if key != own_key and key not in inventory.owner_keys:
                reporters[OwnerEntry(key)] = name

    if reporters:
        lines = [f"According to {name}, the mesh has another owner: {owner}" for owner, name in reporters.items()]
        # `option=""` means that no option, not even --yes, can answer this. `no` is the error if the user declines.
        terminal.confirm("Trust these owners to approve and revoke nodes?", *lines, option="", no="nothing was changed")
    return [*inventory.owners, *reporters]


def _refuse_unnamed_newcomers(inventory: Inventory, nodes: Mapping[str, Running], unnamed_hosts: Sequence[str]) -> None:
    """Check that the hosts which are in the file, but not on the command line, are approved. Raises CommandError for
    one that isn't.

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


def _find_common_net(nodes: Mapping[str, Running], wanted_net: Network | None) -> Network:
    """Return the nodes' overlay net. Raises CommandError if they disagree, or if there is a different `wanted_net`."""
    nets = [node.net for node in nodes.values()]
    net = wanted_net or nets[0]
    for name, node in nodes.items():
        if node.net != net:
            raise CommandError(f"{name} uses the overlay net {node.net}, and not {net}; nothing was changed")
    return net


def _find_prepared_net(founder: Host, facts: Facts | None) -> Network | None:
    """Return the overlay net that somebody has already chosen on the founder, or None if we are free to choose one.

    That is the agent's net if it runs with owners, and otherwise any `overlay-net` in the saved settings. Raises
    CommandError if the founder has been in a mesh and wesher isn't running there.
    """
    if facts is None:  # wesher isn't installed there yet
        return None
    node = facts.running
    if facts.is_member and node is None:
        fix = founder.login.adapt_commands("sudo wesher leave")
        raise CommandError(f"{founder.name} has been in a mesh; start wesher there, or first run: {fix}")
    if node and node.owners:  # ask the running agent: if it was started by hand, no settings file has its net
        return node.net

    settings = facts.saved_settings
    return settings.overlay_net if settings.get_explicit("overlay-net") else None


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
            option="",  # no option, not even --yes, can answer this
            no="nothing was changed; for a separate mesh, pass a new path to --key",  # the error if they decline
        )

    own_entry = project.key.create_if_missing()
    if any(owner.key == own_entry.key for owner in owners):
        return list(owners)
    return [own_entry, *owners]


def _owns_other_mesh(project: Project, inventory: Inventory, net: Network) -> bool:
    """Return whether the user's key owns a mesh with this `net`, and the file's `inventory` isn't that mesh.

    An approval is only tied to the owner's key and the net, so it would then count in both meshes.
    """
    key = project.key

    def is_owned(mesh: Inventory) -> bool:
        return mesh.net == net and key.exists and key.read_public().key in mesh.owner_keys

    if is_owned(inventory):
        return False
    if key.read_record(net).names:  # it has signed for this net before
        return True
    return any(is_owned(mesh) for mesh in project.trust_file.list_all())


def _make_initial_edit(
    inventory: Inventory, net: Network, owners: Sequence[OwnerEntry], logins: Mapping[str, Login]
) -> Edit:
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
