"""The parsed options of a start as one typed record, and the part of them that is pinned for the helper."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from privhelper.bounds import Address, Network
from wesher.common.config.guests import DOMAIN, GuestAddress
from wesher.common.config.names import SplitDomain
from wesher.common.config.options import (
    DAEMON_OPTIONS,
    HELPER_OPTIONS,
    KEY_DIR_OPTION,
    MIN_MTU_IPV6,
    OPTIONS_BY_NAME,
    WIREGUARD_OPTION,
    Contact,
    MetricsEndpoint,
    Route,
    check_subnets,
)
from wesher.warden.addressing import is_edge
from wesher.warden.options import AcceptedSubnet, AccessRule, Alias, Pinned, intersect
from wesher.warden.rules import matches_name

HELPER_ONLY_OPTIONS: Final = (
    "address",
    "address-range",
    "hosts-file",
    "aliases",
    "split-dns",
    "inside",
    "allow",
    "guests",
    "forward-from",
    KEY_DIR_OPTION.name,
    WIREGUARD_OPTION.name,
)
"""With a separate helper, the agent refuses these on its command line."""


class OptionConflict(Exception):
    """The options contradict each other. The message is a one-line usage error."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StartOptions:
    """One field for each option of the daemon and the helper. Types and defaults are those of the tables in
    wesher/common/config/options.py; a default here stands for an option that has none there and was not set."""

    explicit_names: Collection[str]
    """The options that were set, on the command line or by a variable, by names such as `log-level`."""
    command_line_names: Collection[str]

    # The agent
    join: tuple[Contact, ...] = ()
    cluster_key: bytes | None = field(default=None, repr=False)
    cluster_key_file: str | None = None
    cluster_port: int
    bind_addr: Address | None = None
    bind_iface: str | None = None
    ip_as_name: bool = False
    advertise_addr: Address | None = None
    no_relay: bool = False
    no_direct: bool = False
    routes: tuple[Route, ...] = ()
    profile: str
    meta_format: str
    retain_failed: float
    forget_after: float
    keep_connections: float
    metrics: MetricsEndpoint | None = None
    helper_socket: str | None = None
    state_dir: str
    runtime_dir: str
    init: bool = False

    # Pinned for the helper
    overlay_net: Network
    static_addresses: bool = False
    address: Address | None = None
    address_range: Network | None = None
    interface: str
    wireguard_port: int
    mtu: int
    max_peers: int
    keepalive: int
    hosts_file: str
    hosts_suffix: str = ""
    aliases: tuple[Alias, ...] = ()
    split_dns: tuple[SplitDomain, ...] = ()
    no_etc_hosts: bool = False
    accept_routes: tuple[AcceptedSubnet, ...] = ()
    inside: tuple[Network, ...] = ()
    forward_from: tuple[Network, ...] = ()
    owner: tuple[bytes, ...] = ()
    allow: tuple[AccessRule, ...] = ()
    guests: tuple[GuestAddress, ...] = ()
    unsigned: tuple[str, ...] = ()

    # Only wesher-privhelper
    node_name: str | None = None
    listen: str | None = None
    agent_uid: int | None = None
    linger: int

    # Both programs
    key_dir: str
    wireguard: str
    user: str
    sandbox: str
    log_level: str
    log_format: str

    @classmethod
    def from_values(
        cls, values: Mapping[str, Any], explicit_names: Collection[str] = (), command_line_names: Collection[str] = ()
    ) -> StartOptions:
        """Take parsed values by field name, as click and argparse return them. Missing options get their defaults."""
        with_default = (option for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS) if option.default)
        fields = {option.field_name: option.parse(option.default) for option in with_default}
        fields |= {name: value for name, value in values.items() if value is not None}
        return cls(**fields, explicit_names=explicit_names, command_line_names=command_line_names)

    @property
    def has_separate_helper(self) -> bool:
        return self.helper_socket is not None

    @property
    def can_relay(self) -> bool:
        """Whether the options let this node be a relay, which has to listen on all addresses."""
        if self.no_relay or self.bind_iface:
            return False
        return self.bind_addr is None or self.bind_addr.is_unspecified

    @property
    def control_socket(self) -> str:
        return f"{self.runtime_dir}/{self.interface}.sock"


def check_option_conflicts(options: StartOptions) -> None:
    """Raise OptionConflict if options are mutually exclusive. This doesn't look at the host."""
    if options.has_separate_helper:
        _refuse_helper_options(options.command_line_names)
    if options.bind_addr is not None and options.bind_iface is not None:
        raise OptionConflict("setting both bind address and bind interface is not supported; set only one of them")
    if options.cluster_key is not None and options.cluster_key_file is not None:
        raise OptionConflict("--cluster-key and --cluster-key-file are mutually exclusive; set only one of them")
    if options.cluster_port == options.wireguard_port and not options.has_separate_helper:
        raise OptionConflict(f"--cluster-port and --wireguard-port are both {options.cluster_port}; change one of them")
    if options.metrics is not None and options.metrics.port == options.cluster_port:
        raise OptionConflict(
            f"--metrics and gossip both use port {options.cluster_port}; choose another port for --metrics"
        )


def _refuse_helper_options(command_line_names: Collection[str]) -> None:
    for name in HELPER_ONLY_OPTIONS:
        if name in command_line_names:
            raise OptionConflict(f"--{name} cannot be used with --helper-socket; pass it to wesher-privhelper")
    if "ip-as-name" in command_line_names:
        raise OptionConflict("--ip-as-name cannot be used with --helper-socket; pass --node-name to wesher-privhelper")


def build_pinned(node_name: str, options: StartOptions) -> Pinned:
    """Return the options that the agent cannot change. Raises ValueError if two of them conflict."""
    _check_pinned_options(options)
    accepted_subnets = [subnet.network for subnet in options.accept_routes]
    advertised_subnets = tuple(route.network for route in options.routes)

    # A hosts-suffix promises that nodes get no names outside it. And if two meshes on one host both had names in
    # `mesh`, a node of one could pose as a node of the other.
    has_mesh_domain = not options.hosts_suffix and options.interface == OPTIONS_BY_NAME["interface"].default
    return Pinned(
        node_name=node_name,
        overlay_net=options.overlay_net,
        interface=options.interface,
        wireguard_port=options.wireguard_port,
        mtu=options.mtu,
        max_peers=options.max_peers,
        keepalive=options.keepalive,
        etc_hosts=not options.no_etc_hosts,
        hosts_file=options.hosts_file,
        hosts_suffix=options.hosts_suffix,
        static_addresses=options.static_addresses,
        address=options.address,
        address_range=options.address_range,
        owners=options.owner,
        unsigned=options.unsigned,
        accept_routes=options.accept_routes,
        allow=options.allow,
        inside=options.inside,
        own_subnets=tuple(intersect(accepted_subnets, advertised_subnets)),
        advertised=advertised_subnets,
        aliases=options.aliases,
        extra_suffix=DOMAIN if has_mesh_domain else "",
    )


def _check_pinned_options(options: StartOptions) -> None:
    """Check the helper's options against each other. Raises ValueError for the first conflict."""
    net = options.overlay_net
    if net.version == 6 and options.mtu < MIN_MTU_IPV6:
        raise ValueError(f"--mtu {options.mtu} is too small for the IPv6 overlay {net}; use at least {MIN_MTU_IPV6}")
    if options.node_name and not set(options.node_name).isdisjoint(",*+="):  # no list of nodes could name it
        raise ValueError(f"--node-name '{options.node_name}' is not a valid name; use a single name without , * + or =")

    _check_static_address(options.address, net, is_allowed=options.static_addresses or bool(options.owner))
    _check_address_range(options)
    _check_routed_subnets(options)

    _check_names_are_authenticated(options)
    _check_guests(options)


def _check_routed_subnets(options: StartOptions) -> None:
    """Raise ValueError if a subnet of --accept-routes or --allow can't be routed through the overlay, or if one of
    --accept-routes contains --address."""
    accepted_networks = [subnet.network for subnet in options.accept_routes]
    check_subnets("accept-routes", accepted_networks, options.overlay_net)
    check_subnets("forward-from", options.forward_from, options.overlay_net)

    destinations = [rule.destination for rule in options.allow if rule.destination]
    check_subnets("allow", destinations, options.overlay_net)

    if options.address is not None and any(options.address in network for network in accepted_networks):
        raise ValueError(f"--address {options.address} is inside a subnet of --accept-routes; choose another")


def _check_names_are_authenticated(options: StartOptions) -> None:
    """Raise ValueError if an unapproved node could take the name of an allowed peer or gateway."""
    if options.unsigned and not options.owner:
        raise ValueError("--unsigned requires --owner; set both or neither")

    are_all_unsigned = "" in options.unsigned  # `parse_unsigned` turns `all` into the empty name
    if options.allow and not options.owner:
        raise ValueError(
            "--allow requires --owner, or any node could take an allowed name; see "
            "/usr/share/doc/wesher/docs/guides/owner.md"
        )
    if options.allow and are_all_unsigned:
        raise ValueError(
            "--allow protects nothing with --unsigned all, because any node could take an allowed name; set only one "
            "of them"
        )

    gateways: list[str] = []
    for subnet in options.accept_routes:
        gateways += subnet.gateways
    if not gateways:
        return
    if not options.owner:
        raise ValueError("naming gateways in --accept-routes requires --owner; remove the names")
    if are_all_unsigned or any(matches_name(gateways, name) for name in options.unsigned):
        raise ValueError(
            "a gateway in --accept-routes is also in --unsigned, so any node could take its place; remove it from one "
            "of them"
        )


def _check_guests(options: StartOptions) -> None:
    """Raise ValueError if any node other than the one that serves a guest could send from its address."""
    if options.guests and not (options.owner and options.overlay_net.version == 4):
        raise ValueError(
            "--guests requires --owner and an IPv4 overlay net; see /usr/share/doc/wesher/docs/guides/phones.md"
        )
    for guest in options.guests:
        _check_guest(guest, options)


def _check_guest(guest: GuestAddress, options: StartOptions) -> None:
    """Raise ValueError unless the guest is in one of two places: a subnet that this node advertises, or a subnet that
    it accepts from named gateways."""
    if guest.address in options.overlay_net:
        raise ValueError(f"--guests: {guest} is in the overlay net; guests need a network of their own")

    accepted_subnets = [subnet for subnet in options.accept_routes if guest.address in subnet.network]
    is_accepted = bool(accepted_subnets)
    is_advertised = any(guest.address in route.network for route in options.routes)
    is_in_exactly_one = is_accepted != is_advertised
    if not is_in_exactly_one:
        raise ValueError(
            f"--guests: {guest} must be in a subnet of either --accept-routes or --routes; list its network in one"
        )
    if is_accepted:
        _check_gateways_are_named(guest, accepted_subnets[0])


def _check_gateways_are_named(guest: GuestAddress, accepted_subnet: AcceptedSubnet) -> None:
    """Raise ValueError unless the guest's subnet is accepted only from gateways that are listed by their full names."""
    has_wildcard = any("*" in name for name in accepted_subnet.gateways)
    is_accepted_from_any_node = not accepted_subnet.gateways
    if has_wildcard or is_accepted_from_any_node:
        raise ValueError(
            f"--guests: other nodes could pose as {guest.name}; accept its network only from the node that "
            f"serves it, as in --accept-routes {accepted_subnet.network}=hub1"
        )


def _check_address_range(options: StartOptions) -> None:
    """Raise ValueError if --address-range is set without an owner, or is not inside the overlay net."""
    addresses = options.address_range
    net = options.overlay_net
    if addresses is None:
        return
    if not options.owner:
        raise ValueError("--address-range requires --owner, or the other nodes would refuse this one; remove it")
    if addresses[0] not in net or addresses[-1] not in net:
        raise ValueError(f"--address-range {addresses} is not inside the overlay net {net}; remove it")


def _check_static_address(address: Address | None, net: Network, *, is_allowed: bool) -> None:
    """Raise ValueError if --address is set although that isn't allowed, or to an address that no node can have."""
    if address is None:
        return
    if not is_allowed:
        raise ValueError(
            f"--address {address} is not derived from the node's name, so other nodes would refuse it; set "
            "--static-addresses on every node, or remove --address"
        )
    if address not in net:
        raise ValueError(f"--address {address} is outside the overlay net {net}; choose one inside it")
    if is_edge(net, address):
        raise ValueError(
            f"--address {address} is the first or last address of {net}, which many programs refuse; choose another"
        )
