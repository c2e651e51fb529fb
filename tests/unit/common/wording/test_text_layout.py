"""Tables, folded lines, durations and sizes as text for people."""

from __future__ import annotations

import pytest

from wesher.common.wording.text import drop_columns, fold, format_duration, format_size, format_table


def test_a_table_is_aligned_and_has_no_trailing_blanks():
    """Each column is as wide as its widest cell."""
    assert list(format_table([("A", "B"), ("long", "x"), ("", "yy")])) == ["A     B", "long  x", "      yy"]


def test_one_long_cell_does_not_widen_a_thousand_rows():
    """Otherwise a name of some megabytes could cause gigabytes of blanks."""
    rows = [("long" * 1000, "x"), *[("a", "b")] * 1000]
    lines = list(format_table(rows))
    assert lines[0] == "long" * 1000 + "  x"
    assert {line: len(line) for line in lines[1:]} == {"a".ljust(64) + "  b": 67}


def test_the_least_useful_columns_are_dropped_first():
    """A narrow column can stay although a more useful one is too wide. The order of the columns does not change."""
    rows = [("A", "B", "C"), ("1", "22222", "333")]
    for width, kept in ((13, "ABC"), (12, "AB"), (7, "AC"), (5, "A")):
        assert drop_columns(rows, "ABC", width)[0] == [*kept]


def test_a_long_line_is_folded_between_its_parts():
    """Each line begins with two blanks, except the first. A part that is too long stays whole."""
    assert list(fold(["one", "two", "three"], None)) == ["one two three"]
    assert list(fold(["one", "two", "three"], 13)) == ["one two three"]
    assert list(fold(["one", "two", "three"], 12)) == ["one two", "  three"]
    assert list(fold(["one", "much-too-long", "two"], 6, ", ")) == ["one", "  much-too-long", "  two"]


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (0, "0s"),
        (59.9, "59s"),
        (119, "119s"),
        (120, "2m"),
        (7199, "119m"),
        (7200, "2h"),
        (172799, "47h"),
        (172800, "2d"),
    ],
)
def test_durations_are_short(seconds, shown):
    """Each unit begins at two, because 90 s are more exact than 1 m."""
    assert format_duration(seconds) == shown


@pytest.mark.parametrize(
    ("count", "shown"),
    [
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1.0 KiB"),
        (1536, "1.5 KiB"),
        (1 << 20, "1.0 MiB"),
        (1 << 30, "1.0 GiB"),
        (1 << 40, "1.0 TiB"),
        (1 << 60, "1048576.0 TiB"),
    ],
)
def test_sizes_are_short(count, shown):
    """The units are powers of 1024."""
    assert format_size(count) == shown
