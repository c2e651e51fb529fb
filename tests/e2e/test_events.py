"""`wesher events` shows what happens to real daemons."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable

import pytest

from tests.lab import Daemon, Lab, Node, until
from tests.lab.faults import Wording, as_wording, expect_cause
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, await_mesh, start, states, status
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root


def watch(node: Node) -> Daemon:
    """Start the node's daemon, and `wesher events` as soon as the daemon answers."""
    start(node)
    until(lambda: status(node), 10, "it is up")
    return node.start("events", "--json")


def await_event(
    watching: Daemon, kind: str, member: str | None = None, *, detail: str | Wording = "", times: int = 1
) -> None:
    """Wait until the command has printed this event so many times. `detail` is the beginning of the event's detail."""

    def has_happened() -> bool:
        events = map(json.loads, watching.stdout_text().splitlines())
        found = [event for event in events if (event["kind"], event["member"]) == (kind, member)]
        return [as_wording(detail).is_start_of(event["detail"] or "") for event in found] == [True] * times

    until(has_happened, 40, f"{kind} {member or ''}")


def test_each_change_of_the_mesh_is_an_event(make_lab: Callable[[int], Lab]) -> None:
    """A later command begins with the old events. No event has a cluster key."""
    first, second, third = nodes = make_lab(3).nodes
    watching = watch(first)
    start(second, "--join", first.address)
    await_event(watching, "joined", second.name)
    daemon = start(third, "--join", first.address)
    await_event(watching, "joined", third.name)
    await_mesh(nodes)

    daemon.kill()
    await_event(watching, "failed", third.name)
    daemon = start(third, "--join", first.address)
    await_event(watching, "returned", third.name)
    await_mesh(nodes)

    second.wesher("key", "rotate")
    await_event(watching, "key")
    second.wesher("leave")
    await_event(watching, "forgotten", second.name)
    daemon.kill()
    await_event(watching, "failed", third.name, times=2)
    first.wesher("forget", third.name)
    await_event(watching, "forgotten", third.name)

    lines = first.wesher("events", "--no-follow").stdout.splitlines()
    seen = [line.split()[2:4] for line in lines if line.split()[2] in (second.name, third.name)]
    assert seen == [
        [second.name, "joined"],
        [third.name, "joined"],
        [third.name, "failed"],
        [third.name, "returned"],
        [second.name, "left"],
        [second.name, "forgotten"],
        [third.name, "failed"],
        [third.name, "forgotten"],
    ]
    for key in (CLUSTER_KEY_TEXT, first.wesher("key", "show").stdout.strip()):
        assert key not in watching.stdout_text()


def test_a_problem_is_an_event_and_the_command_ends_with_the_daemon(make_lab: Callable[[int], Lab]) -> None:
    """The state file cannot be written for a while. The node writes it when a member comes or goes."""
    first, second = make_lab(2).nodes
    watching = watch(first)
    file = "/var/lib/wesher/wgoverlay.json"
    problem = expect_cause(Fault.STATE_NOT_WRITTEN, path=file)
    first.run("sh", "-c", f"mv {file} /tmp/kept && install -d -o {AGENT_UID} {file}")
    start(second, "--join", first.address)
    await_event(watching, "problem", detail=problem)
    first.run("sh", "-c", f"rmdir {file} && mv /tmp/kept {file}")
    second.wesher("leave")
    until(lambda: not states(first), 10, "the other member has left")
    await_event(watching, "solved", detail=problem)

    first.daemons[0].signal(signal.SIGTERM)
    assert watching.wait(20) == 3
    assert watching.stderr_text() == "wesher: error: the daemon has stopped; run this command again once it is back\n"
