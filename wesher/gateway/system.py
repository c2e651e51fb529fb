"""The kernel's switch for forwarding, and the table of wesher in nftables.

If forwarding is off, nobody on this host has needed it yet. Switching it on would let each machine around use this host
as a router. So the interfaces that exist at this moment stay closed for such packets. Container engines and virtual
machines that start later make interfaces of their own, which are not closed. A later interface with a default route is
an uplink, though, so it is closed too. Nodes of Kubernetes can forward each other's packets between all interfaces, so
none of theirs is closed.

The kernel forgets all of this at a restart of the machine. Until then, a file in /run has the closed interfaces.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Network
from wesher import messages
from wesher.gateway import state
from wesher.gateway.exits import Exits, read_uplinks
from wesher.gateway.guests import GUESTS_INTERFACE
from wesher.gateway.rules import TABLE, Forwarding, build_table, get_family, remove_table
from wesher.gateway.verdicts import GATEWAY_DIR
from wesher.host.programs import run_program
from wesher.messages import UserError

VERSIONS: Final = (4, 6)

_CONF: Final = "/proc/sys/net/ipv{}/conf"
_KUBELET: Final = "/var/lib/kubelet"
_RANCHER: Final = "/etc/rancher"
"""This directory exists on nodes of k3s and RKE2. Other kinds of Kubernetes ask their users to switch forwarding on."""


class Tables:
    """Loads wesher's tables, unless they are still as this object left them."""

    def __init__(self) -> None:
        self._loaded: dict[int, tuple[str, str]] = {}  # by IP version: the commands, and how nft listed the result

    def load(self, version: int, commands: str) -> None:
        """Raises UserError."""
        former_commands, listing = self._loaded.get(version, ("", ""))
        if commands == former_commands:
            if listing and listing == _list_table(version):
                return
            messages.warn(f"another program has changed table {get_family(version)} {TABLE}; restoring it")
        run_nft("-f", "-", commands=commands)
        self._loaded[version] = commands, _list_table(version)


def _list_table(version: int) -> str:
    """Return the rules, or nothing if they are gone."""
    try:
        return run_nft("list", "table", get_family(version), TABLE)
    except UserError:
        return ""


def forward(forwarding: Forwarding, exits: Exits, tables: Tables) -> bool:
    """Make forwarding and the rules right for what is to be forwarded. Return whether this host forwards packets for
    other programs that have begun to need it. Raises UserError."""
    is_needed = False
    for version in VERSIONS:
        closed = _read_closed(version)
        if not forwarding.select(version).is_empty():
            _open(version, forwarding, exits, tables, closed or set())
        elif closed is not None:
            is_needed |= not _end(version, forwarding, tables, closed)
    return is_needed


def _open(version: int, forwarding: Forwarding, exits: Exits, tables: Tables, closed: set[str]) -> None:
    """Load the rules first, so that no packet passes without them."""
    is_off = not is_forwarding(version)
    if os.path.exists(_RANCHER):
        closed = set()
    elif is_off and not closed:  # after `sysctl --system`, the containers that came since must keep working
        closed = {name for name in _list_interfaces(version) if not _read(version, name, "forwarding")}
    elif closed:
        closed |= read_uplinks(version)
    interfaces = {subnet: {one.interface for one in found} for subnet, found in exits.items()}
    tables.load(version, build_table(version, forwarding, closed, interfaces))
    _write_closed(version, closed)
    if is_off:
        _switch(version, 1)


def _end(version: int, forwarding: Forwarding, tables: Tables, closed: set[str]) -> bool:
    """Remove the rules. If wesher has switched forwarding on, switch it off, and return True. But a new interface may
    belong to a container engine that needs forwarding. Then return False, and keep the other interfaces closed. While
    the guests' link is there, guests reach nothing."""
    interfaces = _list_interfaces(version)
    if closed and interfaces - closed - forwarding.list_interfaces():
        tables.load(version, build_table(version, forwarding, closed, {}))
        return False
    if closed:
        _switch(version, 0)
    if GUESTS_INTERFACE in interfaces:  # without rules, guests would reach all of this host
        tables.load(version, build_table(version, forwarding, (), {}))
        _write_closed(version, ())
    else:
        run_nft("-f", "-", commands=remove_table(version))
        state.remove(_get_state_path(version))
    return True


def has_tables() -> bool:
    """Return whether an earlier run has left a table to maintain or remove."""
    return any(_read_closed(version) is not None for version in VERSIONS)


def is_forwarding(version: int, interface: str = "all") -> bool:
    """Return whether this host forwards packets of this IP version. An interface that doesn't exist yet will start with
    the default."""
    exists = os.path.exists(f"{_CONF.format(version)}/{interface}")
    return _read(version, interface if exists else "default", "forwarding") != 0


def is_kubernetes_node() -> bool:
    return os.path.exists(_RANCHER) or os.path.exists(_KUBELET)


def has_rule_for(network: Network) -> bool:
    """Return whether members may reach the network through this host. Raises UserError."""
    family = get_family(network.version)
    found = re.findall(
        rf"ct original {family} daddr (.*?) masquerade", run_nft("--terse", "list", "ruleset"), re.DOTALL
    )
    return any(_contains(part, network) for part in re.findall(r"[\w.:/-]+", " ".join(found)))


def _contains(part: str, network: Network) -> bool:
    """Return whether a part of a set has the whole network. nft joins neighbours, as in `10.42.0.0/15`, or in
    `10.42.0.0-10.44.255.255`."""
    first, _, last = part.partition("-")
    return int(ip_network(first)[0]) <= int(network[0]) and int(network[-1]) <= int(ip_network(last or first)[-1])


def run_nft(*arguments: str, commands: str = "") -> str:
    """Run nft(8), and return its output. With the arguments `-f -`, it runs all of `commands`, or none of them. Raises
    UserError."""
    try:
        done = run_program("nft", *arguments, given=commands)
    except FileNotFoundError:
        raise UserError("the program nft is missing, which sets the rules; install the package nftables") from None
    if done.returncode != 0:
        reason = (done.stderr.splitlines() or [f"exit status {done.returncode}"])[0]
        raise UserError(f"nft cannot set the rules for forwarding: {reason}")
    return done.stdout


def _switch(version: int, value: int) -> None:
    """Switch forwarding on or off. With forwarding, IPv6 ignores router advertisements, from which many hosts have
    their address. The value 2 of accept_ra lets it go on (ip-sysctl.rst)."""
    if version == 6 and value:
        for name in os.listdir(_CONF.format(6)):
            if _read(6, name, "accept_ra") == 1:
                _write(6, name, "accept_ra", 2)
    _write(version, "all", "forwarding", value)


def _list_interfaces(version: int) -> set[str]:
    return set(os.listdir(_CONF.format(version))) - {"all", "default", "lo"}


def _read(version: int, interface: str, setting: str) -> int:
    """Return a setting of an interface. If the interface is gone by now, return 0."""
    try:
        with open(f"{_CONF.format(version)}/{interface}/{setting}", encoding="ascii") as file:
            return int(file.read())
    except FileNotFoundError:
        return 0


def _write(version: int, interface: str, setting: str, value: int) -> None:
    try:
        with open(f"{_CONF.format(version)}/{interface}/{setting}", "w", encoding="ascii") as file:
            file.write(str(value))
    except OSError as error:
        raise UserError(
            f"forwarding cannot be switched on here ({error.strerror}); run on the machine itself: "
            f"sudo sysctl -w net.ipv{version}.conf.{interface}.{setting}={value}"
        ) from None


def _get_state_path(version: int) -> str:
    return f"{GATEWAY_DIR}/{get_family(version)}"


def _read_closed(version: int) -> set[str] | None:
    """Return the closed interfaces, or None if there have been no rules since the start of the machine."""
    text = state.read(_get_state_path(version))
    return None if text is None else set(text.split())


def _write_closed(version: int, interfaces: Collection[str]) -> None:
    if _read_closed(version) != set(interfaces):
        state.write(_get_state_path(version), " ".join(sorted(interfaces)))
