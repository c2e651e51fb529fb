"""Values that the daemon would start with, but that can't do what the administrator meant.

The daemon has to tolerate them, because the Go wesher does and because an upgrade must not stop a node that already has
one. So `wesher set` refuses them, and only in the settings that it is asked to change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from wesher.common.config.options import NOBODY
from wesher.common.config.start_options import StartOptions
from wesher.warden.rules import HostsVerdict, judge_host_name

NAME_PATTERN: Final = re.compile(r"[\w.*-]+", re.ASCII)
_BROADCAST: Final = IPv4Address("255.255.255.255")


def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(text)
    except ValueError:
        return None


def _check_node_name(options: StartOptions) -> Iterator[str]:
    """Yield a mistake unless the name is a host name, or an address, as a Go node with --ip-as-name was called."""
    name = options.node_name or ""
    if judge_host_name(name) is not HostsVerdict.ACCEPTED and _parse_address(name) is None:
        yield f"other nodes would not accept '{name}' as a host name; use letters, digits and dashes, as in web-1"


def _check_hosts_suffix(options: StartOptions) -> Iterator[str]:
    if judge_host_name(f"node.{options.hosts_suffix}") is not HostsVerdict.ACCEPTED:
        yield f"no name in '{options.hosts_suffix}' may go into the hosts file; use a domain such as mesh.example"


def _check_contacts(options: StartOptions) -> Iterator[str]:
    if not options.join:
        yield "the list is empty; write join= for the default"
    for host, _ in options.join:
        if not _is_host(host):
            yield f"'{host}' is not the name or address of a host; use HOST or HOST:PORT"


def _is_host(text: str) -> bool:
    """Return whether `text` is a host name, or an address that a single host can have."""
    address = _parse_address(text)
    if address is None:
        return judge_host_name(text.removesuffix(".")) in (HostsVerdict.ACCEPTED, HostsVerdict.RESERVED)
    return not address.is_unspecified and not _is_group_address(address)


def _is_group_address(address: IPv4Address | IPv6Address | None) -> bool:
    return address is not None and (address.is_multicast or address == _BROADCAST)


def _check_bind_addr(options: StartOptions) -> Iterator[str]:
    if _is_group_address(options.bind_addr):
        yield f"no host has the address {options.bind_addr}; use one of this host's addresses"


def _check_metrics(options: StartOptions) -> Iterator[str]:
    if options.metrics is not None and _is_group_address(options.metrics.ip):
        yield f"no host has the address {options.metrics.ip}; use overlay or one of this host's addresses"


def _check_bind_iface(options: StartOptions) -> Iterator[str]:
    if re.search(r"[,*]", options.bind_iface or ""):
        yield "gossip binds either one interface or all of them; name one, or write bind-iface= for all"


def _check_unsigned(options: StartOptions) -> Iterator[str]:
    if "all" in options.unsigned:
        yield "all cannot be combined with names; use one or the other"
    if any("*" in name for name in options.unsigned):
        yield "wildcards don't work here; list the full name of each node"


def _check_access_rules(options: StartOptions) -> Iterator[str]:
    for names in dict.fromkeys(rule.pattern for rule in options.allow if rule != NOBODY):
        for pattern in names.split("+"):
            if re.fullmatch(r"[0-9.]+/[0-9]+", pattern):
                yield f"'{pattern}' is not the name of a node; rules admit devices by name, and not by address"
            if not NAME_PATTERN.fullmatch(pattern):
                yield f"'{pattern}' is not the name of a node; use NAME or NAME:PORT, as in web*:80+443"


_CHECKS: Final[Mapping[str, Callable[[StartOptions], Iterator[str]]]] = {
    "node-name": _check_node_name,
    "hosts-suffix": _check_hosts_suffix,
    "join": _check_contacts,
    "bind-addr": _check_bind_addr,
    "bind-iface": _check_bind_iface,
    "metrics": _check_metrics,
    "unsigned": _check_unsigned,
    "allow": _check_access_rules,
}


def refuse_mistakes(options: StartOptions, names: Collection[str]) -> None:
    """Raise ValueError if one of the settings `names`, which must have a value, can't work as it is in `options`."""
    for name, check in _CHECKS.items():
        if name not in names:
            continue
        mistake = next(check(options), None)
        if mistake is not None:
            raise ValueError(f"{name}: {mistake}")
