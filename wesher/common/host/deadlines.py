"""The values of --expires and --since, as people write them: a duration, a day, or a day and a time."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final

from wesher.common.config.expiry import check_expiry

_DURATION: Final = re.compile(r"(?P<number>[0-9]{1,9}) ?(?P<unit>[smhdw]|(?:second|minute|hour|day|week)s?)")
_SECONDS_BY_UNIT: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}

_DAY_AND_TIME: Final = re.compile(
    r"(?P<day>[0-9]{4}-[0-9]{2}-[0-9]{2}|[a-z]+)"
    r"(?:[ t](?P<time>[0-9]{1,2}:[0-9]{2}(?::[0-9]{2})?) ?(?P<zone>z|utc|[+-][0-9]{2}(?::?[0-9]{2})?)?)?"
)
_WEEKDAYS: Final = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_END_OF_DAY: Final = time(23, 59, 59)

_FORMS: Final = "use a duration such as 12h, 7d or 2w, a day such as friday or 2027-01-15, or '2027-01-15 17:00'"


def parse_deadline(text: str, now: float, zone: tzinfo | None = None) -> int:
    """Return the time that `text` stands for, in seconds since 1970. Raises ValueError unless it is in the future.

    A day without a time, or with 24:00, lasts until its end. A weekday is the next one, which may be today. A time
    without an offset is in the `zone`, which defaults to this computer's.
    """
    words = " ".join(text.lower().split())
    if duration := _DURATION.fullmatch(words):
        deadline = int(now) + int(duration["number"]) * _SECONDS_BY_UNIT[duration["unit"][0]]
    elif match := _DAY_AND_TIME.fullmatch(words):
        try:
            deadline = _find_moment(match, now, zone)
        except (ValueError, OverflowError):
            raise ValueError(f"{text!r} is not a valid day or time; {_FORMS}") from None
    else:
        raise ValueError(f"{text!r} is not a duration or a date; {_FORMS}")

    if deadline <= now:
        raise ValueError(f"{text!r} is not in the future; it is now {describe_deadline(int(now), zone)}")
    return check_expiry(deadline)


def _find_moment(match: re.Match[str], now: float, zone: tzinfo | None) -> int:
    """Return the seconds since 1970 for a match of _DAY_AND_TIME. Raises ValueError if there is no such day or time."""
    clock_time = _END_OF_DAY
    if match["time"]:
        hours, _, rest = match["time"].partition(":")
        offset = "Z" if match["zone"] in ("z", "utc") else match["zone"] or ""
        digits = f"{hours:0>2}:{rest}"
        if digits in ("24:00", "24:00:00"):  # Python 3.14 would take that for the start of the day
            digits = _END_OF_DAY.isoformat()
        clock_time = time.fromisoformat(digits + offset)
    zone = clock_time.tzinfo or zone

    today = datetime.fromtimestamp(now, zone).date()
    week = [today + timedelta(days=number) for number in range(8)]
    days_by_word = {"today": week[:1], "tomorrow": week[1:2]}
    for day in week:
        name = _WEEKDAYS[day.weekday()]
        days_by_word.setdefault(name, []).append(day)
        days_by_word.setdefault(name[:3], []).append(day)

    # Today's weekday stands for two days, and means the later one only once today's time has passed.
    days = days_by_word.get(match["day"]) or [date.fromisoformat(match["day"])]
    moments = [int(datetime.combine(day, clock_time, zone).timestamp()) for day in days]
    return moments[0] if moments[0] > now else moments[-1]


def describe_deadline(deadline: int, zone: tzinfo | None = None) -> str:
    """Return words such as `Friday, 2027-01-08 17:00:00 CET`, in the `zone` or else in this computer's."""
    moment = datetime.fromtimestamp(deadline, UTC).astimezone(zone)
    return f"{_WEEKDAYS[moment.weekday()].title()}, {moment:%Y-%m-%d %H:%M:%S %Z}"


def parse_start(text: str, now: float, zone: tzinfo | None = None) -> int:
    """Return the time that a value of --since stands for, in seconds since 1970: so long ago, or that day or moment in
    the `zone`. Raises ValueError unless it is in the past."""
    words = " ".join(text.split())
    if duration := _DURATION.fullmatch(words.lower()):
        return max(0, int(now) - int(duration["number"]) * _SECONDS_BY_UNIT[duration["unit"][0]])

    try:
        moment = datetime.fromisoformat(words.upper())
        start = int(moment.replace(tzinfo=moment.tzinfo or zone).timestamp())
    except (ValueError, OverflowError):
        forms = "use a duration such as 12h, 7d or 2w, a day such as 2027-01-15, or '2027-01-15 17:00'"
        raise ValueError(f"{text!r} is not a duration or a date; {forms}") from None
    if start > now:
        raise ValueError(f"{text!r} is in the future; it is now {describe_deadline(int(now), zone)}")
    return max(0, start)
