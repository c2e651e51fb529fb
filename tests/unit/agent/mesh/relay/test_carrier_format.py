"""The framing of tunnels over TCP."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.mesh.relay.carrier_format import (
    MIN_PACKET_BYTES,
    PacketReader,
    encode_packets,
    encode_preamble,
    read_preamble,
)
from wesher.common.wire.errors import WireError

KEY, OTHER_KEY, RELAY, NONCE = b"k" * 32, b"o" * 32, b"r" * 32, b"n" * 16
PREAMBLE = encode_preamble(KEY, RELAY, NONCE)


def test_the_format_is_stable() -> None:
    assert PREAMBLE == b"\xf7\x01" + NONCE + bytes.fromhex("512f1a8052a5c0b4767c38248a33dd04")
    assert encode_packets([bytes(258)]) == b"\x01\x02" + bytes(258)


def test_a_preamble_counts_only_whole_and_unchanged_for_its_relay_and_under_a_key_that_it_has() -> None:
    assert read_preamble(PREAMBLE + b"more", [OTHER_KEY, KEY], RELAY) == NONCE
    assert read_preamble(PREAMBLE, [OTHER_KEY], RELAY) is None
    assert read_preamble(PREAMBLE, [KEY], bytes(32)) is None
    for at, byte in enumerate(PREAMBLE):
        assert read_preamble(PREAMBLE[:at], [KEY], RELAY) is None
        assert read_preamble(PREAMBLE[:at] + bytes([byte ^ 1]) + PREAMBLE[at + 1 :], [KEY], RELAY) is None


@given(st.lists(st.binary(min_size=MIN_PACKET_BYTES, max_size=300), max_size=8), st.integers(1, 400), st.integers(1, 3))
def test_the_packets_are_the_same_however_tcp_has_split_them(packets: list[bytes], size: int, limit: int) -> None:
    data, reader, found = encode_packets(packets), PacketReader(), []
    for start in range(0, len(data), size):
        reader.feed(data[start : start + size])
        while batch := reader.read(limit):
            assert len(batch) <= limit
            found += batch
    assert found == packets


@pytest.mark.parametrize("data", [b"\0\0", b"\0\x1f"])
def test_packets_too_short_for_wireguard_are_refused(data: bytes) -> None:
    reader = PacketReader()
    reader.feed(data)
    with pytest.raises(WireError):
        reader.read(1)
