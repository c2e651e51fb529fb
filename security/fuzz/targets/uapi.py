"""Read wireguard-go's answers. wireguard-go reads packets from the network, so an attacker may control it.

The input is a tape of answers to the helper's requests. Promises:

- The helper raises only OSError, in fixed words.
- The parsed status fits into the reply to the agent.
- No exception quotes the private key, which an answer to `get` may repeat.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from privhelper.options import Pinned
from privhelper.protocol import MAX_PART, Peer
from privhelper.wireguard import UserspaceDevice
from security.fuzz.tape import Tape
from tests.lab.helper_protocol import StatusPart, decode_reply
from tests.lab.helper_side import encode_reply

SECRET: Final = "5ec7e7" * 11
"""An answer may contain this key, and an exception must not. `KEY` in an input stands for it."""
MARK: Final = b"KEY"
WORDS: Final = {
    "wireguard-go does not answer correctly",
    "wireguard-go reports a device that does not parse",
    "wireguard-go reports invalid peers",
}
_PEER: Final = Peer(bytes(range(32)), IPv4Address("192.0.2.1"), IPv4Address("10.1.2.3"), "node-b")
_PINNED: Final = Pinned("self", IPv4Network("10.0.0.0/8"), "wgoverlay", 51820, 1420, 1000, 0, True)
_STEPS: Final = 12


class Connection:
    """A socket that receives the answers of the tape, in pieces. After the last answer, it reports the end."""

    def __init__(self, tape: Tape) -> None:
        self._tape = tape

    def settimeout(self, seconds: float) -> None:
        """Do nothing, because the target has no clock."""

    def sendall(self, data: bytes) -> None:
        """Discard the helper's request, and stay connected."""

    def recv(self, size: int, flags: int = 0) -> bytes:  # noqa: ARG002 - a socket has this argument
        """Return the next piece. A length of zero on the tape means a timeout."""
        if not self._tape:
            return b""
        length = self._tape.number()
        if length == 0:
            raise TimeoutError
        return self._tape.take(4 * length).replace(MARK, SECRET.encode())[:size]

    def shutdown(self, how: int) -> None:
        """Do nothing."""


def check(data: bytes) -> None:
    """Send all kinds of requests on one connection."""
    tape = Tape(data)
    device = UserspaceDevice(Connection(tape), _PINNED)  # type: ignore[arg-type]
    asked: tuple[Callable[[], object], ...] = (
        lambda: _status(device),
        lambda: device.apply([bytes(32)], [_PEER]),
        lambda: device.reset(bytes.fromhex(SECRET[:64])),
        lambda: device.reset(bytes(32)),
    )
    for _ in range(_STEPS):
        if not tape:
            break
        try:
            asked[tape.number() % len(asked)]()
        except OSError as error:
            assert error.strerror in WORDS or error.strerror == os.strerror(error.errno or 0), repr(error)
            said = "".join(traceback.format_exception(error)) + repr(error.args)
            assert SECRET[:16] not in said, "the private key is told"


def _status(device: UserspaceDevice) -> None:
    reading = tuple(status for status in device.read() or () if any(status.public_key))[:MAX_PART]
    assert decode_reply(encode_reply(1, StatusPart(reading, False))) == (1, StatusPart(reading, False))
