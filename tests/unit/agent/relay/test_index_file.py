"""A relay's indexes outlive its agent."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.unit.agent.relay_packets import PORT, Fixture, make_data
from wesher.agent.relay import index_file
from wesher.agent.relay.forwarding import INDEX_LIFETIME_S, Index, PacketRelay
from wesher.agent.relay.index_file import RelayIndexFile


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Return the virtual clocks. `boot` is the wall time at which the monotonic clock showed zero."""
    clock = SimpleNamespace(now=1000.0, boot=200_000_000)
    monkeypatch.setattr(index_file, "monotonic", lambda: clock.now)
    monkeypatch.setattr(index_file, "seconds_since_2020", lambda: clock.boot + int(clock.now))
    return clock


def run_agent(path: Path, added: Iterable[Index] = ()) -> list[Index]:
    """Load the file, add to it, and end without a chance to clean up. Return what was loaded."""
    file = RelayIndexFile(str(path))
    loaded = file.load()

    async def add() -> None:
        loop = asyncio.get_running_loop()
        loop.run_in_executor = lambda _, write, *arguments: asyncio.sleep(0, write(*arguments))
        saving = asyncio.create_task(file.keep_saving())
        for index in added:
            file.add(index)
            for _ in range(2):
                await asyncio.sleep(0)
        assert not saving.done()
        del loop.run_in_executor

    asyncio.run(add())
    return loaded


def make_index(number: int, now: float) -> Index:
    """Return an index that is chosen at `now`."""
    return Index(number.to_bytes(4, "big"), bytes(32), now + INDEX_LIFETIME_S)


@pytest.mark.parametrize("clients", [2, 11, 100])
def test_after_a_restart_a_relay_forwards_every_session_to_its_receiver(tmp_path: Path, clients: int) -> None:
    mesh = Fixture(clients)
    seen: list[Index] = []
    mesh.relay = PacketRelay(PORT, (), seen.append)
    mesh.relay.set_clients(mesh.keys)
    first, *others = mesh.members
    indexes = [mesh.initiate(other, first)[0] for other in others]
    run_agent(tmp_path / "relay", seen)
    run_agent(tmp_path / "relay")

    mesh.relay = PacketRelay(PORT, run_agent(tmp_path / "relay"))
    mesh.relay.set_clients(mesh.keys)

    assert [mesh.send(make_data(index), first) for index in indexes] == [[other] for other in others]


def test_the_file_keeps_all_live_indexes_and_reuses_the_room_of_the_others(
    tmp_path: Path, clock: SimpleNamespace
) -> None:
    path = tmp_path / "relay"
    added: list[Index] = []
    for run in range(30):
        new = [make_index(3 * run + number, clock.now) for number in range(3)]
        assert sorted(run_agent(path, new)) == [index for index in added if index.expires_at > clock.now]
        added += new
        clock.now += 50
    assert path.stat().st_size == 4 * 3 * 44


def test_neither_a_reboot_nor_a_clock_change_makes_an_index_immortal(tmp_path: Path, clock: SimpleNamespace) -> None:
    run_agent(tmp_path / "relay", [make_index(1, clock.now)])
    clock.boot, clock.now = clock.boot + 1020, 10.0
    assert run_agent(tmp_path / "relay") == [make_index(1, clock.now - 30)]
    clock.boot = 0
    assert run_agent(tmp_path / "relay") == [make_index(1, clock.now)]


def test_a_record_that_was_cut_short_is_overwritten(tmp_path: Path, clock: SimpleNamespace) -> None:
    path = tmp_path / "relay"
    first, torn, last = (make_index(number, clock.now) for number in range(3))
    run_agent(path, [first, torn])
    path.write_bytes(path.read_bytes()[:-5])
    run_agent(path, [last])
    assert run_agent(path) == [first, last]


def test_a_file_that_cannot_be_written_is_reported_once(
    tmp_path: Path, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    assert run_agent(tmp_path, [make_index(number, clock.now) for number in range(3)]) == []
    assert caplog.text.count("a restart will pause relayed tunnels") == 1


def test_a_node_that_has_relayed_nothing_has_no_file(tmp_path: Path) -> None:
    run_agent(tmp_path / "relay")
    assert not list(tmp_path.iterdir())
