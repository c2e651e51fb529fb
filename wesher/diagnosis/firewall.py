"""Suggest the commands that open wesher's ports in this host's firewall.

Nothing is opened here, and no rule is interpreted: only a probe (probes.py) can show whether packets get through.
"""

from __future__ import annotations

import glob
import json
import os
from collections.abc import Callable
from typing import Final

from wesher.host.programs import find_program, run_program
from wesher.host.reader import delegate
from wesher.host.release import is_in_container

_FIREWALLD: Final = "/sys/fs/cgroup/system.slice/firewalld.service"
_UFW: Final = "/etc/ufw/ufw.conf"
_ENABLED_NFTABLES: Final = "/etc/systemd/system/*.wants/nftables.service"


def suggest_firewall_commands(gossip: int, tunnels: int, is_ipv6: Callable[[], bool]) -> str:
    """Return the commands that open the `gossip` and WireGuard (`tunnels`) ports with this host's firewall tool.
    `is_ipv6` tells whether the nodes talk over IPv6, and is only called if the IP versions have separate rules."""
    if os.path.exists(_FIREWALLD):
        ports = f"--add-port={gossip}/tcp --add-port={gossip}/udp --add-port={tunnels}/udp"
        return f"sudo firewall-cmd --permanent {ports} && sudo firewall-cmd --reload"
    if _is_ufw_enabled():
        return f"sudo ufw allow {gossip} && sudo ufw allow {tunnels}/udp"
    chains = _find_input_chains()
    if not chains and find_program("iptables") and not glob.glob(_ENABLED_NFTABLES):
        program = "sudo ip6tables" if is_ipv6() else "sudo iptables"
        tcp, udp = f"tcp --dport {gossip}", f"udp -m multiport --dports {gossip},{tunnels}"
        return f"{program} -I INPUT -p {tcp} -j ACCEPT && {program} -I INPUT -p {udp} -j ACCEPT"
    if any(family != "inet" for family, _ in chains):
        chains = [(family, chain) for family, chain in chains if family in ("inet", "ip6" if is_ipv6() else "ip")]
    commands = " && ".join(
        f"sudo nft insert rule {family} {chain} {ports} accept"
        for family, chain in chains or [("inet", "filter input")]  # Debian's /etc/nftables.conf has this chain
        for ports in (f"tcp dport {gossip}", f"udp dport {{ {gossip}, {tunnels} }}")
    )
    if is_in_container():
        return f"{commands}  # on the host, or the equivalent: a container can't see which firewall its host uses"
    return f"{commands}  # until the next boot, unless you add them to /etc/nftables.conf"


@delegate
def _find_input_chains() -> list[tuple[str, str]]:
    """Return the nftables input chains, such as ("inet", "filter input"), except those that belong to iptables. The
    list is empty if this user may not read them."""
    try:
        answer = json.loads(run_program("nft", "--json", "list", "chains").stdout)
        chains = [found["chain"] for found in answer["nftables"] if "chain" in found]
    except (OSError, ValueError):
        return []
    return [
        (chain["family"], f"{chain['table']} {chain['name']}")
        for chain in chains
        if chain.get("hook") == "input" and chain["family"] in ("inet", "ip", "ip6") and chain["name"] != "INPUT"
    ]


@delegate
def _is_ufw_enabled() -> bool:
    try:
        with open(_UFW, encoding="utf-8", errors="replace") as file:
            return any(line.replace(" ", "").strip().lower() == "enabled=yes" for line in file)
    except OSError:
        return False
