"""Find out what a node would lose under a new name, on the other nodes and in the mesh file."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.grants import FromNode
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import (
    CheckRename,
    Losses,
    Running,
)
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import Host


def check_rename(session: Session, file: MeshFile, old: str, new: str, other_nodes: Mapping[str, Running]) -> list[str]:
    """Return notes on what the `new` name means for the settings of the node `old`, and on the access that it loses.

    Raises CommandError if the rename would cut off an open connection, or may cut off one of our own logins.
    """
    request = CheckRename(old=Name(old), new=Name(new))
    # Each of the other nodes says what its rules allow the old name, but not the new one.
    losses_by_node = session.each("checking its rules", lambda host: host.ask(request, Losses), other_nodes)
    for name, loss in losses_by_node.items():
        terminal.quote(name, loss.texts)

    cutting_nodes = [name for name, loss in losses_by_node.items() if loss.cuts_connection]
    if cutting_nodes:
        raise CommandError(
            "nothing was changed, because that would cut off connections that may include your logins; first allow "
            f"{new} on {abbreviate_list(cutting_nodes)}, in the mesh file, and apply it"
        )

    # We couldn't check the rules of a node that hasn't answered. If our login there comes from the node that is
    # renamed, those rules may shut it out under its new name.
    failed_nodes = [name for name in session.hosts if name != old and name not in losses_by_node]
    has_rules = file.has_rules or any(node.allow for node in other_nodes.values())
    for name in failed_nodes:
        if has_rules and _is_source_of_login(session.hosts[old], to=session.hosts[name]):
            raise CommandError(
                f"nothing was changed, because the access rules of {name} may lock out {new}, and cannot be checked; "
                "try again once you can log in there, or set its ssh to false in the mesh file"
            )

    notes = [*_describe_section_changes(file, old, new), *_describe_losses(other_nodes, old, new)]
    # Also name the nodes that weren't checked. A member counts if it is in the mesh, or may come back by itself.
    members_without_login = census.list_others(other_nodes.values(), known=session.hosts)
    unchecked = failed_nodes + [str(member.name) for member in members_without_login if member.is_expected]
    if unchecked:
        notes.append(f"Could not ask {abbreviate_list(unchecked)} whether a rule allows {old} but not {new}.")
    return notes


def _is_source_of_login(host: Host, *, to: Host) -> bool:
    """Return whether our ssh connection to the host `to` comes from `host`, because `host` is this computer or a jump
    host on the way. The access rules of `to` then judge the connection by the name of `host`."""
    proxy_words = re.split(r"[^\w.-]+", to.proxy)
    return host.login.is_local or host.name in proxy_words or host.login.host in proxy_words


def _describe_section_changes(file: MeshFile, old: str, new: str) -> Iterator[str]:
    """Yield a note for each section of the file that matches only one of the two names."""
    for section in file.sections:
        if section.title == old:  # its own section is renamed with it
            continue
        matches_old = matches(section.patterns, old)
        if matches_old != matches(section.patterns, new):
            verb = "stops" if matches_old else "starts"
            yield f'The section ["{section.title}"] {verb} applying to it, at the next apply.'


def _describe_losses(other_nodes: Mapping[str, Running], old: str, new: str) -> Iterator[str]:
    """Yield a note for each port that the other nodes' rules open to the old name but not to the new one. A last note
    lists the nodes that only trust the old name as a gateway."""
    nodes_losing_gateway = []
    for name, node in other_nodes.items():
        policy = Policy.of(Settings().with_values({"allow": node.allow, "accept-routes": node.accept_routes}))
        for target in policy.list_targets(FromNode(old)):
            if not policy.allows(FromNode(new), target):
                yield f"{new} loses {target} on {name}."

        # Each subnet in accept-routes is represented by its first address.
        addresses = [route.network.network_address for route in policy.accepted]
        if any(policy.accepts(address, via=old) and not policy.accepts(address, via=new) for address in addresses):
            nodes_losing_gateway.append(name)

    if nodes_losing_gateway:
        yield f"{new} is no gateway for {abbreviate_list(nodes_losing_gateway)}, whose accept-routes name {old}."
