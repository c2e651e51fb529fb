"""Just enough WireGuard to make the tunnels to thousands of members work, in one process.

It completes handshakes, and acknowledges data with a keepalive. The names follow section 5.4 of WireGuard's paper.
crowd.py runs the source text of this file in the lab, with the path of a JSON file that maps addresses to private keys.
"""

import hashlib
import hmac
import json
import secrets
import socket
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from nacl.bindings import crypto_aead_chacha20poly1305_ietf_decrypt as decrypt
from nacl.bindings import crypto_aead_chacha20poly1305_ietf_encrypt as encrypt
from nacl.bindings import crypto_scalarmult as dh
from nacl.bindings import crypto_scalarmult_base as derive_public_key

PORT = 51820
INITIATION, RESPONSE, DATA = (kind.to_bytes(4, "little") for kind in (1, 2, 4))
KEEPALIVE_BYTES = 32
ZERO_NONCE = bytes(12)

IP_PKTINFO, SO_RCVBUFFORCE = 8, 33  # missing from Python 3.11's socket module
BUFFER_BYTES = 16 << 20  # enough for every member's handshake at once


class Session(NamedTuple):
    their_index: bytes
    sending_key: bytes
    counter: Iterator[int]


def blake2s(data: bytes) -> bytes:
    return hashlib.blake2s(data).digest()


def kdf(chaining_key: bytes, data: bytes) -> tuple[bytes, bytes, bytes]:
    secret = hmac.digest(chaining_key, data, "blake2s")
    first = hmac.digest(secret, b"\1", "blake2s")
    second = hmac.digest(secret, first + b"\2", "blake2s")
    return first, second, hmac.digest(secret, second + b"\3", "blake2s")


def accept(initiation: bytes, private_key: bytes, own_index: bytes) -> tuple[bytes, Session]:
    """Return the response to a handshake initiation, and the session that it begins."""
    their_index = initiation[4:8]
    their_ephemeral = initiation[8:40]
    encrypted_static = initiation[40:88]
    encrypted_timestamp = initiation[88:116]

    chaining_key = transcript = blake2s(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s")
    for part in (b"WireGuard v1 zx2c4 Jason@zx2c4.com", derive_public_key(private_key), their_ephemeral):
        transcript = blake2s(transcript + part)
    chaining_key, _, _ = kdf(chaining_key, their_ephemeral)
    chaining_key, key, _ = kdf(chaining_key, dh(private_key, their_ephemeral))
    their_static = decrypt(encrypted_static, transcript, ZERO_NONCE, key)
    chaining_key, _, _ = kdf(chaining_key, dh(private_key, their_static))

    private_ephemeral = secrets.token_bytes(32)
    ephemeral = derive_public_key(private_ephemeral)
    for part in (ephemeral, dh(private_ephemeral, their_ephemeral), dh(private_ephemeral, their_static)):
        chaining_key, _, _ = kdf(chaining_key, part)
    chaining_key, tau, key = kdf(chaining_key, bytes(32))  # no preshared key
    for part in (encrypted_static, encrypted_timestamp, ephemeral, tau):
        transcript = blake2s(transcript + part)

    body = RESPONSE + own_index + their_index + ephemeral + encrypt(b"", transcript, ZERO_NONCE, key)
    mac1 = hashlib.blake2s(body, key=blake2s(b"mac1----" + their_static), digest_size=16).digest()
    _, sending_key, _ = kdf(chaining_key, b"")
    return body + mac1 + bytes(16), Session(their_index, sending_key, count())


def make_keepalive(session: Session) -> bytes:
    counter = next(session.counter).to_bytes(8, "little")
    return DATA + session.their_index + counter + encrypt(b"", b"", bytes(4) + counter, session.sending_key)


def main() -> None:
    private_keys = json.loads(Path(sys.argv[1]).read_text())
    sessions: list[Session] = []
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
    udp.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    udp.bind(("", PORT))

    while True:
        packet, [(_, _, info)], _, sender = udp.recvmsg(2048, socket.CMSG_SPACE(12))
        member = info[8:12]  # the address that the packet was sent to
        if packet.startswith(INITIATION):
            private_key = bytes.fromhex(private_keys[socket.inet_ntoa(member)])
            reply, session = accept(packet, private_key, len(sessions).to_bytes(4, "little"))
            sessions.append(session)
        elif packet.startswith(DATA) and len(packet) > KEEPALIVE_BYTES:
            reply = make_keepalive(sessions[int.from_bytes(packet[4:8], "little")])
        else:
            continue
        udp.sendmsg([reply], [(socket.IPPROTO_IP, IP_PKTINFO, bytes(4) + member + bytes(4))], 0, sender)


if __name__ == "__main__":
    main()
