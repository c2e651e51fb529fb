"""The owner's signatures, with the real ssh-keygen."""

from __future__ import annotations

import os
import pty
import subprocess
from ipaddress import ip_network
from itertools import permutations
from pathlib import Path

import pytest

from privhelper.owner import is_signed
from tests.unit.ssh_keys import make_ssh_key
from wesher.host.programs import BASE_ENVIRONMENT
from wesher.messages import CommandError
from wesher.options import describe_value, parse_owners
from wesher.owner.key import find_owner_key

NET = ip_network("10.0.0.0/8")
STATEMENTS = [b"first", b"second", b"third"]


def test_each_statement_gets_a_signature_of_its_own(tmp_path: Path) -> None:
    """The helper accepts them for this mesh only."""
    key = find_owner_key(make_ssh_key(tmp_path / "owner"))

    signatures = key.sign(NET, STATEMENTS)

    for statement, signature in zip(STATEMENTS, signatures, strict=True):
        assert is_signed((key.public_key,), NET, statement, signature)
        assert not is_signed((key.public_key,), ip_network("10.0.0.0/16"), statement, signature)
    assert len({*signatures}) == len(STATEMENTS)


def test_a_passphrase_is_asked_for_once(tmp_path: Path) -> None:
    """Although there are several statements."""
    path = make_ssh_key(tmp_path / "owner", "open sesame")
    pid, terminal = pty.fork()
    if pid == 0:
        status = 1
        try:
            find_owner_key(path).sign(NET, STATEMENTS)
            status = 0
        finally:
            os._exit(status)
    shown = b""
    while b"passphrase" not in shown:
        shown += os.read(terminal, 1024)
    os.write(terminal, b"open sesame\n")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    os.close(terminal)


def test_without_a_key_the_user_is_sent_to_wesher_owner(tmp_path: Path) -> None:
    """A new key would not help, because it is no owner's."""
    path = f"{tmp_path}/owner"
    with pytest.raises(CommandError, match=rf"^no owner key at {path}; .* with wesher-owner$"):
        find_owner_key(path)


def test_a_missing_public_key_can_be_made_again(tmp_path: Path) -> None:
    """The message has the whole command."""
    path = make_ssh_key(tmp_path / "owner")
    os.unlink(f"{path}.pub")
    with pytest.raises(CommandError) as caught:
        find_owner_key(path)
    subprocess.run(str(caught.value).partition("recreate it: ")[2], shell=True, check=True, timeout=60)
    find_owner_key(path)


@pytest.mark.parametrize(
    "line", ["sk-ssh-ed25519@openssh.com AAAAGnNrLXNzaC1lZDI1NTE5QG9wZW5zc2guY29t", "ssh-rsa AAAAB3NzaC1yc2E=", ""]
)
def test_other_kinds_of_keys_are_refused(tmp_path: Path, line: str) -> None:
    """A hardware key signs other bytes than the statement."""
    (tmp_path / "owner.pub").write_text(line)
    with pytest.raises(CommandError, match="an owner needs an ssh-ed25519 key"):
        find_owner_key(f"{tmp_path}/owner")


def test_a_signature_of_another_key_is_not_used(tmp_path: Path) -> None:
    """Somebody replaces the files while the command runs. Then one of the two is a wrong copy."""
    first, second = make_ssh_key(tmp_path / "first"), make_ssh_key(tmp_path / "second")
    key = find_owner_key(first)
    os.replace(second, first)
    with pytest.raises(CommandError, match=r"cannot sign with .* doesn't match private"):
        key.sign(NET, STATEMENTS)
    os.replace(f"{second}.pub", f"{first}.pub")
    with pytest.raises(CommandError, match=r"the signature does not match .*pub"):
        key.sign(NET, STATEMENTS)


def test_the_reason_of_ssh_keygen_is_shown(tmp_path: Path) -> None:
    """It refuses a private key that others can read, and says so below a large warning."""
    path = make_ssh_key(tmp_path / "owner")
    os.chmod(path, 0o644)
    with pytest.raises(CommandError, match=r"cannot sign with .*: Permissions 0644 for '.*' are too open\.$"):
        find_owner_key(path).sign(NET, STATEMENTS)


def test_the_key_of_a_user_whom_only_the_host_knows_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A release can't load the host's module for LDAP, but the host's getent can."""
    (tmp_path / ".ssh/wesher.d").mkdir(parents=True)
    path = make_ssh_key(tmp_path / ".ssh/wesher.d/owner")
    (tmp_path / "getent").write_text(f"#!/bin/sh\necho $3:*:5000:5000::{tmp_path}:/bin/sh\n")
    (tmp_path / "getent").chmod(0o755)
    monkeypatch.setitem(BASE_ENVIRONMENT, "PATH", str(tmp_path))
    monkeypatch.setenv("SUDO_USER", "from-ldap")
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert find_owner_key(None).path == path


def test_the_owners_keep_their_order() -> None:
    """Replacing an owner relies on it, because a node shows the certificate of the first."""
    for owners in permutations((bytes(32), b"\xff" * 32)):
        assert parse_owners(describe_value(owners)) == owners
