"""Both of WireGuard's implementations describe the same peers in their own way."""

from __future__ import annotations

import socket
import struct
from ipaddress import ip_address

import pytest

from privhelper.netlink import attribute, nested
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import Backend, PeerParser, parse_peers

FIRST, SECOND, THIRD = (bytes([byte]) * 32 for byte in (0x11, 0x22, 0x33))
PEERS = [
    PeerStatus(
        FIRST,
        ip_address("192.0.2.7"),
        last_handshake=1_700_000_000,
        rx_bytes=7,
        tx_bytes=2**64 - 1,
        port=51820,
        keepalive_s=25,
        allowed_ips=frozenset([(ip_address("10.1.2.3"), 32), (ip_address("192.168.7.0"), 24)]),
    ),
    PeerStatus(SECOND, ip_address("fe80::1"), 0, 0, 0, port=1, allowed_ips=frozenset([(ip_address("fd00::3"), 128)])),
    PeerStatus(THIRD, None, 0, 0, 0),
]

UAPI = f"""
public_key={FIRST.hex()}
preshared_key={"00" * 32}
protocol_version=1
endpoint=192.0.2.7:51820
last_handshake_time_sec=1700000000
last_handshake_time_nsec=5
tx_bytes=18446744073709551615
rx_bytes=7
persistent_keepalive_interval=25
allowed_ip=10.1.2.3/32
allowed_ip=192.168.7.0/24
public_key={SECOND.hex()}
endpoint=[fe80::1%eth0]:1
allowed_ip=fd00::3/128
public_key={THIRD.hex()}
""".encode()


def encode_allowed_ip(address: str, length: int) -> bytes:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    fields = struct.pack("=H", family), ip_address(address).packed, bytes([length])
    return nested(9, nested(0, *(attribute(kind, value) for kind, value in enumerate(fields, start=1))))


NETLINK = b"".join(  # the numbers are those of linux/wireguard.h
    nested(0, attribute(1, key), *fields)
    for key, *fields in (
        (
            FIRST,
            attribute(4, struct.pack("=H 2s 4s 8x", socket.AF_INET, (51820).to_bytes(2), bytes([192, 0, 2, 7]))),
            attribute(5, struct.pack("=H", 25)),
            attribute(6, struct.pack("=q q", 1_700_000_000, 5)),
            attribute(7, struct.pack("=Q", 7)),
            attribute(8, struct.pack("=Q", 2**64 - 1)),
            encode_allowed_ip("10.1.2.3", 32),
        ),
        (FIRST, encode_allowed_ip("192.168.7.0", 24)),  # continued in the next message of the dump
        (
            SECOND,
            attribute(4, struct.pack("=H 2s I 16s I", socket.AF_INET6, b"\0\1", 0, ip_address("fe80::1").packed, 2)),
            encode_allowed_ip("fd00::3", 128),
        ),
        (THIRD,),
    )
)


@pytest.mark.parametrize(
    ("backend", "description"), [(Backend.USERSPACE, UAPI), (Backend.KERNEL, NETLINK)], ids=["UAPI", "netlink"]
)
def test_a_reading_has_every_peer(backend: Backend, description: bytes) -> None:
    assert parse_peers(description, backend) == {peer.public_key: peer for peer in PEERS}
    assert parse_peers(b"", backend) == {}


@pytest.mark.parametrize(
    ("backend", "description"), [(Backend.USERSPACE, UAPI), (Backend.KERNEL, NETLINK)], ids=["UAPI", "netlink"]
)
def test_only_the_peers_of_the_last_reading_are_reused(backend: Backend, description: bytes) -> None:
    parser = PeerParser(backend)
    first, second, empty, later = map(parser.parse, (description, description, b"", description))
    assert (second, empty, later) == (first, {}, first)
    assert first[PEERS[-1].public_key] is second[PEERS[-1].public_key] is not later[PEERS[-1].public_key]


@pytest.mark.parametrize(
    "lines",
    [
        *("", "11", "11" * 33, "xy" * 32),
        *(
            f"{FIRST.hex()}\n{line}"
            for line in (
                *("endpoint=nowhere:1", "endpoint=192.0.2.256:1", "endpoint=192.0.2.1:65536", "endpoint=1\0:1"),
                *("rx_bytes=-1", f"tx_bytes={2**64}", "last_handshake_time_sec=soon", "allowed_ip=10.0.0.1"),
                *("no value", "name=\N{SNOWMAN}"),
            )
        ),
    ],
)
def test_nonsense_from_wireguard_go_raises_value_error(lines: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the messages are Python's own
        parse_peers(f"\npublic_key={lines}\n".encode(), Backend.USERSPACE)
