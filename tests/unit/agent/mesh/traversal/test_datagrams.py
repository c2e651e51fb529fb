"""The datagrams of NAT traversal. Their bytes are part of what later versions must understand."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from wesher.agent.mesh.traversal.datagrams import (
    Go,
    Locate,
    Located,
    Offer,
    Probe,
    Ready,
    SizeProbe,
    decode_traversal,
    encode_traversal,
)
from wesher.common.wire.errors import WireError

V4, V6 = ip_address("44.0.1.2"), ip_address("2a01::3")
V4_HEX, V6_HEX = "00" * 10 + "ffff2c000102", "2a01" + "00" * 13 + "03"

VECTORS = [
    (Locate(), "f701"),
    (Located((V4, 51820)), f"f702 {V4_HEX} ca6c"),
    (
        Offer(ipv4=(V4, 1024), ipv6=(V6, 51820), round_trip_ms=1, setup_ms=2, failures=3, wait_s=4, wants_answer=True),
        f"f703 01 {V4_HEX} 0400 {V6_HEX} ca6c 0001 0002 03 0004",
    ),
    (Offer(declines=True), "f703 02" + "00" * 43),
    (Offer(sends_first=True), "f703 04" + "00" * 43),
    (Ready(V6, 300), f"f704 {V6_HEX} 012c"),
    (Go(V4), f"f705 {V4_HEX}"),
    (Probe(wants_answer=True), "f706 01"),
    (Probe(wants_answer=False), "f706 00"),
]


@pytest.mark.parametrize(("message", "text"), VECTORS)
def test_each_message_has_these_bytes_and_may_grow_but_not_shrink(message, text: str) -> None:
    data = bytes.fromhex(text)
    assert encode_traversal(message) == data
    assert decode_traversal(data) == decode_traversal(data + b"later") == message
    with pytest.raises(WireError):
        decode_traversal(data[:-1])


def test_a_size_probe_is_as_long_as_it_says_and_cannot_claim_more() -> None:
    probe, data = SizeProbe(12, 7, 1420, is_echo=True), bytes.fromhex("f707 01 00000007 058c 000000")
    assert (encode_traversal(probe), decode_traversal(data)) == (data, probe)
    assert encode_traversal(decode_traversal(data[:-3])) == data[:-3]
    with pytest.raises(WireError):
        decode_traversal(data[:-4])


@pytest.mark.parametrize("text", ["f700", "f708", f"f702 {V4_HEX} 0000"])
def test_unknown_kinds_and_a_location_without_a_port_are_errors(text: str) -> None:
    with pytest.raises(WireError):
        decode_traversal(bytes.fromhex(text))
