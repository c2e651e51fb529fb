"""The places where machines stand, and what a new address means in each."""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass, replace
from itertools import count
from typing import Final, Protocol

from tests.lab import Cloud, Lab, Router
from tests.lab.namespaces import inside
from tests.lab.resolver import Resolver
from tests.matrix.computer import Computer, Uplink

DYNAMIC_NAME: Final = "home.example.org"

FORWARDING: Final = """
add chain ip router forwarded {{ type nat hook prerouting priority dstnat; }}
flush chain ip router forwarded
add rule ip router forwarded iifname wan ip daddr {public} tcp dport 7946 dnat to {server}
add rule ip router forwarded iifname wan ip daddr {public} udp dport {{ 7946, 51820 }} dnat to {server}
"""
_FLUSH_CONNTRACK: Final = struct.pack("IHHIIBBH", 20, 0x0102, 1, 0, 0, socket.AF_INET, 0, 0)
"""The netlink request IPCTNL_MSG_CT_DELETE. Without attributes, it deletes every connection."""
_NETLINK_NETFILTER: Final = 12


class Site(Protocol):
    """A network with machines in it."""

    def connect(self, name: str, number: int) -> Uplink:
        """Make room for a machine. `number` is unique in the lab."""

    def get_contact(self, name: str) -> str | None:
        """Return the address or DNS name at which a machine accepts connections from the Internet, if it does."""

    def move(self, computer: Computer, step: int = 1) -> None:
        """Give a machine a new address. A `step` of -1 gives a public machine its previous one back."""


def _shift(address: str, step: int) -> str:
    """Add `step` to the last byte of an address with a prefix length."""
    host, _, bits = address.partition("/")
    network, _, last = host.rpartition(".")
    return f"{network}.{int(last) + step}/{bits}"


class DataCenter:
    """Each server has its public address on its own interface."""

    def __init__(self, lab: Lab, resolver: Resolver) -> None:
        self._uplinks: dict[str, Uplink] = {}

    def connect(self, name: str, number: int) -> Uplink:
        self._uplinks[name] = Uplink("lan", f"45.33.{number}.10/32")
        return self._uplinks[name]

    def get_contact(self, name: str) -> str:
        return self._uplinks[name].address.partition("/")[0]

    def move(self, computer: Computer, step: int = 1) -> None:
        self._uplinks[computer.name] = replace(computer.uplink, address=_shift(computer.uplink.address, step))
        computer.reconfigure(self._uplinks[computer.name])


@dataclass(eq=False)
class _Instance:
    number: int
    address: str = ""


class CloudRegion:
    """Each server has a private address, to which the cloud translates a public one. Only the public one changes."""

    def __init__(self, lab: Lab, resolver: Resolver) -> None:
        self._cloud = Cloud(lab)
        self._instances: dict[str, _Instance] = {}

    def connect(self, name: str, number: int) -> Uplink:
        instance = self._instances[name] = _Instance(number)
        self._cloud.register(instance)
        private = self._cloud.local_address(instance)
        return Uplink(self._cloud.bridge, f"{private}/20", self._cloud.add_network(private, 20))

    def get_contact(self, name: str) -> str:
        return self._instances[name].address

    def move(self, computer: Computer, step: int = 1) -> None:
        self._cloud.move(self._instances[computer.name], step)

    def open_tcp_port(self, port: int) -> None:
        self._cloud.open_tcp_port(port)

    def forward_udp_port(self, name: str, port: int, target: str) -> None:
        self._cloud.forward_udp_port(self._instances[name], port, self._instances[target])


class CloudWithDns(CloudRegion):
    """A cloud that keeps a DNS name up to date for each server, such as db1.example.com."""

    def __init__(self, lab: Lab, resolver: Resolver) -> None:
        super().__init__(lab, resolver)
        self._resolver = resolver

    def connect(self, name: str, number: int) -> Uplink:
        uplink = super().connect(name, number)
        self._publish(name)
        return uplink

    def move(self, computer: Computer, step: int = 1) -> None:
        super().move(computer, step)
        self._publish(computer.name)

    def _publish(self, name: str) -> None:
        self._resolver.records[f"{name}.example.com"] = self.get_contact(name)


class Home:
    """Machines behind a NAT router. When one moves, it gets a new lease, and the router a new public address."""

    prefix = "192.168.1"

    def __init__(self, lab: Lab, resolver: Resolver) -> None:
        self.router = Router(lab)
        self._leases = (f"{self.prefix}.{last}" for last in count(100))

    def connect(self, name: str, number: int) -> Uplink:
        return self._lease()

    def get_contact(self, name: str) -> str | None:
        return None

    def move(self, computer: Computer, step: int = 1) -> None:
        self._reconnect()
        computer.reconfigure(self._lease())

    def _lease(self) -> Uplink:
        address = next(self._leases)
        return Uplink(self.router.bridge, f"{address}/24", self.router.add_network(address, 24))

    def _reconnect(self) -> None:
        self.router.move()


class Office(Home):
    """The network of docs/guides/subnets.md."""

    prefix = "192.168.7"


class Cafe(Home):
    """A network that has nothing in common with the others."""

    prefix = "192.168.178"


class HomeWithServer(Home):
    """A home whose router forwards wesher's ports to the first machine, and keeps a dynamic DNS name up to date."""

    def __init__(self, lab: Lab, resolver: Resolver) -> None:
        super().__init__(lab, resolver)
        self._resolver = resolver
        self._server = self._server_address = ""
        self.router.router.nft("add rule ip router pass ct status dnat accept")

    def connect(self, name: str, number: int) -> Uplink:
        uplink = self._lease()
        if not self._server:
            self._server = name
            self._server_address = uplink.address.partition("/")[0]
            self._reconnect()
        return uplink

    def get_contact(self, name: str) -> str | None:
        return DYNAMIC_NAME if name == self._server else None

    def move(self, computer: Computer, step: int = 1) -> None:
        if computer.name == self._server:
            self._reconnect()  # the forwarded ports need its lease to stay
        else:
            super().move(computer)

    def _reconnect(self) -> None:
        super()._reconnect()
        assert self.router.address is not None
        self.router.router.nft(FORWARDING.format(public=self.router.address, server=self._server_address))
        # The kernel forgets masqueraded connections along with their address, but not forwarded ones.
        with inside(self.router.router), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as link:
            link.send(_FLUSH_CONNTRACK)
        self._resolver.records[DYNAMIC_NAME] = self.router.address
