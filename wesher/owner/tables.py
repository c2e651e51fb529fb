"""Lay out a table as lines of text. rich's tables would take many seconds for a large mesh."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import zip_longest
from typing import Final

from rich.cells import cell_len

from wesher.common.output.screen import paint
from wesher.common.wording.text import Span

_GAP_WIDTH: Final = 2


def format_table(rows: Sequence[Sequence[Span]], max_width: int | None) -> Iterator[str]:
    """Yield the lines of a table that is at most `max_width` columns wide, or has no limit if that is None.

    A long cell wraps within its column, so it is never cut short. Nor can a node's text spill over to the start of a
    line, where it could pass for another node's row.
    """
    columns = zip_longest(*rows, fillvalue=Span(""))
    widths = [max(cell_len(cell.text) for cell in column) for column in columns]

    # Going from the narrowest column to the widest, each gets at most an equal share of the room that is left.
    if max_width is not None:
        room = max_width - _GAP_WIDTH * (len(widths) - 1)
        narrowest_first = sorted(range(len(widths)), key=widths.__getitem__)
        for position, column in enumerate(narrowest_first):
            columns_left = len(widths) - position
            share = max(room // columns_left, 2)  # at least 2, because a single character can be that wide
            widths[column] = min(widths[column], share)
            room -= widths[column]

    fold = cache(_fold)  # many nodes have the same rules, with long lists of names
    for row in rows:
        folded_cells = [fold(cell.text, width) for cell, width in zip(row, widths, strict=False)]
        for texts in zip_longest(*folded_cells, fillvalue=""):  # one line of the row, with a piece of each cell
            line = ""
            padding = 0
            for text, cell, width in zip(texts, row, widths, strict=False):
                line += " " * padding + (paint(text, cell.colour) if text else "")
                padding = width - cell_len(text) + _GAP_WIDTH
            yield line.rstrip()


def _fold(text: str, width: int) -> list[str]:
    """Break `text` into lines of at most `width` columns, between words where that is possible."""
    if cell_len(text) <= width:
        return [text]

    # textwrap counts characters, and some take two columns.
    character_width = max(1, *map(cell_len, set(text)))
    return textwrap.wrap(text, width // character_width, break_on_hyphens=False)
