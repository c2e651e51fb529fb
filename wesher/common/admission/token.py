"""The token that `wesher invite` prints: the settings that all nodes must share, and some contacts to join through.

A token is `wesher1_` followed by the unpadded base64url of a msgpack array and the first 4 bytes of its SHA-256. The
array holds the version, name prefix, seed, cluster key, owner's signature, owners (32-byte public keys), contacts,
overlay net, cluster port, WireGuard port and hosts suffix.

Prefix, seed and signature are empty, except in a token with which machines admit themselves (grants.py). Such a
token also has its range of addresses at the end of the array, followed by the time at which it expires, if it does.
Any other token may have the new node's name there. A contact is an array of a name, an address and, unless it is the
cluster port, a port. If the mesh file has access rules, `true` follows. A token with a name may end with a map of
that node's settings, from each one's name to its text.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, Final, NamedTuple

import msgpack  # type: ignore[import-untyped, unused-ignore]  # no type information published

from wesher.common.admission.grants import MAX_EXPIRY, SEED_SIZE, Grant, parse_pattern
from wesher.common.config.changes import SETTABLE, check_value
from wesher.common.config.options import (
    Contact,
    describe_value,
    is_dns_name,
    list_shared_contacts,
    parse_address_range,
    parse_hosts_suffix,
    parse_node_name,
    parse_overlay_net,
    parse_owners,
    parse_port,
)
from wesher.common.wire.limits import CLUSTER_KEY_SIZE, SIGNATURE_SIZE

VERSION: Final = 1

_PREFIX: Final = f"wesher{VERSION}_"
_CHECKSUM_BYTES: Final = 4
_MAX_CHARS: Final = 1 << 19  # a token with the most rules and guests that a node can have needs 300,000
_NOISE: Final = re.compile(r"\x1b\[[0-9;?]*[@-~]|[^A-Za-z0-9_-]")
"""Terminal escape sequences, and every character that can't be part of a token."""

_MAX_TRIES: Final = 100  # places in one text at which a token may begin

_IDENTITY: Final = ("owner", "unsigned", "overlay-net", "node-name", "address-range")
"""What a token's map of settings can't have, because it would get around the checks on the token's other items."""

_HYPHENS: Final = dict.fromkeys("\N{HYPHEN}\N{NON-BREAKING HYPHEN}\N{MINUS SIGN}", "-")
_DASHES: Final = [
    str.maketrans(_HYPHENS | {"\N{EN DASH}": en_dash, "\N{EM DASH}": em_dash})
    for en_dash, em_dash in (("--", "--"), ("-", "--"), ("--", "---"))
]
"""What programs replace with dashes. They don't agree, so the checksum decides."""


class TokenContact(NamedTuple):
    """A member to join through, at an address or DNS name. It answers on the cluster port, and on `port` unless that is
    0. A member may appear several times, with its most public address first."""

    name: str
    address: str
    port: int = 0


@dataclass(frozen=True, slots=True)
class Invitation:
    """The content of a token."""

    cluster_key: bytes = field(repr=False)
    contacts: tuple[TokenContact, ...]
    overlay_net: str
    cluster_port: int
    wireguard_port: int
    hosts_suffix: str = ""
    owners: tuple[bytes, ...] = ()
    grant: Grant | None = None
    needs_rules: bool = False
    node_name: str = ""  # what the new node is to call itself, which still needs an approval; never with a `grant`
    settings: tuple[tuple[str, str], ...] = ()  # what the mesh file gives `node_name`: each setting's name and text

    @property
    def lasting_contacts(self) -> list[Contact]:
        """The contacts that gossip can't replace: DNS names, which outlast a change of address, and other ports. One
        on loopback is left out, because the agent's sandbox would open that port of this host."""
        contacts = (Contact(address, port) for _, address, port in self.contacts if port or is_dns_name(address))
        return list_shared_contacts(contacts)


def encode_token(invitation: Invitation) -> str:
    content: bytes = msgpack.packb(_list_fields(invitation))
    text = base64.urlsafe_b64encode(content + _checksum(content)).decode("ascii")
    return _PREFIX + text.rstrip("=")


def _list_fields(invitation: Invitation) -> list[object]:
    """Return the items of a token's array, as the module's docstring describes them."""
    grant = invitation.grant
    prefix = ""
    seed = signature = b""
    if grant is not None:
        prefix = grant.prefix
        seed = grant.seed
        signature = grant.signature

    fields: list[object] = [
        VERSION,
        prefix,
        seed,
        invitation.cluster_key,
        signature,
        list(invitation.owners),
        [_list_contact_fields(*contact) for contact in invitation.contacts],
        invitation.overlay_net,
        invitation.cluster_port,
        invitation.wireguard_port,
        invitation.hosts_suffix,
    ]

    if grant is not None:
        fields.append(str(grant.addresses))
        if grant.expires_at:
            fields.append(grant.expires_at)
    if invitation.node_name:
        fields.append(invitation.node_name)
    if invitation.needs_rules:
        fields.append(True)
    if invitation.settings:
        fields.append(dict(invitation.settings))
    return fields


def _list_contact_fields(name: str, address: str, port: int) -> list[str | int]:
    return [name, address, port] if port else [name, address]


def is_token(text: str) -> bool:
    """Return whether `text` starts like a token of any version. No host name does, because of the underscore."""
    return re.match(r"\s*[Ww]esher[0-9]+_", text) is not None


def decode_token(text: str) -> Invitation:
    """Decode the first complete token in `text`, or raise ValueError with a message for the user.

    The token may be surrounded by other text, and survives what mail and chat programs do to it: line breaks, quotes,
    colours, a capital at the start, and typographic dashes in place of hyphens.
    """
    is_intact = False
    for dashes in _DASHES:
        characters = _NOISE.sub("", text.translate(dashes))
        for after_prefix in re.split(f"(?i){_PREFIX}", characters, maxsplit=_MAX_TRIES)[1:]:
            with suppress(TypeError, ValueError, RecursionError, msgpack.UnpackException):
                fields = _unpack(after_prefix)
                is_intact = True
                return _parse_invitation(fields)

    prefixes = re.findall(r"wesher[0-9]+_", characters.lower())
    if _PREFIX in prefixes and not is_intact:
        raise ValueError("the token is incomplete; copy the line again, from wesher1_ to its end")
    if prefixes:
        raise ValueError("this token needs a newer wesher; install the version that the other nodes run")
    raise ValueError("this is not a token; copy the line from `wesher invite` that starts with wesher1_")


def _unpack(characters: str) -> Any:
    """Return the fields of the token at the start of `characters`. Raises ValueError if its checksum is wrong."""
    # Only msgpack can tell where the token ends, so the text is filled to a length that needs no padding.
    characters = characters[:_MAX_CHARS]
    data = base64.urlsafe_b64decode(characters + "A" * (-len(characters) % 4))
    unpacker = msgpack.Unpacker(strict_map_key=True, max_buffer_size=len(data))
    unpacker.feed(data)
    fields = unpacker.unpack()

    end = unpacker.tell()
    if _checksum(data[:end]) != data[end : end + _CHECKSUM_BYTES]:
        raise ValueError
    return fields


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:_CHECKSUM_BYTES]


def _parse_invitation(fields: Any) -> Invitation:
    """Return the invitation in a token's array. Raises ValueError or TypeError if an item is missing or invalid."""
    if not isinstance(fields, list):  # a map with enough keys would pass the next line
        raise TypeError

    _, prefix, seed, key, signature, owners, contacts, net, cluster_port, wireguard_port, suffix, *optional = fields
    if not contacts:
        raise ValueError

    settings = optional.pop() if optional and isinstance(optional[-1], dict) else {}
    needs_rules = bool(optional) and optional[-1] is True
    if needs_rules:
        optional.pop()

    # The optional items that remain are a grant's range and expiry, or else the new node's name.
    grant = None
    node_name = ""
    has_grant = bool(prefix)  # a grant lets machines admit themselves, under names with this prefix
    if has_grant:
        grant = _parse_grant(prefix, seed, signature, optional)
    elif optional:
        (name,) = optional
        node_name = _parse_text(name, _parse_invited_name)
    if settings and not node_name:
        raise ValueError

    return Invitation(
        cluster_key=_parse_bytes(key, CLUSTER_KEY_SIZE),
        contacts=tuple(_parse_contact(*contact) for contact in contacts),
        overlay_net=str(_parse_text(net, parse_overlay_net)),
        cluster_port=parse_port(str(cluster_port)),
        wireguard_port=parse_port(str(wireguard_port)),
        hosts_suffix=_parse_text(suffix, parse_hosts_suffix) if suffix else "",
        owners=parse_owners(describe_value(tuple(owners))) if owners else (),
        grant=grant,
        needs_rules=needs_rules,
        node_name=node_name,
        settings=tuple(_parse_setting(name, text) for name, text in settings.items()),
    )


def _parse_setting(name: str, text: object) -> tuple[str, str]:
    if not isinstance(text, str):
        raise TypeError
    if name not in SETTABLE or name in _IDENTITY:
        raise ValueError
    check_value(SETTABLE[name], text)
    return name, text


def _parse_grant(prefix: Any, seed: object, signature: object, range_and_expiry: list[object]) -> Grant:
    """Return the grant that these items of a token describe. Raises ValueError or TypeError if one is invalid."""
    addresses, *expiry = range_and_expiry  # `expiry` has one item, or none if the grant never expires
    return Grant(
        prefix=parse_pattern(prefix + "*"),
        addresses=_parse_text(addresses, parse_address_range),
        seed=_parse_bytes(seed, SEED_SIZE),
        signature=_parse_bytes(signature, SIGNATURE_SIZE),
        expires_at=_parse_expiry(*expiry),
    )


def _parse_contact(name: object, address: object, port: object = None) -> TokenContact:
    number = 0 if port is None else parse_port(str(port))
    return TokenContact(_parse_text(name, parse_node_name), _parse_address(str(address)), number)


def _parse_invited_name(text: str) -> str:
    """Return the new node's name. Raises ValueError if it has a character that could mean something to a shell, which
    may read the file that `wesher join` writes."""
    if not re.fullmatch(r"\w[\w.-]*", text, re.ASCII):
        raise ValueError
    return parse_node_name(text)


def _parse_expiry(value: object = 0) -> int:
    if not isinstance(value, int) or not 0 <= value <= MAX_EXPIRY:
        raise ValueError
    return value


def _parse_bytes(value: object, size: int) -> bytes:
    if not isinstance(value, bytes) or len(value) != size:
        raise ValueError
    return value


def _parse_address(text: str) -> str:
    """Accept a DNS name or an address without a zone. A zone could contain line breaks, and so inject settings into the
    file that `wesher join` writes."""
    if is_dns_name(text):
        return text
    if "%" in text:
        raise ValueError
    return str(ip_address(text))


def _parse_text(value: object, parse: Callable[[str], Any]) -> Any:
    if not isinstance(value, str):
        raise TypeError
    return parse(value)
