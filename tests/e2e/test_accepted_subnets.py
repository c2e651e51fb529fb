"""The routes of accepted networks over the life of a node: no packet leaves in clear before the administrator wants it,
and nothing is left then."""

from __future__ import annotations

import signal

import pytest

from tests.lab import Lab, Node, until
from tests.lab.faults import assert_reports, expect_cause
from tests.lab.layouts import LAYOUTS, Layout
from tests.lab.mesh import start, status
from tests.lab.office import Office
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

FIRST, SECOND, INSIDE = "172.20.7.0/24", "172.20.8.0/24", "10.42.0.0/16"  # the last one lies in the overlay net


def routes(node: Node, kind: str = "") -> set[str]:
    """Return the networks of this test that have a route of this kind."""
    lines = node.run("ip", "route", "show", "table", "all").stdout.splitlines()
    return {net for net in (FIRST, SECOND, INSIDE) for line in lines if f"{net} " in line and line.startswith(kind)}


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_an_accepted_network_is_blocked_until_it_is_no_longer_accepted(layout: Layout, lab: Lab) -> None:
    """After a crash or a stop, it leads nowhere. The next start closes its own networks before it opens the others."""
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
    assert routes(node) == routes(node, "unreachable") == {SECOND, INSIDE}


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


@pytest.mark.parametrize("lan", [FIRST, "172.20.0.0/16", "172.20.7.0/25"])
def test_a_subnet_that_overlaps_the_local_network_gets_a_warning(lab: Lab, lan: str) -> None:
    node = lab.nodes[0]
    node.inside.ip(f"address add 172.20.7.9/{lan.partition('/')[2]} dev eth0")
    start(node, "--accept-routes", f"{FIRST},{SECOND.replace('172.20', '172.21')}")
    until(lambda: status(node), 20, "the node is up")
    for output in (node.wesher("set", f"accept-routes={FIRST}").stderr, node.wesher("status").stdout):
        assert_reports(output, Fault.NETWORK_IS_LOCAL, address=FIRST, other_address=lan)
        assert expect_cause(Fault.NETWORK_IS_LOCAL).count_in(output) == 1


@pytest.mark.hosts("plain", because="it makes its own networks")
@pytest.mark.cures("NETWORK_GATEWAY_DOWN")
def test_a_gateway_that_is_rebooting_is_named_as_the_cause(lab: Lab) -> None:
    gateway, node = lab.nodes[:2]
    office = Office(lab, [gateway])
    start(node, "--accept-routes", office.net)
    running = start(gateway, "--routes", office.net, "--join", node.address)
    until(lambda: node.ping(office.host), 20, "the node reaches the subnet")
    running.signal(signal.SIGTERM)
    running.wait(20)
    down = expect_cause(Fault.NETWORK_GATEWAY_DOWN, address=office.net, name=gateway.name)
    until(lambda: status(node)["subnets"][0]["gateway"] is None, 10, "the gateway is gone")
    assert down.is_in(node.wesher("why", office.host, check=False).stdout)
    until(lambda: down.is_in(node.wesher("status", "--check", check=False).stdout), 20, "it counts as a problem")
    start(gateway, "--routes", office.net)
    until(lambda: node.ping(office.host) and not status(node)["problems"], 20, "the gateway is back")
