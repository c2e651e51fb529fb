"""A tunnel's upkeep isn't a packet, and no packet can hide in it."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.mesh.paths.packet_watch import MIN_PACKET_BYTES, PacketWatch

KEEPALIVE = 32
INITIATION = 148
RESPONSE = 92
EMPTY_DATAGRAM = {4: 64, 6: 80}  # with its padding


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("received", "sent", "last_handshake"),
    [
        (0, 0, 0),
        (KEEPALIVE, KEEPALIVE, 0),
        (RESPONSE, INITIATION + KEEPALIVE, 1),
        (INITIATION + KEEPALIVE, RESPONSE, 1),
    ],
)
def test_heartbeats_keepalives_and_handshakes_are_no_packets(
    version: int, received: int, sent: int, last_handshake: int
) -> None:
    watch = PacketWatch()
    watch.on_upkeep_received(0, version)
    watch.on_upkeep_sent(0, version)
    counters = received + EMPTY_DATAGRAM[version], sent + EMPTY_DATAGRAM[version], last_handshake
    assert not watch.observe(*counters)
    assert not watch.observe(*counters)


@given(
    packet=st.integers(MIN_PACKET_BYTES, 300),
    upkeep=st.lists(st.integers(0, 40), max_size=20),
    handshake=st.sampled_from([(0, 0), (RESPONSE, INITIATION), (INITIATION, RESPONSE)]),
    is_sent=st.booleans(),
)
def test_no_packet_hides_even_if_nothing_is_padded(
    packet: int, upkeep: list[int], handshake: tuple[int, int], is_sent: bool
) -> None:
    watch = PacketWatch()
    received, sent = handshake
    for payload_bytes in upkeep:
        watch.on_upkeep_received(payload_bytes, 4)
        received += KEEPALIVE + 28 + payload_bytes
    if is_sent:
        sent += packet
    else:
        received += packet
    assert watch.observe(received, sent, last_handshake=int(any(handshake)))


def test_a_handshake_that_was_not_completed_and_a_reset_of_the_counters_count_as_packets() -> None:
    watch = PacketWatch()
    assert watch.observe(INITIATION, RESPONSE, 0)
    assert watch.observe(0, 0, 0)
