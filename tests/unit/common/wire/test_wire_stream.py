"""Streams: encryption, compression, pieces of any size, limits, and wrong lengths."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.compression import compress_message
from tests.lab.stream_messages import encode_for_stream
from wesher.common.wire import stream
from wesher.common.wire.codec import encode
from wesher.common.wire.errors import UnsendableError, WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_STREAM_BLOB_BYTES
from wesher.common.wire.messages import Ack, ErrorReply, NodeState, Ping, PushNodeState, PushPull, UserMessage
from wesher.common.wire.stream import StreamReader, encrypt_stream

KEYRING = Keyring([bytes(range(32))])
NONCE = bytes(12)
NODES = tuple(PushNodeState(f"n{n}", bytes([10, 0, 0, n]), 7946, bytes(90), n, NodeState.ALIVE) for n in range(20))
EXCHANGE = PushPull(True, NODES)

messages = st.one_of(
    st.builds(Ping, st.integers(0, 99), st.text(max_size=9)),
    st.builds(UserMessage, st.binary(max_size=3000)),
    st.builds(Ack, st.integers(0, 99), st.binary(max_size=3000)),
    st.builds(ErrorReply, st.text(max_size=99)),
    st.integers(0, 20).map(lambda count: PushPull(False, NODES[:count])),
)


def make_stream(plain: bytes) -> bytes:
    """Return a stream with any plaintext, from a sender with the key."""
    header = b"\x0a" + (len(plain) + 29).to_bytes(4, "big")
    return header + KEYRING.encrypt(plain, header, NONCE)


def get_error_code(data: bytes, **options: int) -> str:
    """Return the code of the error that reading `data` raises."""
    with pytest.raises(WireError) as caught:
        StreamReader(KEYRING, **options).feed(data)
    return caught.value.code


@given(messages, st.booleans(), st.lists(st.integers(0, 400)), st.binary(max_size=9))
def test_a_stream_that_arrives_in_any_pieces_gives_its_message_once(message, compress, sizes, trailing):
    """Pieces can be empty, and other bytes can follow the message."""
    encoded = encode_for_stream(message)
    data = encrypt_stream(compress_message(encoded) if compress else encoded, KEYRING, NONCE) + trailing
    reader = StreamReader(KEYRING)
    results = []
    for size in [*sizes, len(data)]:
        results.append(reader.feed(data[:size]))
        data = data[size:]
    assert [result for result in results if result is not None] == [message]
    assert reader.buffered_bytes == 0
    assert reader.layers == (("encrypt", "compress") if compress else ("encrypt",))


def test_a_stream_is_complete_with_its_last_byte():
    data = encrypt_stream(encode(EXCHANGE), KEYRING, NONCE)
    reader = StreamReader(KEYRING)
    for at, byte in enumerate(data[:-1]):
        assert reader.feed(bytes([byte])) is None
        assert reader.buffered_bytes == at + 1
    assert reader.feed(data[-1:]) == EXCHANGE


@given(st.binary(max_size=300))
def test_any_bytes_give_no_message_or_raise_wire_error(data):
    """Only a sender with the key can make a message."""
    reader = StreamReader(KEYRING)
    try:
        assert reader.feed(data) is None
    except WireError:
        assert reader.buffered_bytes == 0


@given(st.binary(max_size=300) | st.binary(max_size=300).map(compress_message))
def test_any_plaintext_gives_a_message_or_raises_wire_error(plain):
    """Here the sender has the key."""
    reader = StreamReader(KEYRING)
    with contextlib.suppress(WireError):
        assert reader.feed(make_stream(plain)) is not None
    assert reader.buffered_bytes == 0


@pytest.mark.parametrize(
    ("first", "code"),
    [(0xF4, "label"), (0, "plaintext"), (6, "plaintext"), (9, "plaintext"), (13, "plaintext")]
    + [(byte, "unsupported_type") for byte in (14, ord("G"), 0x16, 0xFF)],
)
def test_an_unencrypted_stream_is_refused_at_its_first_byte(first, code):
    """Examples are labels, plaintext, HTTP and TLS."""
    assert get_error_code(bytes([first])) == code


def test_a_too_long_blob_is_refused_before_it_is_buffered():
    """The highest length is 20 MiB."""
    assert get_error_code(b"\x0a" + (MAX_STREAM_BLOB_BYTES + 1).to_bytes(4, "big")) == "too_large"
    assert get_error_code(b"\x0a\xff\xff\xff\xff" + bytes(1000)) == "too_large"
    reader = StreamReader(KEYRING)
    assert reader.feed(b"\x0a" + MAX_STREAM_BLOB_BYTES.to_bytes(4, "big")) is None
    assert reader.buffered_bytes == 5


def test_a_smaller_limit_can_be_set():
    """A node with many connections needs this."""
    data = make_stream(encode(Ping(1, "")))
    size = len(data) - 5
    assert StreamReader(KEYRING, limit=size).feed(data) == Ping(1, "")
    assert get_error_code(data[:5], limit=size - 1) == "too_large"


def test_a_blob_too_short_for_its_tag_is_refused_as_soon_as_its_length_arrives():
    """28 bytes have no room for a message."""
    assert get_error_code(b"\x0a\0\0\0\x1c") == "truncated"


@pytest.mark.parametrize("version", [0, 2, 255])
def test_another_encryption_version_is_refused_as_soon_as_its_byte_arrives(version):
    """So the blob is not buffered."""
    assert get_error_code(b"\x0a\0\0\1\0" + bytes([version])) == "encryption_version"


def test_the_length_is_authenticated():
    """An attacker in between cannot cut or extend the blob."""
    data = make_stream(encode(Ping(1, "")))
    length = int.from_bytes(data[1:5], "big")
    assert get_error_code(b"\x0a" + (length - 1).to_bytes(4, "big") + data[5:-1]) == "undecryptable"
    assert get_error_code(b"\x0a" + (length + 1).to_bytes(4, "big") + data[5:] + b"\0") == "undecryptable"


def test_the_blob_of_a_packet_is_refused_in_a_stream():
    """Packets and streams have different associated data. So an attacker cannot send one as the other."""
    blob = KEYRING.encrypt(encode(Ping(1, "")), b"", NONCE)
    assert get_error_code(b"\x0a" + len(blob).to_bytes(4, "big") + blob) == "undecryptable"


@pytest.mark.parametrize(
    ("plain", "code"),
    [
        (b"", "empty"),
        (b"\x03\x80", "unsupported_type"),
        (b"\x0c" + bytes(9), "unsupported_type"),
        (b"\x06\x81\xa5Nodes\x01", "truncated"),
        (compress_message(compress_message(b"\x00\x80")), "unsupported_type"),
        (compress_message(b""), "empty"),
        (compress_message(b"\x00\x80")[:-1], "truncated"),
        (b"\x09\x82\xa4Algo\x01\xa3Buf\xa3\x00\x03\x02", "compression"),
        (b"\x09\x80", "compression"),
    ],
)
def test_an_encrypted_stream_without_a_valid_message_is_refused(plain, code):
    """It has a message type of packets, a second compress layer, or a broken layer."""
    assert get_error_code(make_stream(plain)) == code


def test_the_decompressed_size_of_a_stream_is_limited(monkeypatch):
    """The compressed size does not matter."""
    monkeypatch.setattr(stream, "MAX_DECOMPRESSED_STREAM_BYTES", 1 << 16)
    overhead = len(encode(Ack(1, bytes(1 << 15)))) - (1 << 15)
    fits = Ack(1, bytes((1 << 16) - overhead))
    too_much = Ack(1, bytes((1 << 16) - overhead + 1))
    assert StreamReader(KEYRING).feed(make_stream(compress_message(encode(fits)))) == fits
    assert get_error_code(make_stream(compress_message(encode(too_much)))) == "too_large"


def test_a_reader_that_has_failed_does_not_recover():
    reader = StreamReader(KEYRING)
    with pytest.raises(WireError):
        reader.feed(b"G")
    with pytest.raises(WireError, match="unsupported_type"):
        reader.feed(make_stream(encode(Ping(1, ""))))
    assert reader.buffered_bytes == 0


def test_bytes_after_the_message_are_neither_stored_nor_read():
    """A connection has only one request."""
    reader = StreamReader(KEYRING)
    data = make_stream(encode(Ping(1, "")))
    assert reader.feed(data + data) == Ping(1, "")
    assert reader.feed(data) is None
    assert reader.buffered_bytes == 0


def test_a_user_message_can_be_sent_over_a_stream():
    """There it has another format than in a packet."""
    data = encrypt_stream(encode_for_stream(UserMessage(b"hello")), KEYRING, NONCE)
    assert StreamReader(KEYRING).feed(data) == UserMessage(b"hello")


def test_the_longest_stream_can_be_written_and_read(monkeypatch):
    """It has 20 MiB. The decompression limit of the other side counts too. Here it is lower."""
    largest = encode_for_stream(UserMessage(bytes(MAX_STREAM_BLOB_BYTES - 29 - 18)))
    encrypted = encrypt_stream(largest, KEYRING, NONCE)
    assert len(encrypted) == 5 + MAX_STREAM_BLOB_BYTES
    assert StreamReader(KEYRING).feed(encrypted) is not None
    monkeypatch.setattr(stream, "MAX_DECOMPRESSED_STREAM_BYTES", 5000)
    assert encrypt_stream(bytes(5000), KEYRING, NONCE)
    with pytest.raises(UnsendableError):
        encrypt_stream(bytes(5001), KEYRING, NONCE)


@pytest.mark.parametrize("size", [0, MAX_STREAM_BLOB_BYTES - 28, MAX_STREAM_BLOB_BYTES + 1])
def test_a_stream_that_other_nodes_refuse_cannot_be_written(size):
    """It is empty, or its blob is longer than 20 MiB."""
    with pytest.raises(UnsendableError):
        encrypt_stream(bytes(size), KEYRING, NONCE)
