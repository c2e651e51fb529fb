"""Find the addresses on which this host's programs listen, in the tables of proc_net(5)."""

from __future__ import annotations

import struct
from ipaddress import IPv6Address, ip_address
from typing import Final, Literal

from privhelper.addressing import Address
from wesher.common.host.files import read_text

_WAITING_STATES: Final = {"tcp": "0A", "udp": "07"}
"""TCP_LISTEN, and TCP_CLOSE, which is the state of a UDP socket that isn't connected."""


def list_listeners(protocol: Literal["tcp", "udp"], port: int) -> list[Address]:
    """Return the addresses of the sockets that wait for clients at this port."""
    addresses = []
    for table in (protocol, f"{protocol}6"):
        for line in read_text(f"/proc/net/{table}").splitlines()[1:]:
            _, local, _, state, *_ = line.split()
            address_text, _, port_text = local.partition(":")
            if state == _WAITING_STATES[protocol] and int(port_text, 16) == port:
                addresses.append(_parse_address(address_text))
    return list(dict.fromkeys(addresses))


def _parse_address(text: str) -> Address:
    """Parse an address that the kernel has printed as 32-bit numbers in the host's byte order."""
    words = [int(text[start : start + 8], 16) for start in range(0, len(text), 8)]
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    if isinstance(address, IPv6Address) and address.ipv4_mapped:  # as Java binds them
        return address.ipv4_mapped
    return address
