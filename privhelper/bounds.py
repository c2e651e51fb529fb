"""The kinds of address."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

NOT_HOSTS: Final = (
    ip_network("0.0.0.0/8"),  # "this network"
    ip_network("127.0.0.0/8"),  # loopback
    ip_network("224.0.0.0/3"),  # multicast and reserved
    ip_network("::/96"),  # unspecified, loopback and IPv4-compatible
    ip_network("::ffff:0:0/96"),  # IPv4-mapped
    ip_network("fe80::/10"),  # link-local
    ip_network("ff00::/8"),  # multicast
)
"""The ranges that can't contain an endpoint. 169.254.0.0/16 can, because two hosts joined by a cable use it."""
_NOT_HOSTS_BY_VERSION: Final = {version: [net for net in NOT_HOSTS if net.version == version] for version in (4, 6)}


def is_foreign_unicast(address: Address) -> bool:
    """Return whether `address` could be another host's unicast address."""
    return not any(address in network for network in _NOT_HOSTS_BY_VERSION[address.version])
