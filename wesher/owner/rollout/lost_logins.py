"""Ask before new nodes join if that would cost the user a login, because a host's name then points into the mesh.

Each node writes the other nodes' names and overlay addresses into its hosts file. If ssh runs on a node and connects
to such a name, it goes through the tunnel. The host's access rules then apply, and so do its own firewalls, which its
facts describe as `ingress`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping

from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import FromNode, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.local.this_node import find_local_name, has_own_hosts_line
from wesher.owner.remote.ssh import Host


def confirm_lost_logins(
    file: MeshFile, hosts: Mapping[str, Host], facts: Mapping[str, Facts], new: Collection[str]
) -> None:
    """Raise CommandError unless the user accepts each login that the `new` nodes would break.

    A login starts at its *source*, which is this computer or the last jump host. Once the source and the host are both
    nodes, the source may resolve the host's name to its overlay address. ssh then arrives through the tunnel, where the
    host's access rules or its firewall may drop it.

    `facts` are those of the `hosts`, both the nodes that are in the mesh and the `new` ones.
    """
    # Collect the names of all nodes, as they will be once the new ones have joined.
    members = census.chain_members(census.list_running(facts).values())
    mesh_names = {member.name.raw for member in members if member.is_live}
    mesh_names.update(facts)
    local_name = _find_local_node(hosts)

    warnings: list[str] = []
    for name, node_facts in facts.items():
        host = hosts[name]
        source = _find_jump_node(host, hosts) if host.proxy else local_name
        is_between_nodes = source in mesh_names and source != name
        has_new_end = source in new or name in new
        is_affected = is_between_nodes and has_new_end
        if not is_affected:
            continue

        source_settings = predict_settings(file, facts[source]) if source in facts else file.select(source)
        if _will_resolve_into_mesh(host, source_settings):
            host_settings = predict_settings(file, node_facts)
            warnings += _explain_lost_login(host, source, node_facts, host_settings)
        else:  # this login stays outside the tunnels and keeps working, so there is nothing to confirm
            _warn_of_closed_ssh_port(host, node_facts)

    if warnings:
        error_if_declined = "no host has joined; fix that, or give its address for the login, as in NAME=USER@ADDRESS"
        terminal.confirm("Go on anyway?", warnings=warnings, no=error_if_declined)


def _find_local_node(hosts: Mapping[str, Host]) -> str:
    """Return the name that this computer has, or would have, as a node."""
    for name, host in hosts.items():
        if host.login.is_local:
            return name
    return find_local_name()


def _find_jump_node(host: Host, hosts: Mapping[str, Host]) -> str:
    """Return the node that is the last jump host on the way to `host`, and so resolves its name. Return "" if that jump
    host is no node."""
    # This strips all earlier hops, the user and the port.
    last_hop = re.sub(r".*[,@]|:\d+$", "", host.configuration.get("proxyjump", ""))
    for name, other in hosts.items():
        if last_hop in (name, other.login.host):
            return name
    return ""


def _will_resolve_into_mesh(host: Host, source_settings: Settings) -> bool:
    """Return whether the name by which ssh connects to `host` will resolve to the host's overlay address.

    The name is resolved on the login's source, which is this computer or the last jump host. That is a node with the
    `source_settings`, and they determine the name under which it writes the host into its hosts file.
    """
    ssh_name = host.configuration.get("hostname", "").lower()
    suffix = source_settings.get_text("hosts-suffix")
    mesh_name = host.name
    if suffix and "." not in host.name:
        mesh_name += f".{suffix}"

    if ssh_name != mesh_name.lower():
        return False
    if host.proxy:  # the jump host resolves the name, so this computer's hosts file has no say
        return True
    return not has_own_hosts_line(ssh_name)  # wesher writes no line for a name that the user has put there


def _get_ssh_port(host: Host) -> int:
    return int(host.configuration.get("port", 22))


def _explain_lost_login(host: Host, source: str, facts: Facts, settings: Settings) -> Iterator[str]:
    """Yield each reason why a login from the node `source` would fail once it comes through the mesh."""
    port = _get_ssh_port(host)
    policy = Policy.of(settings)
    loss = f"`ssh {host.login.destination}` will stop working, because that name will point into the mesh, and"

    if not policy.allows(FromNode(source), Target.at(port)):
        yield f"{loss} the access rules of {host.name} lack {source}:{port}; add that to them first"

    if facts.ingress:
        for firewall in facts.ingress.list_dropping(port):
            fix = facts.ingress.explain_opening(firewall, policy, port)
            cause = f"the firewall of {host.name} ({firewall.name}) closes port {port} to other nodes"
            yield f"{loss} {cause}. On that host, {fix}"


def _warn_of_closed_ssh_port(host: Host, facts: Facts) -> None:
    """Warn if the host's firewall closes its ssh port to other nodes. This is for a host whose login stays outside the
    mesh and keeps working, so only logging in by its name in the mesh would fail."""
    if not facts.ingress:
        return
    port = _get_ssh_port(host)
    if facts.ingress.list_dropping(port) and not host.login.is_local:
        terminal.warn(
            f"the firewall of {host.name} closes port {port} to other nodes, so you will not be able to log in by its "
            f"name in the mesh; `ssh {host.login.destination}` is not affected"
        )
