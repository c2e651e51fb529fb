"""The owner's key on this computer. Next to FILE are FILE.pub and the record FILE.signed (signing/record.py)."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from privhelper.addressing import Network
from privhelper.owner import is_signed, make_namespace
from wesher.common.admission.encoding import find_failure_reason, parse_signature
from wesher.common.host.files import read_text, sync_directory
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.wire.extensions import SignedStatement
from wesher.owner import terminal
from wesher.owner.process import Outcome, run_on_terminal
from wesher.owner.signing.record import OwnerRecord, add_to_record, read_record

_MAX_PASSPHRASE_TRIES: Final = 3


@dataclass(frozen=True, slots=True)
class OwnerKey:
    """The methods raise CommandError or OSError. The private half may be in an ssh agent instead of `path`."""

    path: str

    @property
    def exists(self) -> bool:
        return os.path.exists(self.path) or os.path.exists(f"{self.path}.pub")

    @property
    def successor(self) -> OwnerKey:
        """The key that `owners replace` creates, until it has finished."""
        return OwnerKey(f"{self.path}.new")

    def read_public(self) -> OwnerEntry:
        """Raises CommandError if the public key's file is missing or invalid."""
        if not os.path.exists(f"{self.path}.pub"):
            if self.successor.exists:
                raise CommandError(
                    f"`owners replace` did not finish, so your key is still {self.path}.new; run it again"
                )
            raise CommandError(
                f"there is no owner key at {self.path}.pub; restore it, or see: wesher-owner owners --help"
            )
        try:
            return OwnerEntry.parse(read_text(f"{self.path}.pub"))
        except ValueError as error:
            raise CommandError(f"{self.path}.pub: {error}") from None

    def create_if_missing(self) -> OwnerEntry:
        """Return the public key. Raises CommandError if ssh-keygen fails."""
        if not self.exists:
            os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
            has_terminal = terminal.has_terminal()
            advice = "set a passphrase, in case this computer is stolen" if has_terminal else "it has no passphrase"
            terminal.say(f"creating the owner key {self.path}; {advice}")
            done = _run_ssh_keygen("-q", "-t", "ed25519", "-f", self.path, *(() if has_terminal else ("-N", "")))
            if done.status:
                raise CommandError(f"ssh-keygen cannot create {self.path}: {find_failure_reason(done.errors)}")
        return self.read_public()

    def read_record(self, net: Network) -> OwnerRecord:
        return read_record(self.path, net)

    def add_to_record(self, net: Network, lines: Iterable[str]) -> None:
        """Raises CommandError if the record can't be written."""
        try:
            add_to_record(self.path, net, lines)
        except OSError as error:
            raise CommandError(f"cannot write {self.path}.signed: {error.strerror}; nothing was sent") from None

    def sign(self, net: Network, statements: Sequence[bytes]) -> list[SignedStatement]:
        """Sign all statements with one passphrase. Raises CommandError if that fails."""
        with TemporaryDirectory(prefix="wesher-owner.") as directory:
            paths = [Path(directory, str(number)) for number in range(len(statements))]
            for path, statement in zip(paths, statements, strict=True):
                path.write_bytes(statement)
            for tries_left in reversed(range(_MAX_PASSPHRASE_TRIES if terminal.has_terminal() else 1)):
                done = _run_ssh_keygen("-q", "-Y", "sign", "-n", make_namespace(net), "-f", self.path, *map(str, paths))
                if not tries_left or "incorrect passphrase" not in done.errors:
                    break
                terminal.say("that passphrase is wrong; try again")
            if done.status:
                raise CommandError(f"ssh-keygen cannot sign with {self.path}: {find_failure_reason(done.errors)}")
            signed = [*map(SignedStatement, statements, (parse_signature(read_text(f"{one}.sig")) for one in paths))]
        if not all(is_signed((self.read_public().key,), net, one.statement, one.signature) for one in signed):
            raise CommandError(f"the signature does not match {self.path}.pub; nothing was sent")
        return signed

    def move_to(self, other: OwnerKey) -> None:
        for suffix in ("", ".pub", ".signed"):
            if os.path.lexists(self.path + suffix):
                os.rename(self.path + suffix, other.path + suffix)
        sync_directory(os.path.dirname(other.path))


def _run_ssh_keygen(*arguments: str) -> Outcome:
    try:
        return run_on_terminal(["ssh-keygen", *arguments])
    except FileNotFoundError:
        raise CommandError("ssh-keygen is not installed on this computer; install the OpenSSH client") from None
