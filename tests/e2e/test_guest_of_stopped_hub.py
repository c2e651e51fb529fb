"""The guests' interface outlives wesher, so a guest can go on sending for the mesh while its hub is stopped."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from tests.lab import Lab, make_public, until
from tests.lab.guests import LINK, connect
from tests.lab.mesh import await_mesh, overlay_addresses, start

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def test_its_packets_for_a_node_do_not_follow_the_default_route(make_lab: Callable[[int], Lab]) -> None:
    """A node that --reach names may also be reached outside the tunnels, so only its blocked address stops them."""
    hub, database, laptop = nodes = make_lab(3).nodes
    for node in nodes:
        make_public(node)
    daemon = start(hub)
    start(database, "--join", hub.address)
    await_mesh([hub, database])
    (target,) = overlay_addresses(database)
    connect(laptop, hub.wesher("guest", "add", "laptop", "--endpoint", hub.address, "--reach", target).stdout)
    until(lambda: laptop.ping(target), 5, "the laptop reaches the database")

    daemon.signal(signal.SIGTERM)
    assert daemon.wait(15) == 0
    hub.inside.nft(f"""table ip witness {{
        chain sent {{ type filter hook prerouting priority raw; iifname "{LINK}" ip daddr {target} counter; }}
        chain leaked {{ type filter hook postrouting priority 500; ip daddr {target} counter; }}
    }}""")
    assert not laptop.ping(target)
    sent, leaked = map(int, re.findall(r"packets (\d+)", hub.run("nft", "list", "table", "ip", "witness").stdout))
    assert (sent > 0, leaked) == (True, 0)
