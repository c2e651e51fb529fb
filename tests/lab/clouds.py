"""Clouds like AWS, Google Cloud and Azure. Each server has only a private address, and the cloud translates a public
one to it, with all ports. The translation remembers no connections.

    cloud = Cloud(lab, [a, b])             # a.address is public
    cloud.local_address(a)                 # 172.31.16.10; other clouds have the same private addresses
    cloud.move(a)                          # a gets another public address
    cloud.move_tunnels(a, "52.0.1.99")     # only WireGuard's packets come from another address
    cloud.count_tunnel_packets().private   # how many packets took the private way from server to server
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from tests.lab.internet import Gateway

if TYPE_CHECKING:
    from tests.lab.lab import Lab, Node

RULES: Final = """
table ip cloud
delete table ip cloud
table ip cloud {{
    counter private {{ }}
    counter public {{ }}
    chain in {{
        type filter hook prerouting priority raw
        {inward}
    }}
    # The security group of all servers. It sees only private addresses.
    chain group {{
        type filter hook forward priority filter; policy drop
        oifname wan iifname inside accept
        ct state established,related accept
        ip protocol icmp accept
        tcp dport {{ {tcp_ports} }} accept
        udp dport {{ 7946-7947, 51820-51821 }} accept
    }}
    chain out {{
        type filter hook postrouting priority filter
        iifname inside oifname inside udp dport 51820 meta mark 0 counter name private
        iifname inside oifname inside udp dport 51820 meta mark 1 counter name public
        oifname inside meta mark 0 accept
        {outward}
    }}
}}
"""


class Server(Protocol):
    """A node, or another machine whose public `address` a cloud translates."""

    number: int
    address: str


class TunnelPackets(NamedTuple):
    """WireGuard's packets from server to server inside a cloud."""

    private: int
    public: int


class Cloud(Gateway):
    """A cloud with `nodes` as its servers. Each has a subnet of its own.

    Without `hairpin`, the cloud drops packets from its servers to its own public addresses.
    """

    def __init__(self, lab: Lab, nodes: Sequence[Node] = (), *, hairpin: bool = True) -> None:
        super().__init__(lab)
        self._hairpin = hairpin
        self._tcp_ports = ["7946-7947"]  # a second mesh has the next ports
        self._servers: list[Server] = []
        self._tunnels: dict[Server, str] = {}
        self._forwarded_ports: dict[tuple[Server, int], Server] = {}
        for node in nodes:
            self.add(node)

    def add(self, node: Node) -> None:
        """Make the node a server of this cloud."""
        public = self.register(node)
        self.plug_in(node, self.local_address(node), 20)
        node.address = public

    def register(self, server: Server) -> str:
        """Translate a public address for a server that plugs itself in, and return that address."""
        self._servers.append(server)
        self._give(server, f"52.0.{server.number}.10")
        return server.address

    def local_address(self, node: Server) -> str:
        """Return the server's private address."""
        return f"172.31.{16 * (1 + self._servers.index(node))}.10"

    def move(self, node: Server, step: int = 1) -> None:
        """Give a server another public address. A `step` of -1 gives the previous one back."""
        old = node.address
        network, _, last = old.rpartition(".")
        self._give(node, f"{network}.{int(last) + step}")
        self.router.ip(f"address delete {old}/32 dev wan")

    def move_tunnels(self, node: Node, address: str) -> None:
        """Let WireGuard's packets come from `address` from now on. Packets to them are accepted only there."""
        self._tunnels[node] = address
        self.router.ip(f"address replace {address}/32 dev wan")
        self._translate()

    def open_tcp_port(self, port: int) -> None:
        """Open another port in the security group."""
        self._tcp_ports.append(str(port))
        self._translate()

    def forward_udp_port(self, server: Server, port: int, target: Server) -> None:
        """Let this port of a server's public address lead to the `target`, whose replies then come from there."""
        self._forwarded_ports[server, port] = target
        self._translate()

    def count_tunnel_packets(self) -> TunnelPackets:
        """Return the number of packets since the last change of an address."""
        text = self.router.nft("list counters")
        return TunnelPackets(
            *(int(re.search(rf"counter {way} {{\s+packets (\d+)", text)[1]) for way in TunnelPackets._fields)  # type: ignore[index]
        )

    def _give(self, node: Server, address: str) -> None:
        node.address = address
        self.router.ip(f"address add {address}/32 dev wan")
        self._translate()

    def _translate(self) -> None:
        publics = ", ".join(server.address for server in self._servers)
        inward = [] if self._hairpin else [f"iifname inside ip daddr {{ {publics} }} drop"]
        outward = []

        for (server, port), target in self._forwarded_ports.items():
            public = server.address
            local = self.local_address(target)
            inward.append(f"ip daddr {public} udp dport {port} meta mark set 1 ip daddr set {local}")
            outward.append(f"ip saddr {local} udp sport {port} ip saddr set {public}")

        for server in self._servers:
            public = server.address
            local = self.local_address(server)
            if tunnels := self._tunnels.get(server):
                inward += [f"ip daddr {public} udp dport 51820 drop", f"ip daddr {tunnels} ip daddr set {local}"]
                outward.append(f"ip saddr {local} udp sport 51820 ip saddr set {tunnels}")
            inward.append(f"ip daddr {public} meta mark set 1 ip daddr set {local}")
            outward.append(f"ip saddr {local} ip saddr set {public}")

        self.router.nft(
            RULES.format(tcp_ports=", ".join(self._tcp_ports), inward="\n".join(inward), outward="\n".join(outward))
        )
