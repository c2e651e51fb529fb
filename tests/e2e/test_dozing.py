"""Real WireGuard's counters let a dozing node tell a packet from the upkeep of its tunnel. tests/sim has the rest."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from tests.lab import Lab, Node, Router, make_public, until
from tests.lab.dozing import await_dozing
from tests.lab.mesh import await_mesh
from tests.lab.owned_daemons import start_approved
from wesher.agent.mesh.keys.revocation_sources import VISIT_INTERVAL_S
from wesher.agent.tunnels.path_monitor import CHECK_INTERVAL_S

pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.hosts("plain", because="it makes its own networks")]

REKEY_S = 140  # WireGuard renews a session at the first packet after 120 s


def count_connections(node: Node) -> int:
    """Return how many TCP connections the node has opened. Each poll for revocations takes one."""
    names, values = (line.split() for line in node.run("grep", "^Tcp:", "/proc/net/snmp").stdout.splitlines())
    return int(values[names.index("ActiveOpens")])


@pytest.mark.covers("T-69")
def test_a_dozing_laptop_puts_off_its_polls_until_a_single_packet_arrives(make_lab: Callable[[int], Lab]) -> None:
    server, laptop = (lab := make_lab(2)).nodes
    make_public(server)
    Router(lab, [laptop])
    start_approved(server)
    start_approved(laptop, "--join", server.address)
    await_mesh(lab.nodes)
    laptop.run("nft", "add table inet t; add chain inet t c { type filter hook input priority 0; udp dport 53 drop; }")
    await_dozing(laptop)
    time.sleep(2 * VISIT_INTERVAL_S)  # for its last push/pull

    before = count_connections(laptop)
    time.sleep(REKEY_S)
    assert count_connections(laptop) == before

    server.run("bash", "-c", f"echo > /dev/udp/{laptop.name}/53")  # which gets no answer
    until(lambda: count_connections(laptop) > before, CHECK_INTERVAL_S + 1, "the laptop polls")
