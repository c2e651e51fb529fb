"""The kernel's tables of TCP and UDP sockets, as described in proc_net(5)."""

from __future__ import annotations

import struct
from ipaddress import IPv6Address, ip_address
from typing import Final, Literal, NamedTuple

from privhelper.bounds import Address
from wesher.common.host.files import read_text

FIRST_EPHEMERAL_PORT: Final = 32768
"""Linux gives clients their ports from here up, unless it has been configured otherwise."""

# The states of a socket, as the tables print them.
_ESTABLISHED: Final = "01"
_UNCONNECTED: Final = "07"
_LISTEN: Final = "0A"


class Socket(NamedTuple):
    """A socket at this host's `local` address and `port`. `is_waiting` means that it takes packets from anybody: it
    listens for TCP, or is a UDP socket that isn't connected."""

    local: Address
    port: int
    remote: Address
    is_waiting: bool
    is_established: bool


def list_sockets(protocol: Literal["tcp", "udp"]) -> list[Socket]:
    """Return the sockets of this network namespace, for both IP versions."""
    table = read_text(f"/proc/net/{protocol}") + read_text(f"/proc/net/{protocol}6")
    return parse_sockets(protocol, table)


def parse_sockets(protocol: Literal["tcp", "udp"], table: str) -> list[Socket]:
    waiting_state = _LISTEN if protocol == "tcp" else _UNCONNECTED
    sockets = []
    for line in table.splitlines():
        number, local, remote, state, *_ = line.split()
        if number == "sl":  # the heading
            continue
        local_address, local_port = local.split(":")
        remote_address, _remote_port = remote.split(":")
        socket = Socket(
            local=_parse_address(local_address),
            port=int(local_port, 16),
            remote=_parse_address(remote_address),
            is_waiting=state == waiting_state,
            is_established=state == _ESTABLISHED,
        )
        sockets.append(socket)
    return sockets


def _parse_address(text: str) -> Address:
    """Parse an address that the kernel has printed as 32-bit words in the host's byte order."""
    words = [int(text[start : start + 8], 16) for start in range(0, len(text), 8)]
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:  # as Java binds them
        return address.ipv4_mapped
    return address
