"""The options that the administrator *pinned* before the agent started. No request can change any of them, and
only root can replace the access rules and the aliases (reload.py)."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from privhelper.bounds import Address, Network


class AcceptedSubnet(NamedTuple):
    """A subnet of --accept-routes. Any peer may route to it, unless there are patterns for its `gateways`' names."""

    network: Network
    gateways: Sequence[str] = ()


class AccessRule(NamedTuple):
    """A rule of --allow: nodes whose names match one of `names` (`rules.matches_name`) may connect to `ports`.

    The warden only deals with the names. Without `ports` (wesher/common/config/ports.py), the nodes may send
    everything. A `destination` limits the rule to packets for that part of a subnet.
    """

    pattern: str  # the names, joined by +. They share one set; the empty pattern matches no node
    ports: tuple[tuple[Any, ...], ...] = ()
    destination: Network | None = None

    @property
    def names(self) -> list[str]:
        return self.pattern.split("+")


class Alias(NamedTuple):
    """An entry of --aliases: a further name for a `node`, or for the host at `address`. Both names are lower-case."""

    name: str
    node: str = ""
    address: Address | None = None


@dataclass(frozen=True, slots=True)
class Pinned:
    node_name: str
    overlay_net: Network
    interface: str
    wireguard_port: int
    mtu: int
    max_peers: int
    keepalive: int  # seconds between keepalive packets to an idle peer; 0 for none
    etc_hosts: bool
    hosts_file: str = ""
    hosts_suffix: str = ""
    static_addresses: bool = False  # nodes may have addresses that are neither signed nor derived from their names
    address: Address | None = None  # this node's overlay address, if --address is set
    address_range: Network | None = None  # that of the token which admits this node
    owners: tuple[bytes, ...] = ()  # their public Ed25519 keys; without an owner, no peer needs a certificate
    unsigned: tuple[str, ...] = ()  # the names of peers that need no certificate; an empty name stands for all peers
    accept_routes: tuple[AcceptedSubnet, ...] = ()  # the subnets that this host reaches through gateways
    allow: tuple[AccessRule, ...] = ()  # without any, nothing that comes from a tunnel is filtered
    inside: tuple[Network, ...] = ()  # the subnets that this host is inside, according to --inside
    own_subnets: tuple[Network, ...] = ()  # the parts of accepted subnets that it is a gateway for
    advertised: tuple[Network, ...] = ()  # all the subnets that it is a gateway for
    aliases: tuple[Alias, ...] = ()
    extra_suffix: str = ""  # with `mesh`, the node db1 is also in the hosts file as db1.mesh

    @property
    def own_range(self) -> Network:
        """The network in which this node's addresses are derived from its name."""
        return self.address_range or self.overlay_net

    @property
    def accepted_subnets(self) -> list[Network]:
        """The subnets of --accept-routes, without the names of their gateways."""
        return [subnet.network for subnet in self.accept_routes]

    @property
    def inside_parts(self) -> list[Network]:
        """The accepted subnets, and the parts of them, that this host may reach without a tunnel."""
        return intersect(self.accepted_subnets, (*self.inside, *self.own_subnets))


def intersect(networks: Sequence[Network], others: Iterable[Network]) -> list[Network]:
    """Return the networks that lie both in one of `networks` and in one of `others`."""
    common = []
    for other in others:
        for network in networks:
            if network.overlaps(other):
                common.append(network if network.prefixlen > other.prefixlen else other)
    return common


def parse_pinned(values: dict[str, Any]) -> dict[str, Any]:
    """Given `Pinned` as parsed JSON, return its fields with their real types. Other keys are passed through."""
    fields = dict(values)
    fields["overlay_net"] = ip_network(values["overlay_net"])
    if values["address"] is not None:
        fields["address"] = ip_address(values["address"])
    if values["address_range"] is not None:
        fields["address_range"] = ip_network(values["address_range"])

    fields["owners"] = tuple(map(bytes.fromhex, values["owners"]))
    fields["unsigned"] = tuple(values["unsigned"])
    fields["accept_routes"] = tuple(
        AcceptedSubnet(ip_network(subnet), tuple(gateways)) for subnet, gateways in values["accept_routes"]
    )
    fields["allow"] = tuple(read_access_rule(*rule) for rule in values["allow"])
    fields["aliases"] = tuple(read_alias(*alias) for alias in values.get("aliases", ()))
    for name in ("inside", "own_subnets", "advertised"):  # the agent is told neither these nor the aliases
        fields[name] = tuple(map(ip_network, values.get(name, ())))
    return fields


def read_alias(name: str, node: str, address: str | None) -> Alias:
    """Given the fields of an `Alias` as parsed JSON, return it."""
    return Alias(name, node, ip_address(address) if address else None)


def read_access_rule(pattern: str, ports: list[Any], destination: str | None = None) -> AccessRule:
    """Given the fields of an `AccessRule` as parsed JSON, return it."""
    return AccessRule(pattern, tuple(map(tuple, ports)), ip_network(destination) if destination else None)
