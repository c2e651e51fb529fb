"""This node's guests, as `wesher status`, `why` and `guest list` show them. The agent knows nothing about guests.

Every `wesher status` imports this module, so the rest is only imported on a node that has guests.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from wesher.common.config.options import GUESTS_FILE
from wesher.common.host.reader import delegated
from wesher.common.host.root_calls import RootCall
from wesher.common.output.messages import UserError


class ListedGuest(NamedTuple):
    """The fields of `wesher guest list --json`, and what the guest may reach in words."""

    name: str
    address: str
    reach: list[str]
    names: bool
    exit: bool
    expires: str | None
    expired: bool
    public_key: str
    endpoint: str | None
    last_handshake_s: int | None
    reach_text: str

    def to_json(self) -> dict[str, Any]:
        return {name: value for name, value in self._asdict().items() if name != "reach_text"}


class GuestList(NamedTuple):
    """`guests` is None if their file is missing, unreadable or damaged. `problem` says why they have no access."""

    guests: Sequence[ListedGuest] | None = None
    problem: str = ""


def read_guests_file() -> str:
    """Return the text of the guests' file, or "" if there is none or this isn't root."""
    with suppress(OSError), open(GUESTS_FILE, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""


@delegated(RootCall.LIST_GUESTS)
def read_guest_list() -> GuestList:
    """Like `list_guests`, for the present file, and with an error as the `problem`."""
    text = read_guests_file()
    if not text:
        return GuestList()
    try:
        return list_guests(text)
    except UserError as error:
        return GuestList(problem=str(error))


def list_guests(text: str) -> GuestList:
    """Return the guests in the file's `text`, with their tunnels. Raises UserError if it is damaged, or `wg` fails."""
    from wesher.admin.guests import link  # noqa: PLC0415
    from wesher.common.config.expiry import format_expiry, has_expired  # noqa: PLC0415
    from wesher.common.host import clock  # noqa: PLC0415
    from wesher.gateway.guests import describe_reach, read_guests  # noqa: PLC0415

    try:
        guests = read_guests(text)
    except ValueError as error:
        raise UserError(str(error)) from None

    tunnels = link.read_tunnels()
    listed_guests = []
    for guest in guests:
        tunnel = tunnels.get(guest.public_key)
        listed = ListedGuest(
            name=guest.name,
            address=str(guest.address),
            reach=[str(network) for network in guest.reach],
            names=bool(guest.names),
            exit=guest.has_exit,
            expires=None if guest.expires_at is None else format_expiry(guest.expires_at),
            expired=has_expired(guest.expires_at, clock.wall()),
            public_key=guest.public_key,
            endpoint=tunnel.endpoint if tunnel else None,
            last_handshake_s=tunnel.last_handshake_s if tunnel else None,
            reach_text=describe_reach(guest, clock.wall()),
        )
        listed_guests.append(listed)

    is_link_missing = bool(guests) and not link.is_up()
    return GuestList(listed_guests, link.describe_link_down() if is_link_missing else "")


def list_guest_names() -> list[str]:
    """Return the guests' names without running any program, or none if their file can't be read."""
    from wesher.gateway.guests import read_guests  # noqa: PLC0415

    with suppress(ValueError):
        return [guest.name for guest in read_guests(read_guests_file())]
    return []
