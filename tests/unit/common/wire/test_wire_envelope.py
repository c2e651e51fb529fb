"""Envelopes: the vectors of docs/internals/envelopes.md, and all the ways in which one must not open."""

from __future__ import annotations

import re
import struct
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b, sha512
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.keys import public_key_of
from tests.lab.owned_nodes import OWNER, Keys, make_keys, make_ownership
from tests.lab.owner import Owner
from wesher.agent.swim.door import Door
from wesher.common.wire.codec import encode
from wesher.common.wire.envelope import Envelope, GossipKey, measure_overhead
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import SignedStatement, encode_statements
from wesher.common.wire.messages import Ack, Ping
from wesher.launcher.identity.keys import NodeKeys
from wesher.warden.rules import _LOW_ORDER

PAGE = Path(__file__).parents[4] / "docs" / "internals" / "envelopes.md"
VECTORS = {
    name: bytes.fromhex(value)
    for name, value in re.findall(r"^(\w+) +([0-9a-f]+(?:\n +[0-9a-f]+)*)$", PAGE.read_text(), re.MULTILINE)
}
INPUTS = "owner_seed", "token_seed", "alice_wireguard", "bob_wireguard", "ping", "ping_nonce", "ack", "ack_nonce"


# --- the page, implemented without wesher or libsodium


def encrypt_xchacha(key: bytes, nonce: bytes, message: bytes, additional: bytes) -> bytes:
    """HChaCha20 is the first and last row of a ChaCha20 block before its input is added."""
    block = Cipher(algorithms.ChaCha20(key, nonce[:16]), None).encryptor().update(bytes(64))
    rows, added = struct.unpack("<8I", block[:16] + block[48:]), struct.unpack("<8I", b"expand 32-byte k" + nonce[:16])
    subkey = struct.pack("<8I", *((word - other) % 2**32 for word, other in zip(rows, added, strict=True)))
    return ChaCha20Poly1305(subkey).encrypt(bytes(4) + nonce[16:], message, additional)


def follow_the_page(inputs: dict[str, bytes]) -> dict[str, bytes]:
    v = dict(inputs)
    owner, token = (Ed25519PrivateKey.from_private_bytes(v[f"{name}_seed"]) for name in ("owner", "token"))

    def sign(statement: bytes) -> bytes:
        strings = b"wesher 10.0.0.0/8", b"", b"sha512", sha512(statement).digest()
        signature = owner.sign(b"SSHSIG" + b"".join(len(one).to_bytes(4) + one for one in strings))
        return bytes([len(statement)]) + signature + statement

    def make_list(body: bytes) -> bytes:
        return b"\5" + len(body).to_bytes(2) + body

    for number, name in enumerate(("alice", "bob"), 1):
        private = v[f"{name}_gossip"] = blake2b(
            b"wesher gossip key", key=v[f"{name}_wireguard"], digest_size=32
        ).digest()
        v[f"{name}_gossip_public"] = public_key_of(private)
        keys = public_key_of(v[f"{name}_wireguard"]) + v[f"{name}_gossip_public"]
        v[f"{name}_certificate"] = sign(b"\1" + bytes([len(name)]) + name.encode() + keys + bytes([10, 0, 0, number]))
    v["token"] = sign(b"\5\4web-" + token.public_key().public_bytes_raw() + bytes([18, 10, 7, 0, 0]))
    v["revocation"] = sign(b"\2" + token.public_key().public_bytes_raw())

    alice, bob = v["alice_gossip_public"], v["bob_gossip_public"]
    shared = X25519PrivateKey.from_private_bytes(v["alice_gossip"]).exchange(X25519PublicKey.from_public_bytes(bob))
    both = blake2b(shared + min(alice, bob) + max(alice, bob)).digest()
    to_client, to_server = both[:32], both[32:]
    v["alice_to_bob"], v["bob_to_alice"] = (to_server, to_client) if alice < bob else (to_client, to_server)

    for kind, sender, key, bound in (
        ("ping", "alice", "alice_to_bob", b""),
        ("ack", "bob", "bob_to_alice", v["ping_nonce"]),
    ):
        header, nonce = b"\xf0\1" + v[f"{sender}_certificate"], v[f"{kind}_nonce"]
        v[f"{kind}_envelope"] = header + nonce + encrypt_xchacha(v[key], nonce, v[kind], header + bound)
    v["knock"] = b"\xf1" + public_key_of(v["alice_wireguard"])
    digest = blake2b(v["revocation"][1:], digest_size=16).digest()
    v["knock_with_digests"] = b"\xf3" + public_key_of(v["bob_wireguard"]) + OWNER.public_key[:4] + digest
    v["door_answer"] = (
        b"\xf2wesher\1" + make_list(v["bob_certificate"]) + make_list(v["alice_certificate"] + v["revocation"])
    )
    return v


def test_the_vectors_follow_from_the_pages_description():
    assert follow_the_page({name: VECTORS[name] for name in INPUTS}) == VECTORS


# --- wesher


def read_signed(name: str) -> SignedStatement:
    return SignedStatement.from_bytes(VECTORS[name][1:])


def read_keys(name: str) -> Keys:
    wireguard = VECTORS[f"{name}_wireguard"]
    gossip = GossipKey(NodeKeys(wireguard).private_gossip_key)
    return Keys(name, public_key_of(wireguard), gossip, (read_signed(f"{name}_certificate"),))


def make_door(name: str, *saved: SignedStatement, nonce: bytes = bytes(24)) -> Door:
    keys, halves = read_keys(name), iter((nonce[:12], nonce[12:]))
    ownership = make_ownership(keys, *saved)
    ownership.set_address(ip_address("10.0.0.1" if name == "alice" else "10.0.0.2"))
    return Door(ownership, keys.gossip, halves.__next__)


def test_wesher_writes_and_reads_the_vectors():
    v, token = VECTORS, Owner(VECTORS["token_seed"])
    assert (v["owner_seed"], v["ping"], v["ack"]) == (OWNER.seed, encode(Ping(1, "bob")), encode(Ack(1)))
    assert encode_statements([OWNER.grant(token, "web-", ip_network("10.7.0.0/18"))]) == v["token"]
    assert encode_statements([OWNER.revoke(token.public_key)]) == v["revocation"]
    alice = make_door("alice", nonce=v["ping_nonce"])
    bob = make_door("bob", read_signed("alice_certificate"), read_signed("revocation"), nonce=v["ack_nonce"])

    assert (alice.knock(), bob.answer(v["knock"])) == (v["knock"], v["door_answer"])
    assert bob.knock() == v["knock_with_digests"]
    assert bytes(alice.seal(v["ping"], v["bob_gossip_public"])) == v["ping_envelope"]
    letter = bob.admit_request(v["ping_envelope"])
    assert letter.message == v["ping"]
    assert bytes(bob.seal(v["ack"], letter.gossip_key, letter.nonce)) == v["ack_envelope"]
    assert alice.admit_answer(v["ack_envelope"], v["bob_gossip_public"], v["ping_nonce"]).message == v["ack"]
    assert len(v["ping_envelope"]) == len(v["ping"]) + alice.overhead


def test_an_envelope_opens_neither_at_a_third_node_nor_at_its_sender():
    third = make_keys("carol")
    assert Door(make_ownership(third), third.gossip, bytes).admit_request(VECTORS["ping_envelope"]) is None
    assert make_door("alice").admit_request(VECTORS["ping_envelope"]) is None
    with pytest.raises(WireError):  # not even with the same header, so each direction has its own key
        read_keys("alice").open(VECTORS["ping_envelope"], read_keys("bob"))


def test_an_envelope_does_not_open_with_another_certificate():
    """Not even with a valid one for the same gossip key, which a token's holder can make."""
    alice, envelope = read_keys("alice"), Envelope.from_bytes(VECTORS["ping_envelope"])
    twin = (OWNER.approve("twin", b"t" * 32, alice.gossip.public_key),)
    assert make_door("bob").admit_request(replace(alice, chain=twin).seal(b"ping", read_keys("bob")))
    for chain in (twin, make_keys("carol").chain, read_keys("bob").chain):
        assert make_door("bob").admit_request(bytes(replace(envelope, chain=chain))) is None


def test_an_envelope_does_not_open_after_a_revocation():
    door = make_door("bob")
    assert door.admit_request(VECTORS["ping_envelope"])
    door.authority.merge([OWNER.revoke(read_keys("alice").public_key)])
    assert door.admit_request(VECTORS["ping_envelope"]) is door.admit_datagram(VECTORS["ping_envelope"], 0.0) is None


@pytest.mark.parametrize("top_bit", [0, 1 << 255], ids=["plain", "top bit"])
@pytest.mark.parametrize("number", sorted(_LOW_ORDER), ids=range(len(_LOW_ORDER)))
def test_a_gossip_key_of_low_order_counts_for_nothing_even_if_an_owner_has_signed_it(number, top_bit):
    """The shared secret would be zero, which everybody knows."""
    weak, bob, nonce = (number | top_bit).to_bytes(32, "little"), read_keys("bob"), bytes(24)
    chain = (OWNER.approve("weak", b"w" * 32, weak),)
    both = blake2b(bytes(32) + b"".join(sorted((weak, bob.gossip.public_key)))).digest()
    header = b"\xf0\1" + encode_statements(chain)
    assert make_door("bob", *chain).authority.authenticate(chain) is None
    for key in (both[:32], both[32:]):
        envelope = Envelope(chain, nonce, encrypt_xchacha(key, nonce, b"ping", header))
        with pytest.raises(WireError):
            bob.gossip.open(envelope, weak)


def test_a_recorded_answer_fits_no_other_request_and_is_no_request_itself():
    alice, answer, bob = make_door("alice"), VECTORS["ack_envelope"], VECTORS["bob_gossip_public"]
    assert alice.admit_answer(answer, bob, bytes(24)) is None
    assert alice.admit_answer(answer, make_keys("carol").gossip.public_key, VECTORS["ping_nonce"]) is None
    assert alice.admit_request(answer) is None


def test_an_envelope_does_not_open_if_any_byte_is_changed_missing_or_added():
    door, whole = make_door("bob"), VECTORS["ping_envelope"]
    for at, byte in enumerate(whole):
        assert door.admit_request(whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :]) is None
        assert door.admit_request(whole[:at]) is None
    assert door.admit_request(whole + b"\0") is None


@given(st.integers(0, 3), st.binary(min_size=100, max_size=400))
def test_whatever_is_read_as_an_envelope_has_no_other_form(count, rest):
    """The additional data is the header as the receiver would write it, so it must be the one that was sent."""
    data = bytes([0xF0, count, rest[0] % 16]) + rest
    with suppress(WireError):
        envelope = Envelope.from_bytes(data)
        assert bytes(envelope) == data
        assert measure_overhead(envelope.chain) < len(data)
