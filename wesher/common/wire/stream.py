"""One direction of a TCP connection: one encrypted message.

    0a | length, uint32 | encrypted blob                                              (protocol 1.7)

The five bytes before the blob are its additional authenticated data (AAD). The blob has a message, or a compress
message around it.

Neither side half-closes the connection, so only the length marks the end of the message, and later bytes are ignored.
Only the tag at the end of the blob proves that the sender has a cluster key, and an attacker can announce any length to
keep this node waiting for it. The header and the blob's first byte are therefore checked on arrival.
"""

import struct
from collections.abc import Iterator
from contextlib import contextmanager

from wesher.common.wire.codec import decode_stream_message
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.errors import Reason, UnsendableError, WireError
from wesher.common.wire.keyring import Keyring, check_encryption_version
from wesher.common.wire.limits import ENCRYPTION_OVERHEAD_BYTES, MAX_DECOMPRESSED_STREAM_BYTES, MAX_STREAM_BLOB_BYTES
from wesher.common.wire.messages import MessageType, StreamMessage

_HEADER = struct.Struct(">BI")


def encrypt_stream(message: bytes, keyring: Keyring, nonce: bytes, *, key: bytes | None = None) -> bytes:
    """Return all bytes of a stream for one encoded message. `key` None means the primary key. Raise UnsendableError if
    the message is empty, or longer than other nodes accept. The message is not compressed, because a push/pull would
    then take ten times as long in Python."""
    if not 1 <= len(message) <= MAX_DECOMPRESSED_STREAM_BYTES:
        raise UnsendableError(f"a stream message of {len(message)} bytes")
    header = _HEADER.pack(MessageType.ENCRYPT, len(message) + ENCRYPTION_OVERHEAD_BYTES)
    if len(message) + ENCRYPTION_OVERHEAD_BYTES > MAX_STREAM_BLOB_BYTES:
        raise UnsendableError(f"a stream of {len(message)} bytes")
    return header + keyring.encrypt(message, header, nonce, key)


class StreamReader:
    """An incremental reader for a stream's single message. Once that is complete, `layers` names the removed layers,
    outermost first, and `key` is the key that decrypted it."""

    def __init__(self, keyring: Keyring, *, limit: int = MAX_STREAM_BLOB_BYTES) -> None:
        """Accept a blob of at most `limit` bytes. Its decompressed message may not be longer either."""
        self.layers: tuple[str, ...] = ()
        self.key: bytes | None = None

        self._keyring = keyring
        self._limit = limit
        self._max_decompressed_bytes = min(limit, MAX_DECOMPRESSED_STREAM_BYTES)

        self._buffer = bytearray()
        self._done = False
        self._error: WireError | None = None

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes, at most the header plus the announced length."""
        return len(self._buffer)

    def feed(self, data: bytes) -> StreamMessage | None:
        """Take the next bytes. Return the message when it is complete, and None before and after that. Raise WireError
        as soon as the bytes show an error. After that, each further call raises it again."""
        plain = self.decrypt(data)
        return None if plain is None else self.decode(plain)

    def decrypt(self, data: bytes) -> bytes | None:
        """Like `feed`, but return the plaintext, which the caller may then `decode`."""
        with self._failing_for_good():
            return self._decrypt(data)

    def decode(self, plain: bytes) -> StreamMessage:
        """Return the message in a plaintext, decompressing it if necessary. Raise WireError if it is bad."""
        with self._failing_for_good():
            if plain[:1] == bytes([MessageType.COMPRESS]):
                plain = decompress_message(plain[1:], self._max_decompressed_bytes)
                self.layers = ("encrypt", "compress")
            return decode_stream_message(plain)

    @contextmanager
    def _failing_for_good(self) -> Iterator[None]:
        """Remember a WireError that the block raises, and from then on raise it instead of running any block."""
        if self._error is not None:
            raise self._error
        try:
            yield
        except WireError as error:
            self._error = error.strip_traceback()
            self._buffer.clear()
            raise

    def _decrypt(self, data: bytes) -> bytes | None:
        """Buffer `data`, the next bytes of a stream that consists of a header and an encrypted blob. Return the
        plaintext if they complete the blob, and otherwise None. The header is checked as it arrives."""
        if self._done:  # an earlier call has completed the blob
            return None

        # Complete the header first. If earlier calls have done that, all of `data` is left over for the blob.
        data_after_header = self._buffer_up_to(data, _HEADER.size)
        _check_first_byte(self._buffer)
        if len(self._buffer) < _HEADER.size:
            return None

        blob_end = _HEADER.size + self._read_blob_size()
        self._buffer_up_to(data_after_header, blob_end)  # anything after the blob is ignored
        _check_blob_version(self._buffer)
        if len(self._buffer) != blob_end:
            return None

        return self._decrypt_buffer()

    def _buffer_up_to(self, data: bytes, end: int) -> bytes:
        """Append from `data` until the buffer holds `end` bytes. Return the part of `data` that is left over."""
        missing = max(0, end - len(self._buffer))
        self._buffer += data[:missing]
        return data[missing:]

    def _read_blob_size(self) -> int:
        """Return the size that the header announces. Raise WireError if it is over the limit or impossibly small."""
        size = int.from_bytes(self._buffer[1 : _HEADER.size], "big")
        if size > self._limit:
            raise WireError(Reason.TOO_LARGE, f"a stream of {size} bytes announced")
        if size < ENCRYPTION_OVERHEAD_BYTES:
            raise WireError(Reason.TRUNCATED, f"an encrypted blob of {size} bytes announced")
        return size

    def _decrypt_buffer(self) -> bytes:
        """Empty the buffer, set `key` and `layers`, and return the plaintext."""
        header = bytes(self._buffer[: _HEADER.size])
        blob = bytes(self._buffer[_HEADER.size :])
        self._buffer.clear()
        self._done = True

        plain, self.key = self._keyring.decrypt_and_get_key(blob, header)
        self.layers = ("encrypt",)
        return plain


def _check_first_byte(buffer: bytearray) -> None:
    """Raise WireError if the first byte shows that the stream is not encrypted. Most strangers are refused here."""
    if not buffer or buffer[0] == MessageType.ENCRYPT:
        return
    if buffer[0] == MessageType.HAS_LABEL:
        raise WireError(Reason.LABEL, "a label, so it belongs to another mesh")
    if buffer[0] <= MessageType.ERROR:
        raise WireError(Reason.PLAINTEXT, f"not encrypted: begins with {buffer[0]}")
    raise WireError(Reason.UNSUPPORTED_TYPE, f"a stream cannot begin with {buffer[0]:#04x}")


def _check_blob_version(buffer: bytearray) -> None:
    if len(buffer) > _HEADER.size:
        check_encryption_version(bytes(buffer[_HEADER.size : _HEADER.size + 1]))
