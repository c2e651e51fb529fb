"""Read one direction of a stream, in pieces. The input is `mode u8 | cut u8 | bytes`, raw or encrypted by the target.

Promises:

- The reader raises only WireError.
- The size of the pieces never changes the result.
- The reader holds no more bytes than the header announced, and none after the end.
- Every accepted message survives encoding and decoding.
"""

import json
from typing import Final

from security.fuzz.targets.packet import RING
from tests.lab.captured_gossip import dissect_line
from tests.lab.compression import compress_message
from tests.lab.stream_messages import encode_for_stream
from wesher.common.wire.codec import decode_stream_message
from wesher.common.wire.errors import WireError
from wesher.common.wire.limits import MAX_PUSH_PULL_NODES
from wesher.common.wire.messages import PushPull, StreamMessage
from wesher.common.wire.stream import StreamReader, encrypt_stream

RAW, COMPRESS, PRINT = 0x80, 1, 8
"""Modes: RAW does not encrypt. COMPRESS compresses before encryption. PRINT also prints the stream."""

_LIMIT: Final = 100_000
_HEADER: Final = 5
_NONCE: Final = bytes(12)


def check(data: bytes) -> None:
    """Check one direction of a stream, in one piece and in many."""
    mode = int.from_bytes(data[:1], "big")
    cut = int.from_bytes(data[1:2], "big")
    body = data[2:]
    stream = body if mode & RAW else _sealed(compress_message(body) if mode & COMPRESS else body)
    if mode & PRINT:
        json.dumps(dissect_line(f"tcp {stream.hex()}", RING), allow_nan=False).encode("ascii")
    whole = _outcome([stream])
    assert _outcome(_pieces(stream, cut)) == whole
    if not isinstance(whole, str | None):
        assert not mode & RAW, "opened what was not sealed"
        _check_message(whole)


def _sealed(plain: bytes) -> bytes:
    """Encrypt any plaintext, even one that wesher would never send."""
    header = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
    return header + RING.encrypt(plain, header, _NONCE)


def _pieces(stream: bytes, cut: int) -> list[bytes]:
    """Return pieces of `cut % 16 + 1` bytes. The first pieces are single bytes, because the header lies there."""
    size = cut % 16 + 1
    head = [stream[at : at + 1] for at in range(cut // 16)]
    return [*head, *(stream[at : at + size] for at in range(cut // 16, len(stream), size))]


def _outcome(pieces: list[bytes]) -> StreamMessage | str | None:
    """Return the message or the reason of its refusal. If the message is incomplete, return None."""
    reader = StreamReader(RING, limit=_LIMIT)
    found = None
    try:
        for piece in pieces:
            message = reader.feed(piece)
            assert message is None or found is None, "two messages of one stream"
            found = found or message
            assert reader.buffered_bytes <= _HEADER + _LIMIT
    except WireError as error:
        assert reader.buffered_bytes == 0
        return error.code
    assert found is None or reader.buffered_bytes == 0
    return found


def _check_message(message: StreamMessage) -> None:
    if isinstance(message, PushPull):
        assert len(message.nodes) + len(message.rejected) <= MAX_PUSH_PULL_NODES
        assert all(error.__traceback__ is None for error in message.rejected)
    data = encode_for_stream(message)
    assert decode_stream_message(data) == message
    assert StreamReader(RING).feed(encrypt_stream(data, RING, _NONCE)) == message
