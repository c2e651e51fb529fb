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
from wesher.common.firewalls.foreign_rules import Packet, is_dropped
from wesher.common.host.programs import find_program, run_program
from wesher.common.host.reader import delegated
from wesher.common.host.release import is_in_container
from wesher.common.host.root_calls import RootCall
from wesher.common.wording.advice import get_setup
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.foreign_tables import IPTABLES_TABLES, ListingError, read_base_chains
from wesher.gateway.kernel_routes import read_uplinks

_FIREWALLD: Final = "/sys/fs/cgroup/system.slice/firewalld.service"
_UFW: Final = "/etc/ufw/ufw.conf"
_ENABLED_NFTABLES: Final = "/etc/systemd/system/*.wants/nftables.service"
_CHAINS_OF_IPTABLES: Final = [(family, f"{table} INPUT") for family in ("ip", "ip6") for table in IPTABLES_TABLES]

_ANYWHERE: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}

_PORT_QUERY: Final = struct.Struct("=??H")  # IPv6 or IPv4, TCP or UDP, the port


def find_closed_firewall(gossip: int, wireguard: int, *, is_ipv6: bool) -> Diagnosis | None:
    """Return a fault if this host's own firewall closes a public node's gossip or WireGuard port. This reads the rules,
    because the nodes that the firewall locks out can't be asked to probe it, and the connections that this node opens
    itself keep working."""
    closed_ports = []
    for protocol, port in (("TCP", gossip), ("UDP", gossip), ("UDP", wireguard)):
        if _is_dropped(protocol.lower(), port, is_ipv6=is_ipv6):
            closed_ports.append(f"{protocol} {port}")
    if not closed_ports:
        return None

    advice = explain_opening_ports(gossip, wireguard, lambda: is_ipv6)
    *other_ports, last_port = closed_ports
    ports = f"{', '.join(other_ports)} and {last_port}" if other_ports else last_port
    return Fault.FIREWALL_CLOSED(ports=ports, open_ports=advice)


def find_closed_guest_port(port: int) -> Iterator[str]:
    """Yield the fault of `find_guest_port_fault` as a warning, if there is one."""
    if fault := find_guest_port_fault(port):
        yield str(fault)


def find_guest_port_fault(port: int) -> Diagnosis | None:
    """Return a fault if this host's firewall drops the guests' packets, whichever IP version they use."""
    versions = [version for version in _ANYWHERE if read_uplinks(version)] or [4]
    if not all(_is_dropped("udp", port, is_ipv6=version == 6) for version in versions):
        return None

    commands = _suggest_commands(None, port, lambda: versions == [6])
    advice = f"run: {commands}" if commands else "open it"
    return Fault.GUEST_PORT_CLOSED(port=port, open_ports=advice)


def _is_dropped(protocol: str, port: int, *, is_ipv6: bool) -> bool:
    return _answer_port_query(_PORT_QUERY.pack(is_ipv6, protocol == "tcp", port))


@delegated(RootCall.LOOK_UP_PORT)
def _answer_port_query(record: bytes) -> bool:
    """Return whether the port in `record`, a _PORT_QUERY, is certainly closed to every sender outside the tunnels."""
    is_ipv6, is_tcp, port = _PORT_QUERY.unpack(record)
    anywhere = _ANYWHERE[6 if is_ipv6 else 4]
    try:
        all_links = frozenset(name for _, name in socket.if_nameindex())
        outer_links = all_links - {"lo", get_setup().interface, GUESTS_INTERFACE}
        packet = Packet(
            arrives_by=outer_links,
            leaves_by=frozenset(),
            source=anywhere,
            destination=anywhere,
            state="new",
            protocol="tcp" if is_tcp else "udp",
            ports=((port, port),),
        )
        bases = read_base_chains(anywhere.version, ["input"])
        if not outer_links:  # no packet can arrive from outside, so the rules have nothing to decide
            return False
        return any(is_dropped(base.chains, base.name, base.policy, packet) for base in bases)
    except (OSError, ListingError):
        return False


def explain_opening_ports(gossip: int, wireguard: int, is_ipv6: Callable[[], bool]) -> str:
    """Return how to open the gossip and WireGuard ports of this host. If it has a firewall that we know, the text ends
    with the commands. `is_ipv6` tells whether the nodes talk over IPv6, and is only called if the IP versions have
    separate rules."""
    ports = f"TCP {gossip}, UDP {gossip} and UDP {wireguard}"
    outside = f"open {ports} in any security group or router in front of this host"
    if commands := _suggest_commands(gossip, wireguard, is_ipv6):
        return f"{outside}; for its own firewall, run: {commands}"
    if is_in_container() or _find_input_chains() is None:
        return f"{outside}, and in its own firewall if it has one"
    return f"{outside}, on which no firewall was found"


def _suggest_commands(gossip: int | None, wireguard: int, is_ipv6: Callable[[], bool]) -> str:
    """Return a command line that opens the ports in this host's firewall, or "" if we know of none. `gossip` is None
    for guests, who only need the `wireguard` port. `is_ipv6` is only called if the IP version matters."""
    if os.path.exists(_FIREWALLD):
        gossip_options = f"--add-port={gossip}/tcp --add-port={gossip}/udp " if gossip else ""
        return f"sudo firewall-cmd --permanent {gossip_options}--add-port={wireguard}/udp && sudo firewall-cmd --reload"
    if _is_ufw_enabled():
        gossip_command = f"sudo ufw allow {gossip} && " if gossip else ""
        return f"{gossip_command}sudo ufw allow {wireguard}/udp"

    has_iptables = bool(find_program("iptables"))
    chains = _find_input_chains()
    if chains is None and glob.glob(_ENABLED_NFTABLES):
        return ""  # nftables is in use, but only root can see what its chains are called

    # nft has to open the chains that filter the nodes' IP version, unless iptables manages them.
    nft_chains = [chain for chain in chains or () if not has_iptables or chain not in _CHAINS_OF_IPTABLES]
    if any(family != "inet" for family, _ in nft_chains):
        own_family = "ip6" if is_ipv6() else "ip"
        nft_chains = [(family, name) for family, name in nft_chains if family in ("inet", own_family)]
    if nft_chains:
        return _format_nft_commands(nft_chains, gossip, wireguard)
    if has_iptables:
        return _format_iptables_commands(gossip, wireguard, is_ipv6=is_ipv6())
    return ""


def _format_nft_commands(chains: list[tuple[str, str]], gossip: int | None, wireguard: int) -> str:
    """Return the commands that open the ports in each of the `chains`, followed by a shell comment on their limits."""
    matches = [f"udp dport {wireguard}"]
    if gossip:
        matches = [f"tcp dport {gossip}", f"udp dport {{ {gossip}, {wireguard} }}"]

    commands = []
    for family, chain in chains:
        commands += [f"sudo nft insert rule {family} {chain} {match} accept" for match in matches]
    line = " && ".join(commands)

    if is_in_container():
        return f"{line}  # on the host, or the equivalent: a container can't see which firewall its host uses"
    return f"{line}  # until the next boot, unless you add them to /etc/nftables.conf"


def _format_iptables_commands(gossip: int | None, wireguard: int, *, is_ipv6: bool) -> str:
    program = "sudo ip6tables" if is_ipv6 else "sudo iptables"
    matches = [f"udp --dport {wireguard}"]
    if gossip:
        matches = [f"tcp --dport {gossip}", f"udp -m multiport --dports {gossip},{wireguard}"]
    return " && ".join(f"{program} -I INPUT -p {match} -j ACCEPT" for match in matches)


@delegated(RootCall.LIST_INPUT_CHAINS)
def _find_input_chains() -> list[tuple[str, str]] | None:
    """Return the nftables chains that filter this host's input, such as ("inet", "filter input"), except wesher's own.
    Return None if nft is missing, or this user may not read them."""
    try:
        answer = json.loads(run_program("nft", "--json", "list", "chains").stdout)
        chains = [entry["chain"] for entry in answer["nftables"] if "chain" in entry]
    except (OSError, ValueError):
        return None

    input_chains = []
    for chain in chains:
        is_input_filter = chain.get("hook") == "input" and chain.get("type") != "nat"
        if not is_input_filter or chain["family"] not in ("inet", "ip", "ip6"):
            continue
        table = chain["table"]
        is_ours = table.partition("-")[0] == "wesher"
        if not is_ours:
            input_chains.append((chain["family"], f"{table} {chain['name']}"))
    return input_chains


@delegated(RootCall.IS_UFW_ENABLED)
def _is_ufw_enabled() -> bool:
    try:
        with open(_UFW, encoding="utf-8", errors="replace") as file:
            return any(line.replace(" ", "").strip().lower() == "enabled=yes" for line in file)
    except OSError:
        return False
