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
            query = Packet(tunnel, self.exits, self.source, self.destination, "new", "udp", ports, is_redirected=True)
            return (query,)

        first = Packet(tunnel, self.exits, self.source, self.destination, "new")
        reply = Packet(self.exits, tunnel, self.destination, self.source, "established")
        return (first, reply)


class Blocker(NamedTuple):
    """The flows that one table drops. `warning` names the table and the fix."""

    flows: Sequence[Flow]
    warning: str


def find_blockers(flows: Sequence[Flow]) -> Iterator[Blocker]:
    """Yield each table that drops some of the flows. Raises ListingError if the firewall's rules can't be read."""
    for version in VERSIONS:
        version_flows = [flow for flow in flows if flow.destination.version == version]
        if not version_flows:
            continue

        hooks = sorted({flow.hook for flow in version_flows})
        for base in read_base_chains(version, hooks):
            dropped_flows = [flow for flow in version_flows if _drops_flow(base, flow)]
            if dropped_flows:
                yield Blocker(dropped_flows, _make_warning(version, base, dropped_flows))


def _drops_flow(base: BaseChain, flow: Flow) -> bool:
    """Return whether the chain certainly drops the flow's first packet or the reply."""
    if flow.hook != base.hook:
        return False
    return any(is_dropped(base.chains, base.name, base.policy, packet) for packet in flow.list_packets())


def _make_warning(version: int, base: BaseChain, dropped_flows: Sequence[Flow]) -> str:
    """Return a warning that names the chain's table, and the commands that let the flows through."""
    traffic, firewalls = _HOOKS[base.hook]
    firewall = _recognize_firewall(base, firewalls)
    commands = " && ".join(_list_opening_commands(firewall, version, base, dropped_flows))

    if "legacy" in base.program:
        problem = f"table {base.table} of {base.program} drops {traffic}"
    else:
        problem = f"table {base.family} {base.table} drops {traffic}"

    if firewall.name:
        return f"{problem}, probably {firewall.name}'s; run: {commands}"
    return f"{problem}; run: {commands}  # until the next reload, unless you add it to your saved rules"


def _recognize_firewall(base: BaseChain, firewalls: Sequence[Firewall]) -> Firewall:
    """Return the first of the `firewalls` whose mark is in the name of one of the table's chains. The last one has an
    empty mark, and so always fits."""
    if not base.program:  # iptables can't edit this table
        firewalls = [firewall for firewall in firewalls if "{iptables}" not in firewall.sender_command]
    chain_names = "".join(f"{name} " for name in base.chains)  # a mark with a final space matches the end of a name
    return next(firewall for firewall in firewalls if firewall.mark in chain_names)


def _list_opening_commands(firewall: Firewall, version: int, base: BaseChain, flows: Sequence[Flow]) -> list[str]:
    """Return the commands that make the firewall let the `flows` through, without duplicates."""
    iptables = base.program if base.table == "filter" else f"{base.program} -t {base.table}"
    values = {"version": version, "chain": f"{base.family} {base.table} {base.name}", "iptables": iptables}

    commands = list(firewall.first_commands)
    for flow in flows:
        commands.append(firewall.sender_command.format(**values, interface=flow.interface, source=flow.source))
    for command in firewall.last_commands:
        commands.append(command.format(**values))
    return [f"sudo {command}" for command in dict.fromkeys(commands)]
