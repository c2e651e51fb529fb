"""`Endpoint` on its own, for the commands, which can do without the other classes in io.py."""

from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple


class Endpoint(NamedTuple):
    """The IP address and port of a node, as sockets need them."""

    ip: IPv4Address | IPv6Address
    port: int

    def __str__(self) -> str:
        return f"[{self.ip}]:{self.port}" if self.ip.version == 6 else f"{self.ip}:{self.port}"
