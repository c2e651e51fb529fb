"""The owner's signatures. ssh-keygen has made the signatures in VECTORS, with the key of
tests/lab/owner.py: `ssh-keygen -Y sign -n "wesher 10.0.0.0/8"`."""

from __future__ import annotations

import shutil
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.lab.owner import NET, Owner
from wesher.warden.owner import certificate_statement, is_signed, make_namespace, revocation_statement, token_statement

OWNER = bytes.fromhex("03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8")
OTHER_OWNER = Owner(b"\x07" * 32).public_key
NODE_KEY = bytes.fromhex("79a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a")

VECTORS = {
    "certificate": (
        "01047765623379a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a"
        "808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f0a000009",
        "95f99127b04ce08cc58cd6eb51a44dcaa4e9301b3ec0c1e96aeebfc0f0da8f33"
        "f3c01641b5951b1fe00a305223012607edd1a869ceabce582ad6964053f46405",
    ),
    "revocation": (
        "0279a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a",
        "91a2542ad53d7905fdf56f610cbab504d9e421f0926f010341decf4e9759bbcc"
        "0600fb31ff7e5db7552f04f01815528162870b32910245c5fc50f575e095aa03",
    ),
    "token": (
        "05047765622da0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebf120a070000",
        "4350d5c24e9ec88b5cf48ba71e757187a3e6edd658402385741c89b90235804d"
        "7e77aa287dc5e17912313f21fb092cc3c15a4930e2adad4238c3858e70469200",
    ),
}


def vector(name: str) -> tuple[bytes, bytes]:
    """Return a statement and its signature."""
    statement, signature = VECTORS[name]
    return bytes.fromhex(statement), bytes.fromhex(signature)


def flip_each_bit(data: bytes) -> Iterator[bytes]:
    """Yield `data` with one wrong bit, for each bit."""
    for bit in range(8 * len(data)):
        yield (int.from_bytes(data, "big") ^ 1 << bit).to_bytes(len(data), "big")


def test_the_statements_have_the_documented_bytes() -> None:
    gossip_key, token_key = bytes(range(0x80, 0xA0)), bytes(range(0xA0, 0xC0))
    assert certificate_statement("web3", NODE_KEY, gossip_key, ip_address("10.0.0.9")) == vector("certificate")[0]
    assert token_statement(token_key, "web-", ip_network("10.7.0.0/18")) == vector("token")[0]
    assert revocation_statement(NODE_KEY) == vector("revocation")[0]


@pytest.mark.parametrize("name", VECTORS)
def test_a_signature_of_ssh_keygen_counts_if_one_of_the_owners_made_it(name: str) -> None:
    """The order of the owners does not matter."""
    assert is_signed((OWNER,), NET, *vector(name))
    assert is_signed((OTHER_OWNER, OWNER), NET, *vector(name))
    assert is_signed((OWNER, OTHER_OWNER), NET, *vector(name))
    assert not is_signed((OTHER_OWNER,), NET, *vector(name))
    assert not is_signed((), NET, *vector(name))


@pytest.mark.parametrize("name", VECTORS)
def test_a_signature_counts_in_one_overlay_net_only(name: str) -> None:
    """So a member of one mesh is no member of another mesh of the same owner."""
    for net in ("10.0.0.0/9", "10.1.0.0/16", "fd00::/8"):
        assert not is_signed((OWNER,), ip_network(net), *vector(name))


@pytest.mark.parametrize("name", VECTORS)
def test_each_flipped_bit_makes_a_signature_invalid(name: str) -> None:
    """This holds for the statement, the signature and the owner's key."""
    statement, signature = vector(name)
    assert not any(is_signed((OWNER,), NET, wrong, signature) for wrong in flip_each_bit(statement))
    assert not any(is_signed((OWNER,), NET, statement, wrong) for wrong in flip_each_bit(signature))
    assert not any(is_signed((wrong,), NET, statement, signature) for wrong in flip_each_bit(OWNER))


@pytest.mark.needs(shutil.which("ssh-keygen") is not None, "ssh-keygen")
@pytest.mark.parametrize("name", VECTORS)
def test_the_installed_ssh_keygen_makes_the_same_signatures(name: str, tmp_path: Path) -> None:
    """The signature is the end of the file that the program writes."""
    key = Ed25519PrivateKey.from_private_bytes(Owner().seed)
    file = tmp_path / "owner"
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    file.chmod(0o600)
    statement, signature = vector(name)
    command = ["ssh-keygen", "-q", "-Y", "sign", "-n", make_namespace(NET), "-f", str(file)]
    lines = subprocess.run(command, input=statement, capture_output=True, check=True).stdout.splitlines()
    assert b64decode(b"".join(lines[1:-1]))[-64:] == signature
