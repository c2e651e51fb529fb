"""The highest cost of reading a datagram or a stream: the limits in limits.py hold for the worst inputs."""

from __future__ import annotations

import pytest

from tests.lab.compression import compress, compress_message
from tests.unit.common.wire.cost import count_lines, measure_memory, report
from tests.unit.common.wire.worst_inputs import ARRAY, PACKETS, STREAMS, compound, compressed
from wesher.common.wire.codec import decode_stream_message, encode
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_DECOMPRESSED_PACKET_BYTES, MAX_PACKET_PARTS, MAX_PUSH_PULL_NODES
from wesher.common.wire.messages import UserMessage
from wesher.common.wire.packet import DecryptedPacket, decrypt_packet
from wesher.common.wire.stream import StreamReader

RING = Keyring([bytes(range(32))])
NONCE = bytes(12)
MIB = 1 << 20
LINES_PER_BYTE, LINES_PER_PART = 8, 128
LIMIT = 64 * 1024


def read_datagram(datagram: bytes) -> object:
    """Return the content of the datagram, or the error."""
    try:
        return decrypt_packet(datagram, RING)
    except WireError as error:
        return error.strip_traceback()


def read_stream(stream: bytes, limit: int = LIMIT) -> object:
    """Return the message in the stream, or the error."""
    try:
        return StreamReader(RING, limit=limit).feed(stream)
    except WireError as error:
        return error.strip_traceback()


def make_stream(plain: bytes) -> bytes:
    """Return a stream with this plaintext, from a sender with the key."""
    header = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
    return header + RING.encrypt(plain, header, NONCE)


@pytest.mark.full
@pytest.mark.covers("T-52")
@pytest.mark.parametrize("bomb", PACKETS)
def test_a_datagram_stays_within_its_limits_for_memory_and_work(bomb):
    """The work depends on the number of bytes and parts. Decompressed bytes count too."""
    datagram = RING.encrypt(PACKETS[bomb], b"", NONCE)
    memory, work = measure_memory(lambda: read_datagram(datagram)), count_lines(lambda: read_datagram(datagram))
    report(bomb, len(datagram), lambda: read_datagram(datagram), memory, work)
    assert memory <= 6 * MIB
    assert work <= LINES_PER_BYTE * (len(datagram) + MAX_DECOMPRESSED_PACKET_BYTES) + LINES_PER_PART * MAX_PACKET_PARTS


@pytest.mark.full
@pytest.mark.covers("T-52")
@pytest.mark.parametrize("bomb", STREAMS)
def test_a_stream_stays_within_its_limits_for_memory_and_work(bomb):
    """The memory depends on the limit of the reader. The work depends on the number of bytes and entries."""
    stream = make_stream(STREAMS[bomb](LIMIT))
    assert len(stream) <= 5 + LIMIT
    memory, work = measure_memory(lambda: read_stream(stream)), count_lines(lambda: read_stream(stream))
    report(bomb, len(stream), lambda: read_stream(stream), memory, work)
    assert memory <= 7 * LIMIT + 4 * MIB
    assert work <= LINES_PER_BYTE * (len(stream) + LIMIT) + LINES_PER_PART * MAX_PUSH_PULL_NODES


@pytest.mark.parametrize("bomb", ["a user message", "metadata of 32 KiB"])
def test_memberlists_longest_stream_needs_at_most_seven_times_its_size(bomb):
    """It has 20 MiB. The gossip of wesher accepts only shorter ones."""
    limit = 20 * MIB
    stream = make_stream(STREAMS[bomb](limit))
    memory = measure_memory(lambda: read_stream(stream, limit))
    report(bomb, len(stream), lambda: read_stream(stream, limit), memory, 0)
    assert memory <= 7 * limit + 4 * MIB


def test_errors_do_not_keep_the_data_that_was_read():
    """An error has only its reason.

    Earlier, it also had a traceback, which kept the half-read arrays. So 62 thousand bytes needed 90 MiB of memory.
    """
    packet = decrypt_packet(RING.encrypt(compound([b"\x04\x81\xa4Addr" + ARRAY * 80] * 250), b"", NONCE), RING)
    exchange = decode_stream_message(b"\x06\x81\xa5Nodes\x02" + b"\x81\xa4Port\xa1x" * 2)
    for error in (*packet.damage, *exchange.rejected):
        assert (error.__traceback__, error.__context__, error.__cause__) == (None, None, None)
    assert (len(packet.damage), len(exchange.rejected)) == (250, 2)


def test_lzw_codes_longer_than_half_the_decompression_limit_are_refused():
    """LZW codes cost more time than other bytes. Honest nodes send far fewer of them."""
    longest = MAX_DECOMPRESSED_PACKET_BYTES // 2
    codes = compress(encode(UserMessage(b"hello")))

    def decrypt(length: int) -> DecryptedPacket:
        return decrypt_packet(RING.encrypt(compressed(codes.ljust(length, b"\0")), b"", NONCE), RING)

    assert decrypt(longest).messages == (UserMessage(b"hello"),)
    (error,) = decrypt(longest + 1).damage
    assert error.code == "too_large"


def test_a_compressed_stream_has_the_same_limit_as_an_uncompressed_one():
    """The limit is for the decompressed bytes."""
    message = b"\x08\x81\xaaUserMsgLen\xcd\x10\x00" + bytes(4096)
    assert read_stream(make_stream(compress_message(message)), limit=len(message)) == read_stream(make_stream(message))
    error = read_stream(make_stream(compress_message(message)), limit=len(message) - 1)
    assert isinstance(error, WireError)
    assert error.code == "too_large"
