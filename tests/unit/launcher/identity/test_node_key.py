"""The files of a node in a mesh with an owner. tests/e2e/test_node_key.py has the starts that use them."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from tests.lab.owner import Owner
from wesher.common.host.users import Credentials
from wesher.launcher.helper.arguments import parse_arguments
from wesher.launcher.identity.keys import NodeKeys, open_node_keys

ME = Credentials(os.geteuid(), os.getegid())
WITHOUT_OWNER = parse_arguments(["--node-name=node-a", "--interface=wg0"], {}).pinned
OWNER = Owner()
PINNED = replace(WITHOUT_OWNER, owners=(OWNER.public_key,))


def test_without_an_owner_there_is_no_key_and_no_file(tmp_path: Path) -> None:
    assert open_node_keys(WITHOUT_OWNER, str(tmp_path / "keys"), ME, bytes(range(32))) == NodeKeys()
    assert [*tmp_path.iterdir()] == []


def test_the_key_of_a_working_link_becomes_the_node_key_only_if_there_is_none(tmp_path: Path) -> None:
    first, second = bytes([0x40, *range(30), 0x40]), bytes([0x48, *range(30), 0x40])
    found = [open_node_keys(PINNED, str(tmp_path), ME, key).private_key for key in (first, second, b"")]
    assert found == [first] * 3


def format_line(key: bytes, owner: Owner = OWNER) -> str:
    return f"{key.hex()} {owner.revoke(key).signature.hex()}\n"


def test_a_revocation_counts_only_while_its_signer_is_an_owner(tmp_path: Path) -> None:
    """The thief of an owner's key may have revoked every node."""
    thief, keys = Owner(b"t" * 32), [b"\1" * 32, b"\2" * 32]
    (tmp_path / "wg0.revoked").write_text(format_line(keys[0], thief) + format_line(keys[1]))
    both = replace(PINNED, owners=(OWNER.public_key, thief.public_key))
    assert [open_node_keys(one, str(tmp_path), ME).revoked for one in (PINNED, both)] == [{keys[1]}, {*keys}]


def test_a_revoked_key_counts_also_after_a_write_that_failed(tmp_path: Path) -> None:
    """A full disk can leave the beginning of a line. The helper appends the next key behind it."""
    keys = [bytes([number] * 32) for number in range(3)]
    (tmp_path / "wg0.revoked").write_text(f"{format_line(keys[0])}{'ab' * 20}{format_line(keys[1])}")
    opened = open_node_keys(PINNED, str(tmp_path), ME)
    assert opened.revoked == set(keys[:2])
    assert opened.revoked_fd is not None
    os.write(opened.revoked_fd, format_line(keys[2]).encode())
    os.close(opened.revoked_fd)
    assert open_node_keys(PINNED, str(tmp_path), ME).revoked == set(keys)


def test_the_gossip_key_is_a_fixed_function_of_the_node_key() -> None:
    """Certificates name it, so any change would lock every node out. OpenSSL computed the vector:

    printf 'wesher gossip key' | openssl mac -macopt hexkey:404142...5f -macopt size:32 BLAKE2BMAC
    """
    assert NodeKeys(bytes(range(0x40, 0x60))).private_gossip_key.hex() == (
        "af9f978d49e7d3821614cf20f525f7be71e1c68e93ffc39459232f201f28c655"
    )
    assert NodeKeys().private_gossip_key == b""
