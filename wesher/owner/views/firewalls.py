"""Warn if a host's own firewall closes what the mesh file opens, or if joining would cost the user a login."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping

from privhelper.options import AccessRule
from wesher.common.access.policy import allows_all, parse_rules
from wesher.common.access.rules import is_wide_open
from wesher.common.config.settings import Settings
from wesher.common.findings import Severity
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.this_node import find_local_name, has_own_hosts_line
from wesher.owner.remote.ssh import Host


def quote_closed_ports(file: MeshFile, facts: Mapping[str, Facts], *, with_notes: bool = False) -> None:
    """Warn where a node's own firewall closes what the file's rules and assertions open. The findings that are mere
    notes are only included `with_notes`."""
    for name, node_facts in facts.items():
        if node_facts.ingress is None:
            continue

        settings = _predict_settings(file, name, node_facts)
        findings = node_facts.ingress.judge(
            settings.parse_if_valid("allow") or (),
            has_owner=bool(settings.get_explicit("owner")),
            is_gateway=bool(settings.get_explicit("routes")),
            asserted=file.select_required(name),
            is_in_force=not _runs_wide_open(node_facts),
        )
        warnings = [
            f"warning: {finding.text}" for finding in findings if with_notes or finding.severity is not Severity.NOTE
        ]
        terminal.quote(name, warnings)


def _runs_wide_open(facts: Facts) -> bool:
    """Return whether wesher is running on the node, and filters nothing there."""
    return facts.running is not None and is_wide_open(parse_rules(facts.running.allow))


def confirm_lost_logins(
    file: MeshFile, hosts: Mapping[str, Host], facts: Mapping[str, Facts], new: Collection[str]
) -> None:
    """Raise CommandError unless the user accepts each login that the `new` nodes would break.

    A login starts at its *source*, which is this computer or the last jump host. Once the source and the host are both
    nodes, the source may resolve the host's name to its overlay address. ssh then arrives through the tunnel, where the
    host's access rules or its firewall may drop it.
    """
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

        source_settings = _predict_settings(file, source, facts.get(source))
        if _will_resolve_into_mesh(host, source_settings):
            host_settings = _predict_settings(file, name, node_facts)
            warnings += _explain_lost_login(host, source, node_facts, host_settings)
        else:  # this login stays outside the tunnels and keeps working, so there is nothing to confirm
            _warn_of_closed_ssh_port(host, node_facts)

    if warnings:
        error_if_declined = "no host has joined; fix that, or give its address for the login, as in NAME=USER@ADDRESS"
        terminal.confirm("Go on anyway?", warnings=warnings, no=error_if_declined)


def _predict_settings(file: MeshFile, name: str, facts: Facts | None) -> Settings:
    """Return the settings that a node will have once the file is applied. Those that were set by hand stay, unless the
    file overrides them."""
    set_by_hand: dict[str, str] = {}
    if facts:
        set_by_hand = {variable: value for variable, value in facts.settings if variable not in facts.from_file}
    return Settings(set_by_hand | file.select(name))


def _find_local_node(hosts: Mapping[str, Host]) -> str:
    """Return the name that this computer has, or would have, as a node."""
    for name, host in hosts.items():
        if host.login.is_local:
            return name
    return find_local_name()


def _find_jump_node(host: Host, hosts: Mapping[str, Host]) -> str:
    """Return the node that is the last jump host, and so resolves the name, or ""."""
    # This strips all earlier hops, the user and the port.
    last_hop = re.sub(r".*[,@]|:\d+$", "", host.configuration.get("proxyjump", ""))
    for name, other in hosts.items():
        if last_hop in (name, other.login.host):
            return name
    return ""


def _will_resolve_into_mesh(host: Host, resolver: Settings) -> bool:
    """Return whether the name that ssh uses will point into the mesh, because a node with the settings `resolver`
    writes it into its hosts file."""
    ssh_name = host.configuration.get("hostname", "").lower()
    suffix = resolver.get_text("hosts-suffix")
    mesh_name = host.name
    if suffix and "." not in host.name:
        mesh_name += f".{suffix}"

    if ssh_name != mesh_name.lower():
        return False
    if host.proxy:  # the jump host resolves the name, so this computer's hosts file has no say
        return True
    return not has_own_hosts_line(ssh_name)


def _get_ssh_port(host: Host) -> int:
    return int(host.configuration.get("port", 22))


def _explain_lost_login(host: Host, source: str, facts: Facts, settings: Settings) -> Iterator[str]:
    """Yield each reason why a login from the node `source` would fail once it comes through the mesh."""
    port = _get_ssh_port(host)
    rules = settings.parse_if_valid("allow") or ()
    loss = f"`ssh {host.login.destination}` will stop working, because that name will point into the mesh, and"

    ssh_access = AccessRule("", ports=((port, port),))
    if not allows_all(rules, source, ssh_access):
        yield f"{loss} the access rules of {host.name} lack {source}:{port}; add that to them first"

    if facts.ingress:
        for firewall in facts.ingress.list_dropping(port):
            fix = facts.ingress.explain_opening(firewall, rules, port)
            cause = f"the firewall of {host.name} ({firewall.name}) closes port {port} to other nodes"
            yield f"{loss} {cause}. On that host, {fix}"


def _warn_of_closed_ssh_port(host: Host, facts: Facts) -> None:
    """Warn if the host's firewall would drop a login through the mesh, although the present one doesn't go that way."""
    if not facts.ingress:
        return
    port = _get_ssh_port(host)
    if facts.ingress.list_dropping(port) and not host.login.is_local:
        terminal.warn(
            f"the firewall of {host.name} closes port {port} to other nodes, so you will not be able to log in by its "
            f"name in the mesh; `ssh {host.login.destination}` is not affected"
        )
