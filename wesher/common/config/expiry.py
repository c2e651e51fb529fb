"""The time at which a guest's access ends, in seconds since 1970. None means that it never does."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

_EXAMPLE: Final = "2027-01-11T17:00:00Z"

_EARLIEST: Final = datetime(2000, 1, 1, tzinfo=UTC)
_LATEST: Final = datetime(2200, 1, 1, tzinfo=UTC)
"""nftables counts nanoseconds in 64 bits, so a much later time would wrap around."""


def check_expiry(expires_at: int) -> int:
    """Return the argument, which may come from JSON. Raises ValueError unless nftables can compare it with the time."""
    if not isinstance(expires_at, int) or not _EARLIEST.timestamp() <= expires_at < _LATEST.timestamp():
        raise ValueError(f"an expiry must be between the years {_EARLIEST.year} and {_LATEST.year}")
    return expires_at


def from_datetime(moment: object) -> int:
    """Convert a value from TOML. Raises ValueError unless it has a time zone, since each host would assume its own."""
    if not isinstance(moment, datetime) or moment.tzinfo is None:
        raise ValueError(f"expires must be a date with a time and its zone, and without quotes, as in {_EXAMPLE}")
    return check_expiry(int(moment.timestamp()))


def from_text(text: str) -> int:
    """Parse the result of `format_expiry`. Raises ValueError unless it is a time with a zone, and in range."""
    return from_datetime(datetime.fromisoformat(text))


def to_datetime(expires_at: int) -> datetime:
    return datetime.fromtimestamp(expires_at, UTC)


def format_expiry(expires_at: int) -> str:
    """Return the time as the mesh file has it."""
    return f"{to_datetime(expires_at):%Y-%m-%dT%H:%M:%SZ}"


def describe_term(expires_at: int | None) -> str:
    """Return how long access lasts, such as "until 2027-01-11T17:00:00Z"."""
    return "indefinitely" if expires_at is None else f"until {format_expiry(expires_at)}"


def has_expired(expires_at: int | None, now: float) -> bool:
    return expires_at is not None and now >= expires_at


def choose_earlier(first: int | None, second: int | None) -> int | None:
    """Return the expiry that ends access first."""
    if first is None:
        return second
    if second is None:
        return first
    return min(first, second)


def is_extended(old: int | None, new: int | None) -> bool:
    """Return whether access lasts longer with the `new` expiry."""
    return choose_earlier(old, new) != new
