"""Encode and decode UDP datagrams, layer by layer.

    message or compound -> compress -> CRC -> encryption                              (protocol 1.2)

wesher sends no compress and no CRC layer, but reads those of Go nodes. The CRC layer is `0c | crc32, uint32 | inner
bytes` (protocol 1.6). It is allowed only directly inside the encryption.

Compress and compound messages can nest. Per-layer limits would multiply, so all limits apply to the whole datagram.
"""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from wesher.common.wire.codec import decode_packet_message
from wesher.common.wire.compound import join_compound, split_compound
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.errors import Reason, UnsendableError, WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import (
    CRC_OVERHEAD_BYTES,
    MAX_DATAGRAM_BYTES,
    MAX_DECOMPRESSED_PACKET_BYTES,
    MAX_NESTING,
    MAX_PACKET_PARTS,
)
from wesher.common.wire.messages import MessageType, PacketMessage

_NO_AAD = b""  # the AAD of a packet is its label, and wesher sets none


@dataclass(frozen=True, slots=True)
class DecryptedPacket:
    """The messages of a datagram, after its layers were removed."""

    layers: tuple[str, ...]  # the removed layers, the outermost first
    messages: tuple[PacketMessage, ...]  # in the order in which they were sent
    damage: tuple[WireError, ...]  # the errors of the parts that could not be decoded


def join_parts(parts: Sequence[bytes]) -> bytes:
    """Return the only part, or a compound of several. Raise UnsendableError as `encrypt_packet` does."""
    plain = parts[0] if len(parts) == 1 else join_compound(parts)
    if not plain:
        raise UnsendableError("an empty message")
    return plain


def encrypt_packet(parts: Sequence[bytes], keyring: Keyring, nonce: bytes) -> bytes:
    """Return the datagram with `parts`, which are encoded messages. Several parts become a compound. Raise
    UnsendableError if a part is empty, or if the parts are too many or too long."""
    plain = join_parts(parts)
    datagram = keyring.encrypt(plain, _NO_AAD, nonce)
    if len(datagram) > MAX_DATAGRAM_BYTES:
        raise UnsendableError(f"a datagram of {len(datagram)} bytes")
    return datagram


def decrypt_packet(data: bytes, keyring: Keyring) -> DecryptedPacket:
    """Return the messages of a datagram. Raise WireError if no key decrypts it, or if its CRC is wrong. A single
    message that cannot be decoded only adds an error to `damage`."""
    return decode_packet(decrypt_datagram(data, keyring))


def decrypt_datagram(data: bytes, keyring: Keyring) -> bytes:
    """Return the plaintext of a datagram. Raise WireError if it is undecryptable or empty."""
    _check_encrypted(data)
    plain = keyring.decrypt(data, _NO_AAD)
    if not plain:
        raise WireError(Reason.EMPTY, "an encrypted datagram without a message")
    return plain


def decode_packet(plain: bytes) -> DecryptedPacket:
    """Return the messages in a plaintext that isn't empty. Raise WireError if its CRC is wrong."""
    decoder = _PacketDecoder()
    decoder.unwrap(decoder.strip_crc(plain))
    return DecryptedPacket(tuple(decoder.layers), tuple(decoder.messages), tuple(decoder.damage))


class _PacketDecoder:
    """A decoder that removes the layers of one datagram. Its limits apply to all layers together."""

    def __init__(self) -> None:
        self.layers = ["encrypt"]
        self.messages: list[PacketMessage] = []
        self.damage: list[WireError] = []
        self._bytes_left = MAX_DECOMPRESSED_PACKET_BYTES

    def strip_crc(self, plain: bytes) -> bytes:
        """Verify, record and remove the CRC layer, if there is one. Raise WireError on a mismatch."""
        if plain[0] != MessageType.HAS_CRC or len(plain) < CRC_OVERHEAD_BYTES:
            return plain
        inner = plain[CRC_OVERHEAD_BYTES:]
        if zlib.crc32(inner) != int.from_bytes(plain[1:CRC_OVERHEAD_BYTES], "big"):
            raise WireError(Reason.CRC, "wrong CRC")
        self.layers.append("hasCrc")
        return inner

    def unwrap(self, message: bytes) -> None:
        """Decode everything inside into `messages` and `damage`, in order, visiting at most MAX_PACKET_PARTS parts."""
        pending = [(message, 0)]  # a stack of parts with their depth, so the next part is the last
        for _ in range(MAX_PACKET_PARTS):
            if not pending:
                return
            part, depth = pending.pop()
            inside = self._unwrap_part(part, depth)
            pending += [(inner, depth + 1) for inner in reversed(inside)]
        if pending:
            self._record_damage(WireError(Reason.TOO_MANY, f"more than {MAX_PACKET_PARTS} parts in a datagram"))

    def _unwrap_part(self, part: bytes, depth: int) -> list[bytes]:
        """Return the parts of a compound or compress message. Decode any other into `messages` or `damage`."""
        try:
            if part[:1] == bytes([MessageType.COMPOUND]):
                return self._split(part, depth)
            if part[:1] == bytes([MessageType.COMPRESS]):
                return self._decompress(part, depth)
            self.messages.append(decode_packet_message(part))
        except WireError as error:
            self._record_damage(error)
        return []

    def _split(self, part: bytes, depth: int) -> list[bytes]:
        """Return the complete parts of a compound, and record truncated ones as damage."""
        self._enter_layer("compound", depth)
        parts, missing = split_compound(part[1:])
        if missing:
            self._record_damage(WireError(Reason.TRUNCATED, f"a compound lacks {missing} parts"))
        return parts

    def _decompress(self, part: bytes, depth: int) -> list[bytes]:
        """Decompress one part, charging it to the datagram's budget. A failure uses up the whole budget, or each of
        many bad parts could cost as much time as the full limit allows."""
        self._enter_layer("compress", depth)
        limit = self._bytes_left
        self._bytes_left = 0  # and so it stays if the next line raises
        message = decompress_message(part[1:], limit)
        self._bytes_left = limit - len(message)
        return [message]

    def _enter_layer(self, layer: str, depth: int) -> None:
        """Record a layer, or raise WireError if it is nested too deeply."""
        if depth >= MAX_NESTING:
            raise WireError(Reason.NESTING, f"{layer} inside {depth} layers")
        self.layers.append(layer)

    def _record_damage(self, error: WireError) -> None:
        self.damage.append(error.strip_traceback())


def _check_encrypted(data: bytes) -> None:
    """Raise WireError if `data` is empty or too long, or if its first byte shows that it is not encrypted. Plain
    messages of the types 0 and 1 are not recognised here, because 0 and 1 are also versions of the encryption."""
    if not data:
        raise WireError(Reason.EMPTY, "an empty datagram")
    if len(data) > MAX_DATAGRAM_BYTES:
        raise WireError(Reason.TOO_LARGE, f"a datagram of {len(data)} bytes")
    if data[0] == MessageType.HAS_LABEL:
        raise WireError(Reason.LABEL, "a label, so it belongs to another mesh")
    if MessageType.ACK <= data[0] <= MessageType.ERROR:
        raise WireError(Reason.PLAINTEXT, f"not encrypted: begins with {data[0]}")
