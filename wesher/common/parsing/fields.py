"""Types for the fields of a hostile process's JSON, which can hold neither a shell command nor a control character."""

import re
from base64 import b64decode
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Annotated, Final, Literal

from privhelper.bounds import Network
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.limits import MAX_NAME_BYTES
from wesher.common.wording.faults import Diagnosis, Explanation, read_fault, read_reason
from wesher.common.wording.text import Name

read_port: Final = range(1 << 16).index
"""Returns a number within its range unchanged, and raises ValueError for any other."""


def _read_name(text: str) -> Name:
    if len(text.encode("utf-8", "surrogateescape")) > MAX_NAME_BYTES:
        raise ValueError("a name that is too long")
    return Name(text)


def read_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address. Raises ValueError if it is invalid, or has a zone."""
    if "%" in text:  # a zone can be arbitrary text
        raise ValueError("an address with a zone")
    return ip_address(text)


def read_network(text: str) -> Network:
    """Parse a subnet. Raises ValueError if it is invalid, has a zone, or is not in canonical form."""
    network = ip_network(text)
    if "%" in text or str(network) != text:  # a zone can be arbitrary text
        raise ValueError("a subnet with a zone, or not in canonical form")
    return network


def _read_endpoint(text: str) -> Endpoint:
    host, _, port = text.rpartition(":")
    return Endpoint(read_address(host.strip("[]")), read_port(int(port)))


def make_pattern_validator(pattern: str) -> Callable[[str], str]:
    """Return a function that returns a text if all of it matches `pattern`, and otherwise raises ValueError."""
    compiled = re.compile(pattern)

    def read(text: str) -> str:
        if compiled.fullmatch(text) is None:
            raise ValueError(pattern)
        return text

    return read


def read_base64(text: str) -> bytes:
    return b64decode(text, validate=True)


def _read_32_bytes(text: str) -> bytes:
    data = read_base64(text)
    if len(data) != 32:
        raise ValueError("not 32 bytes")
    return data


MemberName = Annotated[Name, _read_name]
Address = Annotated[IPv4Address | IPv6Address, read_address]
Subnet = Annotated[Network, read_network]
GossipAddress = Annotated[Endpoint, _read_endpoint]
Problem = Annotated[Diagnosis, read_fault]
Reason = Annotated[Explanation, read_reason]
Word = Annotated[str, make_pattern_validator("[a-z]{1,16}")]
Version = Annotated[str, make_pattern_validator("(?:go )?[0-9A-Za-z.+~_-]{1,16}")]
PublicKey = Annotated[str, make_pattern_validator("[0-9A-Za-z+/]{0,43}=?")]
Base64 = Annotated[bytes, read_base64]
Bytes32 = Annotated[bytes, _read_32_bytes]
Port = Annotated[int, read_port]
State = Literal["alive", "suspect", "failed", "left", "revoked", "absent"]
