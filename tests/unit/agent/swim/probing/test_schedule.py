"""Whom a node probes, in a mesh whose members' names say what they are."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members
from wesher.agent.swim.probing.schedule import MAX_WATCHED, RESTING_ROUNDS, WATCH_INTERVALS, ProbeSchedule
from wesher.common.wire.messages import NodeState

CONFIG = SwimConfig.mesh()


class Scheduled:
    """The schedule of the member `own`. Every probe is answered."""

    def __init__(self, own: str, **counts: int) -> None:
        self.now, self.members, rng = 0.0, Members(Random(own)), Random(own)
        names = [f"{kind}{number}" for kind, count in counts.items() for number in range(count)]
        for name in rng.sample(names, len(names)):
            self.members.put(Member(name, bytes(4), 7946, b"", 1, NodeState.ALIVE, 0.0))
        self.schedule = ProbeSchedule(
            CONFIG,
            Identity(own, bytes(4), 7946, is_hidden=own.startswith("hidden")),
            self.members,
            lambda member: member.name.startswith("hidden"),
            lambda member: member.name.startswith("go"),
            lambda _: False,
        )

    def take_turns(self, intervals: int, *, is_watched: bool = True, is_healthy: bool = True) -> Counter[str]:
        probed = Counter[str]()
        for _ in range(intervals):
            self.now += CONFIG.probe_interval
            if is_watched:
                self.schedule.on_pinged("another", self.now, may_doze=True)
                self.schedule.idleness.stay_alert(self.now)
            if member := self.schedule.take_turn(self.now, is_healthy=is_healthy)[0]:
                probed[member.name] += 1
                self.schedule.on_answered_in_turn(member.name, self.now)
            self.schedule.take_watched(self.now)
        return probed


@given(public=st.integers(1, 4), hidden=st.integers(0, 300), go=st.integers(0, 2))
def test_each_hidden_member_has_one_watcher_as_far_as_there_is_room(public: int, hidden: int, go: int) -> None:
    nodes = [Scheduled(f"public{number}", public=public, hidden=hidden, go=go) for number in range(public)]
    watched = []
    for node in nodes:
        for _ in range(WATCH_INTERVALS):
            watched += [member.name for member in node.schedule.take_watched(0)]
    assert len(watched) == len(set(watched)) == min(hidden, public * MAX_WATCHED)


def test_a_suspect_watcher_is_replaced() -> None:
    node = Scheduled("public0", public=2, hidden=4)
    node.members.put(replace(node.members.get("public1"), state=NodeState.SUSPECT))
    assert {node.schedule.find_watcher(f"hidden{number}").name for number in range(4)} == {"public0"}


@pytest.mark.covers("C-98")
def test_a_hidden_node_probes_the_only_server_once_in_each_round_and_its_like_rarely() -> None:
    probed = Scheduled("hidden0", public=1, hidden=3).take_turns(3 * 2 * RESTING_ROUNDS)
    assert probed.pop("public0") in range(2 * RESTING_ROUNDS - 1, 2 * RESTING_ROUNDS + 2)
    assert probed == {"hidden1": 2, "hidden2": 2}


def test_public_nodes_give_the_turns_of_resting_members_to_each_other() -> None:
    node = Scheduled("public0", public=2, hidden=12)
    node.take_turns(30)
    assert node.take_turns(20) == {"public1": 20}


@pytest.mark.parametrize("trouble", ["news", "silent watcher", "bad health", "only Go servers"])
def test_nobody_rests_in_times_of_trouble(trouble: str) -> None:
    node = Scheduled("hidden0", hidden=4, **{"go" if trouble == "only Go servers" else "public": 2})
    node.take_turns(30)
    if trouble == "news":
        node.members.put(node.members.get("hidden3"))
    probed = node.take_turns(20, is_watched=trouble != "silent watcher", is_healthy=trouble != "bad health")
    assert probed.keys() >= {"hidden1", "hidden2", "hidden3"}
