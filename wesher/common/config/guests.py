"""The guests of the mesh file, as the nodes that admit them know them: by a name for the rules, and an address.

A guest with two hubs has an address behind each, and is listed once for each of them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cache
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.warden.options import AccessRule

MAX_GUESTS: Final = 1000
"""A guest with two hubs counts twice. With the longest names, the setting then takes 49 kB. Linux passes at most 128 kB
in one variable."""

GUESTS_INTERFACE: Final = "wesher-guests"

DOMAIN: Final = "mesh"
"""Guests with names know each node as NAME.mesh."""

GUEST_MTU_BYTES: Final = 1280
"""Small enough to get through any mobile network, even with WireGuard's headers added."""

GUEST_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,31}")


class GuestAddress(NamedTuple):
    name: str
    address: IPv4Address

    def __str__(self) -> str:
        return f"{self.name}={self.address}"


def parse_guests(text: str) -> tuple[GuestAddress, ...]:
    """Parse the setting `anna-mac=172.27.80.214,bob-phone=172.27.81.9`, which may be empty. Raises ValueError for a
    malformed entry, a duplicate address, or more than MAX_GUESTS."""
    if not text:
        return ()
    guests = tuple(_parse_guest(part.strip()) for part in text.split(","))
    if len(guests) > MAX_GUESTS:
        raise ValueError(f"{len(guests)} guests are too many; list at most {MAX_GUESTS}")

    addresses = {guest.address for guest in guests}
    if len(addresses) < len(guests):
        raise ValueError("two guests have the same address; list each address only once")
    return guests


def _parse_guest(text: str) -> GuestAddress:
    name, _, address = text.partition("=")
    try:
        if GUEST_NAME.fullmatch(name):
            return GuestAddress(name, IPv4Address(address))
    except ValueError:
        pass
    raise ValueError(f"'{text}' is not a valid guest; use NAME=ADDRESS in lower case, as in anna-mac=172.27.80.214")


def leave_out_guests(rules: Iterable[AccessRule], guests: Iterable[GuestAddress]) -> tuple[AccessRule, ...]:
    """Return the rules as they apply to nodes, which gain nothing by taking a guest's name. A rule that only names
    guests keeps its place, and names nobody."""
    guest_names = {guest.name for guest in guests}

    @cache  # many rules may share a long pattern
    def keep_nodes(pattern: str) -> str:
        return "+".join(name for name in pattern.split("+") if name not in guest_names)

    return tuple(rule._replace(pattern=keep_nodes(rule.pattern)) for rule in rules)


def select_guest_nets(subnets: Iterable[Network], guests: Sequence[GuestAddress]) -> list[Network]:
    """Return the subnets that contain the address of a guest."""
    return [subnet for subnet in subnets if any(guest.address in subnet for guest in guests)]
