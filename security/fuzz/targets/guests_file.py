"""Read the guests' wg-quick file, which an administrator may have edited, and add and remove a guest. Promises:

- Only ValueError is raised.
- Adding or removing a guest leaves the others as they are.
"""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from wesher.gateway.guests import Guest, add_guest, read_claim, read_guests, read_link, read_port, remove_peers

GUEST: Final = Guest("tablet", "A" * 43 + "=", IPv4Address("172.31.87.3"), (IPv4Network("10.0.0.0/8"),))


def check(data: bytes) -> None:
    text = data.decode(errors="surrogateescape")
    for read in (read_link, read_claim, read_port):
        with suppress(ValueError):
            read(text)
    try:
        guests = read_guests(text)
    except ValueError:
        return

    extended = add_guest(text, GUEST)
    assert read_guests(extended) == [*guests, GUEST]
    others = [guest for guest in guests if guest.public_key != GUEST.public_key]
    assert read_guests(remove_peers(extended, [GUEST.public_key])) == others
