"""The graph as text: every difference from a full mesh, followed by a matrix if it fits on a screen.

Each row of the matrix is one node's report of whom it sees in gossip, and of its WireGuard handshakes. The symbols for
working links are small, so that a broken one stands out. Nodes with the same difference share a line, so a mesh that
has split in two takes one line instead of one per pair.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from wesher.admin.control.command_answers import GraphReport
from wesher.cli.troubleshooting.graph.model import ALIVE, SUSPECT, Graph, Pair
from wesher.common.config.timing import MAX_HANDSHAKE_AGE_S
from wesher.common.wording.text import (
    Colour,
    Line,
    Name,
    Span,
    abbreviate_list,
    colour_lines,
    fold,
    format_duration,
    shorten,
    wrap,
)

MAX_MATRIX_MEMBERS: Final = 30
"""As many columns as fit next to the names."""

_MAX_NAME_CHARS: Final = 40
"""With MAX_MATRIX_MEMBERS columns, this makes a row of the matrix 74 characters wide."""

_MAX_DIFFERENCES: Final = 100

_MAX_OLD_HANDSHAKES: Final = 8
"""If more than this many handshakes are old, or more than a tenth, the mesh is simply idle. Otherwise each is
listed."""

_RECENT_HANDSHAKE_LIMIT: Final = format_duration(MAX_HANDSHAKE_AGE_S)

_SYMBOL_MEANINGS: Final[Mapping[str, str]] = {
    "\\": "itself",
    ".": f"sees it, handshake within {_RECENT_HANDSHAKE_LIMIT}",
    ":": "sees it, older handshake",
    "+": "sees it, handshake unknown",
    "!": "sees it, no handshake yet",
    "?": "suspects it",
    "x": "considers it failed",
    "l": "knows that it left",
    "-": "does not know it",
}
_SYMBOL_BY_STATE: Final = {SUSPECT: "?", "failed": "x", "left": "l", None: "-"}
_SYMBOL_COLOURS: Final = {"?": Colour.DOUBTFUL, **dict.fromkeys("!xl-", Colour.WRONG)}


class _Difference(NamedTuple):
    """A way in which two nodes can differ from a working link. If `is_mutual`, their order doesn't matter."""

    text: str
    is_mutual: bool
    colour: Colour


_UNSEEN: Final = _Difference("do not see each other", True, Colour.WRONG)
_ONE_WAY: Final = _Difference("sees the other, but is not seen by it", False, Colour.WRONG)
_NO_HANDSHAKE: Final = _Difference("no handshake yet", True, Colour.WRONG)
_UNCONFIRMED: Final = _Difference("does not see the other, which has not answered", False, Colour.WRONG)
_SUSPECTS: Final = _Difference("suspects the other", False, Colour.DOUBTFUL)
_OLD_HANDSHAKE: Final = _Difference(f"no handshake for more than {_RECENT_HANDSHAKE_LIMIT}", True, Colour.DOUBTFUL)
_DIFFERENCES: Final = (_UNSEEN, _ONE_WAY, _NO_HANDSHAKE, _UNCONFIRMED, _SUSPECTS, _OLD_HANDSHAKE)
"""All kinds, in the order of the output."""


def format_graph_as_text(answer: GraphReport, max_width: int | None = None) -> Iterator[Line]:
    """Yield the lines of `wesher graph`. `max_width` is the terminal's width, or None if there is no terminal."""
    graph = Graph(answer)
    if len(graph.names) < 2:
        yield "this node knows no other nodes"
        return
    pairs = list(graph.pairs())
    old = [pair for pair in pairs if pair.handshake_age_s is not None and not pair.has_recent_handshake]
    is_idle = len(old) > min(_MAX_OLD_HANDSHAKES, sum(pair.handshake_age_s is not None for pair in pairs) // 10)
    unseen = graph.views.keys() - {pair.other for pair in pairs if pair.one_sees} - {*graph.reporting_names}
    differences = [
        *_describe_unanswered_nodes(graph, unseen),
        *_describe_differences(graph, [pair for pair in pairs if pair.other not in unseen], [] if is_idle else old),
    ]
    for text, colour in differences[:_MAX_DIFFERENCES]:
        yield from colour_lines(wrap(text, max_width), colour)
    if len(differences) > _MAX_DIFFERENCES:
        yield f"and {len(differences) - _MAX_DIFFERENCES} more lines; --json shows them all"
    mutual = sum(pair.one_sees and pair.other_sees is True for pair in pairs)
    known = sum(pair.other_sees is not None for pair in pairs)
    yield (f"{len(graph.names)} nodes, {len(graph.reporting_names)} answered; {mutual} of {known} pairs see each other")
    if len(graph.names) <= MAX_MATRIX_MEMBERS:
        yield from _draw_matrix(graph, pairs, max_width)
    for text in _describe_caveats(answer, graph, len(old) if is_idle else 0):
        yield from wrap(text, max_width)


def _draw_matrix(graph: Graph, pairs: Iterable[Pair], max_width: int | None) -> Iterator[Line]:
    pair_by_names = {frozenset((pair.one, pair.other)): pair for pair in pairs}
    reporting = set(graph.reporting_names)

    def choose_symbol(one: Name, other: Name, column: int) -> str:
        if one == other:
            return "\\"
        state, pair = graph.get_reported_state(one, column), pair_by_names[frozenset((one, other))]
        if state != ALIVE:
            return _SYMBOL_BY_STATE.get(state, "-")
        if not pair.has_handshake_report:
            return "+"
        return "!" if pair.handshake_age_s is None else "." if pair.has_recent_handshake else ":"

    size = len(graph.names)
    digits = len(str(size))
    labels = [f"{n:>{digits}}  {shorten(str(name), _MAX_NAME_CHARS)}" for n, name in enumerate(graph.names, 1)]
    margin = max(map(len, labels)) + 2
    gap = " " if max_width is None or margin + 2 * size <= max_width + 1 else ""
    for digit in range(digits):
        yield " " * margin + gap.join(f"{number:>{digits}}"[digit] for number in range(1, size + 1))
    used = set()
    for label, one in zip(labels, graph.names, strict=True):
        if one not in reporting:
            yield label
            continue
        symbols = [choose_symbol(one, other, column) for column, other in enumerate(graph.names)]
        used |= {*symbols}
        cells = [Span(gap + symbol, _SYMBOL_COLOURS.get(symbol)) for symbol in symbols]
        yield [Span(label.ljust(margin - len(gap))), *cells]
    legend = [f"{symbol} {meaning}" for symbol, meaning in _SYMBOL_MEANINGS.items() if symbol in used]
    yield from fold(["each row shows how one node sees the others:", *legend], max_width, "   ")


def _describe_unanswered_nodes(graph: Graph, unseen: Collection[Name]) -> Iterator[tuple[str, Colour]]:
    """Yield one line per reason why nodes didn't answer. `unseen` are those that no other node sees."""
    silent: dict[tuple[str, str], list[Name]] = {}
    for name, view in graph.views.items():
        if view.sees is None:
            what = "has not answered, and no node sees it" if name in unseen else "has not answered"
            silent.setdefault((what, str(view.failure)), []).append(name)
    for (what, failure), names in silent.items():
        yield f"{what}: {abbreviate_list(names)} ({failure})", Colour.WRONG


def _describe_differences(graph: Graph, pairs: Iterable[Pair], old: Iterable[Pair]) -> Iterator[tuple[str, Colour]]:
    """Yield a line for each difference from a full mesh. `old` are the pairs whose handshake is too old."""
    found: dict[_Difference, dict[Name, set[Name]]] = {kind: {} for kind in _DIFFERENCES}

    def add_difference(kind: _Difference, one: Name, other: Name) -> None:
        found[kind].setdefault(one, set()).add(other)
        if kind.is_mutual:
            found[kind].setdefault(other, set()).add(one)

    for pair in pairs:
        if pair.one_sees != pair.other_sees:
            if pair.other_sees is not None:
                add_difference(_ONE_WAY, *((pair.one, pair.other) if pair.one_sees else (pair.other, pair.one)))
            elif not pair.one_sees:
                add_difference(_UNCONFIRMED, pair.one, pair.other)
        elif not pair.one_sees:
            add_difference(_UNSEEN, pair.one, pair.other)
        if pair.has_no_handshake:
            add_difference(_NO_HANDSHAKE, pair.one, pair.other)
    for pair in old:
        add_difference(_OLD_HANDSHAKE, pair.one, pair.other)
    for name in graph.reporting_names:
        for column, other in enumerate(graph.names):
            if graph.get_reported_state(name, column) == SUSPECT:
                add_difference(_SUSPECTS, name, other)
    for kind, others_by_name in found.items():
        for ones, others in _group_by_same_others(others_by_name, is_mutual=kind.is_mutual):
            left, right = (abbreviate_list(names) for names in (ones, others))
            yield f"{kind.text}: {left} {'<->' if kind.is_mutual else '->'} {right}", kind.colour


def _group_by_same_others(
    others_by_name: Mapping[Name, set[Name]], *, is_mutual: bool
) -> Iterator[tuple[Sequence[Name], Sequence[Name]]]:
    """Group the nodes that map to the same set, and yield each group with that set, largest first. In a mutual
    relation, a group is skipped if earlier ones have covered all its pairs."""
    groups: dict[frozenset[Name], list[Name]] = {}
    for name, others in sorted(others_by_name.items()):
        groups.setdefault(frozenset(others), []).append(name)
    named: set[tuple[Name, Name]] = set()
    for them, ones in sorted(groups.items(), key=lambda group: (-len(group[0]) * len(group[1]), len(group[1]))):
        if not (is_mutual and all((other, one) in named for one in ones for other in them)):
            named |= {(one, other) for one in ones for other in them}
            yield ones, sorted(them)


def _describe_caveats(answer: GraphReport, graph: Graph, old_count: int) -> Iterator[str]:
    """Yield a line for each reason why the graph may be incomplete or misleading."""
    if old_count:
        yield (
            f"last handshake more than {_RECENT_HANDSHAKE_LIMIT} ago: {old_count} pairs; their tunnels are idle or "
            "broken"
        )
    non_reporting = [name for name in graph.reporting_names if graph.views[name].handshakes is None]
    if non_reporting:
        yield f"do not report handshakes (Go nodes): {abbreviate_list(non_reporting)}"
    if answer.not_asked:
        yield f"not asked: {answer.not_asked} nodes; in a large mesh, each run asks a different sample"
    if answer.names_left_out:
        yield f"left out: {answer.names_left_out} names that only other nodes know"
