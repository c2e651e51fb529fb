"""The value of --expires."""

from __future__ import annotations

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.host.deadlines import describe_deadline, parse_deadline

BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2027, 3, 23, 12, tzinfo=BERLIN).timestamp()  # the Tuesday before the clocks go forward


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("90m", "Tuesday, 2027-03-23 13:30:00 CET"),
        ("2w", "Tuesday, 2027-04-06 13:00:00 CEST"),
        ("3 days", "Friday, 2027-03-26 12:00:00 CET"),
        ("friday", "Friday, 2027-03-26 23:59:59 CET"),
        (" Fri  17:00", "Friday, 2027-03-26 17:00:00 CET"),
        ("friday 24:00", "Friday, 2027-03-26 23:59:59 CET"),
        ("tuesday 24:00", "Tuesday, 2027-03-23 23:59:59 CET"),
        ("2027-04-30T24:00:00Z", "Saturday, 2027-05-01 01:59:59 CEST"),
        ("monday 9:00", "Monday, 2027-03-29 09:00:00 CEST"),
        ("tuesday", "Tuesday, 2027-03-23 23:59:59 CET"),
        ("tuesday 9:00", "Tuesday, 2027-03-30 09:00:00 CEST"),
        ("today", "Tuesday, 2027-03-23 23:59:59 CET"),
        ("tomorrow 08:30", "Wednesday, 2027-03-24 08:30:00 CET"),
        ("2027-04-30", "Friday, 2027-04-30 23:59:59 CEST"),
        ("2027-04-30 17:00", "Friday, 2027-04-30 17:00:00 CEST"),
        ("2027-04-30T17:00:00Z", "Friday, 2027-04-30 19:00:00 CEST"),
        ("2027-04-30 17:00 UTC", "Friday, 2027-04-30 19:00:00 CEST"),
        ("2027-04-30T17:00-04:00", "Friday, 2027-04-30 23:00:00 CEST"),
    ],
)
def test_a_deadline_is_read_as_people_write_it(text: str, moment: str) -> None:
    assert describe_deadline(parse_deadline(text, NOW, BERLIN), BERLIN) == moment


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("7", "not a duration or a date"),
        ("1 month", "not a duration or a date"),
        ("04/05/2027", "not a duration or a date"),
        ("2027-04-30 17:00 EST", "not a duration or a date"),
        ("fryday", "not a valid day"),
        ("2027-02-30", "not a valid day"),
        ("friday 25:00", "not a valid day or time"),
        ("friday 24:01", "not a valid day or time"),
        ("0d", "not in the future"),
        ("today 11:00", "not in the future; it is now Tuesday, 2027-03-23 12:00:00 CET"),
        ("2026-04-30", "not in the future"),
        ("9999-12-31", "between the years"),
    ],
)
def test_a_mistake_is_named(text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_deadline(text, NOW, BERLIN)


@given(st.from_regex(r"\A[0-9]{4}-[01][0-9]-[0-3][0-9]( [0-2][0-9]:[0-9]{2}([+-][0-9]{2})?)?\Z") | st.text())
def test_any_text_is_a_time_in_the_future_or_an_error(text: str) -> None:
    try:
        deadline = parse_deadline(text, NOW)
    except ValueError:
        return
    assert deadline > NOW
