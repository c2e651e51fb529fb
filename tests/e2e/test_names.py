"""Two nodes with one name. The later one reports why it cannot join, and the earlier one is not affected."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.lab import Lab, until
from tests.lab.faults import expect
from tests.lab.layouts import LAUNCHED, Layout
from tests.lab.mesh import await_mesh, managed_names, peer_keys, pings_by_name, public_key, rename, states, status
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root


@pytest.mark.covers("C-64")
def test_the_later_of_two_nodes_with_one_name_reports_the_problem(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """Its log and `status --check` have the reason. The tunnels, names and states of the other nodes do not change,
    even when it stops."""
    first, earlier, later = make_lab(3).nodes
    running = layout.start(first, "--log-level", "info")
    layout.start(earlier, "--join", first.address)
    await_mesh([first, earlier])
    own_name, name, key = later.name, earlier.name, public_key(earlier)
    rename(later, name)
    daemon = layout.start(later, "--join", first.address)

    announced = status(earlier)["node"]["gossip_addr"].rpartition(":")[0].strip("[]")
    problem = expect(Fault.NAME_TAKEN, address=announced, name=name)
    until(lambda: status(later)["problems"] == [problem], 15, "it reports the problem")
    until(lambda: problem.count_in(daemon.stderr_text()) == 1, 5, "its log has the problem too")
    check = later.wesher("status", "--check", check=False)
    assert (check.returncode, problem.is_in(check.stdout)) == (4, True)
    assert status(earlier)["problems"] == status(first)["problems"] == []

    daemon.signal(signal.SIGTERM)
    assert daemon.wait(20) == 0
    assert layout.leaves_no_trace(later, but_held=managed_names(later).keys())
    assert states(first) == {name: "alive"}
    assert peer_keys(first) == {key}
    assert f"node '{name}' left" not in running.stderr_text()
    assert pings_by_name(first, earlier)
    assert pings_by_name(earlier, first)

    rename(later, own_name)
    layout.start(later, "--join", first.address)
    await_mesh([first, earlier, later])


def test_two_nodes_with_one_name_that_join_only_each_other_both_report_the_problem(
    make_lab: Callable[[int], Lab],
) -> None:
    """They start at the same time, so neither is the earlier one. Neither reports a missing answer, because each has
    found a member with its own name."""
    nodes = make_lab(2).nodes
    for node in nodes:
        rename(node, "twin")
    one, other = nodes
    LAUNCHED.start(one, "--join", other.address)
    LAUNCHED.start(other, "--join", one.address)
    for node, namesake in ((one, other), (other, one)):
        taken = expect(Fault.NAME_TAKEN, address=namesake.address, name="twin")
        until(lambda n=node, t=taken: status(n)["problems"][0] == t, 15, "it reports the problem")
        until(lambda n=node: len(status(n)["problems"]) == 1, 15, "it reports nothing else")


@pytest.mark.covers("C-64")
def test_a_name_is_free_soon_after_its_node_has_failed(make_lab: Callable[[int], Lab]) -> None:
    """A new machine replaces the failed one. It waits for the name, and is then a normal member."""
    first, dying, heir = make_lab(3).nodes
    LAUNCHED.start(first)
    daemon = LAUNCHED.start(dying, "--join", first.address)
    await_mesh([first, dying])
    rename(heir, dying.name)
    LAUNCHED.start(heir, "--join", first.address)
    until(lambda: status(heir)["problems"], 15, "the name is taken")
    daemon.kill()

    until(lambda: not status(heir)["problems"], 150, "the name is free")
    await_mesh([first, heir])


@pytest.mark.smoke
def test_a_host_whose_name_has_an_underscore_is_reached_by_name(make_lab: Callable[[int], Lab]) -> None:
    """Many hosts have such a name, and glibc finds it in the hosts file. The original writes such names too."""
    first, second = make_lab(2).nodes
    rename(second, "web_1")
    LAUNCHED.start(first)
    LAUNCHED.start(second, "--join", first.address)

    await_mesh([first, second])

    assert pings_by_name(first, second)
