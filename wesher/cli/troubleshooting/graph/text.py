"""The graph as text: every difference from a full mesh, followed by a matrix if it fits on a screen.

Each row of the matrix is one node's report of whom it sees in gossip, and of its WireGuard handshakes. The symbols for
working links are small, so that a broken one stands out. Nodes with the same difference share a line, so a mesh that
has split in two takes one line instead of one per pair.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import product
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


_UNSEEN: Final = _Difference("do not see each other", is_mutual=True, colour=Colour.WRONG)
_ONE_WAY: Final = _Difference("sees the other, but is not seen by it", is_mutual=False, colour=Colour.WRONG)
_NO_HANDSHAKE: Final = _Difference("no handshake yet", is_mutual=True, colour=Colour.WRONG)
_UNCONFIRMED: Final = _Difference(
    "does not see the other, which has not answered", is_mutual=False, colour=Colour.WRONG
)
_SUSPECTS: Final = _Difference("suspects the other", is_mutual=False, colour=Colour.DOUBTFUL)
_OLD_HANDSHAKE: Final = _Difference(
    f"no handshake for more than {_RECENT_HANDSHAKE_LIMIT}", is_mutual=True, colour=Colour.DOUBTFUL
)
_DIFFERENCES: Final = (_UNSEEN, _ONE_WAY, _NO_HANDSHAKE, _UNCONFIRMED, _SUSPECTS, _OLD_HANDSHAKE)
"""All kinds, in the order of the output."""


class _Finding(NamedTuple):
    """A difference between two nodes. Unless it is mutual, its text describes `source`, and "the other" is `target`."""

    kind: _Difference
    source: Name
    target: Name


def format_graph_as_text(answer: GraphReport, max_width: int | None = None) -> Iterator[Line]:
    """Yield the lines of `wesher graph`. `max_width` is the terminal's width, or None if there is no terminal."""
    graph = Graph(answer)
    if len(graph.names) < 2:
        yield "this node knows no other nodes"
        return

    pairs = list(graph.pairs())
    pairs_with_handshake = [pair for pair in pairs if pair.handshake_age_s is not None]
    old_pairs = [pair for pair in pairs_with_handshake if not pair.has_recent_handshake]

    # A few old handshakes are listed. Many of them mean that the mesh is idle, and are merely counted.
    max_listed = min(_MAX_OLD_HANDSHAKES, len(pairs_with_handshake) // 10)
    is_mesh_idle = len(old_pairs) > max_listed
    if is_mesh_idle:
        listed_old_pairs = []
        idle_count = len(old_pairs)
    else:
        listed_old_pairs = old_pairs
        idle_count = 0

    yield from _format_differences(graph, pairs, listed_old_pairs, max_width)
    yield _summarise(graph, pairs)
    if len(graph.names) <= MAX_MATRIX_MEMBERS:
        yield from _draw_matrix(graph, pairs, max_width)
    for text in _describe_caveats(answer, graph, idle_count):
        yield from wrap(text, max_width)


def _format_differences(
    graph: Graph, pairs: Sequence[Pair], old_pairs: Iterable[Pair], max_width: int | None
) -> Iterator[Line]:
    """Yield the lines about nodes that haven't answered and about links that don't work, up to a limit."""
    # A node that neither answers nor is seen gets one line, and its missing links aren't listed as well.
    seen = {pair.second for pair in pairs if pair.first_sees_second}
    unseen = graph.views.keys() - seen - set(graph.reporting_names)
    listed_pairs = [pair for pair in pairs if pair.second not in unseen]

    lines = [*_describe_unanswered_nodes(graph, unseen), *_describe_differences(graph, listed_pairs, old_pairs)]
    for text, colour in lines[:_MAX_DIFFERENCES]:
        yield from colour_lines(wrap(text, max_width), colour)
    if len(lines) > _MAX_DIFFERENCES:
        yield f"and {len(lines) - _MAX_DIFFERENCES} more lines; --json shows them all"


def _summarise(graph: Graph, pairs: Sequence[Pair]) -> str:
    mutual = sum(pair.first_sees_second and pair.second_sees_first is True for pair in pairs)
    known = sum(pair.second_sees_first is not None for pair in pairs)
    return f"{len(graph.names)} nodes, {len(graph.reporting_names)} answered; {mutual} of {known} pairs see each other"


def _draw_matrix(graph: Graph, pairs: Iterable[Pair], max_width: int | None) -> Iterator[Line]:
    """Yield the matrix of who sees whom: the columns' numbers, a row for each node, and a legend."""
    size = len(graph.names)
    digits = len(str(size))
    numbers = [str(number).rjust(digits) for number in range(1, size + 1)]
    labels = []
    for number, name in zip(numbers, graph.names, strict=True):
        labels.append(f"{number}  {shorten(str(name), _MAX_NAME_CHARS)}")

    margin = max(map(len, labels)) + 2  # the width to the left of the first column
    gap_count = size - 1
    has_room_for_gaps = max_width is None or margin + size + gap_count <= max_width
    gap = " " if has_room_for_gaps else ""
    yield from _draw_column_numbers(numbers, margin, gap)

    pair_by_names = {frozenset((pair.first, pair.second)): pair for pair in pairs}
    used_symbols: set[str] = set()
    for label, observer in zip(labels, graph.names, strict=True):
        if observer not in graph.reporting_names:
            yield label  # without a report from this node, its row is empty
            continue
        symbols = [_choose_symbol(graph, pair_by_names, observer, observed) for observed in graph.names]
        used_symbols.update(symbols)
        cells = [Span(gap + symbol, _SYMBOL_COLOURS.get(symbol)) for symbol in symbols]
        label_width = margin - len(gap)  # the first cell's gap is part of the margin
        yield [Span(label.ljust(label_width)), *cells]

    yield from _format_legend(used_symbols, max_width)


def _draw_column_numbers(numbers: Iterable[str], margin: int, gap: str) -> Iterator[Line]:
    """Yield the matrix's heading, in which each of the equally wide `numbers` is written downwards above its column."""
    for digits_in_line in zip(*numbers, strict=True):
        yield " " * margin + gap.join(digits_in_line)


def _choose_symbol(graph: Graph, pair_by_names: Mapping[frozenset[Name], Pair], observer: Name, observed: Name) -> str:
    """Return the key of _SYMBOL_MEANINGS that says how `observer` sees `observed`."""
    if observer == observed:
        return "\\"
    state = graph.get_reported_state(observer, graph.column_by_name[observed])
    if state != ALIVE:
        return _SYMBOL_BY_STATE.get(state, "-")

    pair = pair_by_names[frozenset((observer, observed))]
    if not pair.has_handshake_report:
        return "+"
    if pair.handshake_age_s is None:
        return "!"
    if pair.has_recent_handshake:
        return "."
    return ":"


def _format_legend(symbols: Collection[str], max_width: int | None) -> Iterator[Line]:
    entries = [f"{symbol} {meaning}" for symbol, meaning in _SYMBOL_MEANINGS.items() if symbol in symbols]
    return fold(["each row shows how one node sees the others:", *entries], max_width, "   ")


def _describe_unanswered_nodes(graph: Graph, unseen: Collection[Name]) -> Iterator[tuple[str, Colour]]:
    """Yield one line per reason why nodes didn't answer. `unseen` are those that no other node sees."""
    silent: dict[tuple[str, str], list[Name]] = {}
    for name, view in graph.views.items():
        if view.sees is None:
            what = "has not answered, and no node sees it" if name in unseen else "has not answered"
            silent.setdefault((what, str(view.failure)), []).append(name)
    for (what, failure), names in silent.items():
        yield f"{what}: {abbreviate_list(names)} ({failure})", Colour.WRONG


def _describe_differences(
    graph: Graph, pairs: Iterable[Pair], old_pairs: Iterable[Pair]
) -> Iterator[tuple[str, Colour]]:
    """Yield a line for each difference from a full mesh. `old_pairs` are those whose handshake is too old."""
    # For each kind of difference, this maps a node to the nodes with which it has that difference.
    affected: dict[_Difference, dict[Name, set[Name]]] = {kind: {} for kind in _DIFFERENCES}
    for kind, source, target in _find_differences(graph, pairs, old_pairs):
        affected[kind].setdefault(source, set()).add(target)
        if kind.is_mutual:
            affected[kind].setdefault(target, set()).add(source)

    for kind, targets_by_source in affected.items():
        arrow = "<->" if kind.is_mutual else "->"
        for sources, targets in _group_by_same_targets(targets_by_source, is_mutual=kind.is_mutual):
            yield f"{kind.text}: {abbreviate_list(sources)} {arrow} {abbreviate_list(targets)}", kind.colour


def _find_differences(graph: Graph, pairs: Iterable[Pair], old_pairs: Iterable[Pair]) -> Iterator[_Finding]:
    """Yield each way in which a link differs from a working one."""
    for pair in pairs:
        yield from _find_pair_differences(pair)
    for pair in old_pairs:
        yield _Finding(_OLD_HANDSHAKE, pair.first, pair.second)
    for observer in graph.reporting_names:
        for column, observed in enumerate(graph.names):
            if graph.get_reported_state(observer, column) == SUSPECT:
                yield _Finding(_SUSPECTS, observer, observed)


def _find_pair_differences(pair: Pair) -> Iterator[_Finding]:
    """Yield a finding if either node doesn't see the other, or if they lack a handshake."""
    if pair.first_sees_second:
        if pair.second_sees_first is False:
            yield _Finding(_ONE_WAY, pair.first, pair.second)
    elif pair.second_sees_first is None:
        yield _Finding(_UNCONFIRMED, pair.first, pair.second)
    elif pair.second_sees_first:
        yield _Finding(_ONE_WAY, pair.second, pair.first)
    else:
        yield _Finding(_UNSEEN, pair.first, pair.second)

    if pair.has_no_handshake:
        yield _Finding(_NO_HANDSHAKE, pair.first, pair.second)


def _group_by_same_targets(
    targets_by_source: Mapping[Name, set[Name]], *, is_mutual: bool
) -> Iterator[tuple[Sequence[Name], Sequence[Name]]]:
    """Group the sources that have the same targets, and yield each group with its targets, largest first. In a mutual
    relation, a group is skipped if earlier ones have covered all its pairs in the opposite direction."""
    sources_by_targets: dict[frozenset[Name], list[Name]] = {}
    for source, its_targets in sorted(targets_by_source.items()):
        sources_by_targets.setdefault(frozenset(its_targets), []).append(source)

    covered_pairs: set[tuple[Name, Name]] = set()
    for targets, sources in sorted(sources_by_targets.items(), key=_rank_group):
        if is_mutual and covered_pairs.issuperset(product(targets, sources)):
            continue
        covered_pairs.update(product(sources, targets))
        yield sources, sorted(targets)


def _rank_group(group: tuple[frozenset[Name], list[Name]]) -> tuple[int, int]:
    """Return a sort key that puts the group with the most pairs first and, of equal ones, that with fewer sources."""
    targets, sources = group
    return -len(targets) * len(sources), len(sources)


def _describe_caveats(answer: GraphReport, graph: Graph, old_count: int) -> Iterator[str]:
    """Yield a line for each reason why the graph may be incomplete or misleading. `old_count` is the number of pairs
    whose old handshake hasn't been listed."""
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
