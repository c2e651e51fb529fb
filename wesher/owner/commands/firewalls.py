"""Warn if a host's own firewall closes what the mesh file opens, or if joining would cost the user a login."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping

from privhelper.options import AccessRule
from wesher.common.access.ingress import Severity
from wesher.common.access.policy import allows_all, parse_rules
from wesher.common.access.rules import is_wide_open
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.common.service.instance import Settings
from wesher.owner import terminal
from wesher.owner.local.this_node import find_local_name, has_own_hosts_line
from wesher.owner.remote.ssh import Host


def quote_closed_ports(file: MeshFile, facts: Mapping[str, Facts], *, with_notes: bool = False) -> None:
    """Judge each node's firewall by the rules and assertions that the file has for it."""
    for name, own in facts.items():
        settings, asserted = _predict_settings(file, name, own), file.select_required(name)
        rules, is_gateway = settings.parse_if_valid("allow") or (), bool(settings.get_explicit("routes"))
        if own.ingress is not None:
            has_owner = bool(settings.get_explicit("owner"))
            is_in_force = own.running is None or not is_wide_open(parse_rules(own.running.allow))
            found = own.ingress.judge(
                rules, has_owner=has_owner, is_gateway=is_gateway, asserted=asserted, is_in_force=is_in_force
            )
            terminal.quote(
                name, (f"warning: {text}" for level, text in found if with_notes or level is not Severity.NOTE)
            )


def confirm_lost_logins(
    file: MeshFile, hosts: Mapping[str, Host], facts: Mapping[str, Facts], new: Collection[str]
) -> None:
    """Raise CommandError unless the user accepts each login that the `new` nodes would break.

    Once both ends are in the mesh, a node's name resolves to its overlay address, so ssh arrives from another address
    and on another interface than the ones that the firewall knows.
    """
    members = {one.name.raw for own in facts.values() if own.running for one in own.running.members if one.is_live}
    here = next((name for name, host in hosts.items() if host.login.is_local), None) or find_local_name()
    warnings: list[str] = []
    for name, own in facts.items():
        host = hosts[name]
        source = _find_jump_node(host, hosts) if host.proxy else here
        if source not in (*members, *facts) or source == name or not {source, name} & {*new}:
            continue
        if _is_redirected(host, _predict_settings(file, source, facts.get(source))):
            warnings += _explain_lost_login(host, source, own, _predict_settings(file, name, own))
        elif (
            own.ingress
            and own.ingress.list_dropping(port := int(host.configuration.get("port", 22)))
            and not host.login.is_local
        ):
            terminal.warn(
                f"the firewall of {name} closes port {port} to other nodes, so you will not be able to log in by its "
                f"name in the mesh; `ssh {host.login.destination}` is not affected"
            )
    if warnings:
        no = "no host has joined; fix that, or give its address for the login, as in NAME=USER@ADDRESS"
        terminal.confirm("Go on anyway?", warnings=warnings, no=no)


def _predict_settings(file: MeshFile, name: str, facts: Facts | None) -> Settings:
    kept = {variable: value for variable, value in facts.settings if variable not in facts.from_file} if facts else {}
    return Settings(kept | file.select(name))


def _find_jump_node(host: Host, hosts: Mapping[str, Host]) -> str:
    """Return the node that is the last jump host, and so resolves the name, or ""."""
    last = re.sub(r".*[,@]|:\d+$", "", host.configuration.get("proxyjump", ""))
    return next((name for name, other in hosts.items() if last in (name, other.login.host)), "")


def _is_redirected(host: Host, resolver: Settings) -> bool:
    """Return whether a node with the settings `resolver` writes the name that ssh uses into its hosts file."""
    used, suffix = host.configuration.get("hostname", "").lower(), resolver.get_text("hosts-suffix")
    written = f"{host.name}.{suffix}" if suffix and "." not in host.name else host.name
    return used == written.lower() and (bool(host.proxy) or not has_own_hosts_line(used))


def _explain_lost_login(host: Host, source: str, facts: Facts, settings: Settings) -> Iterator[str]:
    port, rules = int(host.configuration.get("port", 22)), settings.parse_if_valid("allow") or ()
    loss = f"`ssh {host.login.destination}` will stop working, because that name will point into the mesh, and"
    if not allows_all(rules, source, AccessRule("", ((port, port),))):
        yield f"{loss} the access rules of {host.name} lack {source}:{port}; add that to them first"
    if ingress := facts.ingress:
        for firewall in ingress.list_dropping(port):
            fix = ingress.explain_opening(firewall, rules, port)
            cause = f"the firewall of {host.name} ({firewall.name}) closes port {port} to other nodes"
            yield f"{loss} {cause}. On that host, {fix}"
