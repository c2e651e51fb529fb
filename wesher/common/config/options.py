"""Every option of the daemon and the helper, declared once in the tables near the end.

A parser raises ValueError with the mistake and its fix, and the caller puts the option's name in front. Parsers only
read their text: they resolve no names and look at no interface or file.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface, ip_network
from itertools import chain, combinations
from typing import Any, Final, NamedTuple

from privhelper.bounds import NOT_HOSTS, Address, Network, is_foreign_unicast
from wesher.common.config.guests import parse_guests
from wesher.common.config.names import describe_target, parse_aliases, parse_split_dns
from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.common.config.timing import PROFILES
from wesher.common.metadata.advertised_subnets import MAX_ADVERTISED_SUBNETS
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.limits import CLUSTER_KEY_SIZE, MAX_ACCEPTED_ROUTES, MAX_GATEWAYS, MAX_OWNERS, MAX_UNSIGNED
from wesher.warden.addressing import MAX_NAME
from wesher.warden.options import AcceptedSubnet, AccessRule, Alias

LOG_LEVELS: Final = ("debug", "info", "warn", "error")
"""The Go wesher's levels, minus those that make no difference here."""

LOG_FORMATS: Final = ("text", "json")

_LOG_LEVEL_ALIASES: Final[Mapping[str, str]] = {"warning": "warn", "trace": "debug", "fatal": "error", "panic": "error"}
"""Further levels that the Go wesher's logging library accepts, which an old unit file may still set."""

# The same values that click accepts for a switch.
TRUE_VALUES: Final = ("1", "true", "t", "yes", "y", "on")
FALSE_VALUES: Final = ("", "0", "false", "f", "no", "n", "off")

MAX_INTERFACE: Final = 15  # bytes in an interface name: IFNAMSIZ without the NUL
MAX_PEERS_LIMIT: Final = 4000  # the highest --max-peers

MAX_ACCESS_RULES: Final = 256  # on one node; a packet is compared with each, until one admits it
MAX_ACCESS_CHARS: Final = 120 << 10  # Linux passes at most 128 KiB in one variable or argument
_MAX_PLAIN_CHARS: Final = 10 << 20  # with the names written out in each rule, as the helper holds them
_MAX_SEPARATE_RULES: Final = 16  # beyond that, rules that differ only in their names are combined

_NEXT_TARGET: Final = "//"
"""Separates several targets of the same names, as in `anna+bob:22//192.168.7.5:443`. A release that doesn't know this
refuses it, because it is neither a port nor a subnet."""

NO_RULES: Final = "none"
"""The value of --allow that turns filtering on without allowing anything."""

NOBODY: Final = AccessRule("")
"""What that stands for: a rule that names no node."""

GUESTS_FILE: Final = "/etc/wireguard/wesher-guests.conf"
"""Exists as long as this host has guests; see gateway/guests.py."""

DNS_PORT: Final = 53

DISCARD_PORT: Final = 9
"""The discard port (RFC 863), the default for health checks. Nothing listens there, so a live host refuses the
connection at once, which counts as a reply."""

_ED25519_KEY_HEADER: Final = b"\0\0\0\x0bssh-ed25519\0\0\0\x20"

MIN_MTU_IPV6: Final = 1280
"""The minimum link MTU of RFC 8200, in bytes. Linux disables IPv6 on a link with less."""


class OptionGroup(StrEnum):
    """The headings of the options in `--help`, the man pages and docs/reference/options.md, in this order."""

    FIRST_START = "Options for the first start"
    GOSSIP = "Gossip"
    TIMING = "Timing"
    WIREGUARD = "WireGuard"
    NAMES = "Addresses and names"
    SUBNETS = "Subnet routes"
    OWNER = "Meshes with an owner"
    PROCESSES = "Processes and files"


@dataclass(frozen=True, slots=True)
class Option:
    """A command-line option. The `name` of --log-level is `log-level`.

    A switch has no `metavar`. `default` is text for `parse`, or "" if there is none. `choices` are for shell
    completion.
    """

    name: str
    metavar: str | None
    default: str
    parse: Callable[[str], Any]
    group: OptionGroup
    help_text: str
    hidden: bool = False
    choices: Sequence[str] = ()

    @property
    def env_var(self) -> str:
        """The environment variable that sets the option, such as `WESHER_LOG_LEVEL`."""
        return f"WESHER_{self.field_name.upper()}"

    @property
    def field_name(self) -> str:
        """The option's name in Python, such as `log_level`."""
        return self.name.replace("-", "_")


def parse_port(text: str) -> int:
    return _parse_number(text, 1, 65535)


def parse_overlay_net(text: str) -> Network:
    """Return the overlay net. Host bits are cleared, as the Go wesher does. Raises ValueError unless it is a network of
    ordinary addresses with room for two nodes."""
    try:
        net = ip_network(text, strict=False)
    except ValueError:
        raise ValueError(f"'{text}' is not a valid network; use CIDR notation, such as 10.0.0.0/8") from None
    if "%" in text:
        raise ValueError(f"'{text}' has a zone index; use a network without %, such as fd00::/8")

    # No node may get a special address, such as that of a cloud's metadata service, 169.254.169.254.
    special_networks = (*NOT_HOSTS, ip_network("169.254.0.0/16"))
    if any(net.overlaps(special) for special in special_networks):
        raise ValueError(f"{net} cannot carry an overlay; use a private network such as 10.0.0.0/8 or fd00::/8")
    if net.max_prefixlen - net.prefixlen < 2:
        raise ValueError(f"{net} has no room for two nodes; use a prefix of at most /{net.max_prefixlen - 2}")
    return net


def parse_address_range(text: str) -> Network:
    """Return the address range of a token. Raises ValueError unless it is in CIDR notation, without a zone. The caller
    checks whether it is inside the overlay net."""
    addresses = _parse_network(text, "range", "10.7.0.0/20")
    if "%" in text:
        raise ValueError(f"'{text}' has a zone index; use a range without %")
    return addresses


def _parse_network(text: str, kind: str, example: str) -> Network:
    """Parse CIDR notation. Raises ValueError even for host bits, with which it may mean the host or its network."""
    try:
        interface = ip_interface(text)
    except ValueError:
        raise ValueError(f"'{text}' is not a valid {kind}; use CIDR notation, such as {example}") from None
    if int(interface.ip) != int(interface.network.network_address):
        raise ValueError(f"'{text}' is not a valid {kind}, since it has host bits; use {interface.network}")
    return interface.network


def parse_overlay_addr(text: str) -> Address:
    """Return an overlay address. Raises ValueError unless it is an IP address without a zone. `build_pinned` checks
    whether it is in the overlay net."""
    try:
        address = ip_address(text)
    except ValueError:
        fix = "use it without the prefix length" if "/" in text else "use one inside the overlay net"
        raise ValueError(f"'{text}' is not a valid IP address; {fix}") from None
    if "%" in text:
        raise ValueError(f"'{text}' has a zone index; use an address without %")
    return address


def parse_interface(text: str) -> str:
    """Return `text` if the kernel accepts it as the name of a link, and raise ValueError if not."""
    has_legal_characters = text.isascii() and text.isprintable() and set(text).isdisjoint("/:% ")
    has_legal_length = 1 <= len(text) <= MAX_INTERFACE
    if not has_legal_characters or not has_legal_length or text in (".", ".."):
        raise ValueError(
            f"'{text}' is not a valid interface name; use 1 to {MAX_INTERFACE} characters without / : % or space"
        )
    return text


def parse_node_name(text: str) -> str:
    """Return `text` if it can be the name of a node, which is usually the host name, and raise ValueError if not."""
    has_legal_characters = text.isascii() and text.isprintable() and " " not in text
    if not has_legal_characters or not 1 <= len(text) <= MAX_NAME:
        raise ValueError(f"'{text}' is not a valid node name; use 1 to {MAX_NAME} printable ASCII characters")
    return text


def parse_path(text: str) -> str:
    """Return `text` if it is an absolute path, and raise ValueError if not."""
    if not text.startswith("/"):
        raise ValueError(f"'{text}' is not absolute; use the full path")
    return text


def parse_hosts_suffix(text: str) -> str:
    """Return the domain without a leading or trailing dot. Raises ValueError if it is not a valid domain."""
    labels = text.removeprefix(".").removesuffix(".").split(".")
    has_valid_labels = all(re.fullmatch(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)", label) for label in labels)
    if not has_valid_labels or len(text) > MAX_NAME:
        raise ValueError(f"'{text}' is not a valid domain; use letters, digits, dashes and dots, such as mesh.example")
    return ".".join(labels)


def parse_log_level(text: str) -> str:
    """Return one of LOG_LEVELS. Case is ignored, and aliases are accepted. Raises ValueError for any other text."""
    level = text.lower()
    level = _LOG_LEVEL_ALIASES.get(level, level)
    if level not in LOG_LEVELS:
        raise ValueError(f"'{text}' is not a valid log level; use one of {', '.join(LOG_LEVELS)}")
    return level


def parse_choice(text: str, choices: Sequence[str]) -> str:
    """Return `text` if it is among the `choices`, and raise ValueError if not."""
    if text not in choices:
        raise ValueError(f"'{text}' is unknown; use one of {', '.join(choices)}")
    return text


def _parse_number(text: str, low: int, high: int) -> int:
    is_number = text.isascii() and text.isdigit() and len(text) <= 10
    if not is_number or not low <= int(text) <= high:
        raise ValueError(f"'{text}' is out of range; use a number from {low} to {high}")
    return int(text)


class Contact(NamedTuple):
    """A host to join: its name or address, and its port. Port 0 stands for this node's own cluster port."""

    host: str
    port: int

    def __str__(self) -> str:
        """Return the contact as --join takes it."""
        if not self.port:
            return self.host
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class MetricsEndpoint(NamedTuple):
    """The IP address and port of `--metrics`. None stands for the overlay address."""

    ip: IPv4Address | IPv6Address | None
    port: int

    def __str__(self) -> str:
        return f"overlay:{self.port}" if self.ip is None else str(Endpoint(self.ip, self.port))


class Route(NamedTuple):
    """A subnet that this node advertises. `address` and `port` are the target of its health check, if it has one."""

    network: Network
    address: Address | None = None
    port: int = DISCARD_PORT


def parse_cluster_key(text: str) -> bytes:
    """Decode a 32-byte key from base64. Raises ValueError if it isn't base64, or has another length."""
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError):
        raise ValueError("the cluster key is not valid base64; expected 32 bytes encoded as base64") from None
    if len(key) != CLUSTER_KEY_SIZE:
        # The Go wesher prints the same text, and scripts may look for it.
        raise ValueError(f"unsupported cluster key length; expected {CLUSTER_KEY_SIZE}, got {len(key)}")
    return key


def parse_join(text: str) -> tuple[Contact, ...]:
    """Return the contacts of a comma-separated list. Ports are optional: `a,192.0.2.1:7946,[fd00::1]:7946,fd00::2`."""
    return tuple(parse_contact(entry.strip()) for entry in text.split(",") if entry.strip())


def parse_contact(text: str) -> Contact:
    """Split HOST[:PORT], without checking the host. An IPv6 address needs brackets if it has a port. Raises ValueError
    if the brackets or the port are invalid, or a port has no host."""
    if text.startswith("["):
        return _parse_bracketed_contact(text)
    if text.count(":") != 1:  # a bare name or address
        return Contact(text, 0)

    host, _, port = text.partition(":")
    if not host:
        raise ValueError(f"'{text}' has no host; use HOST:PORT")
    return Contact(host, parse_port(port))


def _parse_bracketed_contact(text: str) -> Contact:
    """Parse `[ADDRESS]` or `[ADDRESS]:PORT`. Raises ValueError for anything else."""
    host, closing_bracket, suffix = text[1:].partition("]")
    if host and closing_bracket:
        if not suffix:
            return Contact(host, 0)
        if suffix.startswith(":"):
            return Contact(host, parse_port(suffix[1:]))
    raise ValueError(f"'{text}' is not a valid address; use [ADDRESS]:PORT")


def parse_shared_contact(text: str) -> Contact:
    """Return a contact that other hosts can use too. Raises ValueError unless its host is a DNS name, or an address
    that a node can advertise."""
    host, port = parse_contact(text)
    if "%" in host:
        raise ValueError("an address with a zone only works on one host")
    name = host.removesuffix(".")  # as in a DNS zone
    if is_dns_name(name):
        return Contact(name, port)
    return Contact(str(parse_advertise_addr(host)), port)


def list_shared_contacts(contacts: Iterable[Contact]) -> list[Contact]:
    """Return `contacts` without those that only this host can use."""
    shared = []
    for contact in contacts:
        with suppress(ValueError):
            shared.append(parse_shared_contact(str(contact)))
    return shared


def is_dns_name(text: str) -> bool:
    """Return whether `text` is a host name with a domain, and so can mean the same host everywhere. The last label must
    begin with a letter, or a mistyped address would pass."""
    return len(text) <= 253 and re.fullmatch(r"([A-Za-z0-9_-]{1,63}\.)+[A-Za-z][A-Za-z0-9-]{0,62}", text) is not None


def parse_metrics_endpoint(text: str) -> MetricsEndpoint:
    """Return an address and a TCP port, such as `overlay:17946` or `[::1]:17946`. Raises ValueError if either is
    missing or invalid."""
    try:
        host, port = parse_contact(text)
        if port:
            return MetricsEndpoint(None if host == "overlay" else ip_address(host), port)
    except ValueError:
        pass
    raise ValueError(f"'{text}' is not a valid address and port; use the form overlay:17946 or 127.0.0.1:17946")


def parse_bind_addr(text: str) -> IPv4Address | IPv6Address:
    """Return an IP address, or raise ValueError if `text` isn't one. This does not check whether gossip can bind it."""
    try:
        return ip_address(text)
    except ValueError:
        raise ValueError(f"'{text}' is not a valid IP address; use one of this host's addresses") from None


def parse_advertise_addr(text: str) -> IPv4Address | IPv6Address:
    """Return an IP address. Raises ValueError, even for a valid one that no other node could reach, such as ::1."""
    try:
        address = ip_address(text)
    except ValueError:
        raise ValueError(
            f"'{text}' is not a valid IP address; use the one at which other nodes reach this node"
        ) from None
    if not is_foreign_unicast(address):
        raise ValueError(f"other nodes cannot reach this node at {address}; use another address")
    return address


def parse_seconds(text: str) -> float:
    """Parse a number of seconds, or a number followed by s, m, h or d. Raises ValueError for anything else."""
    seconds_by_unit = {"s": 1, "m": 60, "h": 3600, "d": 86400}
    if text[-1:] in seconds_by_unit:
        number = text[:-1]
        unit_s = seconds_by_unit[text[-1]]
    else:
        number = text
        unit_s = 1

    if not number.isascii() or not number.isdigit() or len(number) > 9:
        raise ValueError(f"'{text}' is not a valid duration; use seconds, or a number followed by s, m, h or d")
    return float(int(number) * unit_s)


def parse_retention(text: str) -> float:
    """Like `parse_seconds`, for at least a day, so that `30` isn't taken for half a minute. Raises ValueError."""
    seconds = parse_seconds(text)
    if seconds < 86400:
        raise ValueError(f"'{text}' is less than a day; use a number of days, such as 90d")
    return seconds


def parse_directory(text: str) -> str:
    """Return an absolute path without a trailing slash."""
    return parse_path(text).rstrip("/") or "/"


def parse_owners(text: str) -> tuple[bytes, ...]:
    """Return the owners' 32-byte public keys, given the second word of each one's ssh-ed25519 public key file. The
    order is kept, because a node shows the first owner's certificate. Raises ValueError for an invalid or repeated key,
    or more than MAX_OWNERS."""
    owners = tuple(_parse_owner_key(word.strip()) for word in text.split(","))
    if len(set(owners)) != len(owners) or len(owners) > MAX_OWNERS:
        raise ValueError(f"{len(owners)} owners are listed; list 1 to {MAX_OWNERS}, each only once")
    return owners


def _parse_owner_key(text: str) -> bytes:
    """Return the 32 bytes of an ssh-ed25519 public key in base64. Raises ValueError for anything else."""
    try:
        key = base64.b64decode(text, validate=True)
    except ValueError:
        key = b""
    if len(key) != len(_ED25519_KEY_HEADER) + 32 or not key.startswith(_ED25519_KEY_HEADER):
        raise ValueError(
            f"'{text}' is not a valid owner key; use the second word of an ssh-ed25519 public key file, AAAAC3Nz…"
        )
    return key[len(_ED25519_KEY_HEADER) :]


def describe_value(value: object) -> str:
    """Return the value of a pinned option as a user would write it, or "" if it is not set."""
    if isinstance(value, tuple):
        if value and isinstance(value[0], AccessRule):
            return format_access_rules(value)
        return ",".join(map(_describe_part, value))
    if value is None or value is False:
        return ""
    return str(value)


def _describe_part(part: object) -> str:
    """Return one item of an option that is a list, as a user would write it."""
    match part:
        case bytes():
            return _encode_owner_key(part)
        case AcceptedSubnet(network, gateways):
            if not gateways:
                return str(network)
            return f"{network}=" + "+".join(gateways)
        case Alias():
            return f"{part.name}={describe_target(part)}"
        case _:
            return str(part) or "all"  # see `parse_unsigned`


def _describe_access_rule(rule: AccessRule) -> str:
    """Return the rule as NAMES[:DESTINATION][:PORTS]."""
    names = rule.pattern or NO_RULES
    target = _describe_target(Ports.decode(rule.ports), rule.destination)
    return f"{names}:{target}" if target else names


def _describe_target(ports: Ports, destination: Network | None) -> str:
    fields = []
    if destination is not None:
        fields.append(_describe_destination(destination))
    if ports != ALL_TRAFFIC:
        fields.append(str(ports))
    return ":".join(fields)


def _describe_destination(network: Network) -> str:
    text = str(network.network_address if network.num_addresses == 1 else network)
    return f"[{text}]" if network.version == 6 else text


def _encode_owner_key(key: bytes) -> str:
    return base64.b64encode(_ED25519_KEY_HEADER + key).decode("ascii")


def parse_unsigned(text: str) -> tuple[str, ...]:
    """Return node names. `all` becomes the empty name, which stands for every node. Raises ValueError for an invalid
    name, or more than MAX_UNSIGNED."""
    names = tuple(dict.fromkeys(parse_node_name(name.strip()) for name in text.split(",")))
    if len(names) > MAX_UNSIGNED:
        raise ValueError(f"{len(names)} names are too many; list at most {MAX_UNSIGNED}, or use all")
    return ("",) if names == ("all",) else names


def parse_routes(text: str) -> tuple[Route, ...]:
    """Parse subnets with optional health checks: `192.168.7.0/24=192.168.7.1,fd00:7::/64=[fd00:7::1]:443`. Raises
    ValueError if one is invalid, if two overlap, or if there are too many."""
    routes = tuple(_parse_route(part.strip()) for part in text.split(","))
    if len(routes) > MAX_ADVERTISED_SUBNETS:
        raise ValueError(f"{len(routes)} subnets are too many; list at most {MAX_ADVERTISED_SUBNETS}")
    _refuse_overlaps([route.network for route in routes])
    return routes


def _parse_route(text: str) -> Route:
    """Parse NET[=ADDR[:PORT]]. Raises ValueError if a part is invalid, or the health check's ADDR is outside NET."""
    network, equals, target = text.partition("=")
    route = Route(parse_subnet(network))
    if not equals:
        return route

    try:
        host, port = parse_contact(target)
        address = ip_address(host)
    except ValueError:
        raise ValueError(f"'{target}' is not a valid address; use that of a host in {route.network}") from None
    if address not in route.network:
        raise ValueError(f"{address} is not in {route.network}; use the address of an always-on host in that subnet")
    return Route(route.network, address, port or DISCARD_PORT)


def parse_accepted_routes(text: str) -> tuple[AcceptedSubnet, ...]:
    """Parse subnets with their allowed gateways: `192.168.7.0/24=gw1+gw2`. Without names, any node may be the gateway.
    Raises ValueError if one is invalid, if two overlap, or if there are too many."""
    subnets = tuple(_parse_accepted_route(part.strip()) for part in text.split(","))
    if len(subnets) > MAX_ACCEPTED_ROUTES:
        raise ValueError(f"{len(subnets)} subnets are too many; list at most {MAX_ACCEPTED_ROUTES}")
    _refuse_overlaps([subnet.network for subnet in subnets])
    return subnets


def _parse_accepted_route(text: str) -> AcceptedSubnet:
    network, equals, names = text.partition("=")
    if not equals:
        return AcceptedSubnet(parse_subnet(network), ())

    gateways = tuple(parse_name_pattern(name) for name in names.split("+"))
    if len(gateways) > MAX_GATEWAYS:
        raise ValueError(f"{network} has {len(gateways)} gateways; list at most {MAX_GATEWAYS}")
    return AcceptedSubnet(parse_subnet(network), gateways)


def parse_subnets(text: str) -> tuple[Network, ...]:
    """Parse a list of subnets. Raises ValueError if one is invalid, or if there are too many."""
    subnets = tuple(dict.fromkeys(parse_subnet(part.strip()) for part in text.split(",")))
    if len(subnets) > MAX_ACCEPTED_ROUTES:
        raise ValueError(f"{len(subnets)} subnets are too many; list at most {MAX_ACCEPTED_ROUTES}")
    return subnets


def parse_subnet(text: str) -> Network:
    """Return a network in which hosts can have addresses. Raises ValueError for anything else, or if host bits are
    set."""
    network = _parse_network(text, "subnet", "192.168.7.0/24")
    if "%" in text or any(network.overlaps(special) for special in NOT_HOSTS):
        raise ValueError(f"{network} cannot be a subnet route; use a subnet such as 192.168.7.0/24")
    return network


def _refuse_overlaps(networks: Sequence[Network]) -> None:
    for first, second in combinations(networks, 2):
        if first.version == second.version and first.overlaps(second):
            raise ValueError(f"{first} and {second} overlap; list only one of them")


def parse_name_pattern(text: str) -> str:
    """Return a node's name, or the start of one followed by `*` (`matches_name`). Raises ValueError for anything else.

    Two such patterns either nest or are disjoint, which lets plans and assertions be exact. And since a token only
    vouches for the start of a name, any of its nodes could claim the rights of a pattern such as `*-admin`.
    """
    if "*" in text[:-1]:
        raise ValueError(f"'{text}' has a * before its end; list the names instead, or use a group in the mesh file")
    return parse_node_name(text)


def parse_access_rules(text: str) -> tuple[AccessRule, ...]:
    """Parse rules such as `web*:5432,anna+bob:22+8000-8099,ci:192.168.7.0/24:443,backup1`, or `none`. If there are
    many, those that differ only in their names are combined. Raises ValueError if a rule is invalid, or if the rules
    are too many or too long."""
    if len(text) > MAX_ACCESS_CHARS:
        raise ValueError(
            f"the rules are too long; they can take {MAX_ACCESS_CHARS >> 10} KiB, so use patterns such as web*"
        )
    items = (item.strip() for item in text.split(","))
    rules = tuple(dict.fromkeys(rule for item in items if item != NO_RULES for rule in parse_rule_item(item)))
    if not rules:
        rules = (NOBODY,)

    # Leave a few rules apart. All the names in a rule share one nftables set, which is empty for a moment when it
    # changes. In a combined rule, a change for one name would thus briefly lock out the others too. Also leave rules
    # apart that share a long list of names, which they could no longer do.
    plain_chars = _count_plain_chars(rules)
    if len(rules) > _MAX_SEPARATE_RULES and plain_chars <= MAX_ACCESS_CHARS:
        rules = _combine_rules(rules)

    if len(rules) > MAX_ACCESS_RULES:
        raise ValueError(
            f"{len(rules)} different rules are too many; list at most {MAX_ACCESS_RULES}, and join ports with +"
        )
    if plain_chars > _MAX_PLAIN_CHARS:
        raise ValueError(
            f"the rules are too long; one by one, they can take {_MAX_PLAIN_CHARS >> 20} MiB, so use patterns such as "
            "web*"
        )
    return rules


def format_access_rules(rules: Sequence[AccessRule]) -> str:
    """Return the value of --allow. If the rules are too long one by one, each list of names is only written once, with
    all its targets."""
    if _count_plain_chars(rules) <= MAX_ACCESS_CHARS:
        return ",".join(map(_describe_access_rule, rules))

    port_lists: dict[str, dict[Network | None, list[Ports]]] = {}
    for pattern, ports, destination in rules:
        port_lists.setdefault(pattern, {}).setdefault(destination, []).append(Ports.decode(ports))

    items = []
    for pattern, port_lists_by_destination in port_lists.items():
        targets = []
        for destination, lists in port_lists_by_destination.items():
            all_ports = ALL_TRAFFIC if ALL_TRAFFIC in lists else Ports(dict.fromkeys(chain.from_iterable(lists)))
            targets += [_describe_target(portion, destination) for portion in all_ports.split()]
        if targets == [""]:  # every port of the node itself
            items.append(pattern or NO_RULES)
        else:
            items.append(f"{pattern}:{_NEXT_TARGET.join(target or '*' for target in targets)}")
    return ",".join(items)


def _count_plain_chars(rules: Iterable[AccessRule]) -> int:
    """Return how long the rules are if each is written with its names."""
    return sum(
        len(rule.pattern) + len(_describe_target(Ports.decode(rule.ports), rule.destination)) + 2 for rule in rules
    )


def _combine_rules(rules: Iterable[AccessRule]) -> tuple[AccessRule, ...]:
    """Merge the rules that have the same ports and destination into one with all their names."""
    names_by_target: dict[AccessRule, list[str]] = {}
    for rule in rules:
        target = rule._replace(pattern="")
        names_by_target.setdefault(target, []).extend(rule.names)

    combined_rules = []
    for target, names in names_by_target.items():
        pattern = "+".join(dict.fromkeys(names))
        combined_rules.append(target._replace(pattern=pattern))
    return tuple(combined_rules)


# What follows the names in an access rule. Colons separate the parts, so an IPv6 destination needs brackets.
_RULE_IPV6: Final = r"\[(?P<ipv6>.+)\]"  # anything in brackets
_RULE_IPV4: Final = r"(?P<ipv4>[0-9]+\.[^:]*)"  # starts with a number and a dot, which tells it from a port
_RULE_DESTINATION: Final = f"(?:{_RULE_IPV6}|{_RULE_IPV4})"
_RULE_PORTS: Final = r"(?P<ports>.*)"  # everything that remains
_RULE_TARGET: Final = f"(?::{_RULE_DESTINATION})?(?::{_RULE_PORTS})?"  # [:DESTINATION][:PORTS]


def parse_rule_item(text: str) -> list[AccessRule]:
    """Parse an item of --allow, which is one rule, or several with the same names. Raises ValueError if it is
    invalid."""
    names, colon, targets = text.partition(":")
    pattern = _parse_rule_names(names)
    return [_parse_target(pattern, colon + target) for target in targets.split(_NEXT_TARGET)]


def parse_access_rule(text: str) -> AccessRule:
    """Parse NAMES[:DESTINATION][:PORTS], such as `anna+bob:22`, `ci:192.168.7.0/24:443` or `ci:[fd00::/64]`. Raises
    ValueError if a part is invalid."""
    names, colon, target = text.partition(":")
    return _parse_target(_parse_rule_names(names), colon + target)


@lru_cache(maxsize=64)  # a large group is in the rules of many nodes
def _parse_rule_names(text: str) -> str:
    names = text.split("+")
    # Refuse a name that looks like ports. The typo `web*:80,443` would be two rules, and open all ports to a node 443.
    for name in names:
        if re.fullmatch(r"[0-9-]+", name):
            raise ValueError(f"'{name}' names no node; use NAME:PORT, and + between ports, as in web*:80+443")
    return "+".join(dict.fromkeys(parse_name_pattern(name).lower() for name in names))


def _parse_target(pattern: str, text: str) -> AccessRule:
    parts = re.fullmatch(_RULE_TARGET, text, re.DOTALL)
    assert parts is not None  # noqa: S101 - the text is empty or starts with a colon

    ports = ALL_TRAFFIC if parts["ports"] is None else Ports.parse(parts["ports"])
    destination = parts["ipv6"] or parts["ipv4"]
    subnet = None if destination is None else parse_subnet(destination)
    return AccessRule(pattern, ports.encode(), subnet)


# The formatter would write each argument on its own line.
# fmt: off
NODE_NAME_OPTION: Final = Option("node-name", "NAME", "", parse_node_name, OptionGroup.NAMES,
    "The node's name in the mesh. Default: the host name, or the name that an owner has approved.")

OWNER_OPTION: Final = Option("owner", "KEY,...", "", parse_owners, OptionGroup.OWNER,
    f"Accept only nodes that one of these owners has approved. List up to {MAX_OWNERS}, each as the second word of an "
    "ssh-ed25519 public key file. Must be the same on every node.")

PINNED_OPTIONS: Final = (
    Option("overlay-net", "ADDR/MASK", "10.0.0.0/8", parse_overlay_net, OptionGroup.FIRST_START,
        "The network from which nodes get their overlay addresses. Must be the same on every node, and used by nothing "
        "else. The service picks a free /16 for a new mesh."),
    Option("static-addresses", None, "", str, OptionGroup.NAMES,
        "Accept nodes whose overlay address is not derived from their name. Without an owner, every node needs this if "
        "any sets --address."),
    Option("address", "ADDR", "", parse_overlay_addr, OptionGroup.NAMES,
        "Use this overlay address instead of deriving one from the node's name. An owner must sign it, or else every "
        "node needs --static-addresses."),
    Option("address-range", "ADDR/MASK", "", parse_address_range, OptionGroup.NAMES,
        "Derive this node's address within this part of the overlay net. `wesher join` sets this to the range of a "
        "token from `wesher-owner invite --for`."),
    Option("interface", "DEV", "wgoverlay", parse_interface, OptionGroup.WIREGUARD,
        "The name of the WireGuard interface. Each daemon on a host needs its own."),
    Option("wireguard-port", "PORT", "51820", parse_port, OptionGroup.WIREGUARD,
        "The UDP port for the tunnels. Must be the same on every node."),
    Option("mtu", "BYTES", "1420", lambda text: _parse_number(text, 576, 65535), OptionGroup.WIREGUARD,
        "The MTU of the tunnels: at least 60 bytes below that of the network between the nodes, or 80 over IPv6."),
    Option("max-peers", "N", "1000", lambda text: _parse_number(text, 1, MAX_PEERS_LIMIT), OptionGroup.WIREGUARD,
        f"The maximum number of WireGuard peers, up to {MAX_PEERS_LIMIT}."),
    Option("keepalive", "SECONDS", "0", lambda text: _parse_number(text, 0, 65535), OptionGroup.WIREGUARD,
        "Send each peer a keepalive at this interval, or never if 0. A node behind NAT keeps its tunnels open without "
        "this."),
    Option("hosts-file", "PATH", "/etc/hosts", parse_path, OptionGroup.NAMES,
        "Write the nodes' names to this file."),
    Option("hosts-suffix", "DOMAIN", "", parse_hosts_suffix, OptionGroup.NAMES,
        "Append this domain to the names in the hosts file, as in node1.DOMAIN. Names in other domains are skipped."),
    Option("aliases", "NAME=TARGET,...", "", parse_aliases, OptionGroup.NAMES,
        "Further names for nodes, and for hosts in the subnets that this node accepts or advertises, as in "
        "`wiki=web1,nas=192.168.7.20`. They apply to this host and its guests."),
    Option("split-dns", "DOMAIN=ADDR,...", "", parse_split_dns, OptionGroup.NAMES,
        "Resolve these domains at a DNS server in a subnet, as in `office.example=192.168.7.1`. This applies to the "
        "node's guests, and to this host if it runs the service and systemd-resolved."),
    Option("no-etc-hosts", None, "", str, OptionGroup.NAMES,
        "Do not write the nodes' names to the hosts file."),
    Option("accept-routes", "NET,...", "", parse_accepted_routes, OptionGroup.SUBNETS,
        "Route these subnets through the nodes that advertise them. Each must exactly match a subnet in a gateway's "
        "--routes."),
    Option("inside", "NET,...", "", parse_subnets, OptionGroup.SUBNETS,
        "This host is inside these subnets of --accept-routes, or parts of them, so reach them directly and "
        "unencrypted. Not for a laptop, which can't tell its home from a hotel."),
    Option("forward-from", "NET,...", "", parse_subnets, OptionGroup.SUBNETS,
        "Let the hosts in these local networks connect into the mesh through this node, under its address and with "
        "its access, as for site-to-site."),
    OWNER_OPTION,
    Option("allow", "NAME[:PORTS],...", "", parse_access_rules, OptionGroup.OWNER,
        "With --owner, accept connections through the tunnels only from these nodes, to these ports or all, as in "
        "`web*:5432/tcp,anna+bob:22+80-89,ci:192.168.7.0/24`. `none` accepts nobody."),
    Option("guests", "NAME=ADDR,...", "", parse_guests, OptionGroup.OWNER,
        "The guests that --allow can name, at addresses in --accept-routes. wesher-owner derives this from the mesh "
        "file."),
    Option("unsigned", "NAME,...", "", parse_unsigned, OptionGroup.OWNER,
        "With --owner, accept the nodes with these names without approval, for example Go nodes. `all` accepts every "
        "node."),
)
"""The helper reads these at its own start, so the agent cannot change them."""

KEY_DIR_OPTION: Final = Option("key-dir", "DIR", "/var/lib/wesher-priv", parse_directory, OptionGroup.PROCESSES,
    "The directory for the list of blocked addresses and, with --owner, the node's private WireGuard key. Only the "
    "helper's user may read it.")

DEFAULT_USERS: Final = "wesher:wesher-priv"

WIREGUARD_KINDS: Final = ("auto", "kernel", "userspace")
WIREGUARD_OPTION: Final = Option("wireguard", "KIND", "auto",
    lambda text: parse_choice(text, WIREGUARD_KINDS), OptionGroup.WIREGUARD,
    "Use the kernel's WireGuard (kernel) or wireguard-go (userspace). auto falls back to wireguard-go if the kernel "
    "has none.", choices=WIREGUARD_KINDS)

USERS_OPTION: Final = Option("user", "AGENT[:HELPER]", DEFAULT_USERS, str, OptionGroup.PROCESSES,
    "Run the agent and the helper as these users, by name or uid.")

SANDBOX_STRICT: Final = "strict"
SANDBOX_AVAILABLE: Final = "available"
SANDBOX_OFF: Final = "off"
SANDBOX_MODES: Final = (SANDBOX_STRICT, SANDBOX_AVAILABLE, SANDBOX_OFF)
SANDBOX_OPTION: Final = Option("sandbox", "MODE", SANDBOX_STRICT,
    lambda text: parse_choice(text, SANDBOX_MODES), OptionGroup.PROCESSES,
    "Confine the processes with seccomp, landlock and nftables. If the kernel lacks one of the first two, strict "
    "refuses to start and available runs without it. off uses none.", choices=SANDBOX_MODES)

LOG_OPTIONS: Final = (
    Option("log-level", "LEVEL", "info", parse_log_level, OptionGroup.FIRST_START,
        "Log messages of this level and above: debug, info, warn or error.", choices=LOG_LEVELS),
    Option("log-format", "FORM", "text", lambda text: parse_choice(text, LOG_FORMATS), OptionGroup.PROCESSES,
        "Log as plain text (text) or as one JSON object per line (json).", choices=LOG_FORMATS),
)

HELPER_OPTIONS: Final = (
    NODE_NAME_OPTION,
    *PINNED_OPTIONS,
    KEY_DIR_OPTION,
    WIREGUARD_OPTION,
    USERS_OPTION,
    SANDBOX_OPTION,
    Option("listen", "PATH", "", parse_path, OptionGroup.PROCESSES,
        "Listen for the agent on this Unix socket. Default: the socket passed by the service manager."),
    Option("agent-uid", "UID", "", lambda text: _parse_number(text, 0, 0xFFFFFFFE), OptionGroup.PROCESSES,
        "Accept only an agent with this uid. Default: that of AGENT in --user."),
    Option("linger", "SECONDS", "300", lambda text: _parse_number(text, 0, 86400), OptionGroup.TIMING,
        "How long to keep the tunnels up if the agent exits without leaving the mesh."),
)
"""The options of `wesher-privhelper`, without LOG_OPTIONS."""

META_FORMATS: Final = ("auto", "0.2", "0.3")

AGENT_OPTIONS: Final = (
    Option("join", "HOST,...", "", parse_join, OptionGroup.FIRST_START,
        "Join the mesh through these nodes, by name or address. HOST:PORT adds a second TCP port to try. Default: the "
        "nodes known from the last run, or a new mesh on the first start."),
    Option("cluster-key-file", "FILE", "", str, OptionGroup.FIRST_START,
        "Read the base64 cluster key from FILE. Default: the saved key, or a new key on the first start."),
    Option("cluster-key", "KEY", "", parse_cluster_key, OptionGroup.FIRST_START,
        "The cluster key, 32 bytes in base64. Prefer --cluster-key-file, because other users can see a command line."),
    Option("cluster-port", "PORT", "7946", parse_port, OptionGroup.GOSSIP,
        "The TCP and UDP port for gossip. Must be the same on every node."),
    Option("bind-addr", "ADDR", "", parse_bind_addr, OptionGroup.GOSSIP,
        "Listen for gossip only on this IP address, and advertise it. Default: listen on all addresses."),
    Option("bind-iface", "DEV", "", parse_interface, OptionGroup.GOSSIP,
        "Listen for gossip only on the first address of this interface. Cannot be combined with --bind-addr."),
    Option("ip-as-name", None, "", str, OptionGroup.NAMES, "Use the bind address as the node's name.", hidden=True),
    Option("advertise-addr", "ADDR", "", parse_advertise_addr, OptionGroup.GOSSIP,
        "Always advertise this address to other nodes. Default: detect the address at which they reach this node."),
    Option("no-relay", None, "", str, OptionGroup.GOSSIP,
        "Do not relay traffic between nodes that cannot reach each other."),
    Option("no-direct", None, "", str, OptionGroup.GOSSIP,
        "Do not attempt NAT traversal, which shows this node's public address to other nodes behind NAT. Traffic to "
        "them stays relayed."),
    Option("routes", "NET[=ADDR],...", "", parse_routes, OptionGroup.SUBNETS,
        "Advertise routes to these subnets. ADDR is an always-on host in the subnet: if the health check to it fails, "
        "other nodes switch to another gateway."),
    Option("profile", "NAME", "mesh", lambda text: parse_choice(text, PROFILES), OptionGroup.TIMING,
        "How quickly gossip detects failures: mesh is the fastest, then lan, then wan. The Go wesher uses wan.",
        choices=(*PROFILES,)),
    Option("meta-format", "FORM", "auto", lambda text: parse_choice(text, META_FORMATS), OptionGroup.GOSSIP,
        "Advertise this node in the metadata format of the Go wesher 0.2 or 0.3. auto picks the one that most Go nodes "
        "in the mesh need.", choices=META_FORMATS),
    Option("retain-failed", "TIME", "300", parse_seconds, OptionGroup.TIMING,
        "How long to keep the tunnel to a failed node, in seconds or as a duration such as 5m. 0 removes it at once."),
    Option("forget-after", "TIME", "72h", parse_seconds, OptionGroup.TIMING,
        "How long to keep looking for a missing node before forgetting it, in seconds or as a duration such as 3d. A "
        "node that is alone forgets nobody."),
    Option("keep-connections", "TIME", "30d", parse_retention, OptionGroup.OWNER,
        "How long a node with access rules or guests keeps its record of who connected, such as 90d."),
    Option("metrics", "ADDR:PORT", "", parse_metrics_endpoint, OptionGroup.PROCESSES,
        "Serve Prometheus metrics on this address and TCP port, without encryption or authentication. With "
        "overlay:17946, only this host and other nodes can reach them."),
    Option("helper-socket", "PATH", "", parse_path, OptionGroup.PROCESSES,
        "Use the wesher-privhelper that listens on this socket. Default: start a helper, which needs root."),
    *LOG_OPTIONS,
    Option("state-dir", "DIR", "/var/lib/wesher", parse_directory, OptionGroup.PROCESSES,
        "The directory for the state file, which holds the cluster key and the known nodes."),
    Option("init", None, "", str, OptionGroup.PROCESSES,
        "Ignore the saved cluster key and nodes, and start a new mesh. The old state file is kept as a backup."),
    Option("runtime-dir", "DIR", "/run/wesher", parse_directory, OptionGroup.PROCESSES,
        "The directory for the daemon's control socket, which commands such as `wesher status` connect to."),
    KEY_DIR_OPTION,
    USERS_OPTION,
    WIREGUARD_OPTION,
    SANDBOX_OPTION,
)
# fmt: on

DAEMON_OPTIONS: Final = (*AGENT_OPTIONS, *PINNED_OPTIONS)

OPTIONS_BY_NAME: Final = {option.name: option for option in DAEMON_OPTIONS}


def find_unknown_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the `WESHER_` variables that belong to no option. The two programs may share an environment file, so each
    accepts the other's variables."""
    variables = {option.env_var for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}
    return sorted(name for name in environment if name.startswith("WESHER_") and name not in variables)


def locate_state_file(state_dir: str, interface: str) -> str:
    return f"{state_dir}/{interface}.json"


def unquote_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the `WESHER_` variables with the quotes around their values removed.

    systemd and shells strip such quotes from an environment file, but `docker run --env-file` keeps them. Mismatched
    quotes raise a ValueError that omits the value, since it may be the cluster key.
    """
    return {name: _unquote(name, value) for name, value in environment.items() if name.startswith("WESHER_")}


def _unquote(name: str, value: str) -> str:
    """Return the value of the variable `name` without its quotes, if any. Raises ValueError if they don't match."""
    quotes = ('"', "'")
    if not value.startswith(quotes) and not value.endswith(quotes):
        return value

    quote = value[0]
    content = value[1:-1]
    if len(value) < 2 or value[-1] != quote or quote in content:
        raise ValueError(f"{name} has mismatched quotes; set its value without quotes")
    return content


def check_subnets(option_name: str, networks: Sequence[Network], overlay_net: Network) -> None:
    """Raise ValueError if one of `networks`, the value of --`option_name`, cannot be routed through the overlay."""
    for network in networks:
        if network.version != overlay_net.version:
            raise ValueError(
                f"--{option_name}: {network} and the overlay net {overlay_net} differ in IP version; use a subnet of "
                "the same version"
            )
        if contains_overlay_net(network, overlay_net):
            raise ValueError(f"--{option_name}: {network} contains the overlay net {overlay_net}; use a smaller subnet")


def contains_overlay_net(network: Network, overlay_net: Network) -> bool:
    """Return whether `network` is too wide for a subnet route. One that lies inside the overlay net is fine."""
    return network.prefixlen <= overlay_net.prefixlen and network.overlaps(overlay_net)
