"""The owner's key on this computer. Next to FILE are FILE.pub, the record FILE.signed (signing/record.py), and the
copies of the guests' keys (key_copies.py)."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from privhelper.bounds import Network
from wesher.common.admission.encoding import find_failure_reason, parse_signature
from wesher.common.host.files import read_text, sync_directory
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.output.messages import CommandError
from wesher.common.wire.extensions import SignedStatement
from wesher.owner import terminal
from wesher.owner.process import Outcome, Unresponsive, exchange, run_on_terminal
from wesher.owner.signing.record import OwnerRecord, add_to_record, read_record
from wesher.warden.owner import is_signed, make_namespace

_MAX_PASSPHRASE_TRIES: Final = 3
_PASSPHRASE_TIMEOUT_S: Final = 600.0

_SECRET_NAMESPACE: Final = "wesher-guest-key-copy"  # noqa: S105
"""No node accepts a signature in this namespace, so none is ever sent anywhere."""

_NO_ASKPASS: Final = {"SSH_ASKPASS_REQUIRE": "never"}
"""With a pipe on its input, ssh-keygen would otherwise prefer a graphical prompt to the terminal."""

_NOT_INSTALLED: Final = "ssh-keygen is not installed on this computer; install the OpenSSH client"


@dataclass(frozen=True, slots=True)
class OwnerKey:
    """The key pair at `path`, whose private half may be in an ssh agent instead.

    The methods raise CommandError or OSError.
    """

    path: str

    @property
    def exists(self) -> bool:
        return os.path.exists(self.path) or os.path.exists(f"{self.path}.pub")

    @property
    def successor(self) -> OwnerKey:
        """The new key, at the temporary path where `owners replace` keeps it until that command has finished."""
        return OwnerKey(f"{self.path}.new")

    def read_public(self) -> OwnerEntry:
        """Return the public key. Raises CommandError if its file is missing or invalid."""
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
        """Create the key unless it exists, and return its public half. Raises CommandError if ssh-keygen fails."""
        if not self.exists:
            self._create()
        return self.read_public()

    def _create(self) -> None:
        """Have ssh-keygen make the key, and ask for a passphrase if there is a terminal."""
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        arguments = ["-q", "-t", "ed25519", "-f", self.path]
        if terminal.has_terminal():
            advice = "set a passphrase, in case this computer is stolen"
        else:
            advice = "it has no passphrase"
            arguments += ["-N", ""]

        terminal.say(f"creating the owner key {self.path}; {advice}")
        done = _run_ssh_keygen(*arguments)
        if done.status:
            raise CommandError(f"ssh-keygen cannot create {self.path}: {find_failure_reason(done.errors)}")

    def read_record(self, net: Network) -> OwnerRecord:
        """Return this computer's record of what the key has signed and revoked in the mesh with this overlay `net`."""
        return read_record(self.path, net)

    def add_to_record(self, net: Network, lines: Iterable[str]) -> None:
        """Append `lines` to the record of what this key has signed. Raises CommandError if it can't be written."""
        try:
            add_to_record(self.path, net, lines)
        except OSError as error:
            raise CommandError(f"cannot write {self.path}.signed: {error.strerror}; nothing was sent") from None

    def sign(self, net: Network, statements: Sequence[bytes]) -> list[SignedStatement]:
        """Sign all statements with one passphrase. Raises CommandError unless that results in valid signatures."""
        signed_statements = self._sign_in_files(net, statements)
        for signed in signed_statements:
            if not is_signed((self.read_public().key,), net, signed.statement, signed.signature):
                raise CommandError(f"the signature does not match {self.path}.pub; nothing was sent")
        return signed_statements

    def _sign_in_files(self, net: Network, statements: Sequence[bytes]) -> list[SignedStatement]:
        """Write each statement to a temporary file, so that one run of ssh-keygen can sign them all."""
        with TemporaryDirectory(prefix="wesher-owner.") as directory:
            paths = []
            for number, statement in enumerate(statements):
                path = Path(directory, str(number))
                path.write_bytes(statement)
                paths.append(str(path))

            arguments = ["-q", "-Y", "sign", "-n", make_namespace(net), "-f", self.path, *paths]
            self._sign_with_retries(lambda: _run_ssh_keygen(*arguments))
            signatures = [parse_signature(read_text(f"{path}.sig")) for path in paths]
        return list(map(SignedStatement, statements, signatures))

    def derive_secret(self, label: bytes) -> bytes:
        """Return 32 bytes that only this key can produce from `label`. Raises CommandError if it can't sign.

        ssh-keygen can't decrypt, but an Ed25519 signature is the same every time, so its hash serves as a secret.
        """
        done = self._sign_with_retries(lambda: self._sign_through_pipe(label, may_ask=True))
        return _hash_signature(done)

    def is_repeatable(self, label: bytes, secret: bytes) -> bool:
        """Return whether `derive_secret` will return this `secret` for the `label` again.

        It won't if an ssh agent randomizes its signatures, so we sign once more, without prompts. If that fails, we
        take it that the key needs a passphrase. No agent is involved then, and ssh-keygen's own signatures never vary.
        """
        done = self._sign_through_pipe(label, may_ask=False)
        return done.status != 0 or _hash_signature(done) == secret

    def _sign_through_pipe(self, message: bytes, *, may_ask: bool) -> Outcome:
        """Have ssh-keygen sign `message` through pipes, so that the signature, a secret, never touches a disk."""
        command = ["ssh-keygen", "-q", "-Y", "sign", "-n", _SECRET_NAMESPACE, "-f", self.path]
        try:
            return exchange(command, message, _PASSPHRASE_TIMEOUT_S, variables=_NO_ASKPASS, may_ask=may_ask)
        except FileNotFoundError:
            raise CommandError(_NOT_INSTALLED) from None
        except Unresponsive as error:
            raise CommandError(f"ssh-keygen cannot sign with {self.path}: {error}") from None

    def _sign_with_retries(self, sign: Callable[[], Outcome]) -> Outcome:
        """Call `sign`, which runs ssh-keygen, and return its outcome. If the user mistypes the passphrase, let them try
        again.

        Raises CommandError if it fails in the end.
        """
        done = sign()
        for _ in range(_MAX_PASSPHRASE_TRIES - 1):
            if "incorrect passphrase" not in done.errors or not terminal.has_terminal():
                break
            terminal.say("that passphrase is wrong; try again")
            done = sign()
        if done.status:
            raise CommandError(f"ssh-keygen cannot sign with {self.path}: {find_failure_reason(done.errors)}")
        return done

    def move_to(self, other: OwnerKey) -> None:
        """Rename the key's files and its record, replacing those of `other`."""
        for suffix in ("", ".pub", ".signed"):
            if os.path.lexists(self.path + suffix):
                os.rename(self.path + suffix, other.path + suffix)
        sync_directory(os.path.dirname(other.path))


def _run_ssh_keygen(*arguments: str) -> Outcome:
    try:
        return run_on_terminal(["ssh-keygen", *arguments])
    except FileNotFoundError:
        raise CommandError(_NOT_INSTALLED) from None


def _hash_signature(done: Outcome) -> bytes:
    return sha256(parse_signature(done.output.decode("ascii"))).digest()
