"""Other firewalls on this host that drop forwarded packets or guests' DNS queries, and the commands that open them.

A packet has to pass every program's tables. wesher changes only its own, and leaves the rest to the administrator.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from privhelper.addressing import Network
from wesher.common.firewalls.foreign_rules import BaseChain, Packet, is_dropped
from wesher.common.firewalls.managers import Manager, recognize
from wesher.gateway.foreign_tables import read_base_chains
from wesher.gateway.rules import NAMES_PORT
from wesher.gateway.system import VERSIONS


class _Opening(NamedTuple):
    """The commands that open a firewall, and whether their effect outlasts a reload.

    `sender_command` is repeated for each mesh or guest, between `first_commands` and `last_commands`. Most firewalls
    would drop the replies too, which the last commands let through.
    """

    sender_command: str
    first_commands: Sequence[str] = ()
    last_commands: Sequence[str] = ()
    is_permanent: bool = False


_POLICY: Final = "firewall-cmd --permanent --policy=wesher"
_RELOAD: Final = "firewall-cmd --reload"

_FORWARD_OPENINGS: Final = {
    Manager.FIREWALLD: _Opening(
        _POLICY + " --add-rich-rule='rule family=ipv{version} source address={source} accept'",
        first_commands=(
            "firewall-cmd --permanent --new-policy=wesher",
            f"{_POLICY} --add-ingress-zone=ANY",
            f"{_POLICY} --add-egress-zone=ANY",
        ),
        last_commands=(_RELOAD,),
        is_permanent=True,
    ),
    Manager.DOCKER: _Opening(
        "{iptables} -I DOCKER-USER -i {interface} -j ACCEPT",
        last_commands=("{iptables} -I DOCKER-USER -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
        is_permanent=True,  # Docker never empties that chain
    ),
    Manager.UFW: _Opening("ufw route allow in on {interface}", is_permanent=True),
    Manager.IPTABLES: _Opening(
        "{iptables} -I FORWARD -i {interface} -j ACCEPT",
        last_commands=("{iptables} -I FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",),
    ),
    Manager.NFT: _Opening(
        "nft insert rule {chain} iifname {interface} accept",
        last_commands=("nft insert rule {chain} ct state established,related accept",),
    ),
}

_INPUT_OPENINGS: Final = {
    # firewalld accepts whatever was redirected, unless it has StrictForwardPorts=yes. Then it only accepts the ports
    # that it redirects too, over any protocol, and no other kind of rule has a say.
    # That mode needs nftables 1.0.7.
    Manager.FIREWALLD: _Opening(
        "firewall-cmd --permanent --add-rich-rule='rule family=ipv{version} destination address={destination} "
        f"forward-port port=53 protocol=udp to-port={NAMES_PORT}'",
        last_commands=(_RELOAD,),
        is_permanent=True,
    ),
    Manager.UFW: _Opening(f"ufw allow in on {{interface}} to any port {NAMES_PORT}", is_permanent=True),
    Manager.IPTABLES: _Opening("{iptables} -I INPUT -i {interface} -m conntrack --ctstate DNAT -j ACCEPT"),
    Manager.NFT: _Opening("nft insert rule {chain} iifname {interface} ct status dnat accept"),
}

_HOOKS: Final = {
    "forward": ("forwarded packets", _FORWARD_OPENINGS),
    "input": ("the guests' DNS queries", _INPUT_OPENINGS),
}
"""What passes each hook, and how to let it through."""

_NAMES: Final = {Manager.DOCKER: "Docker", Manager.UFW: "ufw"}
"""The managers whose table isn't named after them."""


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


def _make_warning(version: int, base: BaseChain, flows: Sequence[Flow]) -> str:
    """Return a warning that names the chain's table, and the commands that let the `flows` through."""
    traffic, openings = _HOOKS[base.hook]
    manager = recognize(base)
    opening = openings[manager]

    commands = list(opening.first_commands)
    if any(name.endswith("policy_wesher") for name in base.chains):  # firewalld would refuse to make it again
        commands = []
    iptables = base.program if base.table == "filter" else f"{base.program} -t {base.table}"
    values = {"version": version, "chain": f"{base.family} {base.table} {base.name}", "iptables": iptables}
    for flow in flows:
        commands.append(opening.sender_command.format(**values, **flow._asdict()))
    commands += [command.format(**values) for command in opening.last_commands]
    fix = " && ".join(f"sudo {command}" for command in dict.fromkeys(commands))
    if not opening.is_permanent:
        fix += "  # until the next reload, unless you add it to your saved rules"

    if "legacy" in base.program:
        problem = f"table {base.table} of {base.program} drops {traffic}"
    else:
        problem = f"table {base.family} {base.table} drops {traffic}"
    if manager in _NAMES:
        problem += f", probably {_NAMES[manager]}'s"
    return f"{problem}; run: {fix}"
