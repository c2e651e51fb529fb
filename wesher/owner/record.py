"""The owner's own record of what they have signed and revoked, kept in FILE.signed next to their key FILE.

The daemon knows this too, but it may be compromised, and it forgets members. Each line is one decision:

    signed NAME KEY
    revoked KEY

The file is append-only, so an interrupted command can't damage it, and lines that don't parse are ignored. The key
comes last because of a full disk: a truncated key invalidates its line, whereas a truncated name would be another name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from wesher import messages
from wesher.host.users import act_as
from wesher.owner.key import OwnerKey

_LINE: Final = re.compile(r"(?:signed (?P<name>[!-~]+)|revoked) (?P<key>[A-Za-z0-9+/]{43}=)")


@dataclass(frozen=True, slots=True)
class OwnerRecord:
    """Public keys are in base64."""

    names: dict[str, str] = field(default_factory=dict)  # by public key, including the revoked ones
    revoked: frozenset[str] = frozenset()


def parse_record(text: str) -> OwnerRecord:
    lines = [found for line in text.splitlines() if (found := _LINE.fullmatch(line))]
    signed = {line["key"]: line["name"] for line in lines if line["name"]}
    return OwnerRecord(signed, frozenset(line["key"] for line in lines if not line["name"]))


def read_record(owner_key: OwnerKey) -> OwnerRecord:
    """Return the record next to this key, or an empty one if it is missing or unreadable."""
    try:
        with open(_get_record_path(owner_key), encoding="ascii", errors="replace") as file:
            return parse_record(file.read())
    except OSError:
        return OwnerRecord()


def add_to_record(owner_key: OwnerKey, lines: Iterable[str]) -> None:
    """Append `lines` to the record next to this key. A failure is only a warning."""
    path = _get_record_path(owner_key)
    try:
        with act_as(owner_key.user), open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "r+b") as file:
            end = file.read()[-1:]  # if the disk was full, the last line may be incomplete
            file.write(("\n" * (end not in (b"", b"\n")) + "".join(f"{line}\n" for line in lines)).encode("ascii"))
    except OSError as error:
        messages.warn(f"cannot write {path}: {error.strerror}; there is no record of what was just signed")


def _get_record_path(owner_key: OwnerKey) -> str:
    return f"{owner_key.path}.signed"
