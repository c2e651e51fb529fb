"""The graph of the members as text and DOT. The tests compare whole outputs, also for hostile names."""

from __future__ import annotations

import re
from copy import deepcopy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.cli.graphs import EVIL, MIXED, A, F, S, complete_mesh, graph, row
from tests.unit.cli.shown import read, remove_colours, show, show_coloured
from wesher.admin.control.command_answers import GraphReport
from wesher.cli.troubleshooting.graph.dot import RED, format_graph_as_dot, quote_dot
from wesher.cli.troubleshooting.graph.model import Graph, Pair
from wesher.cli.troubleshooting.graph.text import MAX_MATRIX_MEMBERS, format_graph_as_text
from wesher.common.config.timing import MAX_HANDSHAKE_AGE_S
from wesher.common.parsing.bounded_json import WrongForm

FORMATTERS = (format_graph_as_text, format_graph_as_dot)
DOT_TOKEN = re.compile(r'\s+|//[^\n]*\n|(?P<token>"(?:[^"\\]|\\.)*"|->|[][{};,=]|[A-Za-z_0-9]+)')
"""The tokens of a DOT file. A string ends at its closing quote, and nothing else stands between the tokens."""


def split_dot(text: str) -> list[str]:
    """Return the tokens of a DOT file. Fail if a part of it is no token."""
    found, at = [], 0
    while at < len(text):
        match = DOT_TOKEN.match(text, at)
        assert match is not None, text[at : at + 40]
        at = match.end()
        if match["token"] is not None:
            found.append(match["token"])
    return found


def parse_statements(text: str) -> list[list[str]]:
    """Return the statements between the braces of a DOT file."""
    tokens = split_dot(text)
    assert tokens[:3] == ["digraph", "wesher", "{"]
    assert tokens[-1] == "}"
    found: list[list[str]] = [[]]
    for token in tokens[3:-1]:
        if token == ";":
            found.append([])
        else:
            found[-1].append(token)
    assert found.pop() == []
    return found


# --- text


def show_text(answer: dict[str, Any], width: int | None = None) -> list[str]:
    """Return the lines of `wesher graph`."""
    return show(format_graph_as_text, answer, width)


def break_links(size: int, *broken: tuple[int, int], state: str | None = F) -> dict[str, Any]:
    """Return the answer for a mesh in which these pairs do not see each other."""
    answer = complete_mesh(size)
    for one, other in broken:
        for here, there in ((one, other), (other, one)):
            answer["observers"][here]["sees"][there] = state
            answer["observers"][here]["handshakes"][there] = None
    return answer


def test_the_text_of_a_mixed_mesh():
    """A line for each kind of difference comes first, and then the matrix."""
    assert show_text(MIXED) == [
        "has not answered, and no node sees it: echo (no answer)",
        "sees the other, but is not seen by it: bravo -> delta",
        "sees the other, but is not seen by it: delta -> charlie",
        "no handshake yet: alpha <-> delta",
        "no handshake yet: bravo <-> charlie",
        "suspects the other: bravo -> charlie",
        "6 nodes, 5 answered; 8 of 10 pairs see each other",
        "            1 2 3 4 5 6",
        "1  alpha    \\ . : ! x .",
        "2  bravo    . \\ ? . x .",
        "3  charlie  : ! \\ - - .",
        "4  delta    ! l ! \\ - .",
        "5  echo",
        "6  go       . . . . x \\",
        "each row shows how one node sees the others:   \\ itself   . sees it, handshake within 3m   : sees it, "
        "older handshake   ! sees it, no handshake yet   ? suspects it   x considers it failed   l knows that it left"
        "   - does not know it",
        "last handshake more than 3m ago: 1 pairs; their tunnels are idle or broken",
        "do not report handshakes (Go nodes): go",
        "not asked: 2 nodes; in a large mesh, each run asks a different sample",
        "left out: 1 names that only other nodes know",
    ]


def test_the_text_of_a_complete_mesh_is_only_a_matrix():
    """There is no line about problems."""
    assert show_text(complete_mesh(2)) == [
        "2 nodes, 2 answered; 1 of 1 pairs see each other",
        "          1 2",
        "1  n0000  \\ .",
        "2  n0001  . \\",
        "each row shows how one node sees the others:   \\ itself   . sees it, handshake within 3m",
    ]
    assert show_text(complete_mesh(1)) == ["this node knows no other nodes"]


@pytest.mark.parametrize("width", [None, 80])
def test_a_missing_link_among_30_members_is_the_first_thing_that_one_reads(width):
    """In the matrix, it is the only sign that is no dot. On a terminal, both are red."""
    lines = show_text(break_links(30, (6, 18)), width)
    assert lines[:2] == [
        "do not see each other: n0006 <-> n0018",
        "30 nodes, 30 answered; 434 of 435 pairs see each other",
    ]
    rows = [line.split()[2:] for line in lines[4:34]]
    assert [(i, j) for i, row in enumerate(rows) for j, sign in enumerate(row) if sign not in "\\."] == [
        (6, 18),
        (18, 6),
    ]
    coloured = show_coloured(format_graph_as_text, break_links(30, (6, 18)), width)
    assert [number for number, line in enumerate(coloured) if "\x1b[31m" in line] == [0, 10, 22]


def test_a_tunnel_that_has_stopped_is_shown_if_most_others_work():
    """In an idle mesh, old handshakes are normal, and only counted."""
    answer = complete_mesh(10)
    for one, other in ((1, 2), (2, 1)):
        answer["observers"][one]["handshakes"][other] = 900
    assert show_text(answer)[0] == "no handshake for more than 3m: n0001 <-> n0002"
    idle = show_text(complete_mesh(10, age=900))
    assert idle[0].startswith("10 nodes, ")
    assert idle[-1].startswith("last handshake more than 3m ago: 45 pairs; ")


def test_the_text_of_a_large_mesh_has_no_matrix():
    """The matrix would be wider than a screen."""
    assert len(show_text(complete_mesh(MAX_MATRIX_MEMBERS))) == MAX_MATRIX_MEMBERS + 4
    assert show_text(complete_mesh(MAX_MATRIX_MEMBERS + 1)) == [
        "31 nodes, 31 answered; 465 of 465 pairs see each other"
    ]


@pytest.mark.full
def test_a_mesh_in_two_halves_is_one_line():
    """A line for each member would be too much."""
    size = 300
    answer = break_links(size, *((one, other) for one in range(150) for other in range(150, 300)))
    first, second = (", ".join(f"n{number:04}" for number in range(begin, begin + 8)) for begin in (0, 150))
    assert show_text(answer) == [
        f"do not see each other: {first} and 142 more <-> {second} and 142 more",
        "300 nodes, 300 answered; 22350 of 44850 pairs see each other",
    ]


@pytest.mark.full
def test_there_are_never_more_than_a_hundred_differences():
    """Members can lie, so that each has other differences."""
    answer = break_links(300, *((number, number + 1) for number in range(299)))
    lines = show_text(answer)
    assert len(lines) == 102
    assert re.fullmatch(r"and \d+ more lines; --json shows them all", lines[100])


def add_domain(answer: dict[str, Any]) -> dict[str, Any]:
    """Return the answer with longer names."""
    domain = ".servers.eu-central-1.example.com"
    rows = [row | {"name": row["name"] + domain} for row in answer["observers"]]
    return answer | {"names": [name + domain for name in answer["names"]], "observers": rows}


@pytest.mark.parametrize(
    "answer",
    [
        MIXED,
        EVIL,
        complete_mesh(30),
        add_domain(MIXED),
        add_domain(break_links(30, (1, 2), (3, 4), (1, 5), state=None)),
    ],
)
def test_no_line_is_wider_than_a_terminal(answer):
    """Only a single name can be wider. It is not divided, so that it can be copied."""
    lines = show_text(answer, 80)
    assert [line for line in lines if len(line) > 80 and "zzz" not in line] == []


def test_a_silent_member_is_named_with_those_that_do_not_see_it():
    """If no member sees it, one line is enough."""
    names = ["a", "b", "c"]
    for state, first in (
        (A, ["has not answered: c (no answer)", "does not see the other, which has not answered: a -> c"]),
        (F, ["has not answered, and no node sees it: c (no answer)"]),
    ):
        answer = graph(names, row("a", [A, A, F]), row("b", [A, A, state]), row("c", None, None, "NO_REPORT"))
        assert [line for line in show_text(answer) if "->" in line or "no answer" in line] == first


def test_a_member_that_was_not_asked_has_an_empty_row():
    """Another member knows it, but this node does not."""
    lines = show_text(graph(["a", "b"], row("a", [A, None], [None, None])))
    assert lines[0] == "does not see the other, which has not answered: a -> b"
    assert lines[3:5] == ["1  a  \\ -", "2  b"]


# --- pairs


def make_pair(sees: str | None, seen: str | None, *ages: list[float | None] | None) -> Pair:
    """Return the pair of two members that report these states and handshakes of each other."""
    first, second = (None if report is None else [None, *report][:2] for report in ages)
    (found,) = Graph(
        read(
            GraphReport,
            graph(
                ["a", "b"], row("a", [A, sees], first), row("b", [seen, A], None if second is None else second[::-1])
            ),
        )
    ).pairs()
    return found


def test_a_handshake_belongs_to_the_pair():
    """One report is enough, and of two reports, the later handshake counts. Without a report, it is unknown."""
    for ages, is_reported, age in (
        ((None, None), False, None),
        (([None], None), True, None),
        ((None, [7]), True, 7),
        (([9], None), True, 9),
        (([9], [7]), True, 7),
        (([None], [7]), True, 7),
        (([None], [None]), True, None),
    ):
        found = make_pair(A, A, *ages)
        assert (found.has_handshake_report, found.handshake_age_s) == (is_reported, age)


def test_a_handshake_is_recent_as_long_as_wireguard_uses_its_keys():
    assert make_pair(A, A, [MAX_HANDSHAKE_AGE_S], None).has_recent_handshake
    assert not make_pair(A, A, [MAX_HANDSHAKE_AGE_S + 1], None).has_recent_handshake
    assert not make_pair(A, A, [None], None).has_recent_handshake


def test_a_suspected_member_is_seen_but_a_failed_or_unknown_one_is_not():
    """For gossip, a suspected member is also live."""
    found = [make_pair(sees, A, None, None).first_sees_second for sees in (A, S, F, "left", None)]
    assert found == [True, True, False, False, False]
    assert [make_pair(A, seen, None, None).second_sees_first for seen in (A, S, F)] == [True, True, False]


def test_two_members_are_one_pair():
    """At least one of them has reported what it sees. If it is only one, it comes first."""
    names = ["a", "b", "c"]
    pairs = Graph(read(GraphReport, graph(names, row("b", [A] * 3), row("c", [A] * 3)))).pairs()
    assert [(str(pair.first), str(pair.second), pair.second_sees_first) for pair in pairs] == [
        ("b", "a", None),
        ("b", "c", True),
        ("c", "a", None),
    ]


# --- drawings


def test_the_dot_file_of_a_mixed_mesh():
    """Missing links are thick, and come last. An arrow means that only one of the two sees the other. A member
    without a report is dashed."""
    assert show(format_graph_as_dot, MIXED) == [
        "digraph wesher {",
        "  // arrow: only one sees the other; dashed line or box: has not answered",
        "  // #cf222e: at least one of the two does not see the other",
        "  // #e8710a: no handshake yet",
        "  // #9bd3a8: handshake within 3m",
        "  // #c4c4c4: older handshake, or unknown",
        "  layout=circo; node [shape=box];",
        '  n0 [label="alpha"];',
        '  n1 [label="bravo"];',
        '  n2 [label="charlie"];',
        '  n3 [label="delta"];',
        '  n4 [label="echo", style=dashed];',
        '  n5 [label="go"];',
        '  n0 -> n1 [dir=none, style=solid, color="#9bd3a8", penwidth=1, label="11s"];',
        '  n0 -> n2 [dir=none, style=solid, color="#c4c4c4", penwidth=1, label="3m"];',
        '  n0 -> n5 [dir=none, style=solid, color="#9bd3a8", penwidth=1, label="4s"];',
        '  n1 -> n5 [dir=none, style=solid, color="#9bd3a8", penwidth=1, label="9s"];',
        '  n2 -> n5 [dir=none, style=solid, color="#9bd3a8", penwidth=1, label="2s"];',
        '  n3 -> n5 [dir=none, style=solid, color="#9bd3a8", penwidth=1, label="100s"];',
        '  n0 -> n3 [dir=none, style=solid, color="#e8710a", penwidth=3, label="none"];',
        '  n1 -> n2 [dir=none, style=solid, color="#e8710a", penwidth=3, label="none"];',
        '  n1 -> n3 [dir=forward, style=solid, color="#cf222e", penwidth=3, label="7s"];',
        '  n3 -> n2 [dir=forward, style=solid, color="#cf222e", penwidth=3, label="none"];',
        "}",
    ]


def test_a_line_to_a_member_without_a_report_is_dashed():
    """It is grey, because no member reports a handshake."""
    text = "\n".join(show(format_graph_as_dot, graph(["a", "b"], row("a", [A, A]))))
    assert '  n0 -> n1 [dir=none, style=dashed, color="#c4c4c4", penwidth=1, label="unknown"];' in text


def list_red_links(answer):
    return [line for line in show(format_graph_as_dot, answer) if RED in line and "->" in line]


def test_a_missing_link_is_drawn_only_between_members_of_one_group():
    """In a mesh of two halves, there would be too many. Two members that see nobody are one group."""
    assert list_red_links(break_links(6, (0, 5))) == [
        '  n0 -> n5 [dir=none, style=solid, color="#cf222e", penwidth=3, label="none"];'
    ]

    halves = break_links(6, *((even, odd) for even in (0, 2, 4) for odd in (1, 3, 5)))
    partitions = Graph(read(GraphReport, halves)).find_partitions()
    assert [{*map(str, names)} for names in partitions if names] == [
        {"n0000", "n0002", "n0004"},
        {"n0001", "n0003", "n0005"},
    ]
    assert not list_red_links(halves)
    assert list_red_links(break_links(2, (0, 1)))


@pytest.mark.parametrize("answer", [MIXED, EVIL, complete_mesh(12), complete_mesh(1)])
def test_a_dot_file_is_valid_for_any_names(answer):
    """It has a statement for each member, and then one for each line between two members."""
    count = len(answer["names"])
    members = {f"n{number}" for number in range(count)}
    layout, node, *rest = parse_statements("\n".join(show(format_graph_as_dot, answer)))
    assert (layout, node[0]) == (["layout", "=", "circo"], "node")
    assert [statement[0] for statement in rest[:count]] == [f"n{number}" for number in range(count)]
    assert all(statement[1:4] == ["[", "label", "="] for statement in rest[:count])
    assert all(
        statement[0] in members and statement[1] == "->" and statement[2] in members for statement in rest[count:]
    )


@given(st.text())
def test_a_quoted_string_is_one_token(text):
    """Without its escapes, it is the original text."""
    (token,) = split_dot(quote_dot(text))
    inside = re.sub(r"\\(.)", r"\1", token[1:-1], flags=re.DOTALL)
    assert inside.replace("&amp;", "&") == text


# --- data from members


@pytest.mark.covers("T-42")
@pytest.mark.parametrize("format_graph", FORMATTERS)
def test_the_name_of_a_member_cannot_add_anything_else_to_the_output(format_graph):
    """It can add no control characters and no line, and its length is limited."""
    lines = show_coloured(format_graph, EVIL)
    assert lines == show_coloured(format_graph, deepcopy(EVIL))
    lines = [remove_colours(line) for line in lines]
    assert len(lines) < 40
    assert all(line.isascii() and line.isprintable() for line in lines)
    assert format_graph is format_graph_as_text or "z" * 65 not in "".join(lines)


@pytest.mark.parametrize("format_graph", FORMATTERS)
@pytest.mark.parametrize(
    "change",
    [
        {"names": ["b", "a"]},
        {"names": ["a", "a"]},
        {"names": ["a", 7]},
        {"names": ["a"]},
        {"observers": [row("x", [A, A])]},
        {"observers": [row("a", [A])]},
        {"observers": [row("a", [A, A], [1])]},
        {"observers": [row("a", [A, 7])]},
        {"observers": [row("a", [A, A], [None, "1"])]},
        {"observers": [row("a", [A, A], [None, "x"])]},
        {"observers": [{"name": "a", "sees": "ab", "handshakes": None, "failure": ""}]},
        {"observers": [{"name": "a", "sees": None, "handshakes": None, "failure": 7}]},
        {"observers": ["a"]},
        {"not_asked": None},
    ],
)
def test_an_answer_with_wrong_fields_is_refused(format_graph, change):
    """An attacker may control the agent. The command makes an error of one line from the exception."""
    answer: dict[str, Any] = graph(["a", "b"], row("a", [A, A], [None, 1])) | change
    with pytest.raises(WrongForm):
        show(format_graph, answer)
