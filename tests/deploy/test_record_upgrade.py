"""The record of connections of a hub through upgrades and rollbacks, and its journal."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.deploy.lan import ADDRESS, plug_in
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import EARLIER, NOW, RUN, TOO_OLD
from tests.lab import Lab, until
from tests.lab.guests import LINK, connect
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

UNIT: Final = "wesher-connections"


class Hub:
    """A node with access rules, and its guest `laptop`."""

    def __init__(self, machine: Machine, lab: Lab, version: str) -> None:
        self.machine = machine
        (self._laptop,) = lab.nodes
        self.install(version)
        plug_in(machine, lab, "port100")
        machine.run_ok("systemctl", "enable", "--now", "wesher")
        connect(self._laptop, machine.run_ok("wesher", "guest", "add", "--endpoint", ADDRESS, "laptop"))
        machine.run_ok("wesher", "set", "--force", f"owner={Owner().option}", "allow=laptop:1000-2000")
        until(lambda: status(machine)["node"]["overlay_addr"], 30, "it has an address")
        self._address: str = status(machine)["node"]["overlay_addr"]
        self.await_guest()

    def await_guest(self) -> None:
        until(lambda: self._laptop.ping(self._address), 30, "the guest is connected")

    def identify_link(self) -> str:
        return self.machine.run_ok("cat", f"/sys/class/net/{LINK}/ifindex")

    def install(self, version: str) -> None:
        done = RUN.install(self.machine, version)
        assert done.status == 0, done

    def knock(self, port: int) -> None:
        """Have the guest connect to a port on which nobody listens."""
        done = self._laptop.run("timeout", "10", "bash", "-c", f"</dev/tcp/{self._address}/{port}", check=False)
        assert "refused" in done.stderr

    def search(self) -> Any:
        return json.loads(self.machine.run_ok("wesher", "connections", "--json"))

    def summarize(self) -> tuple[dict[int, int], set[str], set[tuple[str, str]]]:
        """Return the count for each port, the guests that have visited, and the reason and the end of each gap."""
        answer = self.search()
        counts = {entry["port"]: entry["count"] for entry in answer["connections"]}
        guests = {visit["source"] for visit in answer["visits"]}
        return counts, guests, {(gap["reason"], gap["last"]) for gap in answer["gaps"]}


@contextmanager
def open_hub(factory: MachineFactory, releases: Path, version: str) -> Iterator[Hub]:
    with Lab(1) as lab, factory.machine(releases) as machine:
        yield Hub(machine, lab, version)


def test_a_hub_from_before_the_record_is_upgraded_in_two_steps_and_records_visits(
    factory: MachineFactory, all_releases: Path
) -> None:
    with open_hub(factory, all_releases, TOO_OLD) as hub:
        hub.install(EARLIER)
        hub.install(NOW)
        hub.await_guest()
        hub.knock(1001)
        counts, guests, _ = hub.summarize()
        assert (counts, guests) == ({1001: 1}, {"laptop"})


def test_each_release_reads_and_continues_the_record_of_the_other(
    factory: MachineFactory, upgrade_releases: Path
) -> None:
    with open_hub(factory, upgrade_releases, EARLIER) as hub:
        _, _, first_gaps = hub.summarize()  # from before it had rules
        link = hub.identify_link()
        expected = {}
        for port, version in enumerate((NOW, EARLIER, NOW), start=1001):
            hub.knock(port)
            hub.install(version)
            hub.knock(port)
            expected[port] = 2
            counts, guests, gaps = hub.summarize()
            new_reasons = {reason for reason, _ in gaps - first_gaps}
            # 1.0.0 doesn't say whether a visitor had an exit.
            assert (counts, guests, new_reasons - {"exit"}) == (expected, {"laptop"}, set())
        assert hub.identify_link() == link, "it has never restarted"


def test_the_journal_takes_more_entries_at_once_than_its_own_limit(machine: Machine) -> None:
    """That limit is 10,000 lines in 30 s, and up to six times as many on a disk with much room."""
    lines = 70_000
    flood = f"Type=exec\nExecCondition=\nExecStartPre=\nExecStart=\nExecStart=sh -c 'seq {lines}; exec sleep 600'\n"
    machine.run_ok("mkdir", f"/etc/systemd/system/{UNIT}.service.d")
    machine.write(f"/etc/systemd/system/{UNIT}.service.d/flood.conf", f"[Service]\n{flood}")
    machine.run_ok("sh", "-ec", f"systemctl daemon-reload; systemctl start {UNIT}")

    def count() -> int:
        return int(machine.run_ok("sh", "-c", f"journalctl --quiet --output=cat --identifier={UNIT} | wc -l"))

    until(lambda: count() == lines, 30, "every line has arrived")
