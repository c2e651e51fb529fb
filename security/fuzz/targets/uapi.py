"""Read wireguard-go's answers. wireguard-go reads packets from the network, so an attacker may control it.

The input is a tape of answers to the helper's requests. Promises:

- The helper raises only OSError, in fixed words.
- The agent can parse what the helper passes on, or raises ValueError.
- No exception quotes the private key, which an answer to `get` may repeat.
"""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Address
from typing import Final

from privhelper.protocol import PeerChange
from privhelper.wireguard_go import UserspaceDevice
from security.fuzz.tape import Tape
from wesher.common.host.wireguard import Backend, parse_peers

SECRET: Final = "5ec7e7" * 11
"""An answer may contain this key, and an exception must not. `KEY` in an input stands for it."""
MARK: Final = b"KEY"
_GARBLED: Final = "wireguard-go does not answer correctly"
_PEER: Final = PeerChange(bytes(range(32)), IPv4Address("10.1.2.3"), IPv4Address("192.0.2.1"), 51820, replaces_ips=True)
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
    device = UserspaceDevice(Connection(tape), 51820, 0)  # type: ignore[arg-type]
    asked: tuple[Callable[[], object], ...] = (
        partial(_check_reading, device),
        partial(device.change_peers, [_PEER]),
        partial(device.change_peers, [PeerChange(_PEER.public_key)]),
        device.listen,
        device.clear,
    )
    for _ in range(_STEPS):
        if not tape:
            break
        try:
            asked[tape.number() % len(asked)]()
        except OSError as error:
            assert 0 < (error.errno or 0) < 1 << 16, "the errno doesn't fit into a reply"
            assert error.strerror in (_GARBLED, os.strerror(error.errno or 0)), repr(error)
            said = "".join(traceback.format_exception(error)) + repr(error.args)
            assert SECRET[:16] not in said, "the private key is told"


def _check_reading(device: UserspaceDevice) -> None:
    peers = device.read().peers
    assert not peers or peers.startswith(b"\npublic_key="), "the device's own fields are passed on"
    try:
        statuses = parse_peers(peers, Backend.USERSPACE)
    except ValueError:
        return
    for key, status in statuses.items():
        assert len(key) == 32
        assert 0 <= status.port < 1 << 16
        assert all(0 <= number < 1 << 64 for number in (status.last_handshake, status.rx_bytes, status.tx_bytes))
