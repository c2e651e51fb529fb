"""The lab's Internet: public addresses on the bridge that connects the machines.

They are real ones, because programs treat private addresses, and those for documentation, as private. Each has a /24 of
its own, because a program can take two addresses in one /24 for neighbours.

    make_public(node)      # a server with a public address on its own interface, as at Hetzner
    Router(lab, [a, b])    # a home or an office (routers.py)
    Cloud(lab, [c, d])     # servers whose public addresses a cloud translates (clouds.py)
    close_firewall(node)   # a firewall on the node itself (host_firewall.py)
    Backbone(lab)          # delay, packet loss and cuts between all of these (backbone.py)

Call them before any program runs on the nodes. After that, `node.address` is the address at which others reach the
node. A node behind a `Router` has only an address for its neighbours.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_interface
from typing import TYPE_CHECKING, Final

from tests.lab.namespaces import Namespaces

if TYPE_CHECKING:
    from tests.lab.lab import Lab, Node

ROUTER: Final = """
ip link set dev lo up
echo 1 > /proc/sys/net/ipv4/ip_forward
for place in all default; do echo 0 > /proc/sys/net/ipv4/conf/$place/send_redirects; done
"""


def make_public(node: Node) -> None:
    """Give the node a public address on its own interface, in place of its private ones."""
    node.address = f"45.33.{node.number}.10"
    node.inside.ip("address flush dev eth0 scope global", *attach("eth0", node.address))


def attach(interface: str, address: str) -> Sequence[str]:
    """Return the `ip` commands that connect an interface to the Internet. All other addresses are on the bridge."""
    return f"address add {address}/32 dev {interface}", f"route replace default dev {interface} src {address}"


class Gateway:
    """The router of a network. Its interface `wan` leads to the Internet, and `inside` to the nodes.

    The nodes are on a bridge of their own. So other networks can have the same addresses. `mac` is the Ethernet
    address with which their packets cross the Internet.
    """

    def __init__(self, lab: Lab) -> None:
        self.number = len(lab.routers) + 1
        self.mac = f"02:00:00:00:01:{self.number:02x}"
        self.router = Namespaces(ROUTER)
        lab.routers.append(self.router)
        self._lan = lab.lan
        self.bridge = f"net{self.number}"
        lab.lan.ip(
            f"link add name {self.bridge} type bridge mcast_snooping 0",
            f"link set dev {self.bridge} up",
            f"link add name wan{self.number} type veth peer name wan address {self.mac} netns {self.router.pid}",
            f"link set dev wan{self.number} master lan up",
            f"link add name in{self.number} type veth peer name inside netns {self.router.pid}",
            f"link set dev in{self.number} master {self.bridge} up",
        )
        self.router.ip("link set dev wan up", "link set dev inside up", "route add default dev wan")

    def add_network(self, address: str, bits: int) -> str:
        """Give the router the first address in the network of `address`, and return that address."""
        gateway = str(ip_interface(f"{address}/{bits}").network[1])
        self.router.ip(f"address replace {gateway}/{bits} dev inside")
        return gateway

    def plug_in(self, node: Node, address: str, bits: int) -> None:
        """Connect a node. Its network's first address is that of the router."""
        gateway = self.add_network(address, bits)
        node.address = address
        self._lan.ip(f"link set dev {node.port} master {self.bridge}")
        node.inside.ip(
            "address flush dev eth0 scope global",
            f"address add {address}/{bits} dev eth0",
            f"route replace default via {gateway}",
        )
