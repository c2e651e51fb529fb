"""Read and edit the guests' file, which lists the phones and laptops that this node serves.

It is an ordinary wg-quick configuration for the link `wesher-guests`. wg-quick ignores comments, so these carry
what only wesher needs:

    [Peer]
    # Name = phone
    # Reach = 10.0.0.0/8, 192.168.7.0/24
    # Names = wgoverlay
    # Exit = yes
    # Except = 203.0.113.7/32
    # Origin = mesh file
    # Expires = 2027-01-11T17:00:00Z
    PublicKey = …
    AllowedIPs = 172.31.87.2/32

The guests' private keys are never stored. The administrator may edit the file by hand, so adding or removing a guest
leaves the rest of the text untouched. Once a mesh file has claimed the link, though, `wesher-owner` rewrites the peers.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_interface, ip_network
from itertools import islice
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config import expiry
from wesher.common.config.guests import GUEST_MTU_BYTES
from wesher.common.config.options import GUESTS_FILE
from wesher.common.parsing.formats import StoredFile

_MAX_CANDIDATES: Final = 4096
"""How many free addresses a new guest's is drawn from. An IPv6 network has too many to list."""

_SECTION_START: Final = re.compile(r"^(?=[ \t]*\[)", re.MULTILINE)
_SETTING: Final = re.compile(
    r"^[ \t]*(?:#[ \t]*(?=name|reach|exit|except|origin|expires))?(\w+)[ \t]*=[ \t]*([^#\n]*)",
    re.MULTILINE | re.IGNORECASE,
)

_FROM_FILE: Final = "mesh file"
_CLAIM: Final = re.compile(r"^# Managed by the mesh file of (wesher(?:@[^/\s]+)?), for port (\d+)\s*?\n", re.MULTILINE)


class Guest(NamedTuple):
    """A phone or laptop.

    address        its address on the guests' link
    reach          the networks that it is allowed to reach
    names          the interface of the mesh whose names it may look up, if any
    has_exit       whether it also reaches the Internet
    excepted       what the exit leaves out: the addresses that a cloud or a router translates to this host
    is_from_file   a guest of the mesh file keeps its own address in the mesh, while one added by hand uses this node's
    expires_at     from then on, the firewall drops all its packets
    """

    name: str
    public_key: str
    address: Address
    reach: tuple[Network, ...]
    names: str = ""
    has_exit: bool = False
    excepted: tuple[Network, ...] = ()
    is_from_file: bool = False
    expires_at: int | None = None


class Claim(NamedTuple):
    """The service whose mesh file manages the link, and the port of its guest-endpoint."""

    unit: str
    port: int


class GuestsLink(NamedTuple):
    """The guests' link on this node. The prefix of `address` is the guests' network."""

    private_key: str
    address: IPv4Interface | IPv6Interface
    port: int


def make_file(link: GuestsLink, hook: str = "") -> str:
    """Return the text of a new file. wg-quick runs the command `hook`, if any, before and after it creates the link."""
    text = (
        "# The phones and laptops that this node serves. wg-quick@wesher-guests.service uses this file.\n"
        f"[Interface]\nPrivateKey = {link.private_key}\nAddress = {link.address}\nListenPort = {link.port}\n"
        f"MTU = {GUEST_MTU_BYTES}\n"
    )
    if hook:
        text += f"PreUp = {hook}\nPostUp = {hook}\n"
    return text


def read_link(text: str) -> GuestsLink:
    """Parse the [Interface] section. Raises ValueError if it is damaged, or the file has a later format."""
    StoredFile.GUESTS.check_text(GUESTS_FILE, text)
    settings: dict[str, str] = {}
    for section in _SECTION_START.split(text):
        if section.lstrip().lower().startswith("[interface]"):
            settings |= _read_settings(section)

    try:
        address = _parse_first_address(settings["address"])
        return GuestsLink(settings["privatekey"], address, int(settings["listenport"]))
    except KeyError as error:
        raise ValueError(f"{GUESTS_FILE}: [Interface] has no {error}; add it") from None
    except ValueError as error:
        raise ValueError(f"{GUESTS_FILE}: {error}; correct this line") from None


def read_claim(text: str) -> Claim | None:
    """Return which mesh file manages the link, or None if its guests are managed by hand."""
    match = _CLAIM.search(text)
    if not match:
        return None
    return Claim(unit=match[1], port=int(match[2]))


def claim_link(text: str, claim: Claim, net: Network, port: int) -> str:
    """Return the text with this claim, network and port, and without peers."""
    text = remove_all_peers(_CLAIM.sub("", text))
    for name, value in (("Address", f"{net[1]}/{net.prefixlen}"), ("ListenPort", port)):
        text = re.sub(rf"(?im)^[ \t]*{name}[ \t]*=.*", f"{name} = {value}", text)
    return f"# Managed by the mesh file of {claim.unit}, for port {claim.port}\n{text.rstrip()}\n"


def replace_private_key(text: str, private_key: str) -> str:
    """Return the text with another key for the link."""
    return re.sub(r"(?im)^[ \t]*PrivateKey[ \t]*=.*", f"PrivateKey = {private_key}", text)


def read_port(text: str) -> int:
    """Return the link's UDP port, or 0 if the file sets none."""
    match = re.search(r"^[ \t]*ListenPort[ \t]*=[ \t]*(\d+)", text, re.MULTILINE | re.IGNORECASE)
    return int(match[1]) if match else 0


def read_guests(text: str) -> list[Guest]:
    """Parse the [Peer] sections. Raises ValueError if an address or a network is invalid, or the file has a later
    format.

    A peer that was added by hand without the comments is named by its public key, and may reach nothing.
    """
    StoredFile.GUESTS.check_text(GUESTS_FILE, text)
    return [guest for _, guest in _split_sections(text) if guest is not None]


def add_guest(text: str, guest: Guest) -> str:
    """Return the text of the file with one more guest."""
    lines = ["[Peer]"]
    if guest.name:
        lines.append(f"# Name = {guest.name}")
    if guest.reach:
        lines.append(f"# Reach = {_format_networks(guest.reach)}")
    if guest.names:
        lines.append(f"# Names = {guest.names}")

    if guest.has_exit:
        lines.append("# Exit = yes")
    if guest.excepted:
        lines.append(f"# Except = {_format_networks(guest.excepted)}")

    if guest.is_from_file:
        lines.append(f"# Origin = {_FROM_FILE}")
    if guest.expires_at is not None:
        lines.append(f"# Expires = {expiry.format_expiry(guest.expires_at)}")

    if guest.public_key:
        lines.append(f"PublicKey = {guest.public_key}")
    lines.append(f"AllowedIPs = {ip_network(guest.address)}")
    section = "\n".join(lines)
    return f"{text.rstrip()}\n\n{section}\n"


def find_keys(text: str, addresses: Iterable[Address]) -> set[str]:
    """Return the keys of the mesh file's guests at these addresses. One that was added by hand can only have such an
    address by chance, and gains nothing by it."""
    allowed_ips = {str(ip_network(address)) for address in addresses}
    keys = set()
    for section in _SECTION_START.split(text):
        settings = _read_settings(section)
        is_from_file = settings.get("origin") == _FROM_FILE
        if is_from_file and settings.get("allowedips") in allowed_ips and "publickey" in settings:
            keys.add(settings["publickey"])
    return keys


def remove_peers(text: str, keys: Collection[str]) -> str:
    """Return the text without the peers that have these keys, even if it is damaged."""
    kept_sections = []
    for section in _SECTION_START.split(text):
        is_removed = _is_peer(section) and _read_settings(section).get("publickey") in keys
        if not is_removed:
            kept_sections.append(section)
    return "".join(kept_sections)


def select_peers(text: str, keys: Collection[str]) -> str:
    """Return only the sections of the peers that have these keys."""
    sections = _SECTION_START.split(text)
    return "".join(
        section for section in sections if _is_peer(section) and _read_settings(section).get("publickey") in keys
    )


def remove_all_peers(text: str) -> str:
    return "".join(section for section in _SECTION_START.split(text) if not _is_peer(section))


def has_peers(text: str) -> bool:
    return any(map(_is_peer, _SECTION_START.split(text)))


def choose_address(
    link: GuestsLink, guests: Sequence[Guest], draw: Callable[[Sequence[Address]], Address]
) -> Address | None:
    """Return the free address that `draw` picks, or None if none is free.

    The first free one would often be that of the guest removed last, whose rights live on in any saved copy of the
    firewall's rules.
    """
    taken = {guest.address for guest in guests}
    taken.add(link.address.ip)
    free = (address for address in link.address.network.hosts() if address not in taken)
    candidates = list(islice(free, _MAX_CANDIDATES))
    return draw(candidates) if candidates else None


def describe_reach(guest: Guest, now: float) -> str:
    """Return a list such as `10.0.0.0/8, names, the Internet`, followed by any expiry."""
    if guest.expires_at is not None and expiry.has_expired(guest.expires_at, now):
        return f"nothing since {expiry.format_expiry(guest.expires_at)}"

    targets = [str(network) for network in guest.reach]
    if guest.names:
        targets.append("names")
    if guest.has_exit:
        targets.append("the Internet")

    reach = ", ".join(targets)
    if reach and guest.expires_at is not None:
        reach += f" {expiry.describe_term(guest.expires_at)}"
    return reach


def _format_networks(networks: Sequence[Network]) -> str:
    return ", ".join(map(str, networks))


def _parse_networks(text: str) -> tuple[Network, ...]:
    return tuple(ip_network(network.strip(), strict=False) for network in text.split(",") if network.strip())


def _parse_first_address(text: str) -> IPv4Interface | IPv6Interface:
    """Parse the first item of a comma-separated list of addresses."""
    first, _, _ = text.partition(",")
    return ip_interface(first.strip())


def _split_sections(text: str) -> Iterator[tuple[str, Guest | None]]:
    """Yield the text of each section, and its guest if it describes one."""
    for section in _SECTION_START.split(text):
        if _is_peer(section):
            yield section, _read_guest(_read_settings(section))
        else:
            yield section, None


def _is_peer(section: str) -> bool:
    return section.lstrip().lower().startswith("[peer]")


def _read_settings(section: str) -> dict[str, str]:
    """Return a section's settings, including those in comments, by their lower-case names."""
    return {name.lower(): value.strip() for name, value in _SETTING.findall(section)}


def _read_guest(settings: dict[str, str]) -> Guest | None:
    """Return the guest of a [Peer] section, or None if it lacks a key or an address. Raises ValueError if a value is
    invalid."""
    key = settings.get("publickey")
    allowed_ips = settings.get("allowedips")
    if not key or not allowed_ips:
        return None

    name = settings.get("name") or key
    try:
        address = _parse_first_address(allowed_ips).ip
        return Guest(
            name=name,
            public_key=key,
            address=address,
            reach=_parse_networks(settings.get("reach", "")),
            names=settings.get("names", ""),
            has_exit=settings.get("exit") == "yes" and address.version == 4,  # Internet access is IPv4 only
            excepted=_parse_networks(settings.get("except", "")),
            is_from_file=settings.get("origin") == _FROM_FILE,
            expires_at=expiry.from_text(settings["expires"]) if "expires" in settings else None,
        )
    except ValueError as error:
        raise ValueError(f"{GUESTS_FILE}, guest {name}: {error}; correct this line") from None
