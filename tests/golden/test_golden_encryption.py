"""Encrypted packets and streams: fixed vectors, and captured ones from memberlist 0.1.4, 0.2.2 and 0.5.1."""

import json
from pathlib import Path

import pytest

from tests.lab.compression import compress_message
from wesher.common.wire.codec import encode
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Ack, Alive, ErrorReply, Ping, PushPull, Suspect
from wesher.common.wire.packet import DecryptedPacket, decrypt_packet, encrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream

VECTORS = json.loads((Path(__file__).parent / "vectors.json").read_text())
HEX = {entry["name"]: bytes.fromhex(entry["hex"]) for entry in VECTORS["messages"]}
CAPTURED = {entry["name"]: entry for entry in VECTORS["captured"]}
VERSIONS = ("0.1.4", "0.2.2", "0.5.1")
NONCE = bytes.fromhex(VECTORS["meta"]["fixed_nonce_hex"])
PING = Ping(42, "node-b")
SUSPECT = Suspect(3, "node-b", "node-a")


@pytest.fixture
def keyring() -> Keyring:
    """Return a keyring with only the key of the vectors."""
    return Keyring([HEX["enc_key"]])


def captured(kind: str, version: str) -> tuple[bytes, bytes]:
    """Return the sent bytes and the plaintext of a captured packet or stream."""
    entry = CAPTURED[f"captured_{version}_{kind}"]
    return bytes.fromhex(entry["wire"]), bytes.fromhex(entry["plain"])


def test_a_packet_with_one_message_is_encrypted_as_in_go(keyring):
    """It has encryption version 1, no padding, and no associated data."""
    assert encrypt_packet([encode(PING)], keyring, NONCE) == HEX["enc_v1_packet_ping"]
    assert decrypt_packet(HEX["enc_v1_packet_ping"], keyring) == DecryptedPacket(("encrypt",), (PING,), ())


def test_a_compound_with_a_crc_is_encrypted_as_in_go(keyring):
    """The CRC is inside of the encryption, and around the compound."""
    encrypted = encrypt_packet([HEX["crc_compound"]], keyring, NONCE)
    assert encrypted == HEX["enc_v1_packet_crc_compound"]
    assert decrypt_packet(encrypted, keyring) == DecryptedPacket(("encrypt", "hasCrc", "compound"), (PING, SUSPECT), ())


def test_a_push_pull_stream_is_encrypted_as_in_go(keyring):
    """It is compressed. The five bytes before the blob are the associated data."""
    encrypted = encrypt_stream(compress_message(HEX["pushpull_full"]), keyring, NONCE)
    assert encrypted == HEX["enc_v1_stream_pushpull"]
    reader = StreamReader(keyring)
    assert encode(reader.feed(encrypted)) == HEX["pushpull_full"]
    assert reader.layers == ("encrypt", "compress")


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("enc_v0_packet_ping", "encryption_version"),
        ("enc_v1_packet_ping_label", "undecryptable"),
        ("enc_v1_packet_ping_label_wire", "label"),
        ("ping_noname_src", "encryption_version"),
        ("indirect_nack", "undecryptable"),
        ("alive_v6", "plaintext"),
        ("crc_compound", "plaintext"),
    ],
)
def test_a_packet_that_cannot_be_decrypted_is_refused(keyring, name, code):
    """It has encryption version 0, a label, or plaintext.

    The types of a plaintext ping and indirect ping look like the encryption versions 0 and 1.
    """
    with pytest.raises(WireError) as caught:
        decrypt_packet(HEX[name], keyring)
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("enc_v0_stream_pushpull", "encryption_version"),
        ("enc_v1_stream_pushpull_label", "label"),
        ("pushpull_full", "plaintext"),
        ("compress_pushpull_full", "plaintext"),
    ],
)
def test_a_stream_that_cannot_be_decrypted_is_refused(keyring, name, code):
    """It has encryption version 0, a label, or plaintext."""
    with pytest.raises(WireError) as caught:
        StreamReader(keyring).feed(HEX[name])
    assert caught.value.code == code


@pytest.mark.parametrize("version", VERSIONS)
def test_a_captured_answer_to_a_push_pull_is_read(keyring, version):
    """Encoded again, it has the same bytes."""
    wire, plain = captured("pushpull_reply", version)
    message = StreamReader(keyring).feed(wire)
    assert isinstance(message, PushPull)
    assert [node.name for node in message.nodes] == ["go"]
    assert encode(message) == decompress_message(plain[1:], 1000)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_captured_error_reply_is_read(keyring, version):
    """Go sends it as the answer to a plaintext stream."""
    wire, _ = captured("err_reply", version)
    expected = ErrorReply("Encryption is configured but remote state is not encrypted")
    assert StreamReader(keyring).feed(wire) == expected


@pytest.mark.parametrize("version", VERSIONS)
def test_a_captured_ack_on_a_stream_is_read(keyring, version):
    """Go compresses it, although it becomes longer."""
    wire, plain = captured("tcp_ack", version)
    message = StreamReader(keyring).feed(wire)
    assert isinstance(message, Ack)
    assert encode(message) == decompress_message(plain[1:], 1000)


@pytest.mark.parametrize("version", VERSIONS)
def test_captured_gossip_is_read(keyring, version):
    """It has a CRC, LZW compression, and a compound of two alive messages."""
    wire, plain = captured("udp_gossip_crc", version)
    packet = decrypt_packet(wire, keyring)
    assert keyring.decrypt(wire, b"") == plain
    assert packet.layers == ("encrypt", "hasCrc", "compress", "compound")
    assert [type(message) for message in packet.messages] == [Alive, Alive]
    assert packet.damage == ()


@pytest.mark.parametrize("version", VERSIONS)
def test_a_captured_ping_is_read(keyring, version):
    """It has source fields since memberlist 0.2.0. Encoded again, it has the same bytes."""
    wire, plain = captured("udp_ping", version)
    (ping,) = decrypt_packet(wire, keyring).messages
    assert ping.node == "py"
    assert ping.source_node == ("" if version == "0.1.4" else "go")
    assert encode(ping) == plain
