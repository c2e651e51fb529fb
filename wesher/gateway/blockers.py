"""Other firewalls on this host that drop forwarded packets or guests' DNS queries, and the commands that open them.

A packet has to pass every program's tables. wesher changes only its own, and leaves the rest to the administrator.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from privhelper.addressing import Network
from wesher.gateway.foreign_rules import Packet, is_dropped
from wesher.gateway.foreign_tables import (
    BaseChain,
    read_base_chains,
)
from wesher.gateway.rules import NAMES_PORT
from wesher.gateway.system import VERSIONS


class Firewall(NamedTuple):
    """A firewall manager, recognized by `mark` in the name of one of its chains, and the commands that open it.

    `sender_command` is repeated for each mesh or guest, between `first_commands` and `last_commands`. Most firewalls
    would drop the replies too, which the last commands let through.
    """

    name: str
    mark: str
    first_commands: Sequence[str]
    sender_command: str
    last_commands: Sequence[str] = ()


_POLICY: Final = "firewall-cmd --permanent --policy=wesher"
_RICH_RULE: Final = f"{_POLICY} --add-rich-rule='rule family=ipv{{version}} source address={{source}} accept'"
_FIREWALLS: Final = (  # the first match wins
    Firewall("", "policy_wesher", (), _RICH_RULE, ("firewall-cmd --reload",)),  # firewalld has the policy already
    Firewall(
        "",  # the name of its table already says firewalld
        "filter_FORWARD",
        (
            "firewall-cmd --permanent --new-policy=wesher",
            f"{_POLICY} --add-ingress-zone=ANY",
            f"{_POLICY} --add-egress-zone=ANY",
        ),
        _RICH_RULE,
        ("firewall-cmd --reload",),
    ),
    Firewall(
        "Docker",
        "DOCKER-USER",
        (),
        "{iptables} -I DOCKER-USER -i {interface} -j ACCEPT",
        ("{iptables} -I DOCKER-USER -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
    ),
    Firewall("ufw", "ufw", (), "ufw route allow in on {interface}"),
    Firewall(
        "",
        "FORWARD ",
        (),
        "{iptables} -I FORWARD -i {interface} -j ACCEPT",
        ("{iptables} -I FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
    ),
    Firewall(
        "",
        "",
        (),
        "nft insert rule {chain} iifname {interface} accept",
        ("nft insert rule {chain} ct state established,related accept",),
    ),
)
_INPUT_FIREWALLS: Final = (  # firewalld needs no row, because it accepts whatever was redirected
    Firewall("ufw", "ufw", (), f"ufw allow in on {{interface}} to any port {NAMES_PORT}"),
    Firewall("", "INPUT ", (), "{iptables} -I INPUT -i {interface} -m conntrack --ctstate DNAT -j ACCEPT"),
    Firewall("", "", (), "nft insert rule {chain} iifname {interface} ct status dnat accept"),
)
_HOOKS: Final = {"forward": ("forwarded packets", _FIREWALLS), "input": ("the guests' DNS queries", _INPUT_FIREWALLS)}
"""What passes each hook, and how to let it through."""


class Flow(NamedTuple):
    """Connections from a mesh or a guest, which arrive at `interface`, to a `destination` behind `exits`. With the
    `hook` "input", they are queries for the guests' name server."""

    interface: str
    source: Network
    destination: Network
    exits: frozenset[str]
    hook: str = "forward"

    def list_packets(self) -> Sequence[Packet]:
        """Return the first packet, and its reply if that passes the same hook."""
        tunnel = frozenset([self.interface])
        if self.hook == "input":
            ports = ((NAMES_PORT, NAMES_PORT),)
            return (Packet(tunnel, self.exits, self.source, self.destination, "new", "udp", ports, is_redirected=True),)
        return (
            Packet(tunnel, self.exits, self.source, self.destination, "new"),
            Packet(self.exits, tunnel, self.destination, self.source, "established"),
        )


class Blocker(NamedTuple):
    """The flows that one table drops. `warning` names the table and the fix."""

    flows: Sequence[Flow]
    warning: str


def find_blockers(flows: Sequence[Flow]) -> Iterator[Blocker]:
    """Yield each table that drops some of the flows. Raises ListingError."""
    for version in VERSIONS:
        wanted = [flow for flow in flows if flow.destination.version == version]
        for base in read_base_chains(version, sorted({flow.hook for flow in wanted})) if wanted else ():
            dropped = [
                flow
                for flow in wanted
                if flow.hook == base.hook
                and any(is_dropped(base.chains, base.name, base.policy, packet) for packet in flow.list_packets())
            ]
            if dropped:
                what, firewalls = _HOOKS[base.hook]
                fitting = (one for one in firewalls if base.program or "{iptables}" not in one.sender_command)
                firewall = next(one for one in fitting if one.mark in " ".join([*base.chains, ""]))
                whose = f", probably {firewall.name}'s" if firewall.name else ""
                commands = " && ".join(_list_opening_commands(firewall, version, base, dropped))
                unsaved = "" if firewall.name else "  # until the next reload, unless you add it to your saved rules"
                table = f"{base.table} of {base.program}" if "legacy" in base.program else f"{base.family} {base.table}"
                yield Blocker(dropped, f"table {table} drops {what}{whose}; run: {commands}{unsaved}")


def _list_opening_commands(firewall: Firewall, version: int, base: BaseChain, flows: Sequence[Flow]) -> Iterator[str]:
    iptables = base.program if base.table == "filter" else f"{base.program} -t {base.table}"
    values = {"version": version, "chain": f"{base.family} {base.table} {base.name}", "iptables": iptables}
    commands = [
        *firewall.first_commands,
        *(firewall.sender_command.format(**values, interface=flow.interface, source=flow.source) for flow in flows),
        *(command.format(**values) for command in firewall.last_commands),
    ]
    yield from (f"sudo {command}" for command in dict.fromkeys(commands))
