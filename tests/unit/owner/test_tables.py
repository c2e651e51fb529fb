from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from wesher.common.wording.text import Colour, Span
from wesher.owner.tables import format_table

_TEXTS = st.text("ab-,ö界 ", max_size=60)


def test_only_the_widest_column_folds() -> None:
    rows = [[Span("NODE"), Span("ADMITS"), Span("PORTS")], [Span("db1"), Span("anna-mac, bob-mac, web1"), Span("5432")]]
    assert list(format_table(rows, None)) == [
        "NODE  ADMITS                   PORTS",
        "db1   anna-mac, bob-mac, web1  5432",
    ]
    assert list(format_table(rows, 31)) == [
        "NODE  ADMITS              PORTS",
        "db1   anna-mac, bob-mac,  5432",
        "      web1",
    ]


def test_a_colour_takes_no_room() -> None:
    rows = [[Span("down", Colour.WRONG), Span("x")], [Span("running"), Span("y")]]
    assert list(format_table(rows, 10)) == ["\x1b[31mdown\x1b[0m     x", "running  y"]


@given(_TEXTS, _TEXTS, st.integers(12, 80))
def test_no_line_overflows_and_no_cell_loses_a_character_or_starts_a_line(first: str, second: str, width: int) -> None:
    head, *rest = lines = list(format_table([[Span("#"), Span(first), Span(second)]], width))
    assert max(map(cell_len, lines)) <= width
    assert sorted("".join(lines).replace(" ", "")) == sorted(f"#{first}{second}".replace(" ", ""))
    assert head.startswith("#")
    assert not any(line[:3].strip() for line in rest)
