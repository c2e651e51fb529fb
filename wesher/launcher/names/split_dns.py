"""Read and change which servers systemd-resolved asks for which domains, for --split-dns.

Domains and servers are properties of an interface, a *link*. systemd-resolved sends a query through all the links that
have the longest domain that matches, and through no other. It remembers them across its own restarts, and forgets them
along with the link. The helper can't reach D-Bus, so other units do this, as root (domain_handover.py).

Domains are spelled as for resolvectl: `~office.example` only routes queries, whereas without the `~` it is also a
search domain, which completes short names.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

from privhelper.bounds import Address
from privhelper.routing import ALIAS
from wesher.common.config.names import PLACEHOLDER_PREFIX, SplitDomain
from wesher.common.config.settings import Settings
from wesher.common.host.files import read_text
from wesher.common.host.programs import run_program
from wesher.common.output.messages import UserError
from wesher.common.service.instance import Instance
from wesher.warden.rules import covers

GLOBAL: Final = 0
"""In place of a link's index, for the settings in resolved.conf."""

_SERVICE: Final = "org.freedesktop.resolve1"
_MANAGER_PATH: Final = "/org/freedesktop/resolve1"
_UNIT_PATH: Final = "/org/freedesktop/systemd1/unit/systemd_2dresolved_2eservice"
_PROPERTIES: Final = "org.freedesktop.DBus.Properties"


def has_resolved() -> bool:
    """Return whether systemd-resolved is running or starting. Asking it would start it, and so can't tell."""
    from wesher.common.service.dbus import call_systemd  # noqa: PLC0415 - most nodes don't need jeepney

    with suppress(OSError):
        _, state = call_systemd(_UNIT_PATH, _PROPERTIES, "Get", "org.freedesktop.systemd1.Unit", "ActiveState")
        return state in ("active", "activating", "reloading", "refreshing")
    return False


def select_tunnelled(settings: Settings) -> list[SplitDomain]:
    """Return the domains with those of their resolvers that this host reaches through a tunnel, if there are any.

    A host that is inside the resolvers' subnet is left to the DNS servers that its own network gives it.
    """
    accepted = settings.list_subnets("accept-routes")
    direct = settings.direct_subnets

    domains = []
    for domain, resolvers in settings.split_dns:
        tunnelled = tuple(address for address in resolvers if covers(accepted, address) and not covers(direct, address))
        if tunnelled:
            domains.append(SplitDomain(domain, tunnelled))
    return domains


def select_unrouted(settings: Settings) -> list[SplitDomain]:
    """Return the domains to whose resolvers this host has no route, and for which it so asks its usual servers."""
    subnets = [*settings.list_subnets("accept-routes"), *settings.direct_subnets]
    return [split for split in settings.split_dns if not any(covers(subnets, address) for address in split.resolvers)]


def get_name(domain: str) -> str:
    """Return the `office.example` of `~Office.example`."""
    return domain.removeprefix("~").lower()


def name_placeholder(instance: Instance) -> tuple[str, str]:
    """Return the names of both ends of the instance's placeholder. They have no room for the instance's name."""
    stem = f"{PLACEHOLDER_PREFIX}{zlib.crc32(instance.name.encode()) & 0xFFFF:04x}"
    return f"{stem}a", f"{stem}b"


def is_mesh_link(link: str) -> bool:
    """Return whether `link` is the interface of any mesh on this host, or its placeholder."""
    with suppress(OSError):
        return link.startswith(PLACEHOLDER_PREFIX) or read_text(f"/sys/class/net/{link}/ifalias").strip() == ALIAS
    return False


def read_domains() -> dict[int, list[str]]:
    """Return the domains of each link that has any, by its index. Raises UserError."""
    domains: dict[int, list[str]] = {}
    for index, name, only_routes in _read_property("Domains"):
        domains.setdefault(index, []).append(f"~{name}" if only_routes else name)
    return domains


def read_servers() -> dict[int, list[Address]]:
    """Return the DNS servers of each link that has any, by its index. Raises UserError."""
    servers: dict[int, list[Address]] = {}
    for index, _, packed in _read_property("DNS"):
        servers.setdefault(index, []).append(ip_address(packed))
    return servers


def asks_plainly(index: int) -> bool:
    """Return whether the link gets only the queries for its domains, without DNSSEC or DNS over TLS. Raises UserError.

    A link inherits those two from resolved.conf. An office's router offers neither, and the tunnel protects the query.
    """
    link = _call_resolved(f"{_MANAGER_PATH}/link/_3{index}", "GetAll", f"{_SERVICE}.Link")  # _3 escapes a first digit
    return [link[name][1] for name in ("DefaultRoute", "DNSSEC", "DNSOverTLS")] == [False, "no", "no"]


def assign_domains(link: str, domains: Sequence[str], resolvers: Sequence[Address]) -> None:
    """Have the queries for `domains`, and no others, sent through `link` to `resolvers`. Raises UserError."""
    for setting in ("default-route", "dnssec", "dnsovertls"):
        _run_resolvectl(setting, link, "no")
    set_domains(link, domains)
    _run_resolvectl("dns", link, *map(str, resolvers))


def set_domains(link: str, domains: Sequence[str]) -> None:
    """Replace the domains of `link`. If systemd-networkd manages it, they override its own until `revert_link`. Raises
    UserError."""
    _run_resolvectl("domain", link, *(domains or [""]))


def revert_link(link: str) -> None:
    """Undo everything that resolvectl has set for `link`. Raises UserError."""
    _run_resolvectl("revert", link)


def _read_property(name: str) -> Any:
    _, value = _call_resolved(_MANAGER_PATH, "Get", f"{_SERVICE}.Manager", name)
    return value


def _call_resolved(path: str, method: str, *arguments: str) -> Any:
    from wesher.common.service.dbus import call_service  # noqa: PLC0415

    try:
        return call_service(_SERVICE, path, _PROPERTIES, method, *arguments)
    except OSError as error:
        raise UserError(f"cannot ask systemd-resolved over D-Bus: {error.strerror or error}") from None


def _run_resolvectl(*arguments: str) -> None:
    """Raises UserError if resolvectl fails."""
    try:
        result = run_program("resolvectl", "--", *arguments)
    except OSError as error:
        raise UserError(f"cannot run resolvectl: {error.strerror}") from None
    if result.returncode != 0:
        raise UserError(f"systemd-resolved refuses the setting split-dns: {result.stderr.strip()}")
