"""Sign statements with the owner's SSH key, by running `ssh-keygen -Y sign`.

This handles a key that is stored on the node itself, as an ordinary pair of FILE and FILE.pub, and runs ssh-keygen as
the user who owns it. The recommended setup keeps the key on the owner's computer instead (wesher/fleet).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from tempfile import TemporaryDirectory
from typing import Final

from privhelper.addressing import Network
from privhelper.owner import is_signed, make_namespace
from wesher.host.files import read_text
from wesher.host.programs import run_program
from wesher.host.users import Credentials, act_as
from wesher.messages import CommandError, warn
from wesher.options import parse_owners
from wesher.owner.encoding import find_failure_reason, parse_signature
from wesher.owner.record import OWNER_KEY_IN_HOME, OwnerRecord, add_to_record, read_record
from wesher.text import replace_unprintable
from wesher.wire.limits import SIGNATURE_SIZE

_PROMPT_TIMEOUT_S: Final = 300.0  # leaves time to type a passphrase


@dataclass(frozen=True, slots=True)
class OwnerKey:
    """An owner's key pair, which belongs to `user`."""

    path: str
    public_key: bytes
    user: Credentials

    def sign(self, net: Network, statements: Sequence[bytes]) -> list[bytes]:
        """Return a 64-byte signature of each statement, valid in the mesh with this overlay net. Any passphrase is
        requested only once. Raises CommandError."""
        try:
            signatures = self._sign_in_files(make_namespace(net), statements)
        except OSError as error:
            raise CommandError(
                f"cannot write the files for ssh-keygen in /tmp: {error.strerror}; fix that and try again"
            ) from None
        for statement, signature in zip(statements, signatures, strict=True):
            if len(signature) != SIGNATURE_SIZE or not is_signed((self.public_key,), net, statement, signature):
                raise CommandError(f"the signature does not match {self.path}.pub; try again")
        return signatures

    def read_record(self, net: Network) -> OwnerRecord:
        """An unreadable record counts as empty."""
        with suppress(OSError):
            return read_record(self.path, net)
        return OwnerRecord()

    def add_to_record(self, net: Network, lines: Iterable[str]) -> None:
        """A failure is only a warning."""
        try:
            with act_as(self.user):
                add_to_record(self.path, net, lines)
        except OSError as error:
            warn(f"cannot write {self.path}.signed: {error.strerror}; there is no record of what was just signed")

    def _sign_in_files(self, namespace: str, statements: Sequence[bytes]) -> list[bytes]:
        """Return ssh-keygen's signatures, or empty ones if they can't be parsed. Raises OSError if the temporary files
        can't be written, and CommandError."""
        # The user of the key file may not be able to enter root's own TMPDIR.
        with TemporaryDirectory(prefix="wesher-", dir="/tmp") as directory:
            paths = [f"{directory}/{number}" for number in range(len(statements))]
            for path, statement in zip(paths, statements, strict=True):
                with open(path, "wb") as file:
                    file.write(statement)
                os.chmod(path, 0o644)  # only this user can enter the directory
            if os.geteuid() == 0:
                os.chown(directory, self.user.uid, self.user.gid)
            self._sign_with_ssh_keygen(namespace, paths)
            try:
                return [parse_signature(read_text(f"{path}.sig")) for path in paths]
            except (OSError, ValueError):
                return [b""] * len(paths)

    def _sign_with_ssh_keygen(self, namespace: str, paths: Sequence[str]) -> None:
        command = "ssh-keygen", "-Y", "sign", "-n", namespace, "-f", self.path, *paths
        try:
            done = run_program(*command, timeout_s=_PROMPT_TIMEOUT_S, user=self.user if os.geteuid() == 0 else None)
        except FileNotFoundError:
            raise CommandError(
                "ssh-keygen is not installed, but signing needs it; install the OpenSSH client"
            ) from None
        except TimeoutError as error:
            raise CommandError(f"{error.strerror}; try again") from None
        if done.returncode != 0:
            raise CommandError(f"ssh-keygen cannot sign with {self.path}: {find_failure_reason(done.stderr)}")


def find_owner_key(path: str | None) -> OwnerKey:
    """Return the key at `path`, with or without .pub. The default is in the home of the user who ran sudo. Raises
    CommandError."""
    if path is None:
        home = _find_home(os.environ.get("SUDO_USER", "") if os.geteuid() == 0 else "")
        path = f"{home}/{OWNER_KEY_IN_HOME}"
    path = path.removesuffix(".pub")
    try:
        with open(f"{path}.pub", encoding="utf-8", errors="replace") as file:
            info, words = os.fstat(file.fileno()), file.read(1 << 16).split()
    except FileNotFoundError:
        if os.path.exists(path):
            raise CommandError(f"{path}.pub is missing; recreate it: ssh-keygen -y -f {path} >{path}.pub") from None
        raise CommandError(
            f"no owner key at {path}; on the computer that has it, run the same command with wesher-owner"
        ) from None
    except OSError as error:
        raise CommandError(f"cannot read {path}.pub: {error.strerror}; pass a different --owner-key") from None
    try:
        (public_key,) = parse_owners(words[1])
    except (IndexError, ValueError):
        kind = replace_unprintable(words[0][:64]) if words else "nothing"
        raise CommandError(
            f"an owner needs an ssh-ed25519 key, but {path}.pub contains {kind}; create one: ssh-keygen -t ed25519"
        ) from None
    return OwnerKey(path, public_key, Credentials(info.st_uid, info.st_gid))


def _find_home(name: str) -> str:
    """Return the home of a user, or of this one if `name` is empty. A release only reads /etc/passwd itself, so it asks
    the host about users from elsewhere, such as LDAP."""
    home = os.path.expanduser(f"~{name}")
    if home.startswith("~"):
        with suppress(OSError, IndexError):
            return run_program("getent", "passwd", "--", name).stdout.split(":")[5]
    return home
