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

The serving node doesn't masquerade them, so that each destination can apply its own rules to a guest's own address.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final, NamedTuple

from privhelper.addressing import Network
from privhelper.rules import HostsVerdict, judge_host_name
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config import expiry
from wesher.common.config.guests import GUEST_NAME, MAX_GUESTS
from wesher.common.config.options import Contact, parse_shared_contact, parse_subnet
from wesher.common.mesh_file.syntax import NEWER_WESHER

SERVING_KEYS: Final = ("guest-net", "guest-endpoint", "guest-key")
GUEST_KEYS: Final = ("guest-of", "public-key", "address", "names", "exit", "expires")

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


class GuestEntry(NamedTuple):
    """A guest's section. `via` is the serving node, as the file spells it."""

    via: str
    public_key: bytes
    address: IPv4Address
    has_names: bool = False
    has_exit: bool = False
    expires_at: int | None = None

    def __str__(self) -> str:
        text = f"{self.address} via {self.via}"
        if self.has_exit:
            text += " with an exit"
        elif self.has_names:
            text += " with names"
        if self.expires_at is not None:
            text += f" until {expiry.format_expiry(self.expires_at)}"
        return f"{text}, key {encode_key(self.public_key)}"

    def to_section(self) -> dict[str, object]:
        """Return the keys and values with which the mesh file describes this guest."""
        section: dict[str, object] = {
            "guest-of": self.via,
            "public-key": encode_key(self.public_key),
            "address": str(self.address),
        }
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
    for name, table in tables.items():
        with locate(name):
            check_guest_name(name)
            if name in other_titles or "ssh" in table:  # only a node has a login
                raise ValueError(f"{name} cannot be both a guest and a node")
            if len(guests) == MAX_GUESTS:
                raise ValueError(f"a mesh can have at most {MAX_GUESTS} guests")

        guest = _read_guest(name, table, nets, locate)
        guests[name] = guest

        for key, value in (("public-key", guest.public_key), ("address", guest.address)):
            first_user = used_by.setdefault(value, name)  # this guest, unless the value is already in use
            with locate(name, key):
                if first_user != name:
                    raise ValueError(f"{name} and {first_user} have the same {key}")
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

    with locate(name, "guest-of"):
        typed_via = _take_text(table, "guest-of")
        via = typed_via if typed_via in nets else {node.lower(): node for node in nets}.get(typed_via.lower())
        if via is None:
            raise ValueError(f"{typed_via!r} is not a node with a guest-net and a guest-endpoint")
    with locate(name, "public-key"):
        public_key = parse_guest_key(_take_text(table, "public-key"))
    with locate(name, "address"):
        address = _parse_address(_take_text(table, "address"), nets[via].net)
    with locate(name, "expires"):
        expires_at = expiry.from_datetime(table["expires"]) if "expires" in table else None

    has_exit = table.get("exit", False)
    return GuestEntry(
        via=via,
        public_key=public_key,
        address=address,
        has_names=has_exit or table.get("names", False),
        has_exit=has_exit,
        expires_at=expires_at,
    )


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
