"""The owner's signatures, and sealed boxes. ssh-keygen has made the signatures in VECTORS, with the key of
tests/lab/owner.py: `ssh-keygen -Y sign -n "wesher 10.0.0.0/8"`."""

from __future__ import annotations

import errno
import shutil
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from nacl.bindings import crypto_box_seal

from privhelper.addressing import derive
from privhelper.policy import approval_statement, revocation_statement
from privhelper.protocol import Peer
from privhelper.signatures import is_signed, make_namespace, open_box
from tests.lab.keys import public_key_of
from tests.lab.owner import NET, Owner

OWNER = bytes.fromhex("03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8")
OTHER_OWNER = Owner(b"\x07" * 32).public_key
PRIVATE_KEY = bytes(range(0x40, 0x60))
NODE_KEY = bytes.fromhex("79a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a")

VECTORS = {
    "certificate": (
        "01047765623379a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a",
        "3597bf4ca3aec68a0e41d9c6f9951dfd7815d58ca0e5c194c046682762aa1a45"
        "e24f0a8a8ff220692461b418da48fd3b6b8a9f4980659e5e7685aacae8231902",
    ),
    "certificate with an address": (
        "01047765623379a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a0a000009",
        "9d13f5d1eca4dc32151e57104e76ee7b651d174d3ada97479d6ff21ef3eebf68"
        "cb9e63cebeaa1ca6729780bd8f254d377b5df5d3f5bc5b76146808f081b55909",
    ),
    "revocation": (
        "0279a631eede1bf9c98f12032cdeadd0e7a079398fc786b88cc846ec89af85a51a",
        "91a2542ad53d7905fdf56f610cbab504d9e421f0926f010341decf4e9759bbcc"
        "0600fb31ff7e5db7552f04f01815528162870b32910245c5fc50f575e095aa03",
    ),
    "key order": (
        "03000000034dc3978a8bb06a91660f64ae15728efa4bd08d474b87ac23e19058442f2d98d20001",
        "e33d3cac2d48e3b1f8a8484a1e1823807e1a7aa1ba925f9800e69382a822d006"
        "ba650e0942be0fc3b1765d6a3e24942723ffa8bb632df579fcd58e085e820e01",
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
    """A certificate has the overlay address only if this does not follow from the name."""
    derived = derive(NET, b"web3", 5)
    static = ip_address("10.0.0.9")
    assert public_key_of(PRIVATE_KEY) == NODE_KEY
    assert approval_statement(NET, Peer(NODE_KEY, static, derived, "web3")) == vector("certificate")[0]
    assert approval_statement(NET, Peer(NODE_KEY, static, static, "web3")) == vector("certificate with an address")[0]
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


def refuse_box(public_key: bytes, private_key: bytes, box: bytes) -> OSError:
    """Return the error for a box that cannot be opened."""
    with pytest.raises(OSError, match="the box is not for this node") as raised:
        open_box(public_key, private_key, box)
    assert raised.value.errno == errno.EBADMSG
    return raised.value


def test_only_the_private_key_of_a_node_opens_its_box() -> None:
    """A key that is missing opens nothing either."""
    box = crypto_box_seal(b"k" * 32, NODE_KEY)
    other = b"\x42" * 32
    assert open_box(NODE_KEY, PRIVATE_KEY, box) == b"k" * 32
    for public_key, private_key in ((public_key_of(other), other), (NODE_KEY, other), (NODE_KEY, b"")):
        refuse_box(public_key, private_key, box)


def test_each_flipped_bit_spoils_a_box() -> None:
    """So the answer says nothing about a box that somebody has changed."""
    for wrong in flip_each_bit(crypto_box_seal(b"k" * 32, NODE_KEY)):
        refuse_box(NODE_KEY, PRIVATE_KEY, wrong)


def test_the_error_for_a_wrong_box_quotes_no_key() -> None:
    """The helper could log it."""
    for private_key in (PRIVATE_KEY, PRIVATE_KEY[:31]):
        error = refuse_box(NODE_KEY, private_key, bytes(80))
        assert error.__cause__ is None
        assert error.__suppress_context__
        assert error.args == (errno.EBADMSG, "the box is not for this node")
