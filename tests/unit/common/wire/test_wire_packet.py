"""Datagrams: their layers, damaged parts, and compression bombs."""

import contextlib
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.compression import compress_message
from wesher.common.wire import packet
from wesher.common.wire.codec import encode
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.errors import UnsendableError, WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import (
    ENCRYPTION_OVERHEAD_BYTES,
    MAX_DATAGRAM_BYTES,
    MAX_DECOMPRESSED_PACKET_BYTES,
    MAX_PACKET_PARTS,
)
from wesher.common.wire.messages import Nack, Suspect, UserMessage
from wesher.common.wire.packet import DecryptedPacket, decrypt_packet, encrypt_packet

KEYRING = Keyring([bytes(range(32))])
NONCE = bytes(12)
NACK = encode(Nack(1))
USER_BOMB = compress_message(encode(UserMessage(bytes(MAX_DECOMPRESSED_PACKET_BYTES))))


def decrypt(plain: bytes) -> DecryptedPacket:
    """Return the content of a datagram with this plaintext, from a sender with the key."""
    return decrypt_packet(KEYRING.encrypt(plain, b"", NONCE), KEYRING)


def get_error_code(data: bytes) -> str:
    """Return the code of the error that reading the datagram raises."""
    with pytest.raises(WireError) as caught:
        decrypt_packet(data, KEYRING)
    return caught.value.code


def get_damage_codes(result: DecryptedPacket) -> list[str]:
    """Return the reasons for which parts were dropped."""
    return [error.code for error in result.damage]


def compound(*parts: bytes) -> bytes:
    """Return a compound of up to 255 parts of any kind. wesher itself would not send it."""
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return bytes([7, len(parts)]) + lengths + b"".join(parts)


messages = st.builds(Suspect, st.integers(0, 99), st.text(max_size=5), st.text(max_size=5)) | st.builds(
    UserMessage, st.binary(max_size=50)
)


@given(st.lists(messages, min_size=1, max_size=127), st.binary(min_size=12, max_size=12))
def test_encrypted_messages_are_decrypted_in_their_order(sent, nonce):
    """A single message is sent alone, and several are sent as a compound."""
    parts = [encode(message) for message in sent]
    datagram = encrypt_packet(parts, KEYRING, nonce)
    layers = ("encrypt", "compound") if len(sent) > 1 else ("encrypt",)
    assert decrypt_packet(datagram, KEYRING) == DecryptedPacket(layers, tuple(sent), ())


@st.composite
def layered(draw: st.DrawFn, depth: int = 3) -> tuple[bytes, list[object]]:
    """Draw messages inside of up to three compress and compound layers.

    Return the plaintext, and the messages in order.
    """
    kind = draw(st.sampled_from(["message", "compress", "compound"])) if depth else "message"
    if kind == "message":
        message = draw(messages)
        return encode(message), [message]

    max_parts = 1 if kind == "compress" else 4
    parts = []
    inner_messages = []
    for part, part_messages in draw(st.lists(layered(depth - 1), min_size=1, max_size=max_parts)):
        parts.append(part)
        inner_messages += part_messages
    plain = compress_message(parts[0]) if kind == "compress" else compound(*parts)
    return plain, inner_messages


@given(layered(), st.booleans())
def test_messages_in_any_layers_are_read_in_their_order(wrapped, crc):
    """Other senders may nest the layers like this, with a CRC around all of them."""
    plain, sent = wrapped
    checked = b"\x0c" + zlib.crc32(plain).to_bytes(4, "big") + plain if crc else plain
    assert (list(decrypt(checked).messages), decrypt(checked).damage) == (sent, ())


@given(st.binary(max_size=300))
def test_any_unencrypted_datagram_raises_wire_error(data):
    assert get_error_code(data)


@given(
    st.binary(max_size=300)
    | st.lists(st.binary(max_size=60), max_size=20).map(lambda parts: compound(*parts))
    | st.lists(st.binary(max_size=60), max_size=5).map(lambda parts: compress_message(compound(*parts)))
)
def test_any_plaintext_is_read_or_raises_wire_error(plain):
    """Each message is returned, or is reported as damage."""
    with contextlib.suppress(WireError):
        result = decrypt(plain)
        assert len(result.messages) + len(result.damage) >= (plain[0] not in {7, 9})
        assert len(result.messages) + len(result.damage) <= MAX_PACKET_PARTS + 1


def test_encryption_adds_the_expected_number_of_bytes():
    """The sender needs this number to fill a packet."""
    assert len(encrypt_packet([NACK], KEYRING, NONCE)) == len(NACK) + ENCRYPTION_OVERHEAD_BYTES


@pytest.mark.parametrize(
    "parts",
    [[], [b""], [NACK, b""], [NACK] * 128, [bytes(MAX_DATAGRAM_BYTES)]],
    ids=["none", "empty", "part", "128", "64k"],
)
def test_a_packet_that_older_nodes_cannot_read_cannot_be_written(parts):
    """It has an empty message, more than 127 parts, or more bytes than a datagram."""
    with pytest.raises(UnsendableError):
        encrypt_packet(parts, KEYRING, NONCE)


def test_a_packet_with_a_wrong_crc_is_dropped():
    """The CRC is for the whole packet."""
    assert get_error_code(KEYRING.encrypt(b"\x0c" + bytes(4) + NACK, b"", NONCE)) == "crc"


def test_a_crc_inside_another_layer_is_not_supported():
    """It must be directly inside the encryption."""
    checked = b"\x0c" + zlib.crc32(NACK).to_bytes(4, "big") + NACK
    assert decrypt(checked) == DecryptedPacket(("encrypt", "hasCrc"), (Nack(1),), ())
    assert get_damage_codes(decrypt(compound(checked))) == ["unsupported_type"]
    assert get_damage_codes(decrypt(b"\x0c" + bytes(3))) == ["unsupported_type"]


def test_a_packet_with_only_a_crc_is_empty():
    """This is the shortest layer."""
    result = decrypt(b"\x0c" + bytes(4))
    assert (result.layers, get_damage_codes(result)) == (("encrypt", "hasCrc"), ["empty"])


def test_a_datagram_can_have_65536_bytes():
    """memberlist reads up to this length."""
    user = UserMessage(bytes(MAX_DATAGRAM_BYTES - ENCRYPTION_OVERHEAD_BYTES - 1))
    datagram = encrypt_packet([encode(user)], KEYRING, NONCE)
    assert len(datagram) == MAX_DATAGRAM_BYTES
    assert decrypt_packet(datagram, KEYRING).messages == (user,)


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", "empty"),
        (bytes(MAX_DATAGRAM_BYTES + 1), "too_large"),
        (b"\xf4\x04blue" + bytes(50), "label"),
        (b"\x00" + bytes(50), "encryption_version"),
        (b"\x01" + bytes(50), "undecryptable"),
        (b"\x02" + bytes(50), "plaintext"),
        (b"\x07" + bytes(50), "plaintext"),
        (b"\x0d" + bytes(50), "plaintext"),
        (b"\x0e" + bytes(50), "encryption_version"),
        (KEYRING.encrypt(b"", b"", NONCE), "empty"),
        (Keyring([bytes(32)]).encrypt(NACK, b"", NONCE), "undecryptable"),
    ],
)
def test_a_datagram_that_cannot_be_decrypted_is_refused(data, code):
    """The reason says what it looks like."""
    assert get_error_code(data) == code


def test_only_the_bad_parts_of_a_compound_are_dropped():
    """They are empty, have an unknown type or a type of streams, or have a broken struct."""
    result = decrypt(compound(NACK, b"\x63", b"", b"\x0b\xc1", b"\x06\x80", b"\x0a", NACK))
    assert result.messages == (Nack(1), Nack(1))
    assert get_damage_codes(result) == [
        "unsupported_type",
        "empty",
        "malformed",
        "unsupported_type",
        "unsupported_type",
    ]


def test_the_complete_messages_of_a_cut_compound_are_returned():
    """The rest is reported as damage."""
    result = decrypt(compound(NACK, NACK, NACK)[:-1])
    assert result.messages == (Nack(1), Nack(1))
    assert get_damage_codes(result) == ["truncated"]


def test_a_single_bad_message_is_reported_as_damage():
    """The packet itself is valid."""
    result = decrypt(b"\x63")
    assert (result.layers, result.messages, get_damage_codes(result)) == (("encrypt",), (), ["unsupported_type"])


def test_nested_layers_are_read_in_their_order():
    """There are three, one more than Go nodes use."""
    users = [encode(UserMessage(bytes([n]))) for n in range(6)]
    inner = compress_message(compound(*users[2:4]))
    result = decrypt(compound(*users[:2], inner, *users[4:]))
    assert result.layers == ("encrypt", "compound", "compress", "compound")
    assert result.messages == tuple(UserMessage(bytes([n])) for n in range(6))
    assert result.damage == ()


@pytest.mark.parametrize("wrap", [compress_message, compound], ids=["compress", "compound"])
def test_a_fourth_layer_is_reported_as_damage(wrap):
    """Its content is not read."""
    plain = NACK
    for depth in range(1, 5):
        plain = wrap(plain)
        result = decrypt(plain)
        assert (len(result.messages), get_damage_codes(result)) == ((1, []) if depth <= 3 else (0, ["nesting"]))
    assert len(result.layers) == 4


def test_a_compress_message_can_use_the_whole_decompression_limit():
    """One more byte is refused."""
    full = encode(UserMessage(bytes(MAX_DECOMPRESSED_PACKET_BYTES - 1)))
    assert decrypt(compress_message(full)).messages == (UserMessage(bytes(MAX_DECOMPRESSED_PACKET_BYTES - 1)),)
    assert get_damage_codes(decrypt(USER_BOMB)) == ["too_large"]


@pytest.fixture
def decompressed_sizes(monkeypatch) -> list[int]:
    """Record the size of each decompression, or its limit if it fails."""
    sizes: list[int] = []

    def watched(body: bytes, limit: int) -> bytes:
        sizes.append(limit)
        message = decompress_message(body, limit)
        sizes[-1] = len(message)
        return message

    monkeypatch.setattr(packet, "decompress_message", watched)
    return sizes


@pytest.mark.parametrize(
    "part",
    [
        USER_BOMB,
        compress_message(encode(UserMessage(bytes(30000)))),
        compress_message(bytes(60000))[:-3],
        compress_message(USER_BOMB),
    ],
    ids=["bomb", "half", "broken", "nested"],
)
def test_all_compressed_parts_of_a_datagram_share_one_limit(decompressed_sizes, part):
    """So a hundred bombs give no more data than one, and cost no more."""
    result = decrypt(compound(*[part] * 100))
    assert sum(decompressed_sizes) <= MAX_DECOMPRESSED_PACKET_BYTES
    assert sum(len(message.payload) for message in result.messages) <= MAX_DECOMPRESSED_PACKET_BYTES
    assert set(get_damage_codes(result)) <= {"too_large", "compression", "truncated"}
    assert len(result.damage) >= 98


def test_nested_compounds_share_one_limit_for_parts():
    """65 thousand bytes have room for ten thousand messages. Only the first ones are returned."""
    user = encode(UserMessage(b""))
    result = decrypt(compound(*[compound(*[user] * 80)] * 250))
    assert len(result.messages) < MAX_PACKET_PARTS
    assert len(result.messages) > MAX_PACKET_PARTS - 20
    assert get_damage_codes(result) == ["too_many"]


def test_empty_parts_count_for_the_limit_of_parts_too():
    result = decrypt(compound(*[compound(*[b""] * 255)] * 120))
    assert result.messages == ()
    assert len(result.damage) <= MAX_PACKET_PARTS
    assert get_damage_codes(result)[-1] == "too_many"


def test_a_compound_of_255_messages_is_within_the_limits():
    """memberlist since 0.3.2 may send it."""
    result = decrypt(compound(*[NACK] * 255))
    assert result.messages == (Nack(1),) * 255
    assert result.damage == ()


def test_an_error_does_not_keep_the_datagram_in_memory():
    """It is stored without its traceback, which would keep all frames."""
    (error,) = decrypt(b"\x63").damage
    assert error.__traceback__ is None
