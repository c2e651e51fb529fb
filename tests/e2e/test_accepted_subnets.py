"""The routes of accepted networks over the life of a node: no packet leaves in clear before the administrator wants it,
and nothing is left then."""

from __future__ import annotations

import signal

import pytest

from tests.e2e.layouts import LAYOUTS, Layout
from tests.e2e.mesh import status
from tests.lab import Lab, Node, until

pytestmark = pytest.mark.root

FIRST, SECOND, INSIDE = "172.20.7.0/24", "172.20.8.0/24", "10.42.0.0/16"  # the last one lies in the overlay net


def routes(node: Node, kind: str = "") -> set[str]:
    """Return the networks of this test that have a route of this kind."""
    lines = node.run("ip", "route", "show", "table", "all").stdout.splitlines()
    return {net for net in (FIRST, SECOND, INSIDE) for line in lines if f"{net} " in line and line.startswith(kind)}


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_an_accepted_network_is_open_again_only_after_a_stop(layout: Layout, lab: Lab) -> None:
    """After a crash, it leads nowhere. The next start closes its own networks before it opens the others."""
    node = lab.nodes[0]
    running = layout.start(node, "--accept-routes", f"{FIRST},{INSIDE}")
    until(lambda: status(node), 20, "the node is up")
    assert routes(node, "unreachable") == {FIRST, INSIDE}

    running.kill()
    until(lambda: not running.alive(), 10, "all processes are gone")
    assert routes(node, "unreachable") == {FIRST, INSIDE}

    running = layout.start(node, "--accept-routes", f"{SECOND},{INSIDE}")
    until(lambda: status(node), 20, "the node is up")
    assert routes(node) == routes(node, "unreachable") == {SECOND, INSIDE}

    running.signal(signal.SIGTERM)
    running.wait(20)
    assert routes(node) == set()


@pytest.mark.smoke
def test_leave_opens_the_networks(lab: Lab) -> None:
    """Also after a crash, when no daemon answers."""
    node = lab.nodes[0]
    for crashes in (False, True):
        running = LAYOUTS["launched"].start(node, "--accept-routes", f"{FIRST},{INSIDE}")
        until(lambda: status(node), 20, "the node is up")
        if crashes:
            running.kill()
            until(lambda r=running: not r.alive(), 10, "all processes are gone")
        node.wesher("leave")
        assert routes(node) == set()
