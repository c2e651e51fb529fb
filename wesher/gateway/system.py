"""Turn the kernel's forwarding on and off, in step with wesher's nftables table.

If forwarding is off, nothing on this host has needed it yet, and simply turning it on would let every neighbour use the
host as a router. So we *close* the interfaces that exist at that moment: the table drops packets that other hosts ask
us to forward through them. Interfaces that container engines and virtual machines create later stay open, unless one
has a default route, which makes it an uplink. On a Kubernetes node nothing is closed, because such nodes may forward
each other's packets between any interfaces.

The kernel forgets all this at a reboot. Until then, a file in /run lists the closed interfaces.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Collection
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Address, Network
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.output.messages import UserError
from wesher.gateway import interlock, state
from wesher.gateway.exits import Exits, find_translated, read_other_addresses, read_uplinks
from wesher.gateway.rules import Forwarding, Table, build_expiry_test, build_table, get_family
from wesher.gateway.tables import Tables, list_active_chains, run_nft

VERSIONS: Final = (4, 6)

_CONF: Final = "/proc/sys/net/ipv{}/conf"
_KUBELET: Final = "/var/lib/kubelet"
_RANCHER: Final = "/etc/rancher"
"""Exists on k3s and RKE2 nodes. Other Kubernetes distributions have their users turn forwarding on themselves."""


class _Record(NamedTuple):
    """What the file in /run says about the last run, for one IP version."""

    has_table: bool  # a table has been loaded since boot, and wesher hasn't removed it
    closed_interfaces: set[str]


def apply_forwarding(forwarding: Forwarding, exits: Exits, tables: Tables) -> bool:
    """Bring the sysctls and the rules in line with `forwarding`. Raises UserError if they can't be changed.

    Return True if forwarding was left on for other programs, although wesher no longer needs it for that IP version.
    """
    is_left_on_for_others = False
    for version in VERSIONS:
        try:
            last_run = _read_record(version)
            if not forwarding.select(version).is_empty():
                _enable(version, forwarding, exits, tables, last_run.closed_interfaces)
            elif last_run.has_table:
                is_left_on_for_others |= _disable_or_leave_on(version, forwarding, tables, last_run.closed_interfaces)
        except ValueError as error:
            raise UserError(f"the forwarding rules cannot be updated: {error}") from None

    # Another program may delete our table. The interlock is a routing rule that then cuts the IPv4 guests off.
    _update_interlock([guest.address for guest in forwarding.select(4).guests])
    return is_left_on_for_others


def _update_interlock(guests: Collection[Address]) -> None:
    """Add or remove the *interlock*, a routing rule that cuts the guests off whenever wesher's table is missing.

    It is added once there are guests and their link is up. It then stays until the link is gone, even without guests.
    Raises UserError if the kernel refuses.
    """
    if GUESTS_INTERFACE not in _list_interfaces(4):
        interlock.release()
        return
    if not guests:
        return

    for setting, value in interlock.SYSCTLS.items():
        if not _read_sysctl(4, GUESTS_INTERFACE, setting):  # any value but 0 will do
            _write_sysctl(4, GUESTS_INTERFACE, setting, value)
    try:
        interlock.engage(guests)
    except OSError as error:
        # The link may be just coming or going. If it doesn't exist, `if_nametoindex` fails without an errno.
        is_link_changing = error.errno in (None, errno.ENODEV, errno.ENETDOWN)
        if not is_link_changing:
            raise UserError(f"the guests' routing rule cannot be added: {error.strerror}") from None


def _enable(version: int, forwarding: Forwarding, exits: Exits, tables: Tables, already_closed: set[str]) -> None:
    """Load the rules, record the closed interfaces, and only then turn forwarding on, so nothing passes unfiltered.

    The rules keep other hosts from using this one as a router through a *closed* interface (see the module's
    docstring). `already_closed` are the interfaces that an earlier run has closed.
    """
    is_off = not is_forwarding(version)
    closed_interfaces = _choose_interfaces_to_close(version, already_closed, is_forwarding_off=is_off)

    tables.load(version, _build_table_for_host(version, forwarding, exits, closed_interfaces))
    _write_record(version, closed_interfaces)
    if is_off:
        _set_forwarding(version, 1)


def _choose_interfaces_to_close(version: int, already_closed: set[str], *, is_forwarding_off: bool) -> set[str]:
    """Return the interfaces through which other hosts must not use this one as a router."""
    if os.path.exists(_RANCHER):  # a Kubernetes node may forward between any interfaces
        return set()
    if already_closed:
        # Keep the earlier list even if `sysctl --system` has turned forwarding off again. A fresh list would include
        # the interfaces of containers that have started since, which must keep working.
        return already_closed | read_uplinks(version)
    if is_forwarding_off:
        return {name for name in _list_interfaces(version) if not _read_sysctl(version, name, "forwarding")}
    return set()  # the host forwards already, and may rely on that


def _build_table_for_host(version: int, forwarding: Forwarding, exits: Exits, closed_interfaces: set[str]) -> Table:
    """Return the table, with the addresses that this host has now."""
    exit_interfaces = {}
    for subnet, links in exits.items():
        exit_interfaces[subnet] = {link.interface for link in links}

    own_addresses: set[Address] = set()
    if forwarding.guests:
        tunnels = [overlay.interface for overlay in forwarding.guest_overlays]
        own_addresses = read_other_addresses(tunnels)

    translated = find_translated(forwarding.select(version).guests)
    return build_table(version, forwarding, closed_interfaces, exit_interfaces, own_addresses, translated)


def _disable_or_leave_on(version: int, forwarding: Forwarding, tables: Tables, closed_interfaces: set[str]) -> bool:
    """Undo `_enable` and return False, or leave forwarding on for other programs and return True.

    `closed_interfaces` are those on which `_enable` has blocked forwarding for other hosts.
    """
    interfaces = _list_interfaces(version)
    # `_enable` only starts closing interfaces when it finds forwarding off.
    was_turned_on_by_wesher = bool(closed_interfaces)
    if was_turned_on_by_wesher:
        known_interfaces = closed_interfaces | forwarding.list_interfaces()
        new_interfaces = interfaces - known_interfaces
        if new_interfaces:
            # A container engine may have created them, and rely on forwarding. Keep the old interfaces closed.
            tables.load(version, build_table(version, forwarding, closed_interfaces, exits={}))
            return True
        _set_forwarding(version, 0)

    if GUESTS_INTERFACE in interfaces:  # keep a table, because without one, guests would reach all of this host
        tables.load(version, build_table(version, forwarding, closed_interfaces=(), exits={}))
        _write_record(version, closed_interfaces=())
    else:
        tables.remove(version)
        state.remove(_get_state_path(version))
    return False


def read_closed_interfaces() -> dict[int, set[str]]:
    """Return the interfaces through which other hosts must not use this one as a router, by IP version."""
    return {version: _read_record(version).closed_interfaces for version in VERSIONS}


def has_tables() -> bool:
    """Return whether an earlier run has left a table to maintain or remove."""
    return any(_read_record(version).has_table for version in VERSIONS)


def is_forwarding(version: int, interface: str = "all") -> bool:
    """Return whether this host forwards packets of this IP version. An interface that doesn't exist yet will start with
    the default."""
    if not os.path.exists(f"{_CONF.format(version)}/{interface}"):
        interface = "default"
    return _read_sysctl(version, interface, "forwarding") != 0


def is_kubernetes_node() -> bool:
    return os.path.exists(_RANCHER) or os.path.exists(_KUBELET)


def has_rule_for(network: Network) -> bool:
    """Return whether the rules in force let other nodes reach the subnet through this host. Raises UserError if nft
    fails."""
    family = get_family(network.version)
    masqueraded_sets = re.findall(rf"ct original {family} daddr (.*?) masquerade", list_active_chains(), re.DOTALL)
    elements = re.findall(r"[\w.:/-]+", " ".join(masqueraded_sets))
    return any(_covers(element, network) for element in elements)


def _covers(element: str, network: Network) -> bool:
    """Return whether a set element covers the whole network. nft merges adjacent ones, as in `10.42.0.0/15` or
    `10.42.0.0-10.44.255.255`."""
    first, _, last = element.partition("-")
    lowest = ip_network(first)[0]
    if int(network[0]) < int(lowest):
        return False
    highest = ip_network(last or first)[-1]
    return int(network[-1]) <= int(highest)


def can_expire_guests() -> bool:
    """Return whether nft and the kernel can compare the time. The kernel checks the rule, but doesn't keep it."""
    try:
        run_nft("--check", "-f", "-", commands=build_expiry_test())
    except UserError:
        return False
    return True


def _set_forwarding(version: int, value: int) -> None:
    """Turn forwarding on (1) or off (0). Before turning it on for IPv6, raise accept_ra from 1 to 2, or the host would
    ignore the router advertisements from which it may get its address (ip-sysctl.rst)."""
    if version == 6 and value:
        for name in os.listdir(_CONF.format(6)):
            if _read_sysctl(6, name, "accept_ra") == 1:
                _write_sysctl(6, name, "accept_ra", 2)
    _write_sysctl(version, "all", "forwarding", value)


def _list_interfaces(version: int) -> set[str]:
    return set(os.listdir(_CONF.format(version))) - {"all", "default", "lo"}


def _read_sysctl(version: int, interface: str, setting: str) -> int:
    """Return a setting of an interface, or 0 if the interface has disappeared in the meantime."""
    try:
        with open(f"{_CONF.format(version)}/{interface}/{setting}", encoding="ascii") as file:
            return int(file.read())
    except FileNotFoundError:
        return 0


def _write_sysctl(version: int, interface: str, setting: str, value: int) -> None:
    try:
        with open(f"{_CONF.format(version)}/{interface}/{setting}", "w", encoding="ascii") as file:
            file.write(str(value))
    except OSError as error:
        raise UserError(
            f"forwarding cannot be turned on from here ({error.strerror}); run on the host itself: "
            f"sudo sysctl -w net.ipv{version}.conf.{interface}.{setting}={value}"
        ) from None


def _get_state_path(version: int) -> str:
    return f"{GATEWAY_DIR}/{get_family(version)}"


def _read_record(version: int) -> _Record:
    text = state.read(_get_state_path(version))
    if text is None:
        return _Record(has_table=False, closed_interfaces=set())
    return _Record(has_table=True, closed_interfaces=set(text.split()))


def _write_record(version: int, closed_interfaces: Collection[str]) -> None:
    """Record that a table is loaded, and which interfaces it closes."""
    if _read_record(version) != _Record(has_table=True, closed_interfaces=set(closed_interfaces)):
        state.write(_get_state_path(version), " ".join(sorted(closed_interfaces)))
