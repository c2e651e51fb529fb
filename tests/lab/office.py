"""A network behind gateways, with one host that answers.

office = Office(lab, [first, second])    # 172.20.7.0/24
office.unplug(first)                     # its cable to the network; its link to the mesh stays
office.plug_in(first)
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_network
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.lab.lab import Daemon, Lab, Node


class Office:
    """The network `net`. Its host has the last address, the nodes in `gateways` have the first ones. Each of
    those runs one of the `watchers`."""

    def __init__(self, lab: Lab, gateways: Sequence[Node], net: str = "172.20.7.0/24") -> None:
        self.net = net
        network = ip_network(net)
        self.host = str(network[-2])
        self.route = f"{net}={self.host}"
        self._switch = lab.add_node()
        self._switch.run(
            "sh",
            "-euc",
            "ip link set eth0 down; ip link add office type bridge mcast_snooping 0; ip link set office up\n"
            f"ip address add {self.host}/{network.prefixlen} dev office",
        )
        self.watchers: list[Daemon] = []
        for number, node in enumerate(gateways, 1):
            self.connect(node, f"{network[number]}/{network.prefixlen}")
            node.wesher("gateway", "--routes", net)
            self.watchers.append(node.start("gateway", "--watch"))

    def connect(self, node: Node, address: str) -> None:
        """Give the node a cable to the network, and this address there."""
        self._switch.inside.ip(
            f"link add {node.name} type veth peer name office netns {node.inside.pid}",
            f"link set {node.name} master office up",
        )
        node.inside.ip(f"address add {address} dev office", "link set office up")

    def unplug(self, node: Node) -> None:
        """Let no packet pass between the node and the network. Its interface notices nothing, as with a switch that is
        broken."""
        self._switch.inside.ip(f"link set {node.name} nomaster")

    def plug_in(self, node: Node) -> None:
        """Connect the node to the network again."""
        self._switch.inside.ip(f"link set {node.name} master office")
