"""The guests in the mesh file: devices with the official WireGuard app, and the nodes that serve them.

    [hub1]
    guest-net = "172.27.80.0/22"             hub1 has the first address, and advertises the network as a subnet
    guest-endpoint = "vpn.example.com"       with an optional port
    guest-key = "..."                        the public key by which the devices know it, which can outlive the node

    [anna-mac]
    guest-of = "hub1"
    public-key = "..."
    address = "172.27.80.214"
    names = true                             hub1 answers its DNS queries
    exit = true                              and carries its Internet traffic, which implies names
    expires = 2027-01-11T17:00:00Z           from then on, hub1 drops its packets
    second-hub = "hub2"                      optional: a second tunnel, to which the user switches if hub1 is down
    second-public-key = "..."
    second-address = "10.63.4.9"

Each of a guest's tunnels has a key of its own, because nobody but the device has the first private key, and so a QR
code for the second could not repeat it. Everything else in the section holds for both.

The serving node doesn't masquerade them, so that each destination can apply its own rules to a guest's own address.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config import expiry
from wesher.common.config.guests import GUEST_NAME, MAX_GUESTS
from wesher.common.config.options import Contact, parse_shared_contact, parse_subnet
from wesher.common.mesh_file.syntax import NEWER_WESHER
from wesher.warden.rules import HostsVerdict, judge_host_name

SERVING_KEYS: Final = ("guest-net", "guest-endpoint", "guest-key")
FIRST_TUNNEL_KEYS: Final = ("guest-of", "public-key", "address")
SECOND_TUNNEL_KEYS: Final = ("second-hub", "second-public-key", "second-address")
TUNNEL_KEYS: Final = (FIRST_TUNNEL_KEYS, SECOND_TUNNEL_KEYS)
GUEST_KEYS: Final = (*FIRST_TUNNEL_KEYS, "names", "exit", "expires", *SECOND_TUNNEL_KEYS)

DEFAULT_GUEST_PORT: Final = 51821

_PRIVATE_NETS: Final = tuple(map(IPv4Network, ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16")))
"""Every node that admits a guest routes the whole network to the serving node, so it must not hide a public one."""

_PREFIX_LENGTHS: Final = range(16, 31)

Locate = Callable[..., AbstractContextManager[None]]
"""Given a section and a key, adds their line to a ValueError."""


class GuestNet(NamedTuple):
    """What the guests of one node share. `endpoint` always has a port, and `key` is a public key."""

    net: IPv4Network
    endpoint: Contact
    key: bytes | None = None  # without one, the node uses whichever it has, or makes one

    def __str__(self) -> str:
        text = f"{self.net} at {self.endpoint}"
        return f"{text}, key {encode_key(self.key)}" if self.key else text


class Tunnel(NamedTuple):
    """One of a guest's ways into the mesh. `via` is the hub, as the file spells it."""

    via: str
    public_key: bytes
    address: IPv4Address

    def to_values(self) -> tuple[str, str, str]:
        """Return the values for either of the TUNNEL_KEYS."""
        return self.via, encode_key(self.public_key), str(self.address)


class GuestEntry(NamedTuple):
    """A guest's section. It has one or two `tunnels`, each to another hub."""

    tunnels: tuple[Tunnel, ...]
    has_names: bool = False
    has_exit: bool = False
    expires_at: int | None = None

    @property
    def hubs(self) -> list[str]:
        return [tunnel.via for tunnel in self.tunnels]

    def get_tunnel(self, hub: str) -> Tunnel:
        """Return the tunnel to one of the `hubs`."""
        return self.tunnels[self.hubs.index(hub)]

    def __str__(self) -> str:
        first, *others = self.tunnels
        text = f"{first.address} via {first.via}"
        if self.has_exit:
            text += " with an exit"
        elif self.has_names:
            text += " with names"
        if self.expires_at is not None:
            text += f" until {expiry.format_expiry(self.expires_at)}"
        text += f", key {encode_key(first.public_key)}"
        for tunnel in others:
            text += f"; also {tunnel.address} via {tunnel.via}, key {encode_key(tunnel.public_key)}"
        return text

    def to_section(self) -> dict[str, object]:
        """Return the keys and values with which the mesh file describes this guest."""
        section: dict[str, object] = {}
        for keys, tunnel in zip(TUNNEL_KEYS, self.tunnels, strict=False):
            section.update(zip(keys, tunnel.to_values(), strict=True))
        if self.has_exit:
            section["exit"] = True
        elif self.has_names:
            section["names"] = True
        if self.expires_at is not None:
            section["expires"] = expiry.to_datetime(self.expires_at)
        return section


def check_guest_name(name: str) -> str:
    """Return `name` if a guest may have it, or else raise ValueError."""
    is_reserved = name in ("none", "local")
    if is_reserved or not GUEST_NAME.fullmatch(name) or judge_host_name(name) is not HostsVerdict.ACCEPTED:
        raise ValueError(f"{name!r} is not a guest's name; use up to 32 lower-case letters, digits and dashes")
    return name


def parse_guest_net(text: str) -> IPv4Network:
    """Parse a network for guests. Raises ValueError unless it is a private IPv4 network of a suitable size."""
    net = parse_subnet(text)
    if isinstance(net, IPv4Network):
        is_private = any(net.subnet_of(private_net) for private_net in _PRIVATE_NETS)
        if is_private and net.prefixlen in _PREFIX_LENGTHS:
            return net
    raise ValueError(f"{net} cannot hold guests; use a private IPv4 network from /16 to /30, as in 172.27.80.0/22")


def parse_guest_endpoint(text: str) -> Contact:
    """Parse HOST or HOST:PORT, and fill in the default port. Raises ValueError for anything else."""
    try:
        host, port = parse_shared_contact(text)
    except ValueError:
        raise ValueError(
            f"{text!r} is not an endpoint; use an address or a full DNS name, and optionally :PORT"
        ) from None
    return Contact(host, port or DEFAULT_GUEST_PORT)


def parse_guest_key(text: str) -> bytes:
    """Parse a WireGuard public key. Raises ValueError if it is malformed or all zeros. The error doesn't repeat the
    text, in case that is a mangled private key."""
    try:
        key = parse_public_key(text)
        if any(key):
            return key
    except ValueError:
        pass
    raise ValueError("this is not a WireGuard public key; copy all 44 characters from the device")


def is_guest_section(table: object) -> bool:
    return isinstance(table, dict) and ("guest-of" in table or "public-key" in table)


def take_guest_nets(
    tables: Mapping[str, Any], hosts: Collection[str], overlay_net: Network | None, locate: Locate, *, has_owners: bool
) -> dict[str, GuestNet]:
    """Remove the SERVING_KEYS from a parsed file, and return the guest network of each node that has them.

    `hosts` are the nodes that could serve guests. Raises ValueError for the first mistake.
    """
    nets: dict[str, GuestNet] = {}
    for name, table in tables.items():
        if not isinstance(table, dict) or table.keys().isdisjoint(SERVING_KEYS):
            continue

        with locate(name, "guest-net"):
            if not has_owners or not isinstance(overlay_net, IPv4Network):
                raise ValueError(
                    "guests in this file need owners and an IPv4 overlay-net; see: wesher guest add --help"
                )
            if name not in hosts:
                raise ValueError(f"{name} cannot serve guests, which takes one node with a login, outside containers")
            net = parse_guest_net(_take_text(table, "guest-net"))
            _refuse_overlaps(net, overlay_net, nets)

        with locate(name, "guest-endpoint"):
            endpoint = parse_guest_endpoint(_take_text(table, "guest-endpoint"))
        with locate(name, "guest-key"):
            key = _take_serving_key(table, nets)
        nets[name] = GuestNet(net, endpoint, key)
    return nets


def _refuse_overlaps(net: IPv4Network, overlay_net: Network, other_nets: Mapping[str, GuestNet]) -> None:
    taken_nets = [overlay_net] + [served.net for served in other_nets.values()]
    for taken in taken_nets:
        if net.overlaps(taken):
            raise ValueError(f"{net} overlaps {taken}; guests need a network of their own")


def _take_serving_key(table: dict[str, Any], other_nets: Mapping[str, GuestNet]) -> bytes | None:
    """Remove and return a section's guest-key, if it has one. Raises ValueError if it is invalid or already in use."""
    if "guest-key" not in table:
        return None
    key = parse_guest_key(_take_text(table, "guest-key"))
    for name, served in other_nets.items():
        if served.key == key:
            raise ValueError(f"{name} has the same guest-key; to move the guests, delete its three guest-* lines")
    return key


def read_guest_sections(
    tables: Mapping[str, dict[str, Any]], nets: Mapping[str, GuestNet], other_titles: Collection[str], locate: Locate
) -> dict[str, GuestEntry]:
    """Return the guest in each of the `tables`, by name. `other_titles` are those of the file's other sections, in
    lower case. Raises ValueError for the first mistake."""
    guests: dict[str, GuestEntry] = {}
    # Each public key and each address may be used only once, so record who uses it. Nodes that serve guests have keys.
    used_by: dict[object, str] = {guest_net.key: node for node, guest_net in nets.items() if guest_net.key}
    tunnel_count = 0
    for name, table in tables.items():
        with locate(name):
            check_guest_name(name)
            if name in other_titles or "ssh" in table:  # only a node has a login
                raise ValueError(f"{name} cannot be both a guest and a node")

        guest = _read_guest(name, table, nets, locate)
        guests[name] = guest

        tunnel_count += len(guest.tunnels)
        with locate(name):
            if tunnel_count > MAX_GUESTS:
                raise ValueError(f"a mesh can have at most {MAX_GUESTS} guests, and one with two hubs counts twice")

        for (_, key_key, address_key), tunnel in zip(TUNNEL_KEYS, guest.tunnels, strict=False):
            for key, value in ((key_key, tunnel.public_key), (address_key, tunnel.address)):
                with locate(name, key):
                    if used_by.get(value) == name:
                        raise ValueError(f"both tunnels of {name} have the same key; have the device make another")
                    if value in used_by:
                        raise ValueError(f"{name} and {used_by[value]} have the same {key.removeprefix('second-')}")
                used_by[value] = name
    return guests


def _read_guest(name: str, table: dict[str, Any], nets: Mapping[str, GuestNet], locate: Locate) -> GuestEntry:
    """Return the guest that the section `name` describes. Raises ValueError for the first mistake."""
    for key, value in table.items():
        with locate(name, key):
            if key not in GUEST_KEYS:
                raise ValueError(
                    f"a guest has only {', '.join(GUEST_KEYS)}, and no {key!r}; its rights come from the nodes' "
                    f"rules{NEWER_WESHER}"
                )
            if key in ("names", "exit") and not isinstance(value, bool):
                raise ValueError(f"{key} must be true or false, without quotes")
            if key == "guest-of" and isinstance(value, list):
                raise ValueError("guest-of is one node; for a second, run: wesher-owner guest add-hub --help")

    tunnels = [_read_tunnel(name, table, FIRST_TUNNEL_KEYS, nets, locate)]
    if not table.keys().isdisjoint(SECOND_TUNNEL_KEYS):
        with locate(name, "second-hub"):
            if str(table.get("second-hub")).lower() == tunnels[0].via.lower():
                raise ValueError(f"{name} is a guest of {tunnels[0].via} already; second-hub must be another node")
        tunnels.append(_read_tunnel(name, table, SECOND_TUNNEL_KEYS, nets, locate))
    with locate(name, "expires"):
        expires_at = expiry.from_datetime(table["expires"]) if "expires" in table else None

    has_exit = table.get("exit", False)
    return GuestEntry(
        tunnels=tuple(tunnels),
        has_names=has_exit or table.get("names", False),
        has_exit=has_exit,
        expires_at=expires_at,
    )


def _read_tunnel(
    name: str, table: dict[str, Any], keys: tuple[str, str, str], nets: Mapping[str, GuestNet], locate: Locate
) -> Tunnel:
    """Return the tunnel that these `keys` of the section `name` describe. Raises ValueError for the first mistake."""
    hub_key, key_key, address_key = keys
    with locate(name, hub_key):
        typed_via = _take_text(table, hub_key)
        via = typed_via if typed_via in nets else {node.lower(): node for node in nets}.get(typed_via.lower())
        if via is None:
            raise ValueError(f"{typed_via!r} is not a node with a guest-net and a guest-endpoint")
    with locate(name, key_key):
        public_key = parse_guest_key(_take_text(table, key_key))
    with locate(name, address_key):
        address = _parse_address(_take_text(table, address_key), nets[via].net)
    return Tunnel(via, public_key, address)


def _parse_address(text: str, net: IPv4Network) -> IPv4Address:
    """Parse a guest's address. Raises ValueError unless it is a host in `net` other than the first, which is the
    serving node."""
    if "/" in text.removesuffix("/32"):  # as WireGuard's own files have it
        raise ValueError(f"{text!r} has a prefix length; write the guest's address alone")
    try:
        address = IPv4Address(text.removesuffix("/32"))
        if net[1] < address < net[-1]:
            return address
    except ValueError:
        pass
    raise ValueError(f"{text!r} is not an address for a guest; use one from {net[2]} to {net[-2]}")


def _take_text(table: dict[str, Any], key: str) -> str:
    value = table.pop(key, None)
    if not isinstance(value, str):
        raise ValueError(f"this section needs {key}, as a string")
    return value
