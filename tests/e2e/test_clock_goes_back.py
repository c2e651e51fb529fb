"""A real WireGuard that has seen a node's clock ahead. The lab's machines share one clock, so the test makes the
handshake that the node would have sent an hour from now, by section 5.4.2 of WireGuard's paper."""

from __future__ import annotations

import base64
import hashlib
import secrets
import socket
import time
from collections.abc import Callable

import pytest

from tests.lab import Lab, Router, bound, make_public, until
from tests.lab.mesh import INTERFACE, join_up, public_key, status
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import start_approved
from tests.tools.bench import responder as wg

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

TAI64_EPOCH = 2**62 + 10


def make_initiation(private_key: bytes, their_key: bytes, unix_time: int) -> bytes:
    private_ephemeral = secrets.token_bytes(32)
    ephemeral, timestamp = wg.derive_public_key(private_ephemeral), (TAI64_EPOCH + unix_time).to_bytes(8) + bytes(4)
    chaining_key = transcript = wg.blake2s(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s")
    for part in (b"WireGuard v1 zx2c4 Jason@zx2c4.com", their_key, ephemeral):
        transcript = wg.blake2s(transcript + part)
    chaining_key, _, _ = wg.kdf(chaining_key, ephemeral)
    body = wg.INITIATION + secrets.token_bytes(4) + ephemeral
    for secret, plain in ((private_ephemeral, wg.derive_public_key(private_key)), (private_key, timestamp)):
        chaining_key, key, _ = wg.kdf(chaining_key, wg.dh(secret, their_key))
        sealed = wg.encrypt(plain, transcript, wg.ZERO_NONCE, key)
        body, transcript = body + sealed, wg.blake2s(transcript + sealed)
    return body + hashlib.blake2s(body, key=wg.blake2s(b"mac1----" + their_key), digest_size=16).digest() + bytes(16)


def test_a_node_behind_nat_gets_back_in_after_a_crash_has_set_its_clock_back(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(2)
    server, board = lab.nodes
    make_public(server)
    router = Router(lab, [board])
    _, daemon = join_up(start_approved, lab.nodes)
    until(lambda: status(board)["node"]["hidden"], 20, "it has detected the NAT")
    address = board.resolve(server.name)
    keys = board.run("wg", "show", INTERFACE, "private-key").stdout, public_key(server)
    daemon.kill()
    with inside(board.inside), socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(bound(5))
        udp.sendto(make_initiation(*map(base64.b64decode, keys), int(time.time()) + 3600), (server.address, wg.PORT))
        # The server's WireGuard moves the old session here too, so one of its packets may come first.
        until(lambda: udp.recv(2048).startswith(wg.RESPONSE), 5, "the server has accepted the timestamp")
    router.move()

    start_approved(board)
    until(lambda: board.ping(address), 60, "the tunnel is back", 1)
