"""Say how to open wesher's ports on this host. A command is only suggested for a firewall that is really there.

Nothing is opened here. The rules can show that a port is closed, but only a probe (diagnosis/probes.py) can show that
it is open.
"""

from __future__ import annotations

import glob
import json
import os
import socket
import struct
from collections.abc import Callable, Iterator
from ipaddress import ip_network
from typing import Final

from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.host.programs import find_program, run_program
from wesher.common.host.reader import delegate, delegate_with_record
from wesher.common.host.release import is_in_container
from wesher.common.wording.advice import get_setup
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.exits import read_uplinks
from wesher.gateway.foreign_rules import Packet, is_dropped
from wesher.gateway.foreign_tables import IPTABLES_TABLES, ListingError, read_base_chains

_FIREWALLD: Final = "/sys/fs/cgroup/system.slice/firewalld.service"
_UFW: Final = "/etc/ufw/ufw.conf"
_ENABLED_NFTABLES: Final = "/etc/systemd/system/*.wants/nftables.service"
_CHAINS_OF_IPTABLES: Final = [(family, f"{table} INPUT") for family in ("ip", "ip6") for table in IPTABLES_TABLES]

_ANYWHERE: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}

_PORT_QUERY: Final = struct.Struct("=??H")  # IPv6 or IPv4, TCP or UDP, the port


def find_closed_firewall(gossip: int, tunnels: int, *, is_ipv6: bool) -> Diagnosis | None:
    """Return a fault if this host's own firewall closes any of a public node's ports. The nodes that it locks out can't
    be asked to probe it, and the connections that this node opens itself keep working."""
    ports = ("TCP", gossip), ("UDP", gossip), ("UDP", tunnels)
    closed = [f"{protocol} {port}" for protocol, port in ports if _is_dropped(is_ipv6, protocol.lower(), port)]
    if not closed:
        return None
    advice = explain_opening_ports(gossip, tunnels, lambda: is_ipv6)
    return Fault.FIREWALL_CLOSED(
        ports=" and ".join(filter(None, (", ".join(closed[:-1]), closed[-1]))), open_ports=advice
    )


def find_closed_guest_port(port: int) -> Iterator[str]:
    """Yield the fault of `find_guest_port_fault` as a warning, if there is one."""
    if fault := find_guest_port_fault(port):
        yield str(fault)


def find_guest_port_fault(port: int) -> Diagnosis | None:
    """Return a fault if this host's firewall drops the guests' packets, whichever IP version they use."""
    versions = [version for version in _ANYWHERE if read_uplinks(version)] or [4]
    if not all(_is_dropped(version == 6, "udp", port) for version in versions):
        return None
    commands = _suggest_commands(None, port, lambda: versions == [6])
    return Fault.GUEST_PORT_CLOSED(port=port, open_ports=f"run: {commands}" if commands else "open it")


def _is_dropped(is_ipv6: bool, protocol: str, port: int) -> bool:
    return _answer_port_query(_PORT_QUERY.pack(is_ipv6, protocol == "tcp", port))


@delegate_with_record
def _answer_port_query(record: bytes) -> bool:
    """Return whether the port is certainly closed to every sender outside the tunnels."""
    is_ipv6, is_tcp, port = _PORT_QUERY.unpack(record)
    anywhere = _ANYWHERE[6 if is_ipv6 else 4]
    try:
        links = frozenset(name for _, name in socket.if_nameindex()) - {"lo", get_setup().interface, GUESTS_INTERFACE}
        packet = Packet(links, frozenset(), anywhere, anywhere, "new", "tcp" if is_tcp else "udp", ((port, port),))
        bases = read_base_chains(anywhere.version, ["input"])
        return bool(links) and any(is_dropped(one.chains, one.name, one.policy, packet) for one in bases)
    except (OSError, ListingError):
        return False


def explain_opening_ports(gossip: int, tunnels: int, is_ipv6: Callable[[], bool]) -> str:
    """Return how to open the `gossip` and WireGuard (`tunnels`) ports of this host. If it has a firewall that we know,
    the text ends with the commands. `is_ipv6` tells whether the nodes talk over IPv6, and is only called if the IP
    versions have separate rules."""
    outside = f"open TCP {gossip}, UDP {gossip} and UDP {tunnels} in any security group or router in front of this host"
    if commands := _suggest_commands(gossip, tunnels, is_ipv6):
        return f"{outside}; for its own firewall, run: {commands}"
    if is_in_container() or _find_input_chains() is None:
        return f"{outside}, and in its own firewall if it has one"
    return f"{outside}, on which no firewall was found"


def _suggest_commands(gossip: int | None, tunnels: int, is_ipv6: Callable[[], bool]) -> str:
    """Guests have no `gossip` port."""
    if os.path.exists(_FIREWALLD):
        both = f"--add-port={gossip}/tcp --add-port={gossip}/udp " if gossip else ""
        return f"sudo firewall-cmd --permanent {both}--add-port={tunnels}/udp && sudo firewall-cmd --reload"
    if _is_ufw_enabled():
        return " && ".join(f"sudo ufw allow {port}" for port in (gossip, f"{tunnels}/udp") if port)
    has_iptables, chains = bool(find_program("iptables")), _find_input_chains()
    if chains is None and glob.glob(_ENABLED_NFTABLES):
        return ""  # only root can see what the chains are called
    chains = [one for one in chains or () if not (has_iptables and one in _CHAINS_OF_IPTABLES)]
    if any(family != "inet" for family, _ in chains):
        chains = [(family, chain) for family, chain in chains if family in ("inet", "ip6" if is_ipv6() else "ip")]
    if chains:
        matches = (
            [f"tcp dport {gossip}", f"udp dport {{ {gossip}, {tunnels} }}"] if gossip else [f"udp dport {tunnels}"]
        )
        commands = " && ".join(
            f"sudo nft insert rule {family} {chain} {ports} accept" for family, chain in chains for ports in matches
        )
        if is_in_container():
            return f"{commands}  # on the host, or the equivalent: a container can't see which firewall its host uses"
        return f"{commands}  # until the next boot, unless you add them to /etc/nftables.conf"
    if has_iptables:
        program = "sudo ip6tables" if is_ipv6() else "sudo iptables"
        tcp, udp = f"tcp --dport {gossip}", f"udp -m multiport --dports {gossip},{tunnels}"
        matches = [tcp, udp] if gossip else [f"udp --dport {tunnels}"]
        return " && ".join(f"{program} -I INPUT -p {ports} -j ACCEPT" for ports in matches)
    return ""


@delegate
def _find_input_chains() -> list[tuple[str, str]] | None:
    """Return the nftables chains that filter this host's input, such as ("inet", "filter input"), except wesher's own.
    Return None if nft is missing, or this user may not read them."""
    try:
        answer = json.loads(run_program("nft", "--json", "list", "chains").stdout)
        chains = [found["chain"] for found in answer["nftables"] if "chain" in found]
    except (OSError, ValueError):
        return None
    return [
        (chain["family"], f"{chain['table']} {chain['name']}")
        for chain in chains
        if chain.get("hook") == "input" and chain.get("type") != "nat" and chain["family"] in ("inet", "ip", "ip6")
        if chain["table"].partition("-")[0] != "wesher"
    ]


@delegate
def _is_ufw_enabled() -> bool:
    try:
        with open(_UFW, encoding="utf-8", errors="replace") as file:
            return any(line.replace(" ", "").strip().lower() == "enabled=yes" for line in file)
    except OSError:
        return False
