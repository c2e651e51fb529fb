"""The framing of tunnels over TCP."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.wire.carrier import MIN_PACKET_BYTES, PREAMBLE, PacketReader, encode_packets
from wesher.wire.errors import WireError


def test_the_format_is_stable() -> None:
    assert PREAMBLE + encode_packets([bytes(258)]) == b"\xf7\x01\x01\x02" + bytes(258)


@given(st.lists(st.binary(min_size=MIN_PACKET_BYTES, max_size=300), max_size=8), st.integers(1, 400), st.integers(1, 3))
def test_the_packets_are_the_same_however_tcp_has_split_them(packets: list[bytes], size: int, limit: int) -> None:
    data, reader, found = PREAMBLE + encode_packets(packets), PacketReader(expects_preamble=True), []
    for start in range(0, len(data), size):
        reader.feed(data[start : start + size])
        while batch := reader.read(limit):
            assert len(batch) <= limit
            found += batch
    assert found == packets


@pytest.mark.parametrize("data", [b"\xf7\x02", PREAMBLE + b"\0\0", PREAMBLE + b"\0\x1f"])
def test_another_version_and_packets_too_short_for_wireguard_are_refused(data: bytes) -> None:
    reader = PacketReader(expects_preamble=True)
    reader.feed(data)
    with pytest.raises(WireError):
        reader.read(1)
