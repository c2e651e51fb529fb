"""The rules that decide which messages count: memberlist's table (protocol 5.2 to 5.5), written by hand."""

from __future__ import annotations

from itertools import product

import pytest

from wesher.agent.swim.member import Member
from wesher.agent.swim.members import Decision, decide_alive, decide_dead, decide_suspect
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import Alive, Dead, NodeState, Suspect
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

TODAY = 200_000_000
KNOWN_INCARNATION = TODAY + MAX_CLOCK_SKEW_S - 1
"""The incarnation in the table. It is one below the highest incarnation that counts at this time."""
TOO_HIGH = 2

DELTAS = (-1, 0, +1, TOO_HIGH)
STATES = (None, *NodeState)
HERE, ELSEWHERE = (b"\x0a\0\0\x01", 7946), (b"\x0a\0\0\x02", 7946)
OTHER_PORT = (b"\x0a\0\0\x01", 7947)
MAPPED = (bytes(10) + b"\xff\xff\x0a\0\0\x01", 7946)

LETTERS = {
    ".": Decision.IGNORE,
    "A": Decision.ACCEPT,
    "+": Decision.CONFIRM,
    "R": Decision.REFUTE,
    "C": Decision.CONFLICT,
    "T": Decision.REPLY_DEAD,
    "V": Decision.PROBE_HOLDER,
}
"""The letters in the tables below. The four letters are for a lower, an equal, a higher and a too high incarnation."""

# Alive messages about another member in the table. It does not matter whether this node leaves.
ALIVE_OTHER = {
    #                 same address, same meta   same address, other meta   another address
    NodeState.ALIVE: ("..A.", "..A.", "CCC."),
    NodeState.SUSPECT: ("..A.", "..A.", "CCC."),
    NodeState.DEAD: ("..A.", "TTA.", "CCV."),  # the member may have restarted, there or elsewhere
    NodeState.LEFT: ("..A.", "TTA.", "TTV."),  # the name is free if the member has really left
}

# Alive messages about this node. It never suspects itself, and is dead or left only while it leaves. So most cases
# cannot happen, but even then, a message of another node must not be accepted.
ALIVE_SELF = {
    #      same address, same meta   same address, other meta   another address
    NodeState.ALIVE: ("..R.", ".RR.", "CCC."),
    NodeState.SUSPECT: ("..R.", ".RR.", "CCC."),
    NodeState.DEAD: ("..R.", ".RR.", "CCC."),
    NodeState.LEFT: ("..R.", ".RR.", "CCC."),
}

SUSPECT_OTHER = {
    None: "....",
    NodeState.ALIVE: ".AA.",
    NodeState.SUSPECT: ".++.",
    NodeState.DEAD: "....",
    NodeState.LEFT: "....",
}
SUSPECT_SELF = SUSPECT_OTHER | {NodeState.ALIVE: ".RR."}

DEAD_OTHER = {
    None: "....",
    NodeState.ALIVE: ".AA.",
    NodeState.SUSPECT: ".AA.",
    NodeState.DEAD: "....",
    NodeState.LEFT: "....",
}
DEAD_SELF = DEAD_OTHER | {NodeState.ALIVE: ".RR.", NodeState.SUSPECT: ".RR."}


def make_known_member(state: NodeState | None) -> Member | None:
    """Return the member in the table that the message is about, or None."""
    return None if state is None else Member("name", *HERE, b"meta", KNOWN_INCARNATION, state, 0.0)


def to_letters(decisions: list[Decision]) -> str:
    """Return the decisions as letters of the tables."""
    names = {decision: letter for letter, decision in LETTERS.items()}
    return "".join(names[decision] for decision in decisions)


def decide_alive_messages(state, address, meta=b"meta", vsn=VSN, **about) -> str:
    """Return the decisions on alive messages with each of the four incarnations."""
    return to_letters(
        [
            decide_alive(
                make_known_member(state),
                Alive(KNOWN_INCARNATION + delta, "name", *address, meta, vsn),
                seconds_since_2020=TODAY,
                **about,
            )
            for delta in DELTAS
        ]
    )


@pytest.mark.parametrize("state", NodeState)
@pytest.mark.parametrize("leaving", [False, True])
def test_alive_messages_about_other_members_follow_the_table(state, leaving):
    """Higher incarnations count. A name belongs to its address until the member is gone."""
    same, other, elsewhere = ALIVE_OTHER[state]
    about = {"is_self": False, "is_leaving": leaving}
    assert decide_alive_messages(state, HERE, b"meta", **about) == same
    assert decide_alive_messages(state, HERE, b"other", **about) == other
    for address in (ELSEWHERE, OTHER_PORT, MAPPED):
        for meta in (b"meta", b"other"):
            assert decide_alive_messages(state, address, meta, **about) == elsewhere


@pytest.mark.parametrize("state", NodeState)
def test_a_silent_address_frees_the_name_only_if_the_member_is_gone(state):
    """A live member that misses a probe keeps its name. The name of a gone member needs a higher incarnation."""
    about = {"is_self": False, "is_leaving": False, "is_holder_gone": True}
    assert decide_alive_messages(state, ELSEWHERE, **about) == {NodeState.LEFT: "TTA.", NodeState.DEAD: "CCA."}.get(
        state, "CCC."
    )
    assert decide_alive_messages(state, HERE, **about) == "..A."


@pytest.mark.parametrize("is_silent", [False, True])
def test_no_other_node_gets_this_nodes_own_name(is_silent):
    """This holds even if this node seems not to answer."""
    about = {"is_self": True, "is_leaving": False, "is_holder_gone": is_silent}
    assert [decide_alive_messages(state, ELSEWHERE, **about) for state in NodeState] == ["CCC."] * 4


@pytest.mark.parametrize("state", NodeState)
def test_alive_messages_about_this_node_follow_the_table(state):
    """The same incarnation with other metadata comes from an older run or an attacker.

    So it is refuted (protocol 5.3).
    """
    same, other_meta, elsewhere = ALIVE_SELF[state]
    about = {"is_self": True, "is_leaving": False}
    assert decide_alive_messages(state, HERE, **about) == same
    assert decide_alive_messages(state, HERE, b"other", **about) == other_meta
    assert decide_alive_messages(state, HERE, vsn=bytes([1, 5, 3, 0, 0, 0]), **about) == other_meta
    for address, meta in product((ELSEWHERE, OTHER_PORT, MAPPED), (b"meta", b"other")):
        assert decide_alive_messages(state, address, meta, **about) == elsewhere


@pytest.mark.parametrize("state", NodeState)
@pytest.mark.parametrize("address", [HERE, ELSEWHERE])
@pytest.mark.parametrize("meta", [b"meta", b"other"])
def test_a_leaving_node_ignores_alive_messages_about_itself(state, address, meta):
    """It cannot take back its leave."""
    assert decide_alive_messages(state, address, meta, is_self=True, is_leaving=True) == "...."


@pytest.mark.parametrize(("is_self", "leaving"), [(False, False), (False, True), (True, False)])
@pytest.mark.parametrize("address", [HERE, ELSEWHERE])
def test_an_alive_message_about_an_unknown_name_is_accepted(is_self, leaving, address):
    """The incarnation must not be too far ahead of the clock.

    memberlist uses 0 for unknown members, so 0 is ignored.
    """
    decisions = [
        decide_alive(
            None,
            Alive(incarnation, "name", *address, b""),
            is_self=is_self,
            is_leaving=leaving,
            seconds_since_2020=200_000_000,
        )
        for incarnation in (0, 1, 200_000_000, 200_000_000 + MAX_CLOCK_SKEW_S + 1)
    ]
    assert to_letters(decisions) == ".AA."


@pytest.mark.parametrize("address", [HERE, ELSEWHERE])
def test_a_forgotten_name_needs_a_higher_incarnation(address):
    """An earlier one can be a recording, or a member that begins with incarnation 1 again.

    So the member is informed.
    """
    decisions = [
        decide_alive(
            None,
            Alive(incarnation, "name", *address, b""),
            is_self=False,
            is_leaving=False,
            seconds_since_2020=TODAY,
            last_ended_incarnation=7,
        )
        for incarnation in (0, 1, 7, 8)
    ]
    assert to_letters(decisions) == ".TTA"


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("is_self", [False, True])
def test_suspect_messages_follow_the_table(state, is_self):
    """Only live members can be suspected. A second accuser confirms. A node refutes a suspicion of itself."""
    expected = (SUSPECT_SELF if is_self else SUSPECT_OTHER)[state]
    decisions = [
        decide_suspect(
            make_known_member(state),
            Suspect(KNOWN_INCARNATION + delta, "name", "accuser"),
            is_self=is_self,
            seconds_since_2020=TODAY,
        )
        for delta in DELTAS
    ]
    assert to_letters(decisions) == expected


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("is_self", [False, True])
@pytest.mark.parametrize("leaving", [False, True])
@pytest.mark.parametrize("accuser", ["accuser", "name", ""])
def test_dead_messages_follow_the_table(state, is_self, leaving, accuser):
    """Only live members can die. A node accepts its own death only if it leaves.

    A leave is a dead message in which the member itself, or no member, is the accuser.
    """
    expected = (DEAD_SELF if is_self and not leaving else DEAD_OTHER)[state]
    decisions = [
        decide_dead(
            make_known_member(state),
            Dead(KNOWN_INCARNATION + delta, "name", accuser),
            is_self=is_self,
            is_leaving=leaving,
            seconds_since_2020=TODAY,
        )
        for delta in DELTAS
    ]
    assert to_letters(decisions) == expected


@pytest.mark.parametrize(
    ("known", "today", "highest"),
    [
        (None, 0, 1 << 31),
        (7, 0, 1 << 31),
        (7, 188_999_999, 1 << 31),
        (None, 200_000_000, 830_720_000),
        (100, 200_000_000, 830_720_000),
        (830_719_999, 200_000_000, 830_720_000),
        (None, 189_000_000, 819_720_000),
    ],
)
def test_an_incarnation_may_be_at_most_20_years_ahead_of_the_clock(known, today, highest):
    """While the clock is not set, the limit is 2**31."""
    record = None if known is None else Member("name", *HERE, b"", known, NodeState.ALIVE, 0.0)
    about = {"is_self": False, "seconds_since_2020": today}
    for incarnation, accepted in ((highest, True), (highest + 1, False), ((1 << 32) - 1, False)):
        wanted = Decision.ACCEPT if accepted else Decision.IGNORE
        assert decide_alive(record, Alive(incarnation, "name", *HERE, b""), is_leaving=False, **about) is wanted
        if record is not None:
            assert decide_suspect(record, Suspect(incarnation, "name", "x"), **about) is wanted
            assert decide_dead(record, Dead(incarnation, "name", "x"), is_leaving=False, **about) is wanted


def test_an_incarnation_above_2_to_the_power_of_31_never_counts():
    """Nodes without a set clock accept high incarnations.

    With this limit, they cannot be driven up until they wrap to 0.
    """
    record = Member("name", *HERE, b"", 1 << 31, NodeState.ALIVE, 0.0)
    about = {"is_self": False, "seconds_since_2020": TODAY}
    beyond = (1 << 31) + 1
    assert decide_alive(record, Alive(beyond, "name", *HERE, b""), is_leaving=False, **about) is Decision.IGNORE
    assert decide_suspect(record, Suspect(beyond, "name", "x"), **about) is Decision.IGNORE
    assert decide_dead(record, Dead(beyond, "name", "x"), is_leaving=False, **about) is Decision.IGNORE
