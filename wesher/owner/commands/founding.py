"""`init`: start a new mesh, or become the owner of one that is running, and write the mesh file."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Network
from wesher.common.admission.statements import Statements
from wesher.common.config.options import describe_value, parse_overlay_net
from wesher.common.mesh_file.inventory import Inventory, OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census, firewalls, stepwise
from wesher.owner.commands.adding import START_TIMEOUT_S, Adding, Choices, inspect_host
from wesher.owner.commands.signing import Signing, pool_statements
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins, parse_hosts, write_logins
from wesher.owner.remote.session import Session, check_name
from wesher.owner.remote.ssh import Host
from wesher.owner.terminal import noting

_NETS: Final = [ip_network(f"10.{number}.0.0/16") for number in range(65, 88)]
"""For a new mesh. Clouds, k3s, Podman and Kubernetes start with ranges below or above these."""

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
    """Found a mesh on the hosts, or adopt the one that they run. Raises CommandError."""
    project = replace(project, may_create=True)
    listed = project.read_trusted().inventory
    typed = parse_hosts(listed, words)
    inventory = project.read_trusted(write_logins(typed)).inventory
    hosts, release = typed | list_logins(inventory), choices.read_release(project, inventory)
    if not hosts:
        raise CommandError("name the hosts, as in: wesher-owner init db1 web1")
    if net is not None and inventory.net not in (None, net):
        raise CommandError(f"{project.path} has the overlay net {inventory.net}; leave out --overlay-net")
    with project.open_session() as session:
        session.log_in(hosts)
        found = session.each("looking for wesher", _inspect, hosts)
        session.require(hosts, "no node was changed")
        running = census.list_running({name: facts for name, facts in found.items() if facts})
        nodes = {name: node for name, node in running.items() if _is_in_mesh(node)}
        owners = _find_other_owners(project, inventory, running)
        census.require_current_owners(nodes, replace(inventory, owners=owners) if inventory.owners else inventory)
        _refuse_unnamed_newcomers(inventory, running, [name for name in hosts if name not in typed])
        founder = "" if nodes else next(iter(running or hosts))
        if nodes:
            net = _find_common_net(nodes, net or inventory.net)
            unsigned = _check_mesh(session, nodes, hosts)
        else:
            net, unsigned = net or inventory.net or _choose_net(session.hosts[founder], found), ""
        new = {name: facts for name, facts in found.items() if name not in nodes}
        release = release or choices.find_default_release(new)
        owners = _add_own_key(project, inventory, owners, net)

        def write_mesh(editor: Editor) -> None:
            is_new = not editor.text
            if inventory.net is None:
                editor.set_head("overlay-net", str(net))
            editor.set_owners(owners)
            if is_new:
                editor.append(_EXAMPLE)
            write_logins(typed)(editor)

        project.edit(write_mesh)
        file = project.read_trusted()
        if nodes:
            with noting("init did not finish, so the mesh may accept unapproved nodes. Run the same command again."):
                _adopt(project, session, file.inventory, nodes, unsigned, yes=choices.yes)
            firewalls.quote_closed_ports(file, {name: one for name in nodes if (one := found[name])}, with_notes=True)
        if new:
            with noting("init did not finish. Run the same command again."):
                Adding(project, session, file, choices, release).run(new, founder)
    terminal.show(
        f"You own the mesh of {abbreviate_list([*hosts])}, in {net}. Keep {project.path} in git.",
        f"Back up {project.key.path}*: without it, you cannot approve or revoke nodes.",
    )
    if any(file.select(name) for name in nodes):
        terminal.show("To give the nodes their settings from the file, run: wesher-owner apply")


def _inspect(host: Host) -> Facts | None:
    """A node that is in a mesh already keeps its name, so the user must have typed that."""
    facts = inspect_host(host)
    return check_name(host, facts) if facts and facts.running and _is_in_mesh(facts.running) else facts


def _is_in_mesh(node: Running) -> bool:
    return node.is_approved or bool(census.list_members(node))


def _find_other_owners(project: Project, inventory: Inventory, nodes: Mapping[str, Running]) -> list[OwnerEntry]:
    """Return the file's owners, and any others that the nodes have, if the user agrees."""
    own = project.key.read_public().key if project.key.exists else None
    for name, owners in (*((name, node.owners) for name, node in nodes.items()), (project.path, inventory.owner_keys)):
        if owners and own not in owners:
            raise CommandError(
                f"{name} already has a different owner; have them run `wesher-owner owners add` or, if their key is "
                "lost, see: wesher-owner owners replace --help"
            )
    known = (own, *inventory.owner_keys)
    others = {OwnerEntry(key): name for name, node in nodes.items() for key in node.owners if key not in known}
    if others:
        lines = (f"According to {name}, the mesh has another owner: {owner}" for owner, name in others.items())
        terminal.confirm("Trust these owners to approve and revoke nodes?", *lines, option="", no="nothing was changed")
    return [*inventory.owners, *others]


def _refuse_unnamed_newcomers(inventory: Inventory, nodes: Mapping[str, Running], unnamed: Sequence[str]) -> None:
    """An old copy of the file still has the login of a stolen machine, whose thief can give it a new key."""
    signed = pool_statements(nodes.values(), inventory.owner_keys, inventory.net) if inventory.net else []
    approved = {(one.name, one.public_key) for one in Statements(signed).certificates}
    new = [name for name in unnamed if name not in nodes or (name, nodes[name].public_key) not in approved]
    if signed and new:
        raise CommandError(
            f"the mesh file has a login for {abbreviate_list(new)}, which is not approved, and may have been revoked; "
            "update your copy or, if it should join, name it in this command"
        )


def _add_own_key(
    project: Project, inventory: Inventory, owners: Sequence[OwnerEntry], net: Network
) -> list[OwnerEntry]:
    """A host may have chosen the `net`, and claim to be in the owner's other mesh to get approved for that (F-194)."""
    key = project.key

    def is_owned(mesh: Inventory) -> bool:
        return mesh.net == net and key.exists and key.read_public().key in mesh.owner_keys

    if not is_owned(inventory) and (key.read_record(net).names or any(map(is_owned, project.trust_file.list_all()))):
        terminal.confirm(
            "Use it for these hosts?",
            f"{key.path} already owns a mesh with the overlay net {net}.",
            "Say no if these hosts are meant to be a separate mesh, because they would be approved for both.",
            option="",
            no="nothing was changed; for a separate mesh, pass a new path to --key",
        )
    own = key.create_if_missing()
    return [*owners] if any(one.key == own.key for one in owners) else [own, *owners]


def _find_common_net(nodes: Mapping[str, Running], wanted: Network | None) -> Network:
    net = wanted or next(iter(nodes.values())).net
    if other := next((name for name, node in nodes.items() if node.net != net), None):
        raise CommandError(f"{other} uses the overlay net {nodes[other].net}, and not {net}; nothing was changed")
    return net


def _choose_net(founder: Host, found: Mapping[str, Facts | None]) -> Network:
    """A net of its own also keeps the signatures of this mesh from being valid in another."""
    facts = found[founder.name]
    if facts is not None and facts.is_member and facts.running is None:
        fix = founder.login.adapt_commands("sudo wesher leave")
        raise CommandError(f"{founder.name} has been in a mesh; start wesher there, or first run: {fix}")
    if facts and facts.running and facts.running.owners:  # if it was started by hand, no file has its net
        return facts.running.net
    with suppress(ValueError):
        return parse_overlay_net(dict(facts.settings if facts else ()).get("WESHER_OVERLAY_NET", ""))
    used = [net for one in found.values() if one for net in one.networks if net.version == 4]
    if not (free := [net for net in _NETS if not any(map(net.overlaps, used))]):
        raise CommandError("these hosts use all the usual ranges; pass an unused one to --overlay-net")
    return secrets.choice(free)


def _check_mesh(session: Session, nodes: Mapping[str, Running], hosts: Collection[str]) -> str:
    """Raise CommandError unless the nodes are one whole mesh. Return the names of the Go nodes that may stay."""
    _check_nobody_is_left_out(nodes, hosts)
    if all(node.owners and node.unsigned != "all" for node in nodes.values()):
        return ""
    if gap := census.find_gap(nodes) and stepwise.await_contact(session, nodes, None, START_TIMEOUT_S):
        raise CommandError(f"{gap}; list only nodes of one mesh, and hosts that are in none")
    members = (one for node in nodes.values() for one in node.members if one.is_go and one.is_expected)
    names = sorted({one.name for one in members if one.name.raw not in hosts})
    for name in names:
        if not re.fullmatch("[A-Za-z0-9._-]{1,64}", name.raw) or name.raw == "all":  # which means every node (F-117)
            raise CommandError(f"the Go node {name} needs a plain host name other than 'all'; rename it")
        if name.raw.lower() in map(str.lower, hosts):
            raise CommandError(f"the Go node {name} could impersonate a node, because names ignore case; rename it")
    if names:
        terminal.confirm(
            "Keep them in the mesh?",
            f"These nodes run the Go wesher and cannot be approved: {', '.join(map(str, names))}",
            "As long as they remain, anyone with the cluster key can impersonate them, and read and disrupt gossip.",
            option="",
            no="nothing was changed; replace the Go nodes",
        )
    return ",".join(name.raw for name in names)


def _check_nobody_is_left_out(nodes: Mapping[str, Running], hosts: Collection[str]) -> None:
    members = (one for node in nodes.values() for one in node.members if one.is_expected and not one.is_go)
    if missing := sorted({one.name for one in members if one.signer is None and one.name.raw not in hosts}):
        raise CommandError(
            f"the mesh also includes {abbreviate_list(missing)}; list every node, writing local for this computer, or "
            "if one no longer exists, run this on another: sudo wesher forget NAME"
        )


def _adopt(
    project: Project, session: Session, inventory: Inventory, nodes: Mapping[str, Running], unsigned: str, *, yes: bool
) -> None:
    """Nodes without certificates only talk to each other while they accept unsigned nodes, as they did without an
    owner. So that setting is removed last, and a repeated run never restores it."""
    words = f"owner={describe_value(inventory.owner_keys)}", "unsigned=all"
    stepwise.change_each(session, "setting the owner", {name: words for name, node in nodes.items() if not node.owners})
    nodes = stepwise.survey_all(session, nodes)
    signing = Signing.open(project.key, inventory, nodes)
    for name, node in nodes.items():
        signing.approve_in_place(name, node)
    signing.deliver(session, signing.sign(yes=yes))
    stepwise.require_contact(session, nodes, inventory.owner_keys)
    nodes = stepwise.survey_all(session, nodes)
    _check_nobody_is_left_out(nodes, session.hosts)
    if still_open := {name: [f"unsigned={unsigned}"] for name, node in nodes.items() if node.unsigned == "all"}:
        stepwise.change_each(session, "blocking unapproved nodes", still_open)
        stepwise.require_contact(session, nodes, inventory.owner_keys)
        nodes = stepwise.survey_all(session, nodes)
    stepwise.check_closed(nodes)
