"""Say how to open wesher's ports on this host. A command is only suggested for a firewall that is really there.

Nothing is opened here, and no rule is interpreted: only a probe (probes.py) can show whether packets get through.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Callable
from typing import Final

from wesher.gateway.foreign_tables import IPTABLES_TABLES
from wesher.host.programs import find_program, run_program
from wesher.host.reader import delegate
from wesher.host.release import is_in_container

_FIREWALLD: Final = "/sys/fs/cgroup/system.slice/firewalld.service"
_UFW: Final = "/etc/ufw/ufw.conf"
_ENABLED_NFTABLES: Final = "/etc/systemd/system/*.wants/nftables.service"
_CHAINS_OF_IPTABLES: Final = [(family, f"{table} INPUT") for family in ("ip", "ip6") for table in IPTABLES_TABLES]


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


def _suggest_commands(gossip: int, tunnels: int, is_ipv6: Callable[[], bool]) -> str:
    if os.path.exists(_FIREWALLD):
        ports = f"--add-port={gossip}/tcp --add-port={gossip}/udp --add-port={tunnels}/udp"
        return f"sudo firewall-cmd --permanent {ports} && sudo firewall-cmd --reload"
    if _is_ufw_enabled():
        return f"sudo ufw allow {gossip} && sudo ufw allow {tunnels}/udp"
    has_iptables, chains = bool(find_program("iptables")), _find_input_chains()
    if chains is None and glob.glob(_ENABLED_NFTABLES):
        return ""  # only root can see what the chains are called
    chains = [one for one in chains or () if not (has_iptables and one in _CHAINS_OF_IPTABLES)]
    if any(family != "inet" for family, _ in chains):
        chains = [(family, chain) for family, chain in chains if family in ("inet", "ip6" if is_ipv6() else "ip")]
    if chains:
        commands = " && ".join(
            f"sudo nft insert rule {family} {chain} {ports} accept"
            for family, chain in chains
            for ports in (f"tcp dport {gossip}", f"udp dport {{ {gossip}, {tunnels} }}")
        )
        if is_in_container():
            return f"{commands}  # on the host, or the equivalent: a container can't see which firewall its host uses"
        return f"{commands}  # until the next boot, unless you add them to /etc/nftables.conf"
    if has_iptables:
        program = "sudo ip6tables" if is_ipv6() else "sudo iptables"
        tcp, udp = f"tcp --dport {gossip}", f"udp -m multiport --dports {gossip},{tunnels}"
        return f"{program} -I INPUT -p {tcp} -j ACCEPT && {program} -I INPUT -p {udp} -j ACCEPT"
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
