"""Give a relay the packets of hidden members, and change the members in between.

Each index on the tape is one of a few, so that members choose the same ones. Promises:

- The relay raises nothing, and decides about every packet of a hidden member.
- A packet goes to at most one other hidden member.
- No other member gets the packets for an index that a member has chosen.
"""

from __future__ import annotations

import hashlib
from ipaddress import ip_address
from typing import Final

from security.fuzz.tape import Tape
from wesher.agent.relay.forwarding import PacketRelay
from wesher.common.wire.endpoint import Endpoint

NODES: Final = [Endpoint(ip_address(f"10.0.0.{last}"), 51820) for last in range(12)]
KEYS: Final = {node.ip: bytes([number]) * 32 for number, node in enumerate(NODES)}
_MAC1_KEYS: Final = [hashlib.blake2s(b"mac1----" + key).digest() for key in KEYS.values()]
MEMBERS, WAIT, INITIATION, RESPONSE, COOKIE, DATA, ANYTHING = range(7)
"""The kinds of steps. For a packet of WireGuard, the number is one higher than its first byte."""

_STEPS: Final = 200
_LIFETIME_S: Final = 180.0  # in which an index has one holder


def check(data: bytes) -> None:
    """Run one relay until the tape ends."""
    tape = Tape(data)
    relay = PacketRelay(51820)
    now = 1000.0
    hidden: set[Endpoint] = set()
    chosen: dict[bytes, tuple[Endpoint, float]] = {}

    for _ in range(_STEPS):
        if not tape:
            break
        kind = tape.number() % 7
        if kind == MEMBERS:
            bits = tape.number(2)
            hidden = {node for number, node in enumerate(NODES) if bits >> number & 1}
            relay.set_clients({node.ip: KEYS[node.ip] for node in hidden})
            continue
        if kind == WAIT:
            now += tape.number()
            continue

        source = NODES[tape.number() % len(NODES)]
        packet = tape.text() if kind == ANYTHING else _make_packet(kind, tape)
        receivers = relay.route(packet, source, now)
        assert (receivers is None) == (source not in hidden)
        if not receivers:
            continue
        assert set(receivers) <= hidden - {source}
        assert len(receivers) == 1

        held = {index: holder for index, (holder, end) in chosen.items() if now < end}
        index = packet[8:12] if packet[0] == RESPONSE - 1 else packet[4:8]
        assert packet[0] == INITIATION - 1 or receivers == [chosen[index][0]]
        if packet[0] in (INITIATION - 1, RESPONSE - 1):
            assert packet[4:8] not in held
            chosen[packet[4:8]] = source, now + _LIFETIME_S


def _make_packet(kind: int, tape: Tape) -> bytes:
    """Return a packet with valid lengths, and valid values for mac1."""
    indexes = bytes([tape.number() % 8]) * 4 + bytes([tape.number() % 8]) * 4
    head = bytes([kind - 1, 0, 0, 0]) + indexes
    if kind == INITIATION:
        signed = head + bytes(104)
        key = _MAC1_KEYS[tape.number() % len(_MAC1_KEYS)]
        return signed + hashlib.blake2s(signed, digest_size=16, key=key).digest() + bytes(16)
    return head + bytes({RESPONSE: 80, COOKIE: 52, DATA: 20}[kind])
