"""The owner's signatures, with the real ssh-keygen."""

from __future__ import annotations

import os
import pty
from ipaddress import ip_network
from itertools import permutations
from pathlib import Path

import pytest

from tests.unit.ssh_keys import make_ssh_key
from wesher.common.config.options import describe_value, parse_owners
from wesher.common.output.messages import CommandError
from wesher.owner.local.key import OwnerKey
from wesher.warden.owner import is_signed

NET = ip_network("10.0.0.0/8")
STATEMENTS = [b"first", b"second", b"third"]


def test_each_statement_gets_a_signature_of_its_own(tmp_path: Path) -> None:
    """The helper accepts them for this mesh only."""
    key = OwnerKey(make_ssh_key(tmp_path / "owner"))

    signatures = [one.signature for one in key.sign(NET, STATEMENTS)]

    for statement, signature in zip(STATEMENTS, signatures, strict=True):
        assert is_signed((key.read_public().key,), NET, statement, signature)
        assert not is_signed((key.read_public().key,), ip_network("10.0.0.0/16"), statement, signature)
    assert len({*signatures}) == len(STATEMENTS)


def test_a_passphrase_is_asked_for_once(tmp_path: Path) -> None:
    """Although there are several statements."""
    path = make_ssh_key(tmp_path / "owner", "open sesame")
    pid, terminal = pty.fork()
    if pid == 0:
        status = 1
        try:
            OwnerKey(path).sign(NET, STATEMENTS)
            status = 0
        finally:
            os._exit(status)
    shown = b""
    while b"passphrase" not in shown:
        shown += os.read(terminal, 1024)
    os.write(terminal, b"open sesame\n")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)


@pytest.mark.parametrize(
    "line", ["sk-ssh-ed25519@openssh.com AAAAGnNrLXNzaC1lZDI1NTE5QG9wZW5zc2guY29t", "ssh-rsa AAAAB3NzaC1yc2E=", ""]
)
def test_other_kinds_of_keys_are_refused(tmp_path: Path, line: str) -> None:
    """A hardware key signs other bytes than the statement."""
    (tmp_path / "owner.pub").write_text(line)
    with pytest.raises(CommandError, match="ssh-ed25519"):
        OwnerKey(f"{tmp_path}/owner").read_public()


def test_a_signature_of_another_key_is_not_used(tmp_path: Path) -> None:
    """Somebody replaces the files while the command runs. Then one of the two is a wrong copy."""
    first, second = make_ssh_key(tmp_path / "first"), make_ssh_key(tmp_path / "second")
    key = OwnerKey(first)
    os.replace(second, first)
    with pytest.raises(CommandError, match=r"cannot sign with .* doesn't match private"):
        key.sign(NET, STATEMENTS)


def test_the_reason_of_ssh_keygen_is_shown(tmp_path: Path) -> None:
    """It refuses a private key that others can read, and says so below a large warning."""
    path = make_ssh_key(tmp_path / "owner")
    os.chmod(path, 0o644)
    with pytest.raises(CommandError, match=r"cannot sign with .*: Permissions 0644 for '.*' are too open\.$"):
        OwnerKey(path).sign(NET, STATEMENTS)


def test_the_owners_keep_their_order() -> None:
    """Replacing an owner relies on it, because a node shows the certificate of the first."""
    for owners in permutations((bytes(32), b"\xff" * 32)):
        assert parse_owners(describe_value(owners)) == owners
