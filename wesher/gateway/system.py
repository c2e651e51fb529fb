"""Turn the kernel's forwarding on and off, in step with wesher's nftables table.

If forwarding is off, nothing on this host has needed it yet, and simply turning it on would let every neighbour use the
host as a router. So we *close* the interfaces that exist at that moment: the table drops packets that other hosts ask
us to forward through them. Interfaces that container engines and virtual machines create later stay open, unless one
has a default route, which makes it an uplink. An interface that was forwarding by a setting of its own is never closed.
Nor is any on a Kubernetes node, because such nodes may forward each other's packets between any interfaces.

The kernel forgets all this at a reboot. Until then, a file in /run lists the closed interfaces.
"""

from __future__ import annotations

import errno
import os
import re
import socket
from collections.abc import Collection
from contextlib import closing
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from privhelper.netlink import Netlink, connect
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.output.messages import UserError
from wesher.gateway import interlock, state
from wesher.gateway.kernel_routes import OutInterfaces, find_translated, read_other_addresses, read_uplinks
from wesher.gateway.rules import Forwarding, Table, build_table, get_family
from wesher.gateway.tables import Tables, list_active_chains
from wesher.warden.dumps import read_links

VERSIONS: Final = (4, 6)

_CONF: Final = "/proc/sys/net/ipv{}/conf"
_OWN_SWITCH: Final = {4: "forwarding", 6: "force_forwarding"}
"""The sysctl that makes a single interface forward. IPv6 has had one since Linux 6.17."""

_KUBELET: Final = "/var/lib/kubelet"
_RANCHER: Final = "/etc/rancher"
"""Exists on k3s and RKE2 nodes. Other Kubernetes distributions have their users turn forwarding on themselves."""


class _Record(NamedTuple):
    """What the file in /run says about the last run, for one IP version."""

    has_table: bool  # a table has been loaded since boot, and wesher hasn't removed it
    closed_interfaces: set[str]
    open_interfaces: set[str]  # those that were forwarding by their own setting


_NOTHING_CLOSED: Final = _Record(has_table=True, closed_interfaces=set(), open_interfaces=set())


def apply_forwarding(forwarding: Forwarding, out_interfaces: OutInterfaces, tables: Tables) -> bool:
    """Bring the sysctls and the rules in line with `forwarding`. Raises UserError if they can't be changed.

    Return True if forwarding was left on for other programs, although wesher no longer needs it for that IP version.
    """
    is_left_on_for_others = False
    for version in VERSIONS:
        try:
            last_run = _read_record(version)
            if not forwarding.select(version).is_empty():
                _enable(version, forwarding, out_interfaces, tables, last_run)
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


def _enable(
    version: int, forwarding: Forwarding, out_interfaces: OutInterfaces, tables: Tables, last_run: _Record
) -> None:
    """Load the rules, record the closed interfaces, and only then turn forwarding on, so nothing passes unfiltered.

    The rules keep other hosts from using this one as a router through a *closed* interface (see the module's
    docstring).
    """
    is_off = not is_forwarding(version)
    record = _sort_interfaces(version, last_run, is_forwarding_off=is_off)

    tables.load(version, _build_table_for_host(version, forwarding, out_interfaces, record.closed_interfaces))
    _write_record(version, record)
    if is_off:
        _set_forwarding(version, 1)


def _sort_interfaces(version: int, last_run: _Record, *, is_forwarding_off: bool) -> _Record:
    """Decide through which interfaces other hosts must not use this one as a router."""
    if os.path.exists(_RANCHER):  # a Kubernetes node may forward between any interfaces
        return _NOTHING_CLOSED
    if last_run.closed_interfaces:
        # Keep the earlier list even if `sysctl --system` has turned forwarding off again. A fresh list would include
        # the interfaces of containers that have started since, which must keep working.
        uplinks = read_uplinks(version) - last_run.open_interfaces
        return last_run._replace(closed_interfaces=last_run.closed_interfaces | uplinks)
    if not is_forwarding_off:  # the host forwards already, and may rely on that
        return _NOTHING_CLOSED

    interfaces = _list_interfaces(version)
    open_interfaces = {name for name in interfaces if _read_sysctl(version, name, _OWN_SWITCH[version])}
    return _Record(has_table=True, closed_interfaces=interfaces - open_interfaces, open_interfaces=open_interfaces)


def select_bridges(interfaces: Collection[str]) -> set[str]:
    """Return those of the `interfaces` that are bridges, or are gone and may come back as one. Proxmox creates a bridge
    of the same name each time that it starts a virtual machine."""
    if not interfaces:
        return set()
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        return set(interfaces) - {link.name for link in read_links(routing) if link.kind != "bridge"}


def _build_table_for_host(
    version: int, forwarding: Forwarding, out_interfaces: OutInterfaces, closed_interfaces: set[str]
) -> Table:
    """Return the table, with the addresses that this host has now."""
    out_interface_names = {}
    for subnet, links in out_interfaces.items():
        out_interface_names[subnet] = {link.name for link in links}

    own_addresses: set[Address] = set()
    if forwarding.guests:
        tunnels = [overlay.interface for overlay in forwarding.guest_overlays]
        own_addresses = read_other_addresses(tunnels)

    translated = find_translated(forwarding.select(version).guests)
    bridges = select_bridges(closed_interfaces)
    return build_table(version, forwarding, closed_interfaces, out_interface_names, own_addresses, translated, bridges)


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
            bridges = select_bridges(closed_interfaces)
            tables.load(
                version, build_table(version, forwarding, closed_interfaces, out_interfaces={}, bridges=bridges)
            )
            return True
        _set_forwarding(version, 0)

    if GUESTS_INTERFACE in interfaces:  # keep a table, because without one, guests would reach all of this host
        tables.load(version, build_table(version, forwarding, closed_interfaces=(), out_interfaces={}))
        _write_record(version, _NOTHING_CLOSED)
    else:
        tables.remove(version)
        state.remove(_get_state_path(version))
        state.remove(_get_state_path(version, "open-"))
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


def _set_forwarding(version: int, value: int) -> None:
    """Turn forwarding on (1) or off (0), and undo what else the kernel changes along with it (ip-sysctl.rst).

    For IPv4, that is whether it accepts ICMP redirects. For IPv6, every interface's own `forwarding` follows, which
    decides nothing but whether the host behaves as a router there. A router ignores advertisements, and claims the
    first address of each prefix, where some providers have their gateway.
    """
    kept = []
    if version == 4:
        kept = [("all", "accept_redirects")]
    elif value:
        names = set(os.listdir(_CONF.format(6))) - {"all"}
        kept = [(name, setting) for setting in ("forwarding", "accept_ra") for name in names]
    before = {(name, setting): _read_sysctl(version, name, setting) for name, setting in kept}

    for (name, setting), old_value in before.items():
        if setting == "accept_ra" and old_value == 1:  # or the kernel deletes the advertised routes at once
            _write_sysctl(version, name, setting, 2)
    _write_sysctl(version, "all", "forwarding", value)

    for (name, setting), old_value in before.items():
        if _read_sysctl(version, name, setting) != old_value:
            _write_sysctl(version, name, setting, old_value)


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
    """Change a setting of an interface, unless that has disappeared in the meantime. Raises UserError."""
    try:
        with open(f"{_CONF.format(version)}/{interface}/{setting}", "w", encoding="ascii") as file:
            file.write(str(value))
    except FileNotFoundError:
        return
    except OSError as error:
        raise UserError(
            f"forwarding cannot be turned on from here ({error.strerror}); run on the host itself: "
            f"sudo sysctl -w net.ipv{version}.conf.{interface}.{setting}={value}"
        ) from None


def _get_state_path(version: int, prefix: str = "") -> str:
    return f"{GATEWAY_DIR}/{prefix}{get_family(version)}"


def _read_record(version: int) -> _Record:
    text = state.read(_get_state_path(version))
    if text is None:
        return _Record(has_table=False, closed_interfaces=set(), open_interfaces=set())
    open_text = state.read(_get_state_path(version, "open-")) or ""
    return _Record(has_table=True, closed_interfaces=set(text.split()), open_interfaces=set(open_text.split()))


def _write_record(version: int, record: _Record) -> None:
    """Record that a table is loaded, and which interfaces it closes."""
    if _read_record(version) != record:
        state.write(_get_state_path(version, "open-"), " ".join(sorted(record.open_interfaces)))
        state.write(_get_state_path(version), " ".join(sorted(record.closed_interfaces)))
