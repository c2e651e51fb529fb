"""Which nodes `apply` changes at the same time."""

from __future__ import annotations

from ipaddress import ip_network
from itertools import chain, groupby

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.owner.desk import Desk
from wesher.common.rpc.protocol import Route
from wesher.owner.changes.turns import choose_turn

NAMES = [f"n{number}" for number in range(70)]
OFFICE = ip_network("192.168.7.0/24")


def plan_turns(stages: list[list[str]], groups: list[set[str]]) -> list[list[str]]:
    turns: list[list[str]] = []
    while any(stages):
        turns.append(choose_turn(stages, groups, len(turns)))
        assert turns[-1]
        stages = [[name for name in stage if name not in turns[-1]] for stage in stages]
    return turns


@st.composite
def draw_fleet(draw: st.DrawFn) -> tuple[list[list[str]], list[set[str]]]:
    """Return three stages, and some groups."""
    names = NAMES[: draw(st.integers(2, len(NAMES)))]
    first, second = sorted(draw(st.tuples(st.integers(0, 12), st.integers(0, 12))))
    groups = draw(st.lists(st.sets(st.sampled_from(names[:14]), min_size=2, max_size=4), max_size=8))
    return [names[:first], names[first:second], names[second:]], groups


@given(draw_fleet())
def test_each_node_has_one_turn_after_earlier_stages_and_apart_from_its_last_stand_in(fleet) -> None:
    stages, groups = fleet
    turns = plan_turns(stages, groups)

    assert sorted(chain.from_iterable(turns)) == sorted(chain.from_iterable(stages))
    assert len(turns[0]) == 1
    for group in groups:
        assert not any(group <= set(turn) for turn in turns)

    number = {name: index for index, turn in enumerate(turns) for name in turn}
    by_stage = [number[name] for stage in stages for name in sorted(stage, key=number.get)]
    assert by_stage == sorted(by_stage)


def test_200_nodes_take_a_few_turns_even_with_two_gateways_at_each_of_twenty_sites() -> None:
    names = [f"n{number}" for number in range(200)]
    pairs = [set(names[number : number + 2]) for number in range(0, 40, 2)]
    for groups in ([], pairs):
        assert [len(turn) for turn in plan_turns([names], groups)] == [1, 8, 16, 32, 48, 48, 47]


def list_turns(desk: Desk, status: int = 0) -> list[set[str]]:
    """Apply a change to every node, and return those between one test of the tunnels and the next."""
    desk.append('["*"]\nmtu = 1380')
    assert desk.run("apply").status == status
    steps = groupby(desk.network.log, key=lambda entry: entry[1])
    return [{name for name, _ in entries} for line, entries in steps if line == "Apply"]


def test_the_only_two_relays_are_not_restarted_together(desk: Desk) -> None:
    home, _, _, web = desk.own("a-home", "relay1", "relay2", "web")
    home.is_hidden = True
    web.settings["WESHER_NO_RELAY"] = "1"
    assert list_turns(desk) == [{"a-home"}, {"relay1", "web"}, {"relay2"}]


def test_a_subnet_keeps_a_healthy_gateway(desk: Desk) -> None:
    broken, *healthy = desk.own("gw1", "gw2", "gw3")
    broken.lie_about_itself(routes=(Route(subnet=OFFICE, is_healthy=False),))
    for gateway in healthy:
        gateway.lie_about_itself(routes=(Route(subnet=OFFICE, is_healthy=True),))
    assert list_turns(desk) == [{"gw1"}, {"gw2"}, {"gw3"}]


def test_a_relay_that_has_gone_offline_does_not_stand_in_for_the_others(desk: Desk) -> None:
    home, _, _, relay3 = desk.own("a-home", "relay1", "relay2", "relay3")
    home.is_hidden = True
    home.faults["Apply"] = relay3.fall_silent
    assert list_turns(desk, status=1) == [{"a-home"}, {"relay1"}, {"relay2"}]


def test_one_node_goes_first_even_if_the_first_in_line_has_gone_offline(desk: Desk) -> None:
    first, *others = desk.own("db1", "db2", "db3", "db4")
    for host in others:
        host.is_hidden = True
    desk.on_question = first.fall_silent
    assert list_turns(desk, status=1) == [{"db2"}, {"db3", "db4"}]
