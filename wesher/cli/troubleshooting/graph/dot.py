"""The graph in Graphviz's DOT language. Names only appear in labels, because they may contain anything.

Working links are thin and pale, and missing ones are thick. An arrow means that only the node at its tail sees the
other, and a dashed line that the node at its head hasn't reported.

Two nodes that don't see each other are only joined if they are in the same partition. Between the halves of a split
mesh there are too many missing links to draw, and empty space shows them better.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from wesher.admin.control.command_answers import GraphReport
from wesher.cli.troubleshooting.graph.model import Graph, Pair
from wesher.common.config.timing import MAX_HANDSHAKE_AGE_S
from wesher.common.wording.text import format_duration, shorten

_MAX_LABEL_CHARS: Final = 64

RED, ORANGE, GREEN, GREY = "#cf222e", "#e8710a", "#9bd3a8", "#c4c4c4"
_COLOURS: Final = {
    RED: "at least one of the two does not see the other",
    ORANGE: "no handshake yet",
    GREEN: f"handshake within {format_duration(MAX_HANDSHAKE_AGE_S)}",
    GREY: "older handshake, or unknown",
}


def format_graph_as_dot(answer: GraphReport) -> Iterator[str]:
    graph = Graph(answer)
    reporting = set(graph.reporting_names)
    yield "digraph wesher {"
    yield "  // arrow: only one sees the other; dashed line or box: has not answered"
    for colour, meaning in _COLOURS.items():
        yield f"  // {colour}: {meaning}"
    yield "  layout=circo; node [shape=box];"
    for number, name in enumerate(graph.names):
        style = "" if name in reporting else ", style=dashed"
        yield f"  n{number} [label={quote_dot(shorten(str(name), _MAX_LABEL_CHARS))}{style}];"
    yield from sorted(_format_edges(graph), key=lambda edge: "penwidth=3" in edge)  # missing links are on top
    yield "}"


def quote_dot(text: str) -> str:
    """Return `text` as a DOT string, with quotes, backslashes and ampersands escaped."""
    return '"' + text.replace("&", "&amp;").replace("\\", "\\\\").replace('"', '\\"') + '"'


def _format_edges(graph: Graph) -> Iterator[str]:
    """Yield an edge for each pair in the same partition, provided that both have reported or one sees the other."""
    column = {name: number for number, name in enumerate(graph.names)}
    group = {name: number for number, names in enumerate(graph.find_partitions()) for name in names}
    for pair in graph.pairs():
        is_known = pair.other_sees is not None
        if group[pair.one] != group[pair.other] or not (pair.one_sees or is_known):
            continue
        has_arrow = is_known and pair.one_sees != pair.other_sees
        start, end = (pair.other, pair.one) if has_arrow and pair.other_sees else (pair.one, pair.other)
        colour = RED if has_arrow or not pair.one_sees else _choose_handshake_colour(pair)
        look = (
            f"dir={'forward' if has_arrow else 'none'}, style={'solid' if is_known else 'dashed'}, "
            f'color="{colour}", penwidth={3 if colour in (RED, ORANGE) else 1}'
        )
        yield f"  n{column[start]} -> n{column[end]} [{look}, label={quote_dot(_format_handshake_age(pair))}];"


def _choose_handshake_colour(pair: Pair) -> str:
    return ORANGE if pair.has_no_handshake else GREEN if pair.has_recent_handshake else GREY


def _format_handshake_age(pair: Pair) -> str:
    if not pair.has_handshake_report:
        return "unknown"
    return "none" if pair.handshake_age_s is None else format_duration(pair.handshake_age_s)
