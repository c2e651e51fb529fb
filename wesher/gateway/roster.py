"""The *roster*: what the record of connections has to know about this host's guests.

The recorder may not read the guests' file, which has a private key. So `wesher gateway` writes their names and
addresses to a file that everyone can read.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Final

from privhelper.bounds import Network
from wesher.common.config.options import parse_interface
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.parsing.bounded_json import parse_json, to_json
from wesher.common.parsing.fields import Address, MemberName, Subnet
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name
from wesher.gateway import state
from wesher.gateway.guests import Guest
from wesher.gateway.rules import Forwarding

ROSTER_FILE: Final = f"{GATEWAY_DIR}/roster"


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


def write_roster(plan: Forwarding) -> None:
    """Write the file, or remove it if there are no guests. The caller holds the lock. Raises UserError."""
    if not plan.guests:
        state.remove(ROSTER_FILE)
        return

    added_by_hand = [guest for guest in plan.guests if not guest.is_from_file]
    reach = dict.fromkeys(net for guest in added_by_hand for net in guest.reach)
    roster = Roster(
        guests=tuple((Name(guest.name), guest.address) for guest in plan.guests),
        mesh=plan.guests_mesh or None,
        name_server=plan.guests_address,
        lans=tuple(filter(_is_lan, reach)),
        added_by_hand=tuple(guest.address for guest in added_by_hand),
        confined=tuple(guest.address for guest in plan.guests if _is_confined(guest)),
        public_addresses=tuple(dict.fromkeys(entry.address for entry in plan.exit_filter.entries)),
    )
    state.write(ROSTER_FILE, json.dumps(to_json(roster)))


def _is_lan(net: Network) -> bool:
    return net.prefixlen > 0 and is_private(net[0]) and is_private(net[-1])


def _is_confined(guest: Guest) -> bool:
    return not guest.has_exit and (guest.is_from_file or all(map(_is_lan, guest.reach)))


def read_roster() -> Roster:
    """Return the roster, which is empty without guests. Raises OSError, and ValueError if the file is damaged."""
    return _parse(state.read(ROSTER_FILE) or "{}")


@lru_cache(maxsize=1)  # the recorder keeps reading the file, which may list a thousand guests
def _parse(text: str) -> Roster:
    return parse_json(text.encode(), Roster)
