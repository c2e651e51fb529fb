"""What a node remembers of the mesh's guests: all that the mesh file has had, and which of them are revoked.

    guest NAME ADDRESS KEY    so that `revoke` finds it once its section is gone, and its address goes to nobody else
    KEY                       revoked, so an old checkout must not bring it back
    ADDRESS                   likewise

Every node keeps the record, so that it outlives the one that served them. It lies next to the settings, where neither
the agent nor the helper can write, and only a purge removes it. Damage to one line spares the others.

The heading tells the format (parsing/formats.py). Format 1 has no `guest` lines, and gets the new heading with its next
entry. Until then, a node that goes back after a failed upgrade finds the file as it was.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final, NamedTuple

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.guests import check_guest_name
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile, find_version
from wesher.common.rpc.protocol import KnownGuest, Retired
from wesher.common.service.instance import Instance
from wesher.common.wording.text import Name

_HEADING: Final = "# The guests that this mesh has had, and the keys and addresses that no guest may have again."
"""Tells an empty record from a file that has lost its content."""

_FORMAT_1_HEADING: Final = "# The keys and addresses that no guest may have again."

_LATER_ENTRY: Final = re.compile(r"[a-z][a-z-]* [ -~]+")
"""A kind of entry that a later release has added begins with a keyword, as `guest` does."""


class GuestRecord(NamedTuple):
    """The revoked keys and addresses, and all known guests. If entries may be missing, `problem` says why, and what to
    do."""

    retired: Retired = Retired()
    known: tuple[KnownGuest, ...] = ()
    problem: str = ""


def read_guest_record(instance: Instance) -> GuestRecord:
    """Return this node's record of known and revoked guests. Lines that are damaged or come from a later release are
    skipped, and reported in `problem`, because they may stand for revocations."""
    path = instance.retired_guests_file
    try:
        lines = _read_lines(path)
    except OSError as error:
        return GuestRecord(problem=f"{path} cannot be read: {error.strerror}; fix that")

    revoked_keys = []
    revoked_addresses = []
    known_guests = []
    is_intact = _HEADING in lines
    has_later_entries = False
    for line in lines:
        try:
            if line.startswith("guest "):
                _, name, address, key, *_later_fields = line.split(" ")
                guest_name = Name(check_guest_name(name))
                known_guests.append(
                    KnownGuest(name=guest_name, public_key=parse_public_key(key), address=ip_address(address))
                )
            elif _LATER_ENTRY.fullmatch(line):
                has_later_entries = True
            elif line.endswith("="):  # the padding of a key in base64
                revoked_keys.append(parse_public_key(line))
            elif line != _HEADING:
                address, _, _zone = line.partition("%")
                revoked_addresses.append(ip_address(address))
        except ValueError:
            is_intact = False

    problem = ""
    if has_later_entries or StoredFile.RETIRED_GUESTS.is_later(find_version("\n".join(lines))):
        problem = str(LaterFormat(path))
    elif not is_intact:
        problem = f"the record of guests in {path} is damaged; replace it with another node's copy"
    retired = Retired(keys=tuple(revoked_keys), addresses=tuple(revoked_addresses))
    return GuestRecord(retired, tuple(known_guests), problem)


def add_retired(instance: Instance, more: Retired) -> None:
    """Record keys and addresses as revoked. The caller holds the guests' lock. Raises CommandError if the record can't
    be written."""
    lines = [encode_key(key) for key in more.keys]
    lines += [str(address) for address in more.addresses]
    _extend(instance, lines)


def add_known(instance: Instance, guests: Iterable[KnownGuest]) -> None:
    """Record guests of the mesh file. The caller holds the guests' lock. Raises CommandError if the record can't be
    written, and ValueError if a name is invalid."""
    lines = []
    for guest in guests:
        name = check_guest_name(guest.name.raw)
        lines.append(f"guest {name} {guest.address} {encode_key(guest.public_key)}")
    _extend(instance, lines)


def _extend(instance: Instance, more: Iterable[str]) -> None:
    """Add the lines that are new, without hiding any damage or dropping what a later release has written."""
    path = instance.retired_guests_file
    try:
        lines = _read_lines(path)
        new_lines = sorted(set(more).difference(lines))
        if new_lines:
            os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
            text = "\n".join(lines + new_lines) + "\n"
            write_file(path, text.encode("utf-8", "surrogateescape"))
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}; fix that and try again") from None


def _read_lines(path: str) -> list[str]:
    """Return the lines that aren't empty, in format 2. A missing file reads as an intact record without entries."""
    if not os.path.lexists(path):
        return [_HEADING]
    return [_HEADING if line == _FORMAT_1_HEADING else line for line in read_text(path).splitlines() if line]
