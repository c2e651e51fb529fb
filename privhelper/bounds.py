"""What root has fixed before the warden started, and the checks of each record against it. Nothing here does I/O.

The warden's own rules are narrower, and build on the functions at the end of this module.
"""

from __future__ import annotations

import errno
import re
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from privhelper.protocol import HostsLine, PeerChange, Route, Rule

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

# The tables to which a routing rule may lead.
NO_TABLE: Final = 0
MAIN_TABLE: Final = 254
LOCAL_TABLE: Final = 255
SUBNET_TABLE: Final = 5788  # has the accepted subnets' routes, of all instances of wesher
LOCAL_USE_TABLE: Final = 5790  # empty, except while root runs `wesher use-local`

OVERLAY_PRIORITIES: Final = range(10, 101)
"""The priorities that the overlay net's routing rule may have. The kernel consults lower numbers first."""

LAST_STEP: Final = 7
"""Our routing rules have eight consecutive priorities, called *steps*, and the overlay net's rule has the last."""

MAX_RULES: Final = 2048
"""Every route lookup of the host passes our rules. An accepted subnet takes about 25, and one for each local network
and each of the host's own addresses inside it."""


class Bounds(NamedTuple):
    """The `check_` methods raise OSError (EPERM) for what is out of bounds.

    The launcher refuses a subnet that contains the overlay net, such as a default route, or has another IP version.
    """

    overlay_net: Network
    own_addresses: frozenset[Address]  # the 16 that its name can yield, and the one that the link had at the start
    accepted_subnets: tuple[Network, ...]  # which this host reaches through the tunnels
    advertised_subnets: tuple[Network, ...]  # for which it is a gateway
    wireguard_port: int
    node_name: str
    hosts_suffix: str  # may be empty
    extra_suffix: str  # may be empty; with `mesh`, any node or alias may also be called NAME.mesh

    def check_own_address(self, address: Address) -> None:
        """Promise 1."""
        _require(address in self.own_addresses, "an address that is not this node's")

    def check_overlay_address(self, address: Address) -> None:
        _require(address in self.overlay_net, "an address outside the overlay net")

    def check_route(self, route: Route, *, replaces: bool) -> None:
        """Promise 2. `Routing` chooses the link, the table and the metric.

        A route that `replaces` another could destroy one of the operator's, whose usual metric in IPv4 is ours too. It
        is only needed in IPv6, to change the MTU of a tunnel route.
        """
        if replaces:
            _require(isinstance(route.to, IPv6Address) and not route.is_blocking, "to replace this route")
        if isinstance(route.to, Network):
            _require(route.to in self.accepted_subnets, "a route to a subnet that is not accepted")
        else:
            self.check_overlay_address(route.to)

    def check_overlay_rule(self, rule: Rule) -> None:
        """Promise 2. The overlay net's rules only find this host's own addresses, and routes to single addresses."""
        _require(rule.to == self.overlay_net, "a routing rule for another network than the overlay net")
        only_finds_host_routes = rule.table == MAIN_TABLE and rule.min_prefix == rule.to.max_prefixlen
        _require(rule.table == LOCAL_TABLE or only_finds_host_routes, "a routing rule that leads to other routes")
        _check_priority(rule)

    def check_subnet_rule(self, rule: Rule) -> None:
        """Promise 2. The fields that aren't checked can only make the rule match fewer packets."""
        is_in_subnet = any(
            rule.to.overlaps(subnet) and rule.to.prefixlen >= subnet.prefixlen for subnet in self.accepted_subnets
        )
        _require(is_in_subnet, "a routing rule outside the accepted subnets")
        tables = (NO_TABLE, MAIN_TABLE, LOCAL_TABLE, SUBNET_TABLE, LOCAL_USE_TABLE)
        _require(rule.table in tables, "a routing rule that leads to another program's table")
        _check_priority(rule)

    def check_peer(self, peer: PeerChange) -> None:
        """Promise 3. Any peer may be removed."""
        if peer.address is None:
            return
        self.check_overlay_address(peer.address)
        _require(all(subnet in self.accepted_subnets for subnet in peer.subnets), "a subnet that is not accepted")
        if peer.endpoint is None:
            return

        is_direct = is_foreign_unicast(peer.endpoint) and peer.port == self.wireguard_port
        is_relay = is_foreign_unicast(peer.endpoint) and peer.endpoint in self.overlay_net
        is_behind_nat = is_nat_endpoint(self.overlay_net, peer.endpoint, peer.port)
        is_agents_socket = is_carrier_endpoint(peer.endpoint, peer.port)
        _require(is_direct or is_relay or is_behind_nat or is_agents_socket, "an endpoint of this kind")

    def allows_line(self, line: HostsLine) -> bool:
        """Promise 5, except for the operator's names, which only the file can tell."""
        name = line.name.lower()
        if not is_host_name(name) or is_address_literal(name) or is_reserved_name(name):
            return False

        _, _, domain = name.partition(".")
        has_extra_suffix = bool(self.extra_suffix) and domain == self.extra_suffix
        if not has_extra_suffix and not is_in_domain(name, self.hosts_suffix, self.node_name):
            return False

        networks = (self.overlay_net, *self.accepted_subnets, *self.advertised_subnets)
        return any(line.address in network for network in networks) or line.address == LOOPBACK


def _check_priority(rule: Rule) -> None:
    is_in_range = rule.overlay_priority in OVERLAY_PRIORITIES and rule.step <= LAST_STEP
    _require(is_in_range, "a routing rule with this priority")


def _require(is_within_bounds: bool, what: str) -> None:  # noqa: FBT001 - like assert
    if not is_within_bounds:
        raise make_refusal(what)


def make_refusal(what: str) -> OSError:
    return OSError(errno.EPERM, f"the helper refuses {what}")


# --- endpoints -------------------------------------------------------------------------------------------------------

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

LOOPBACK: Final = IPv4Address("127.0.0.1")
MIN_NAT_PORT: Final = 1024
_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
_6TO4: Final = IPv6Network("2002::/16")  # embeds any IPv4 address; only recent Pythons know that it isn't global


def is_foreign_unicast(address: Address) -> bool:
    """Return whether `address` could be another host's unicast address, on a network that we know nothing about."""
    return not any(address in network for network in _NOT_HOSTS_BY_VERSION[address.version])


def is_nat_endpoint(overlay_net: Network, address: Address, port: int) -> bool:
    """Return whether a peer's NAT may be at this endpoint: an unprivileged port on the Internet.

    An attacker who chooses the address and the port could otherwise aim WireGuard's socket at a service that trusts
    this host: in a private network, in the mesh, or at a cloud's metadata address.
    """
    if address.version == 6 and (address not in _GLOBAL_UNICAST or address in _6TO4):
        return False
    is_public = is_foreign_unicast(address) and address.is_global
    return is_public and address not in overlay_net and port >= MIN_NAT_PORT


def is_carrier_endpoint(address: Address, port: int) -> bool:
    """Return whether the endpoint may be a socket of the agent, which carries the packets on over TCP.

    An attacker could aim this at another local service on an unprivileged port, but that only gets WireGuard's own
    packets.
    """
    return port >= MIN_NAT_PORT and address == LOOPBACK


# --- names, which are in lower case here -----------------------------------------------------------------------------

_LABEL: Final = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)")
"""A label as glibc accepts it in the hosts file. RFC 952 doesn't allow the underscore, but many hosts have one."""
_MAX_HOST_NAME: Final = 253

_NUMBER: Final = re.compile(r"[0-9]+|0x[0-9a-f]*")

_RESERVED: Final = re.compile(
    r"localhost[46]?|localdomain|broadcasthost|wpad|isatap|loopback|(ip[46]-|_).*"
    r"|.*\.(localhost|localdomain[46]?|onion|invalid|(?<!\.home\.)arpa)"
)


def is_host_name(name: str) -> bool:
    return len(name) <= _MAX_HOST_NAME and all(map(_LABEL.fullmatch, name.split(".")))


def is_address_literal(name: str) -> bool:
    """Return whether inet_aton(3) could read `name` as an address. It takes one to four numbers, as in `0x7f.1`."""
    labels = name.split(".")
    return len(labels) <= 4 and all(map(_NUMBER.fullmatch, labels))


def is_reserved_name(name: str) -> bool:
    """Return whether `name` has a special meaning. systemd resolves `_gateway`, `_outbound` and the like itself, but
    the hosts file would take priority. `home.arpa` is free, because it is the domain for home networks (RFC 8375)."""
    return _RESERVED.fullmatch(name) is not None


def is_in_domain(name: str, hosts_suffix: str, node_name: str) -> bool:
    """Return whether `name` is in the mesh's domain. A node in another could impersonate a server that we use.

    That domain is `hosts_suffix`. If there is none, it is that of `node_name`, and names without a domain count too.
    """
    if hosts_suffix:
        return name.endswith(f".{hosts_suffix.lower()}")
    _, _, domain = name.partition(".")
    _, _, own_domain = node_name.lower().partition(".")
    return domain in ("", own_domain)
