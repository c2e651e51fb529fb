"""Routers of homes and offices. They remember connections, and let in only answers.

All have the same private addresses inside.

    home = Router(lab, [laptop, nas])            # both have private addresses behind one public one
    office = Router(lab, [desk], Kind.RANDOM)    # or any other `Kind`
    home.move()                                  # the provider gives the router another address
    home.block_tunnels()                         # WireGuard's packets are lost, but not gossip
    home.allow_only_tcp(443)                     # a hotel: no UDP, and no other TCP port
    connect_ipv6(home, office)                   # they also route IPv6, and let in only answers
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from itertools import count, permutations
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tests.lab.internet import Gateway, attach
from tests.lab.namespaces import inside, run_to_end
from tests.lab.until import bound

if TYPE_CHECKING:
    from tests.lab.lab import Lab, Node


class Kind(Enum):
    """The kinds of routers. They differ mostly in the source port of a packet that leaves."""

    FIREWALL = auto()  # no NAT: the nodes have public addresses
    KEEP = auto()  # keeps the port, if no other node behind the router uses it
    OPEN = auto()  # the same, but it accepts packets for itself, and one of those can take the port away
    MOVED = auto()  # a cone NAT: another port, the same for all destinations
    DOUBLE = auto()  # KEEP, behind a carrier-grade NAT that is MOVED
    RANDOM = auto()  # a symmetric NAT: another port for each destination


NAT: Final = {
    Kind.FIREWALL: "accept",
    Kind.KEEP: "masquerade",
    Kind.OPEN: "masquerade",
    Kind.MOVED: "meta l4proto { tcp, udp } masquerade to :40000-49999",
    Kind.DOUBLE: "masquerade",
    Kind.RANDOM: "masquerade fully-random",
}
RULES: Final = """
table ip router {{
    chain out {{ type nat hook postrouting priority srcnat; oifname wan {nat}; }}
    chain local {{ type filter hook input priority filter; policy {policy}; iifname inside accept; }}
    chain pass {{
        type filter hook forward priority filter; policy drop
        iifname inside accept
        ct state established,related accept
    }}
}}
"""
IPV6_RULES: Final = """
table ip6 router {
    chain pass {
        type filter hook forward priority filter; policy drop
        iifname inside accept
        ct state established,related accept
    }
}
"""
FORWARD_IPV6: Final = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
USE_TEMPORARY_ADDRESSES: Final = """
cd /proc/sys/net/ipv6/conf
echo 2 > eth0/use_tempaddr
for place in all eth0; do echo 0 > $place/accept_dad; done
"""
ANSWER_FOR_NODES: Final = "cd /proc/sys/net/ipv4; echo 1 > conf/wan/proxy_arp; echo 0 > neigh/wan/proxy_delay"
BLOCK: Final = """
table ip block {
    chain pass { type filter hook forward priority filter - 1; udp dport 51820 drop; }
}
"""
ONLY_TCP: Final = """
table inet only_tcp
delete table inet only_tcp
table inet only_tcp {{
    chain pass {{
        type filter hook forward priority filter - 1
        iifname inside tcp dport {port} accept
        oifname inside tcp sport {port} accept
        meta l4proto {{ tcp, udp }} drop
    }}
}}
"""


class Router(Gateway):
    """A router, with `nodes` behind it. Others see them at `address`, which is None for a plain firewall."""

    def __init__(self, lab: Lab, nodes: Sequence[Node] = (), kind: Kind = Kind.KEEP) -> None:
        super().__init__(lab)
        self.address: str | None = None
        self.nodes: list[Node] = []
        self._carrier = self._connect_to_carrier(lab) if kind is Kind.DOUBLE else None
        self._free = (f"{'192.168.1' if kind is not Kind.FIREWALL else f'84.57.{self.number}'}.{n}" for n in count(10))
        if kind is Kind.FIREWALL:
            run_to_end(self.router.enter("sh", "-euc", ANSWER_FOR_NODES), bound(30))
        else:
            self.move()
        self.router.nft(RULES.format(nat=NAT[kind], policy="accept" if kind is Kind.OPEN else "drop"))
        for node in nodes:
            self.add(node)

    def _connect_to_carrier(self, lab: Lab) -> Router:
        carrier = Router(lab, (), Kind.MOVED)
        address = "100.64.0.2"
        lab.lan.ip(f"link set dev wan{self.number} master {carrier.bridge}")
        self.router.ip(
            f"address add {address}/24 dev wan", f"route replace default via {carrier.add_network(address, 24)}"
        )
        self.mac = carrier.mac
        return carrier

    def add(self, node: Node) -> None:
        """Connect a node to the router."""
        self.nodes.append(node)
        self.plug_in(node, next(self._free), 24)

    def move(self) -> None:
        """Give the router another public address. This ends all connections."""
        if self._carrier is not None:
            self._carrier.move()
            self.address = self._carrier.address
            return
        last = int(self.address.rpartition(".")[2]) + 1 if self.address else 10
        self.address = f"84.57.{self.number}.{last}"
        # The kernel forgets masqueraded connections when their address goes.
        self.router.ip("address flush dev wan scope global", *attach("wan", self.address))

    def forget_flows_after(self, seconds: int) -> None:
        """Shorten the time for which the router remembers an idle UDP flow. Linux's default is 120 s."""
        setting = Path("/proc/sys/net/netfilter/nf_conntrack_udp_timeout_stream")
        with inside(self.router):
            setting.write_text(str(seconds))

    def block_tunnels(self) -> None:
        """Drop all packets of WireGuard."""
        self.router.nft(BLOCK)

    def unblock_tunnels(self) -> None:
        """Let WireGuard's packets pass again."""
        self.router.nft("delete table ip block")

    def allow_only_tcp(self, port: int) -> None:
        """Drop all UDP, and all TCP except to `port`, in both IP versions. This includes established flows."""
        self.router.nft(ONLY_TCP.format(port=port))

    def allow_all(self) -> None:
        """Undo `allow_only_tcp`."""
        self.router.nft("delete table inet only_tcp")


def connect_ipv6(*routers: Router) -> None:
    """Route a public /64 to each router. Its nodes send from temporary addresses (RFC 8981), as laptops do."""
    for router in routers:
        number = router.number
        run_to_end(router.router.enter("sh", "-euc", FORWARD_IPV6), bound(30))
        router.router.nft(IPV6_RULES)
        router.router.ip(
            f"address add fe80::{number}/64 dev wan nodad", f"address add 2a01:4f8:{number}::1/64 dev inside nodad"
        )
        for node in router.nodes:
            node.address6 = f"2a01:4f8:{number}::1:{node.number}"
            node.run("sh", "-euc", USE_TEMPORARY_ADDRESSES)
            node.inside.ip(
                f"address add {node.address6}/64 dev eth0 mngtmpaddr nodad valid_lft 7200 preferred_lft 3600",
                f"route add default via 2a01:4f8:{number}::1",
            )
    for router, other in permutations(routers, 2):
        router.router.ip(f"route add 2a01:4f8:{other.number}::/64 via fe80::{other.number} dev wan")
