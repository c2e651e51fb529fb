"""The owner's own record of what they have signed and revoked, kept in FILE.signed next to their key FILE.

The daemon knows this too, but it may be compromised. Each line is one decision:

    signed NAME ADDRESS KEY
    signed PREFIX* RANGE KEY   a token
    revoked KEY

dist/wesher-owner writes the same lines, and `replacing KEY KEY` for a rename that is going to revoke one of two keys.
It sends them along with a command, and may add `statement BASE64` lines with the signed statements of another node.

The file is append-only, so an interrupted command can't damage it, and lines that don't parse are ignored. The key
comes last because of a full disk: a truncated key invalidates its line, whereas a truncated name would be another name.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final

from privhelper.addressing import Address, Network
from wesher import messages
from wesher.host.users import act_as
from wesher.owner.key import OwnerKey
from wesher.owner.remote import RemoteKey
from wesher.wire.extensions import SignedStatement

_LINE: Final = re.compile(
    r"(?:signed (?P<name>[!-~]+)(?: (?P<address>[0-9a-f.:/]+))?|revoked) (?P<key>[A-Za-z0-9+/]{43}=)"
)


@dataclass(frozen=True, slots=True)
class OwnerRecord:
    """Public keys are in base64. Nobody has checked the signatures of the `statements`."""

    names: dict[str, str] = field(default_factory=dict)  # by public key, including the revoked ones
    revoked: frozenset[str] = frozenset()
    keys: dict[Address, str] = field(default_factory=dict)  # by address, likewise
    statements: tuple[SignedStatement, ...] = ()
    ranges: dict[str, Network] = field(default_factory=dict)  # by the key of a token, including the revoked ones


def parse_record(text: str) -> OwnerRecord:
    names, ranges = dict[str, str](), dict[str, Network]()
    revoked, keys, statements = set[str](), dict[Address, str](), list[SignedStatement]()
    for line in text.splitlines():
        with suppress(ValueError):
            found = _LINE.fullmatch(line)
            if line.startswith("statement "):
                statements.append(SignedStatement.from_bytes(base64.b64decode(line.removeprefix("statement "))))
            elif found and found["name"]:
                names.setdefault(found["key"], found["name"])
                if "/" in (found["address"] or ""):
                    ranges[found["key"]] = ip_network(found["address"])
                elif found["address"]:
                    keys[ip_address(found["address"])] = found["key"]
            elif found:
                revoked.add(found["key"])
    return OwnerRecord(names, frozenset(revoked), keys, tuple(statements), ranges)


def read_record(owner_key: OwnerKey | RemoteKey) -> OwnerRecord:
    """Return the record next to this key, or an empty one if it is missing or unreadable."""
    if isinstance(owner_key, RemoteKey):
        return parse_record(owner_key.record)
    try:
        with open(_get_record_path(owner_key), encoding="ascii", errors="replace") as file:
            return parse_record(file.read())
    except OSError:
        return OwnerRecord()


def add_to_record(owner_key: OwnerKey | RemoteKey, lines: Iterable[str]) -> None:
    """Append `lines` to the record next to this key. A failure is only a warning."""
    if isinstance(owner_key, RemoteKey):
        return  # wesher-owner has recorded what it signed
    path = _get_record_path(owner_key)
    try:
        with act_as(owner_key.user), open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "r+b") as file:
            end = file.read()[-1:]  # if the disk was full, the last line may be incomplete
            file.write(("\n" * (end not in (b"", b"\n")) + "".join(f"{line}\n" for line in lines)).encode("ascii"))
    except OSError as error:
        messages.warn(f"cannot write {path}: {error.strerror}; there is no record of what was just signed")


def _get_record_path(owner_key: OwnerKey) -> str:
    return f"{owner_key.path}.signed"
