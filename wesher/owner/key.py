"""Sign statements with the private key of a mesh's owner, as `ssh-keygen -Y sign` does it.

The key is an ordinary SSH key: FILE has the private key, and FILE.pub the public one. Both can be on another machine.
Then ssh-agent signs. The programs run as the user who has the key, because some agents answer only to their own user.

sudo removes SSH_AUTH_SOCK from the environment. So this module looks for the variable in the processes above, up to the
shell of the user.

The names and public keys that an owner has signed or revoked. They are in FILE.signed, next to the owner's key FILE.

The daemon can also tell them, but an attacker may control it, and it forgets members. Each line is one decision:

    signed NAME KEY
    revoked KEY

The file only grows, so an interrupted command damages nothing. Lines that cannot be read are ignored. The key comes
last: if the disk was full, a line with a part of the key is ignored, but a part of a name would be another name.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from tempfile import TemporaryDirectory
from typing import Final

from privhelper.addressing import Network
from privhelper.signatures import is_signed, make_namespace
from wesher import messages
from wesher.host.programs import ProgramResult, run_program
from wesher.host.users import Credentials, act_as
from wesher.messages import CommandError
from wesher.options import describe_value, parse_owners
from wesher.text import replace_unprintable
from wesher.wire.limits import SIGNATURE_SIZE

_AGENT_VARIABLE: Final = "SSH_AUTH_SOCK"

_AGENT_TIMEOUT_S: Final = 20.0  # a forwarded ssh-agent hangs when its connection has died

_PROMPT_TIMEOUT_S: Final = 300.0  # leaves time to type a passphrase

_NO_AGENT: Final = (
    "ssh-agent does not sign; on the computer with the owner's key, run `ssh-add ~/.ssh/wesher`, and log in here with "
    "`ssh -A`"
)

_EMPTY_REMARK: Final = re.compile(r"@.*|(?:Signing|Write signature to) .*|\s*")
"""The lines of ssh-keygen that give no reason for a failure."""


@dataclass(frozen=True, slots=True)
class OwnerKey:
    """The key pair of an owner. `path` is the file of the private key, if it is here. It belongs to `user`."""

    path: str
    public_key: bytes
    user: Credentials

    def sign(self, net: Network, statements: Sequence[bytes]) -> list[bytes]:
        """Return the signature of each statement, 64 bytes, for the mesh with this overlay net. A passphrase is asked
        for only once. Raises CommandError."""
        try:
            signatures = self._sign_in_files(make_namespace(net), statements)
        except OSError as error:
            raise CommandError(
                f"ssh-keygen cannot get the data in /tmp: {error.strerror}; correct this, and run the command again"
            ) from None
        for statement, signature in zip(statements, signatures, strict=True):
            if len(signature) != SIGNATURE_SIZE or not is_signed((self.public_key,), net, statement, signature):
                raise CommandError(f"another key than that of {self.path}.pub has signed; run the command again")
        return signatures

    def _sign_in_files(self, namespace: str, statements: Sequence[bytes]) -> list[bytes]:
        """Return what ssh-keygen makes of each statement, or nothing if that is no signature. Raises OSError if there
        is no place for the files, and CommandError."""
        # The user of the key file may not be able to enter root's own TMPDIR.
        with TemporaryDirectory(prefix="wesher-", dir="/tmp") as directory:
            key_file = self.path if os.path.exists(self.path) else f"{directory}/owner.pub"
            paths = [f"{directory}/{number}" for number in range(len(statements))]
            public_key = f"ssh-ed25519 {describe_value((self.public_key,))}\n".encode("ascii")
            for path, statement in zip((f"{directory}/owner.pub", *paths), (public_key, *statements), strict=True):
                with open(path, "wb") as file:
                    file.write(statement)
                os.chmod(path, 0o644)  # only this user can enter the directory
            if os.geteuid() == 0:
                os.chown(directory, self.user.uid, self.user.gid)
            self._run_ssh_keygen(namespace, key_file, paths)
            try:
                return [_read_signature(f"{path}.sig") for path in paths]
            except (OSError, ValueError):
                return [b""] * len(paths)

    def _run_ssh_keygen(self, namespace: str, key_file: str, paths: Sequence[str]) -> None:
        done = _run_as(self.user, "ssh-keygen", "-Y", "sign", "-n", namespace, "-f", key_file, *paths)
        if done.returncode == 0:
            return
        if not os.path.exists(self.path):
            raise CommandError(_NO_AGENT)
        raise CommandError(f"ssh-keygen does not sign with {self.path}: {_find_reason(done.stderr)}")


def find_owner_key(path: str | None, owners: Sequence[bytes] = ()) -> OwnerKey:
    """Return the owner's key in the file `path`, with or without .pub. By default, it is ~/.ssh/wesher of the user who
    called sudo. If there is no such file, return the one of `owners` whose key ssh-agent has. Raises CommandError."""
    name = os.environ.get("SUDO_USER", "") if os.geteuid() == 0 else ""
    path = (path or os.path.expanduser(f"~{name}/.ssh/wesher")).removesuffix(".pub")
    try:
        with open(f"{path}.pub", encoding="utf-8", errors="replace") as file:
            info, words = os.fstat(file.fileno()), file.read(1 << 16).split()
    except FileNotFoundError:
        if os.path.exists(path):
            raise CommandError(f"{path}.pub is missing; make it again: ssh-keygen -y -f {path} >{path}.pub") from None
        user = Credentials(os.geteuid(), os.getegid())
        if name:
            user = Credentials(int(os.environ["SUDO_UID"]), int(os.environ["SUDO_GID"]))
        for public_key in _list_keys_of_agent(user):
            if public_key in owners:
                return OwnerKey(path, public_key, user)
        raise CommandError(f"no owner's key at {path}, and {_NO_AGENT}") from None
    except OSError as error:
        raise CommandError(f"{path}.pub cannot be read: {error.strerror}; give another --owner-key") from None
    try:
        (public_key,) = parse_owners(words[1])
    except (IndexError, ValueError):
        kind = replace_unprintable(words[0][:64]) if words else "nothing"
        raise CommandError(
            f"an owner needs an ssh-ed25519 key, and {path}.pub has {kind}; make another one: ssh-keygen -t ed25519"
        ) from None
    return OwnerKey(path, public_key, Credentials(info.st_uid, info.st_gid))


def _list_keys_of_agent(user: Credentials) -> list[bytes]:
    """Return the public keys with which ssh-agent can sign for this user, as far as an owner can have them."""
    keys: list[bytes] = []
    for line in _run_as(user, "ssh-add", "-L", timeout_s=_AGENT_TIMEOUT_S).stdout.splitlines():
        with suppress(IndexError, ValueError):  # another kind of key
            keys += parse_owners(line.split()[1])
    return keys


def _run_as(user: Credentials, *command: str, timeout_s: float = _PROMPT_TIMEOUT_S) -> ProgramResult:
    """Run a program of OpenSSH as this user, if this process is root. It reaches the agent. Raises CommandError."""
    try:
        return run_program(
            *command, timeout_s=timeout_s, user=user if os.geteuid() == 0 else None, variables=_find_ssh_agent()
        )
    except FileNotFoundError:
        raise CommandError("the program ssh-keygen is missing; install the package openssh-client") from None
    except TimeoutError:
        raise CommandError(
            f"{command[0]} did not finish within {timeout_s:g} s; check that ssh-agent answers"
        ) from None


def _read_signature(path: str) -> bytes:
    """Return the signature: the end of the blob between the first and the last line. Raises OSError, ValueError."""
    with open(path, encoding="ascii") as file:
        lines = file.read(1 << 16).splitlines()
    return base64.b64decode("".join(lines[1:-1]), validate=True)[-SIGNATURE_SIZE:]


def _find_reason(remarks: str) -> str:
    """Return the line of ssh-keygen's output that says why it has failed."""
    lines = [line.removeprefix("Enter passphrase: ") for line in remarks.splitlines()]
    return replace_unprintable(next((line for line in lines if not _EMPTY_REMARK.fullmatch(line)), "no reason given"))


def _find_ssh_agent() -> dict[str, str]:
    """Return the variable that leads to ssh-agent, from this process or the nearest one above that has it."""
    if _AGENT_VARIABLE in os.environ:
        return {_AGENT_VARIABLE: os.environ[_AGENT_VARIABLE]}
    pid = os.getppid()
    try:
        while pid:
            with open(f"/proc/{pid}/environ", "rb") as file:
                variables = dict(one.partition(b"=")[::2] for one in file.read().split(b"\0"))
            if (path := variables.get(_AGENT_VARIABLE.encode())) is not None:
                return {_AGENT_VARIABLE: os.fsdecode(path)}
            with open(f"/proc/{pid}/stat", "rb") as file:
                pid = int(file.read().rpartition(b")")[2].split()[1])
    except OSError:  # the processes above belong to another user
        pass
    return {}


_LINE: Final = re.compile(r"(?:signed (?P<name>[!-~]+)|revoked) (?P<key>[A-Za-z0-9+/]{43}=)")


@dataclass(frozen=True, slots=True)
class OwnerRecord:
    """The content of the file. Public keys are in base64."""

    names: dict[str, str] = field(default_factory=dict)  # by public key, also of the revoked ones
    revoked: frozenset[str] = frozenset()


def parse_record(text: str) -> OwnerRecord:
    """Return what the lines of `text` say."""
    lines = [found for line in text.splitlines() if (found := _LINE.fullmatch(line))]
    signed = {line["key"]: line["name"] for line in lines if line["name"]}
    return OwnerRecord(signed, frozenset(line["key"] for line in lines if not line["name"]))


def read_record(owner_key: OwnerKey) -> OwnerRecord:
    """Return the record next to this key. It is empty if there is none, or if it cannot be read."""
    try:
        with open(_locate(owner_key), encoding="ascii", errors="replace") as file:
            return parse_record(file.read())
    except OSError:
        return OwnerRecord()


def add_to_record(owner_key: OwnerKey, lines: Iterable[str]) -> None:
    """Add decisions to the record next to this key. Warn if that is not possible."""
    path = _locate(owner_key)
    try:
        with act_as(owner_key.user), open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "r+b") as file:
            end = file.read()[-1:]  # if the disk was full, the last line may be incomplete
            file.write(("\n" * (end not in (b"", b"\n")) + "".join(f"{line}\n" for line in lines)).encode("ascii"))
    except OSError as error:
        messages.warn(f"{path} cannot be written: {error.strerror}; wesher has not noted there what it has signed")


def _locate(owner_key: OwnerKey) -> str:
    return f"{owner_key.path}.signed"
