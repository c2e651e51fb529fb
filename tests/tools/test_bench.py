"""The benchmark's crowd does what real members do, and the benchmark fails if anything keeps it from measuring."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.interop import silent_members
from tests.lab import Lab, Router, until, wesher_command
from tests.lab.mesh import peer_keys, start
from tests.tools.bench import commands, fleet, page
from tests.tools.bench.crowd import Crowd
from tests.tools.bench.events import SLOT_S, Timetable
from tests.tools.bench.first_ping import make_server
from tests.tools.bench.machine import MachineSpecs
from tests.tools.bench.measurements import Turn, list_measurements, plan_batches, run_turn, take_turns
from tests.tools.bench.node import Program, cpu_seconds
from tests.tools.bench.releases import CHECKOUT
from tests.tools.bench.table import GO_WESHER, OURS, REFERENCE, Result, list_violations, make_rows

SIZE = 10
WATCH_S = 3  # long enough for a few pings

PROGRAMS = Program("ours", is_ours=True), Program("theirs", is_ours=False)


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab(2) as made:
        yield made


def join_crowd(lab: Lab) -> Crowd:
    node, machine = lab.nodes
    crowd = Crowd(machine, node, SIZE)
    start(node, "--join", machine.address)
    crowd.await_mesh()
    return crowd


def break_members(monkeypatch: pytest.MonkeyPatch, code: str) -> None:
    """Run `code` in the crowd's process before it starts."""
    definitions, call, _ = silent_members.SOURCE.rpartition("asyncio.run(main())")
    monkeypatch.setattr(silent_members, "SOURCE", f"{definitions}{code}\n{call}")


def watch(crowd: Crowd) -> None:
    with crowd.checking():
        time.sleep(WATCH_S)


@pytest.mark.root
def test_the_members_of_a_crowd_ping_restart_and_have_working_tunnels(lab: Lab) -> None:
    crowd = join_crowd(lab)
    member = crowd.members[-1]
    with crowd.checking():
        crowd.leave(member)
        assert member.peer.public_key not in peer_keys(lab.nodes[0])
        crowd.join(member)
        assert member.peer.public_key in peer_keys(lab.nodes[0])


@pytest.mark.root
@pytest.mark.parametrize(
    "fault",
    [
        pytest.param("LivelyCluster._send = lambda *_: 1 / 0", id="in a task"),
        pytest.param("GossipTransport._drain_datagrams = lambda *_: 1 / 0", id="in a callback"),
    ],
)
def test_an_exception_in_the_crowd_is_reported(lab: Lab, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    break_members(monkeypatch, fault)
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        watch(join_crowd(lab))


@pytest.mark.root
def test_a_crowd_that_sends_no_pings_fails_the_check(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    break_members(monkeypatch, "LivelyCluster._send = lambda *_: None")
    crowd = join_crowd(lab)
    with pytest.raises(AssertionError, match="0 pings"):
        watch(crowd)


@pytest.mark.root
def test_a_node_that_has_exited_is_not_measured_as_a_cheap_one(lab: Lab) -> None:
    node = lab.nodes[0]
    node.start_program(wesher_command(), "--no-such-option").wait(20)
    with pytest.raises(AssertionError):
        cpu_seconds(node)


@pytest.mark.root
def test_the_servers_overlay_address_is_out_of_reach_without_a_tunnel(lab: Lab) -> None:
    server, laptop = lab.nodes
    make_server(server)
    Router(lab, [laptop])
    server.inside.ip("address add 10.99.0.1/32 dev lo")
    until(lambda: laptop.ping(server.address), 10, "the public address answers")
    assert not laptop.ping("10.99.0.1")


@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("error", [AssertionError, RuntimeError, ValueError])
def test_a_step_that_fails_is_reported_and_leaves_no_results(program: Program, error: type[Exception]) -> None:
    def step(_: Program) -> Iterator[Result]:
        yield Result("time, s", 1)
        raise error("the members are gone")

    results, (failure,) = run_turn(Turn("mesh", step, program))
    assert results == []
    assert "the members are gone" in failure


def test_a_row_compares_our_value_with_the_reference_and_with_nebula() -> None:
    values = {OURS: 20, REFERENCE: 10, "Nebula 1.6.1": 40}
    (row,) = make_rows({title: [Result("speed", value)] for title, value in values.items()})
    assert (row["ratio"], row["ratio to Nebula"]) == (2, 0.5)


@pytest.mark.parametrize(("rounds", "expected"), [(["over 60", 2, 1], 2), (["over 60", 1, "over 60"], "over 60")])
def test_a_round_that_was_given_up_counts_as_the_slowest(rounds: list[float | str], expected: float | str) -> None:
    (row,) = make_rows({OURS: [Result("time, s", value) for value in rounds]})
    assert row[OURS] == expected


def test_meshes_that_wait_side_by_side_never_share_a_slot() -> None:
    timetable = Timetable()
    assert [timetable.book(earliest) for earliest in (10, 10, 1, 100)] == [10, 10 + SLOT_S, 10 + 2 * SLOT_S, 100]


def test_the_programs_take_turns_and_neither_always_goes_first() -> None:
    turns = take_turns("mesh", [lambda _: ()] * 2, PROGRAMS)
    assert [turn.contender.title for turn in turns] == [OURS, REFERENCE, REFERENCE, OURS]


@pytest.mark.parametrize(
    ("ours", "passes"),
    [
        pytest.param([5, 6, 90], True, id="the median is at the limit"),
        pytest.param([7], False, id="above it"),
        pytest.param([], False, id="only the reference has a value"),
        pytest.param([1, "no tunnel", 1], False, id="one round has none"),
    ],
)
def test_a_limit_is_met_only_by_measured_values(ours: list[float | str], passes: bool) -> None:
    values = {OURS: ours, REFERENCE: [1]}
    columns = {title: [Result("time, s", value, limit=6) for value in column] for title, column in values.items()}
    assert len(list(list_violations(make_rows(columns)))) == (0 if passes else 1)


def test_only_neighbours_that_mostly_wait_run_at_the_same_time() -> None:
    measurements = list_measurements((), 0, rounds=1)
    chosen = {name: measurements[name] for name in ("idle-public", "events", "node", "revocations")}
    program = Program(wesher_command(), is_ours=True)
    batches = plan_batches(chosen, [program], is_quick=False)
    assert [[turn.name for turn in batch] for batch in batches] == [
        ["idle-public", "events"],
        ["node"],
        ["revocations"] * 3,
    ]


def make_comparison(*tables: str) -> dict[str, Any]:
    """Return a run with the results of these tables."""
    lines = [line for table in tables for line in page.TABLES[table].lines.values()]
    names = [name for line in lines for name in page.list_names(line)]
    values = {OURS: 3456, REFERENCE: 0.01234, "Nebula 1.11.0": "no tunnel", "Nebula 1.11.0, no relay": 1}
    columns = {title: [Result(name, value) for name in names] for title, value in values.items()}
    machine = MachineSpecs("kernel", "6.1", 2, "kvm")._asdict()
    return {"caveat": None, "reference": GO_WESHER, "machine": machine, "results": make_rows(columns)}


def test_a_run_replaces_its_own_paragraphs_and_nothing_else() -> None:
    paragraphs = page.make_paragraphs(make_comparison(*page.COMPARED))
    heading, _, *lines = paragraphs["idle"].splitlines()
    assert heading == "| an idle node | wesher | Nebula 1.11.0 | the Go wesher |"
    assert lines == [f"| {label} | 3,500 | no tunnel | 0.012 |" for label in page.TABLES["idle"].lines]
    assert "| a direct tunnel, Mbit/s | 3,500 | no tunnel |\n" in paragraphs["headline"]

    before = page.PAGE.read_text() + page.README.read_text()
    after = page.insert_paragraphs(before, paragraphs)
    changed = set(after.split("\n\n")) - set(before.split("\n\n"))
    assert changed == {f"<!-- bench: {name} -->\n{paragraph}" for name, paragraph in paragraphs.items()}
    assert after.count("\n\n") == before.count("\n\n")
    assert all(f"<!-- bench: {name} -->" in after for name in page.TABLES)


def test_neither_a_quick_run_nor_a_part_of_one_gets_into_the_page() -> None:
    run = make_comparison(*page.COMPARED)
    with pytest.raises(ValueError, match="too short"):
        page.make_paragraphs(run | {"caveat": "a quick run is too short"})
    with pytest.raises(ValueError, match="only a part"):
        page.make_paragraphs(run | {"results": run["results"][1:]})
    with pytest.raises(ValueError, match="one whole run"):
        page.make_paragraphs(make_comparison("idle"))
    with pytest.raises(ValueError, match="one whole run"):
        page.make_paragraphs(run | {"reference": None})


def list_unmeasured(program: str, reference: str, measured: Collection[str]) -> list[str]:
    """Return the commands in a reference page with which none of the `measured` command lines begins."""
    documented = re.findall(rf"(?m)^## {program} (.+)", (CHECKOUT / "docs/reference" / reference).read_text())
    assert "guest add" in documented
    return [name for name in documented if not any(f"{words} ".startswith(f"{name} ") for words in measured)]


def test_the_benchmark_runs_every_command_of_the_owner() -> None:
    command = [sys.executable, Path(fleet.__file__).with_name("owner_commands.py"), "8", "4", "1"]
    measured = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert list_unmeasured("wesher-owner", "owner-commands.md", measured) == []


def test_the_commands_that_only_read_get_their_answers_from_the_regular_mesh() -> None:
    command = [sys.executable, Path(fleet.__file__).with_name("reading_cost.py"), "8", "8"]
    measured = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert measured.keys() >= {"why", "report"}


def test_the_benchmark_lists_every_command_of_a_node_that_is_not_a_daemon() -> None:
    measured = [*commands.READING, *commands.ABOUT_THE_ABSENT, *commands.ON_A_HOST.values()]
    assert list_unmeasured("wesher", "commands.md", measured) == ["wireguard-go"]


def test_the_model_of_a_fleet_waits_far_less_than_twice_as_long_for_twice_as_many_hosts() -> None:
    """Its time is virtual, and so the same on every machine."""

    def model(hosts: int) -> dict[str, float]:
        command = [sys.executable, Path(fleet.__file__).with_name("fleet_model.py"), str(hosts), "2"]
        return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)

    small, large = model(24), model(48)
    for command in ("plan", "apply", "guest add"):
        assert small[command] < large[command] < 1.5 * small[command]
