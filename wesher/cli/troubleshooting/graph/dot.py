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
    """Yield the lines of `wesher graph --format dot`."""
    graph = Graph(answer)
    reporting = set(graph.reporting_names)
    yield "digraph wesher {"
    yield "  // arrow: only one sees the other; dashed line or box: has not answered"
    for colour, meaning in _COLOURS.items():
        yield f"  // {colour}: {meaning}"
    yield "  layout=circo; node [shape=box];"

    for number, name in enumerate(graph.names):
        style = "" if name in reporting else ", style=dashed"
        label = quote_dot(shorten(str(name), _MAX_LABEL_CHARS))
        yield f"  n{number} [label={label}{style}];"

    # The thick edges come last, so that they are drawn on top.
    for pair in sorted(_list_drawn_pairs(graph), key=_is_drawn_thick):
        yield _format_edge(graph, pair)
    yield "}"


def quote_dot(text: str) -> str:
    """Return `text` as a DOT string, with quotes, backslashes and ampersands escaped."""
    return '"' + text.replace("&", "&amp;").replace("\\", "\\\\").replace('"', '\\"') + '"'


def _list_drawn_pairs(graph: Graph) -> Iterator[Pair]:
    """Yield each pair in the same partition, provided that both have reported or one sees the other."""
    partition_by_name = {}
    for number, names in enumerate(graph.find_partitions()):
        for name in names:
            partition_by_name[name] = number

    for pair in graph.pairs():
        if partition_by_name[pair.first] != partition_by_name[pair.second]:
            continue
        if pair.first_sees_second or pair.second_sees_first is not None:
            yield pair


def _is_drawn_thick(pair: Pair) -> bool:
    """Return whether the pair's link is missing: one doesn't see the other, or they have had no handshake."""
    return _choose_colour(pair) in (RED, ORANGE)


def _format_edge(graph: Graph, pair: Pair) -> str:
    """Return a pair's edge, drawn as the top of this module describes."""
    have_both_reported = pair.second_sees_first is not None
    is_one_way = have_both_reported and pair.first_sees_second != pair.second_sees_first

    tail = graph.column_by_name[pair.first]
    head = graph.column_by_name[pair.second]
    if is_one_way and pair.second_sees_first:
        tail, head = head, tail

    colour = _choose_colour(pair)
    direction = "forward" if is_one_way else "none"
    style = "solid" if have_both_reported else "dashed"
    width = 3 if _is_drawn_thick(pair) else 1
    label = quote_dot(_format_handshake_age(pair))
    return f'  n{tail} -> n{head} [dir={direction}, style={style}, color="{colour}", penwidth={width}, label={label}];'


def _choose_colour(pair: Pair) -> str:
    if not pair.first_sees_second or pair.second_sees_first is False:
        return RED
    if pair.has_no_handshake:
        return ORANGE
    if pair.has_recent_handshake:
        return GREEN
    return GREY


def _format_handshake_age(pair: Pair) -> str:
    if not pair.has_handshake_report:
        return "unknown"
    return "none" if pair.handshake_age_s is None else format_duration(pair.handshake_age_s)
