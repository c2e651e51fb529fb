"""All options of the daemon and of the helper. Each is declared once, in the tables at the end.

A parser raises ValueError with a sentence that names the mistake and the remedy. The caller puts the option's name
before this sentence. Parsers only read the text. They resolve no name, and look at no interface or file.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from itertools import combinations
from typing import Any, Final, NamedTuple

from privhelper.addressing import Address, Network
from privhelper.policy import NOT_HOSTS, AcceptedSubnet, is_foreign_unicast
from privhelper.protocol import MAX_INTERFACE, MAX_NAME, MAX_PEERS_LIMIT
from wesher.mesh.advertised_subnets import MAX_ADVERTISED_SUBNETS
from wesher.swim.config import PROFILES
from wesher.swim.io import Endpoint
from wesher.wire.limits import CLUSTER_KEY_SIZE

LOG_LEVELS: Final = ("debug", "info", "warn", "error")
"""The levels of the Go wesher, without those that make no difference here."""

LOG_FORMATS: Final = ("text", "json")

_LOG_LEVEL_ALIASES: Final[Mapping[str, str]] = {"warning": "warn", "trace": "debug", "fatal": "error", "panic": "error"}
"""Other levels that the Go wesher's logging library accepts. An old unit file may contain one."""

MAX_OWNERS: Final = 4
MAX_UNSIGNED: Final = 100  # names, so that the helper's first answer has room for them

MAX_ACCEPTED_ROUTES: Final = 16  # the helper gets a bit for each
MAX_GATEWAYS: Final = 8  # names for one network, so that the helper's first answer has room for them
MAX_PEER_PATTERNS: Final = 100
MAX_WILDCARDS: Final = 3  # in one pattern, because with each, a long name can take much longer to compare

DISCARD_PORT: Final = 9
"""The discard port of RFC 863. A gateway asks a host in its network there. No program listens, so the host refuses the
connection at once. That is an answer, too."""

_ED25519_KEY_HEADER: Final = b"\0\0\0\x0bssh-ed25519\0\0\0\x20"

MIN_MTU_IPV6: Final = 1280
"""The minimum link MTU of RFC 8200, in bytes. If a link has a smaller MTU, Linux removes IPv6 from it."""


class OptionGroup(StrEnum):
    """The headings of the options in `--help`, the man pages and docs/configuration.md, in this order."""

    FIRST_START = "Options for the first start"
    GOSSIP = "Gossip"
    TIMING = "Timing"
    WIREGUARD = "WireGuard"
    NAMES = "Addresses and names"
    NETWORKS = "Networks behind members"
    OWNER = "Signed members"
    PROCESSES = "Processes and files"


@dataclass(frozen=True, slots=True)
class Option:
    """A command-line option, such as --log-level. Its `name` is then `log-level`. A switch has no `metavar`.

    If the option accepts only certain words, a shell offers these `choices`.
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
    """Return a UDP or TCP port number."""
    return _parse_number(text, 1, 65535)


def parse_overlay_net(text: str) -> Network:
    """Return the overlay net. Host bits are cleared, as the Go wesher does."""
    try:
        net = ip_network(text, strict=False)
    except ValueError:
        raise ValueError(f"'{text}' is no network; give one in CIDR form such as 10.0.0.0/8") from None
    if "%" in text:
        raise ValueError(f"'{text}' names a link; give a network without % such as fd00::/8")
    # A member could get such an address, for example that of a cloud's metadata service, 169.254.169.254.
    if any(net.overlaps(special) for special in (*NOT_HOSTS[net.version], ip_network("169.254.0.0/16"))):
        raise ValueError(f"{net} cannot carry an overlay; give a private network such as 10.0.0.0/8 or fd00::/8")
    if net.max_prefixlen - net.prefixlen < 2:
        raise ValueError(f"{net} has no room for two nodes; give a prefix of at most /{net.max_prefixlen - 2}")
    return net


def parse_overlay_addr(text: str) -> Address:
    """Return an overlay address. `build_pinned` checks whether it is in the overlay net."""
    try:
        address = ip_address(text)
    except ValueError:
        raise ValueError(f"'{text}' is no IP address; give one inside the overlay net") from None
    if "%" in text:
        raise ValueError(f"'{text}' names a link; give an address without %")
    return address


def parse_interface(text: str) -> str:
    """Return `text` if the kernel accepts it as the name of a link."""
    legal = text.isascii() and text.isprintable() and not set(text) & set("/:% ") and text not in (".", "..")
    if not legal or not 1 <= len(text) <= MAX_INTERFACE:
        raise ValueError(f"'{text}' is no interface name; give 1 to {MAX_INTERFACE} characters without / : % or space")
    return text


def parse_node_name(text: str) -> str:
    """Return `text` if it can be the name of a node, which is usually the host name."""
    if not text.isascii() or not text.isprintable() or " " in text or not 1 <= len(text) <= MAX_NAME:
        raise ValueError(f"'{text}' cannot name a node; give the host 1 to {MAX_NAME} printable ASCII characters")
    return text


def parse_path(text: str) -> str:
    """Return `text` if it is an absolute path."""
    if not text.startswith("/"):
        raise ValueError(f"'{text}' is not absolute; give the whole path")
    return text


def parse_hosts_suffix(text: str) -> str:
    """Return a domain, without a dot before or after it."""
    labels = text.removeprefix(".").removesuffix(".").split(".")
    if not all(re.fullmatch(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)", label) for label in labels) or len(text) > MAX_NAME:
        raise ValueError(f"'{text}' is no domain; give letters, digits, dashes and dots such as mesh.example")
    return ".".join(labels)


def parse_log_level(text: str) -> str:
    """Return one of LOG_LEVELS. The text may be in upper case, or an alias."""
    level = text.lower()
    level = _LOG_LEVEL_ALIASES.get(level, level)
    if level not in LOG_LEVELS:
        raise ValueError(f"'{text}' is no log level; give one of {', '.join(LOG_LEVELS)}")
    return level


def parse_choice(text: str, choices: Sequence[str]) -> str:
    """Return `text` if it is one of `choices`."""
    if text not in choices:
        raise ValueError(f"'{text}' is unknown; give one of {', '.join(choices)}")
    return text


def _parse_number(text: str, low: int, high: int) -> int:
    if not text.isascii() or not text.isdigit() or len(text) > 10 or not low <= int(text) <= high:
        raise ValueError(f"'{text}' is out of range; give a number from {low} to {high}")
    return int(text)


class Contact(NamedTuple):
    """A host to join: its name or address, and its port. Port 0 stands for this node's own cluster port."""

    host: str
    port: int


class MetricsEndpoint(NamedTuple):
    """The IP address and port of `--metrics`. None stands for the overlay address."""

    ip: IPv4Address | IPv6Address | None
    port: int

    def __str__(self) -> str:
        return f"overlay:{self.port}" if self.ip is None else str(Endpoint(self.ip, self.port))


class Route(NamedTuple):
    """A network behind this node. The agent asks the host at `address` whether the network is there; None: no host."""

    network: Network
    address: Address | None = None
    port: int = DISCARD_PORT


def parse_cluster_key(text: str) -> bytes:
    """Return the key from its base64 text."""
    try:
        key = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError):
        raise ValueError("the cluster key is no base64; give 32 bytes encoded as base64") from None
    if len(key) != CLUSTER_KEY_SIZE:
        # The Go wesher prints the same text, and scripts may look for it.
        raise ValueError(f"unsupported cluster key length; expected {CLUSTER_KEY_SIZE}, got {len(key)}")
    return key


def parse_join(text: str) -> tuple[Contact, ...]:
    """Return the contacts of a comma-separated list. Ports are optional: `a,192.0.2.1:7946,[fd00::1]:7946,fd00::2`."""
    return tuple(_parse_contact(entry.strip()) for entry in text.split(",") if entry.strip())


def _parse_contact(text: str) -> Contact:
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not host or not bracket or (rest and not rest.startswith(":")):
            raise ValueError(f"'{text}' is no address to join; give [ADDRESS]:PORT")
        return Contact(host, parse_port(rest[1:]) if rest else 0)
    if text.count(":") == 1:
        host, _, port = text.partition(":")
        if not host:
            raise ValueError(f"'{text}' names no host to join; give HOST:PORT")
        return Contact(host, parse_port(port))
    return Contact(text, 0)


def is_dns_name(text: str) -> bool:
    """Return whether `text` is a host name with a domain, which can mean the same host everywhere. The last label must
    begin with a letter, or a mistyped address would pass."""
    return len(text) <= 253 and re.fullmatch(r"([A-Za-z0-9_-]{1,63}\.)+[A-Za-z][A-Za-z0-9-]{0,62}", text) is not None


def parse_metrics_endpoint(text: str) -> MetricsEndpoint:
    """Return an address and a TCP port, such as `overlay:17946`, `127.0.0.1:17946` or `[::1]:17946`."""
    try:
        host, port = _parse_contact(text)
        if port:
            return MetricsEndpoint(None if host == "overlay" else ip_address(host), port)
    except ValueError:
        pass
    raise ValueError(f"'{text}' is no address with a port; give one such as overlay:17946 or 127.0.0.1:17946")


def parse_bind_addr(text: str) -> IPv4Address | IPv6Address:
    """Return an IP address. This does not check whether gossip can bind it."""
    try:
        return ip_address(text)
    except ValueError:
        raise ValueError(f"'{text}' is no IP address; give one of this host's") from None


def parse_advertise_addr(text: str) -> IPv4Address | IPv6Address:
    """Return an IP address. Raises ValueError if other members can never reach it, such as a loopback address."""
    try:
        address = ip_address(text)
    except ValueError:
        raise ValueError(f"'{text}' is no IP address; give the one at which others reach this node") from None
    if not is_foreign_unicast(address):
        raise ValueError(f"{address} is no address at which others reach this node; give another one")
    return address


def parse_seconds(text: str) -> float:
    """Return seconds. The text is a number of seconds, or a number and one of the units s, m, h and d."""
    units = {"s": 1, "m": 60, "h": 3600, "d": 86400}
    number, unit = (text[:-1], units[text[-1]]) if text[-1:] in units else (text, 1)
    if not number.isascii() or not number.isdigit() or len(number) > 9:
        raise ValueError(f"'{text}' is no time; give seconds, or a number and one of s, m, h, d")
    return float(int(number) * unit)


def parse_directory(text: str) -> str:
    """Return an absolute path, without a slash at its end."""
    return parse_path(text).rstrip("/") or "/"


def parse_owners(text: str) -> tuple[bytes, ...]:
    """Return the public keys of owners, 32 bytes each, from the second words of their ssh-ed25519 public key files.
    They are sorted, because their order means nothing."""
    owners = tuple(sorted(_parse_owner(word.strip()) for word in text.split(",")))
    if len(set(owners)) != len(owners) or len(owners) > MAX_OWNERS:
        raise ValueError(f"there are {len(owners)} owners; give 1 to {MAX_OWNERS} different ones")
    return owners


def _parse_owner(text: str) -> bytes:
    try:
        key = base64.b64decode(text, validate=True)
    except ValueError:
        key = b""
    if len(key) != len(_ED25519_KEY_HEADER) + 32 or not key.startswith(_ED25519_KEY_HEADER):
        raise ValueError(f"'{text}' is no owner; give the second word of an ssh-ed25519 public key file, AAAAC3Nz…")
    return key[len(_ED25519_KEY_HEADER) :]


def describe_value(value: object) -> str:
    """Return the value of a pinned option as a user would write it; an empty text if it is not set."""
    if isinstance(value, tuple):
        return ",".join(map(_describe_part, value))
    return "" if value is None or value is False else str(value)


def _describe_part(part: object) -> str:
    match part:
        case bytes():
            return _describe_owner(part)
        case AcceptedSubnet(network, gateways):
            return f"{network}={'+'.join(gateways)}" if gateways else str(network)
        case _:
            return str(part) or "all"


def _describe_owner(key: bytes) -> str:
    return base64.b64encode(_ED25519_KEY_HEADER + key).decode("ascii")


def parse_unsigned(text: str) -> tuple[str, ...]:
    """Return the names of nodes. An empty name stands for all nodes."""
    names = tuple(dict.fromkeys(parse_node_name(name.strip()) for name in text.split(",")))
    if len(names) > MAX_UNSIGNED:
        raise ValueError(f"there are {len(names)} names; give up to {MAX_UNSIGNED}, or all")
    return ("",) if names == ("all",) else names


def parse_routes(text: str) -> tuple[Route, ...]:
    """Return the networks behind this node, such as `192.168.7.0/24=192.168.7.1,fd00:7::/64=[fd00:7::1]:443`."""
    routes = tuple(_parse_route(part.strip()) for part in text.split(","))
    if len(routes) > MAX_ADVERTISED_SUBNETS:
        raise ValueError(f"there are {len(routes)} networks; give up to {MAX_ADVERTISED_SUBNETS}")
    _refuse_overlaps([route.network for route in routes])
    return routes


def _parse_route(text: str) -> Route:
    network, equals, asked = text.partition("=")
    route = Route(parse_subnet(network))
    if not equals:
        return route
    try:
        host, port = _parse_contact(asked)
        address = ip_address(host)
    except ValueError:
        raise ValueError(f"'{asked}' is no address; give that of a host in {route.network}") from None
    if address not in route.network:
        raise ValueError(f"{address} is not in {route.network}; give the address of a host there that is always on")
    return Route(route.network, address, port or DISCARD_PORT)


def parse_accepted_routes(text: str) -> tuple[AcceptedSubnet, ...]:
    """Return the accepted networks, and the names of the members that may lead to each, such as
    `192.168.7.0/24=gw1+gw2`. No names: each member may lead there."""
    accepted = []
    for part in text.split(","):
        network, equals, names = part.strip().partition("=")
        gateways = tuple(map(_parse_name_pattern, names.split("+"))) if equals else ()
        if len(gateways) > MAX_GATEWAYS:
            raise ValueError(f"{network} has {len(gateways)} gateways; give up to {MAX_GATEWAYS}")
        accepted.append(AcceptedSubnet(parse_subnet(network), gateways))
    if len(accepted) > MAX_ACCEPTED_ROUTES:
        raise ValueError(f"there are {len(accepted)} networks; give up to {MAX_ACCEPTED_ROUTES}")
    _refuse_overlaps([one.network for one in accepted])
    return tuple(accepted)


def parse_subnet(text: str) -> Network:
    """Return a network in which hosts can have addresses."""
    try:
        network = ip_network(text)
    except ValueError:
        raise ValueError(f"'{text}' is no network; give one such as 192.168.7.0/24") from None
    if "%" in text or any(network.overlaps(special) for special in NOT_HOSTS[network.version]):
        raise ValueError(f"{network} cannot be behind a member; give a network such as 192.168.7.0/24")
    return network


def _refuse_overlaps(networks: Sequence[Network]) -> None:
    for first, second in combinations(networks, 2):
        if first.version == second.version and first.overlaps(second):
            raise ValueError(f"{first} and {second} overlap; give only one of them")


def _parse_name_pattern(text: str) -> str:
    """Return the name of a member, in which `*` stands for any characters, or for none (`matches_name`)."""
    if text.count("*") > MAX_WILDCARDS:
        raise ValueError(f"'{text}' has more than {MAX_WILDCARDS} *; give a simpler pattern")
    return parse_node_name(text)


def parse_peer_patterns(text: str) -> tuple[str, ...]:
    """Return the names of members."""
    patterns = tuple(dict.fromkeys(_parse_name_pattern(name.strip()) for name in text.split(",")))
    if len(patterns) > MAX_PEER_PATTERNS:
        raise ValueError(f"there are {len(patterns)} names; give up to {MAX_PEER_PATTERNS}")
    return patterns


# The formatter would write each argument on its own line.
# fmt: off
NODE_NAME_OPTION: Final = Option("node-name", "NAME", "", parse_node_name, OptionGroup.NAMES,
    "Use this name for the node in the mesh. Default: the host name.")

OWNER_OPTION: Final = Option("owner", "KEY,...", "", parse_owners, OptionGroup.OWNER,
    "Accept only members that one of these owners has signed. Each is the second word of an ssh-ed25519 public key "
    f"file. There can be up to {MAX_OWNERS}. It must be the same on every node.")

PINNED_OPTIONS: Final = (
    Option("overlay-net", "ADDR/MASK", "10.0.0.0/8", parse_overlay_net, OptionGroup.FIRST_START,
        "Give the members addresses from this network, which nothing else may use. It must be the same on every node."),
    Option("static-addresses", None, "", str, OptionGroup.NAMES,
        "Accept members whose overlay address does not follow from their name. If one node has --address, every node "
        "needs this option."),
    Option("address", "ADDR", "", parse_overlay_addr, OptionGroup.NAMES,
        "Use this overlay address, not one that follows from the node's name. Every node then needs "
        "--static-addresses."),
    Option("interface", "DEV", "wgoverlay", parse_interface, OptionGroup.WIREGUARD,
        "The daemon's WireGuard interface has this name. Each daemon on a host has its own interface."),
    Option("wireguard-port", "PORT", "51820", parse_port, OptionGroup.WIREGUARD,
        "Use this UDP port for the tunnels. It must be the same on every node."),
    Option("mtu", "BYTES", "1420", lambda text: _parse_number(text, 576, 65535), OptionGroup.WIREGUARD,
        "Set the MTU of the tunnels, in bytes. It must be 80 smaller than the MTU of the network between the members."),
    Option("max-peers", "N", "1000", lambda text: _parse_number(text, 1, MAX_PEERS_LIMIT), OptionGroup.WIREGUARD,
        f"Make tunnels to at most this many members. The highest value is {MAX_PEERS_LIMIT}."),
    Option("keepalive", "SECONDS", "0", lambda text: _parse_number(text, 0, 65535), OptionGroup.WIREGUARD,
        "Send a packet to each peer at this interval, in seconds. 0 means never. A node behind a router keeps its "
        "tunnels open without this option."),
    Option("hosts-file", "PATH", "/etc/hosts", parse_path, OptionGroup.NAMES,
        "Write the names of the members to this file."),
    Option("hosts-suffix", "DOMAIN", "", parse_hosts_suffix, OptionGroup.NAMES,
        "Add this domain to the names in the hosts file, such as node1.DOMAIN. Names of other domains are not "
        "written."),
    Option("no-etc-hosts", None, "", str, OptionGroup.NAMES,
        "Do not write the names of the members to the hosts file."),
    Option("accept-routes", "NET,...", "", parse_accepted_routes, OptionGroup.NETWORKS,
        "Reach these networks through the members that lead there. A member with --routes must name exactly the same "
        "network."),
    OWNER_OPTION,
    Option("peers", "NAME,...", "", parse_peer_patterns, OptionGroup.OWNER,
        "With --owner, make tunnels only to the members with these names. `*` stands for any characters, as in "
        "`db1,web*`."),
    Option("unsigned", "NAME,...", "", parse_unsigned, OptionGroup.OWNER,
        "With --owner, also accept the members with these names if nobody has signed them, such as Go nodes. With "
        "`all`, accept every member."),
)
"""The helper gets these options at its own start, so the agent cannot change them."""

KEY_DIR_OPTION: Final = Option("key-dir", "DIR", "/var/lib/wesher-priv", parse_directory, OptionGroup.PROCESSES,
    "Keep the list of blocked addresses and, with --owner, the node's private WireGuard key in this directory. Only "
    "the helper's user may read it.")

DEFAULT_USERS: Final = "wesher:wesher-priv"

WIREGUARD_KINDS: Final = ("auto", "kernel", "userspace")
WIREGUARD_OPTION: Final = Option("wireguard", "KIND", "auto",
    lambda text: parse_choice(text, WIREGUARD_KINDS), OptionGroup.WIREGUARD,
    "Choose the WireGuard: that of the kernel, or the program wireguard-go (userspace). With auto, wireguard-go is "
    "used only if the kernel has no WireGuard.", choices=WIREGUARD_KINDS)

USERS_OPTION: Final = Option("user", "AGENT[:HELPER]", DEFAULT_USERS, str, OptionGroup.PROCESSES,
    "Run the agent and the helper as these users, given by name or number.")

SANDBOX_STRICT: Final = "strict"
SANDBOX_AVAILABLE: Final = "available"
SANDBOX_OFF: Final = "off"
SANDBOX_MODES: Final = (SANDBOX_STRICT, SANDBOX_AVAILABLE, SANDBOX_OFF)
SANDBOX_OPTION: Final = Option("sandbox", "MODE", SANDBOX_STRICT,
    lambda text: parse_choice(text, SANDBOX_MODES), OptionGroup.PROCESSES,
    "Restrict the processes by seccomp and landlock, or not at all (off). If the kernel lacks one of the two, strict "
    "refuses to start, and available continues without it.", choices=SANDBOX_MODES)

LOG_OPTIONS: Final = (
    Option("log-level", "LEVEL", "info", parse_log_level, OptionGroup.FIRST_START,
        "Log messages of this level and above: debug, info, warn or error.", choices=LOG_LEVELS),
    Option("log-format", "FORM", "text", lambda text: parse_choice(text, LOG_FORMATS), OptionGroup.PROCESSES,
        "Write each log line as plain text (text) or as a JSON object (json).", choices=LOG_FORMATS),
)

HELPER_OPTIONS: Final = (
    NODE_NAME_OPTION,
    *PINNED_OPTIONS,
    KEY_DIR_OPTION,
    WIREGUARD_OPTION,
    USERS_OPTION,
    SANDBOX_OPTION,
    Option("listen", "PATH", "", parse_path, OptionGroup.PROCESSES,
        "Wait for the agent on this Unix socket. Default: the socket that the service manager passes."),
    Option("agent-uid", "UID", "", lambda text: _parse_number(text, 0, 0xFFFFFFFE), OptionGroup.PROCESSES,
        "Accept only an agent with this user id. Default: the id of the user AGENT in --user."),
    Option("linger", "SECONDS", "300", lambda text: _parse_number(text, 0, 86400), OptionGroup.TIMING,
        "If the agent ends without leaving the mesh, keep the tunnels for this time, in seconds."),
)
"""The options of `wesher-privhelper`, without LOG_OPTIONS."""

META_FORMATS: Final = ("auto", "0.2", "0.3")

AGENT_OPTIONS: Final = (
    Option("join", "HOST,...", "", parse_join, OptionGroup.FIRST_START,
        "Join the mesh through these members, given by name or address. Default: the members of the last run, or a "
        "new mesh on the first start."),
    Option("cluster-key-file", "FILE", "", str, OptionGroup.FIRST_START,
        "Read the cluster key from FILE, as base64. Default: the saved key, or a new key on the first start."),
    Option("cluster-key", "KEY", "", parse_cluster_key, OptionGroup.FIRST_START,
        "Use this cluster key: 32 bytes as base64. Prefer --cluster-key-file, because others can see a command line."),
    Option("cluster-port", "PORT", "7946", parse_port, OptionGroup.GOSSIP,
        "Use this port for gossip, TCP and UDP. It must be the same on every node."),
    Option("bind-addr", "ADDR", "", parse_bind_addr, OptionGroup.GOSSIP,
        "Listen for gossip only on this IP address of the host, and announce it. Default: listen on all addresses."),
    Option("bind-iface", "DEV", "", parse_interface, OptionGroup.GOSSIP,
        "Listen for gossip only on the first address of this interface. Give either this option or --bind-addr."),
    Option("ip-as-name", None, "", str, OptionGroup.NAMES, "Use the bind address as the node's name.", hidden=True),
    Option("advertise-addr", "ADDR", "", parse_advertise_addr, OptionGroup.GOSSIP,
        "Announce this address to the members, and keep it. Default: the address at which the members reach this "
        "node."),
    Option("no-relay", None, "", str, OptionGroup.GOSSIP,
        "Do not forward traffic between members that cannot reach each other."),
    Option("routes", "NET[=ADDR],...", "", parse_routes, OptionGroup.NETWORKS,
        "Lead the members to these networks behind this node. ADDR is a host there that is always on. While it does "
        "not answer, members use another gateway."),
    Option("profile", "NAME", "mesh", lambda text: parse_choice(text, PROFILES), OptionGroup.TIMING,
        "Choose how fast gossip detects failures: mesh is the fastest, then lan, then wan. The Go wesher uses wan.",
        choices=(*PROFILES,)),
    Option("meta-format", "FORM", "auto", lambda text: parse_choice(text, META_FORMATS), OptionGroup.GOSSIP,
        "Announce the node in the format of the Go wesher 0.2 or 0.3. With auto, the node uses the format that most "
        "Go members need.", choices=META_FORMATS),
    Option("retain-failed", "TIME", "300", parse_seconds, OptionGroup.TIMING,
        "Keep the tunnel to a failed member for this many seconds, or for a time such as 5m. With 0, the tunnel is "
        "removed at once."),
    Option("forget-after", "TIME", "72h", parse_seconds, OptionGroup.TIMING,
        "Look for a missing member for this many seconds, or for a time such as 3d, and then forget it. A node that "
        "is alone forgets no member."),
    Option("metrics", "ADDR:PORT", "", parse_metrics_endpoint, OptionGroup.PROCESSES,
        "Serve metrics for Prometheus at this address and TCP port. With overlay:17946, only members and this host "
        "reach them. They are neither encrypted nor protected by a password."),
    Option("helper-socket", "PATH", "", parse_path, OptionGroup.PROCESSES,
        "Use the wesher-privhelper that listens on this socket. Default: wesher starts a helper itself, which needs "
        "root."),
    *LOG_OPTIONS,
    Option("state-dir", "DIR", "/var/lib/wesher", parse_directory, OptionGroup.PROCESSES,
        "Keep the state file in this directory. It has the cluster key and the known members."),
    Option("init", None, "", str, OptionGroup.PROCESSES,
        "Ignore the saved cluster key and members, and begin a new mesh. The former state file is kept."),
    Option("runtime-dir", "DIR", "/run/wesher", parse_directory, OptionGroup.PROCESSES,
        "The daemon's control socket is in this directory. Commands such as `wesher status` connect to it."),
    KEY_DIR_OPTION,
    USERS_OPTION,
    WIREGUARD_OPTION,
    SANDBOX_OPTION,
)
# fmt: on

DAEMON_OPTIONS: Final = (*AGENT_OPTIONS, *PINNED_OPTIONS)
"""All options of the daemon."""

OPTIONS_BY_NAME: Final = {option.name: option for option in DAEMON_OPTIONS}


def find_unknown_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names of variables that begin with `WESHER_` but belong to no option. Both programs may share one
    environment file, so each accepts the variables of the other."""
    variables = {option.env_var for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}
    return sorted(name for name in environment if name.startswith("WESHER_") and name not in variables)


def unquote_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that begin with `WESHER_`, without quotes around their values.

    systemd and shells remove these quotes when they read a file of variables. `docker run --env-file` keeps them.
    Raises ValueError if quotes do not match. The error does not show the value, because it may be the cluster key.
    """
    found = {name: value for name, value in environment.items() if name.startswith("WESHER_")}
    for name, value in found.items():
        ends = {value[:1], value[-1:]}
        if ends & {'"', "'"}:
            if len(ends) > 1 or len(value) < 2 or value[0] in value[1:-1]:
                raise ValueError(f"{name} has quotes that do not match; give its value without quotes")
            found[name] = value[1:-1]
    return found


def check_subnets(option_name: str, networks: Sequence[Network], overlay_net: Network) -> None:
    """Raise ValueError if a tunnel cannot lead to one of `networks`, which were given with the option."""
    for network in networks:
        if network.version != overlay_net.version:
            raise ValueError(
                f"--{option_name}: {network} has another IP version than the overlay net {overlay_net}; give a network "
                "of the same version"
            )
        if network.prefixlen <= overlay_net.prefixlen and network.overlaps(overlay_net):
            raise ValueError(
                f"--{option_name}: {network} contains the overlay net {overlay_net}; give a smaller network"
            )
