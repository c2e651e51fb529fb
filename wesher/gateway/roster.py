"""The *roster*: what the record of connections has to know about this host's guests.

The recorder may not read the guests' file, which has a private key. So `wesher gateway` writes their names and
addresses to a file that everyone can read.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Final

from wesher.common.config.options import parse_interface
from wesher.common.host.files import open_regular_file
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.parsing.fields import Address, MemberName, Subnet

ROSTER_FILE: Final = f"{GATEWAY_DIR}/roster"

_MAX_FILE_BYTES: Final = 1 << 24


@dataclass(frozen=True, slots=True)
class Roster:
    """The `guests` by name and address, which belong to the mesh on the interface `mesh`, or else to every mesh.

    lans               the private networks that root has opened to the guests that were `added_by_hand`
    confined           the guests that reach nothing but private networks
    public_addresses   those of the other nodes, at which the exit applies their rules
    """

    guests: tuple[tuple[MemberName, Address], ...] = ()
    mesh: Annotated[str, parse_interface] | None = None
    name_server: Address | None = None
    lans: tuple[Subnet, ...] = ()
    added_by_hand: tuple[Address, ...] = ()
    confined: tuple[Address, ...] = ()
    public_addresses: tuple[Address, ...] = ()


def read_roster() -> Roster:
    """Return the roster, which is empty without guests. Raises OSError, and ValueError if the file is damaged."""
    try:
        with open(ROSTER_FILE, "rb", opener=open_regular_file) as file:  # the watcher may have planted a link
            return _parse(file.read(_MAX_FILE_BYTES) or b"{}")
    except FileNotFoundError:
        return Roster()


@lru_cache(maxsize=1)  # the recorder keeps reading the file, which may list a thousand guests
def _parse(content: bytes) -> Roster:
    return parse_json(content, Roster)
