"""The token that `wesher invite` prints. It has everything that must be the same on all nodes, and members to join.

The token is `wesher1_` and base64url without padding of a msgpack array, followed by the first 4 bytes of its SHA-256.
The array is: version, node name, node key, cluster key, certificate, owners, contacts, overlay net, cluster port,
WireGuard port, hosts suffix. Owners are public keys, 32 bytes each. Node name, node key and certificate are empty.

A later version can use them for machines that install themselves. The command that makes such a token also makes the
node's private key, and the owner signs it for the node's name. `wesher join` then writes the key into --key-dir, where
no start replaces it, and the certificate into the state file. So the machine is a member at once, but everyone who has
the token can be this node, until the owner revokes its key.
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

from wesher.options import (
    describe_value,
    is_dns_name,
    parse_hosts_suffix,
    parse_node_name,
    parse_overlay_net,
    parse_owners,
    parse_port,
)
from wesher.wire.limits import CLUSTER_KEY_SIZE

VERSION: Final = 1

_PREFIX: Final = f"wesher{VERSION}_"
_CHECKSUM_BYTES: Final = 4
_MAX_CHARS: Final = 4096  # of a token; five members with the longest names need 2100
_OTHER_CHARACTERS: Final = re.compile(r"\x1b\[[0-9;?]*[@-~]|[^A-Za-z0-9_-]")
"""Control sequences of a terminal, and all characters that no token has."""


class TokenContact(NamedTuple):
    """A member to join, with an address or a DNS name at which machines reach it. A member can have several, the most
    public one first. Its port is the cluster port."""

    name: str
    address: str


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

    @property
    def dns_names(self) -> list[str]:
        """The contacts that stay valid when a member's address changes."""
        return [contact.address for contact in self.contacts if is_dns_name(contact.address)]


def encode_token(invitation: Invitation) -> str:
    """Return the token, which is one word."""
    contacts = [list(contact) for contact in invitation.contacts]
    shared = [
        invitation.overlay_net,
        invitation.cluster_port,
        invitation.wireguard_port,
        invitation.hosts_suffix,
    ]
    owners = list(invitation.owners)
    content: bytes = msgpack.packb([VERSION, "", b"", invitation.cluster_key, b"", owners, contacts, *shared])
    return _PREFIX + base64.urlsafe_b64encode(content + _checksum(content)).decode("ascii").rstrip("=")


def is_token(text: str) -> bool:
    """Return whether `text` begins like a token of any version. No host name does, because of the underscore."""
    return re.match(r"\s*wesher[0-9]+_", text) is not None


def decode_token(text: str) -> Invitation:
    """Return the content of the first whole token in `text`. It is found in any text around it, and also if programs
    have broken it into lines, or have put quotes, colours or a long dash into it. Raise ValueError with a sentence that
    says what is wrong."""
    characters = _OTHER_CHARACTERS.sub("", text.replace("\N{EM DASH}", "--"))
    beginnings = re.findall(r"wesher[0-9]+_", characters)
    for rest in characters.split(_PREFIX)[1:]:
        with suppress(TypeError, ValueError, RecursionError, msgpack.UnpackException):
            return _parse(_unpack(rest))
    if _PREFIX in beginnings:
        raise ValueError("this is no whole token; copy the line again, from wesher1_ to its end")
    if beginnings:
        raise ValueError("this token needs a newer wesher; install the version of the other members")
    raise ValueError("this is no token of `wesher invite`, which begins with wesher1_; copy that line")


def _unpack(characters: str) -> Any:
    """Return the fields of the token with which `characters` begin. The fields themselves show where it ends."""
    data = base64.urlsafe_b64decode(characters[:_MAX_CHARS].ljust(_MAX_CHARS, "A"))
    unpacker = msgpack.Unpacker(strict_map_key=True, max_buffer_size=len(data))
    unpacker.feed(data)
    fields, end = unpacker.unpack(), unpacker.tell()
    if _checksum(data[:end]) != data[end : end + _CHECKSUM_BYTES]:
        raise ValueError
    return fields


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:_CHECKSUM_BYTES]


def _parse(fields: Any) -> Invitation:
    _, _, _, key, _, owners, contacts, net, cluster_port, wireguard_port, suffix = fields
    if not isinstance(key, bytes) or len(key) != CLUSTER_KEY_SIZE or not contacts:
        raise ValueError
    return Invitation(
        cluster_key=key,
        contacts=tuple(TokenContact(parse_node_name(name), _parse_address(str(address))) for name, address in contacts),
        overlay_net=str(_parse_text(net, parse_overlay_net)),
        cluster_port=parse_port(str(cluster_port)),
        wireguard_port=parse_port(str(wireguard_port)),
        hosts_suffix=_parse_text(suffix, parse_hosts_suffix) if suffix else "",
        owners=parse_owners(describe_value(tuple(owners))) if owners else (),
    )


def _parse_address(text: str) -> str:
    """Return a DNS name, or an address without a zone. A zone could have line breaks, and so further settings for
    `wesher join`."""
    if is_dns_name(text):
        return text
    if "%" in text:
        raise ValueError
    return str(ip_address(text))


def _parse_text(value: object, parse: Callable[[str], Any]) -> Any:
    if not isinstance(value, str):
        raise TypeError
    return parse(value)
