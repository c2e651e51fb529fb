"""What a node remembers of the mesh's guests: all that the mesh file has had, and which of them are revoked.

    guest NAME ADDRESS KEY    so that `revoke` finds it once its section is gone, and its address goes to nobody else
    KEY                       revoked, so an old checkout must not bring it back
    ADDRESS                   likewise

Every node keeps the record, so that it outlives the one that served them. It lies next to the settings, where neither
the agent nor the helper can write, and only a purge removes it. Damage to one line spares the others.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final, NamedTuple

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.guests import check_guest_name
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import KnownGuest, Retired
from wesher.common.service.instance import Instance
from wesher.common.wording.text import Name

_HEADING: Final = "# The guests that this mesh has had, and the keys and addresses that no guest may have again."
"""Tells an empty record from a file that has lost its content."""


class GuestRecord(NamedTuple):
    """If entries may be missing, `problem` says why, and what to do."""

    retired: Retired = Retired()
    known: tuple[KnownGuest, ...] = ()
    problem: str = ""


def read_guest_record(instance: Instance) -> GuestRecord:
    """Return the entries that can be read."""
    path = instance.retired_guests_file
    try:
        lines = _read_lines(path)
    except OSError as error:
        return GuestRecord(problem=f"{path} cannot be read: {error.strerror}; fix that")

    keys, addresses, known = [], [], []
    is_intact = _HEADING in lines
    for line in lines:
        try:
            if line.startswith("guest "):
                known.append(_parse_guest(line))
            elif line.endswith("="):
                keys.append(parse_public_key(line))
            elif line != _HEADING:
                addresses.append(ip_address(line.partition("%")[0]))
        except ValueError:
            is_intact = False

    problem = "" if is_intact else f"the record of guests in {path} is damaged; replace it with another node's copy"
    return GuestRecord(Retired(keys=tuple(keys), addresses=tuple(addresses)), tuple(known), problem)


def _parse_guest(line: str) -> KnownGuest:
    _, name, address, key = line.split(" ")
    return KnownGuest(name=Name(check_guest_name(name)), public_key=parse_public_key(key), address=ip_address(address))


def add_retired(instance: Instance, more: Retired) -> None:
    """Record keys and addresses as revoked. The caller holds the guests' lock. Raises CommandError."""
    _extend(instance, [*map(encode_key, more.keys), *map(str, more.addresses)])


def add_known(instance: Instance, guests: Iterable[KnownGuest]) -> None:
    """Record guests of the mesh file. The caller holds the guests' lock. Raises CommandError or ValueError."""
    lines = [
        f"guest {check_guest_name(guest.name.raw)} {guest.address} {encode_key(guest.public_key)}" for guest in guests
    ]
    _extend(instance, lines)


def _extend(instance: Instance, more: Iterable[str]) -> None:
    """Add the lines that are new, without hiding any damage."""
    path = instance.retired_guests_file
    try:
        lines = _read_lines(path)
        if new := set(more).difference(lines):
            os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
            write_file(path, "\n".join([*lines, *sorted(new), ""]).encode("utf-8", "surrogateescape"))
    except OSError as error:
        raise CommandError(f"{path} cannot be written: {error.strerror}; fix that and try again") from None


def _read_lines(path: str) -> list[str]:
    return [*filter(None, read_text(path).splitlines())] if os.path.lexists(path) else [_HEADING]
