"""The commands tell the truth at a round trip of one second. tests/sim/test_slow_links.py covers the daemon."""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations

import pytest

from tests.e2e.checks import check
from tests.e2e.diagnosis import findings, why
from tests.lab import Kind, Lab, Node, until
from tests.lab.homes import build_homes
from tests.lab.mesh import CLUSTER_KEY_TEXT, KEY_FILE, USERS, start, status

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def has_timed_both_peers(node: Node) -> bool:
    return sum((peer["rtt_ms"] or 0) > 900 for peer in status(node).get("peers", ())) == 2


@pytest.mark.nightly
def test_no_command_finds_fault_with_a_slow_mesh_that_works(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(3)
    with build_homes(lab, Kind.RANDOM, Kind.RANDOM, delay_s=0.5) as homes:
        start(homes.relay)
        until(lambda: status(homes.relay), 10, "the relay is up")
        for node in (homes.laptop, homes.desk):
            node.run("ping", "-c1", "-W10", homes.relay.address)  # the backbone delays ARP too
        contact = "--join", homes.relay.address
        homes.laptop.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
        checked = check(homes.laptop, "--user", USERS, "--cluster-key-file", KEY_FILE, *contact)
        assert checked.of("ok").keys() >= {"address", "join", "path mtu"}

        for node in (homes.laptop, homes.desk):
            start(node, *contact)
        until(lambda: all(map(has_timed_both_peers, lab.nodes)), 60, "all nodes answer each other", 2)
        until(lambda: not any(map(findings, lab.nodes)), 20, "no node reports a problem")
        for one, other in permutations(lab.nodes, 2):
            assert why(one, other.name).text == ""
