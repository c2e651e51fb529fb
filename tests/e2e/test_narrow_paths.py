"""Lines that drop large packets without a word. tests/sim/test_narrow_paths.py has many more of them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.e2e.diagnosis import findings, why
from tests.e2e.remedies import RemedyFollower
from tests.lab import Lab, Node, Router, make_public, until
from tests.lab.faults import expect
from tests.lab.homes import DIRECT, build_homes
from tests.lab.mesh import await_mesh
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def narrow(router: Router, limit_bytes: int) -> None:
    """Drop the larger packets that arrive from the Internet."""
    rule = f"iifname wan meta length > {limit_bytes} drop"
    router.router.nft(f"table inet line {{ chain in {{ type filter hook prerouting priority -500; {rule}; }}; }}")


def carries(node: Node, other: Node, packet_bytes: int) -> bool:
    options = "-c", "1", "-W", "1", "-s", str(packet_bytes - 28)
    return node.run("ping", *options, other.name, check=False).returncode == 0


def test_two_homes_leave_a_direct_ipv6_path_that_is_too_narrow(lab: Lab) -> None:
    """PPPoE has room for a tunnel over IPv4, but not over IPv6, which hole punching tries first."""
    with build_homes(lab, has_ipv6=True) as homes:
        narrow(homes.routers[0], 1492)
        homes.start()
        homes.ping(0.2)
        until(lambda: ":" in homes.read_endpoint(), 15, "the tunnel tries IPv6", 0.1)
        until(lambda: carries(homes.laptop, homes.desk, 1420), 10, "full-sized packets pass again")
        until(lambda: homes.read_endpoint() == homes.routers[1].address, 30, "the tunnel tries IPv4")
        until(lambda: homes.list_paths() == DIRECT, 5, "both ends have settled on it")
        assert carries(homes.laptop, homes.desk, 1420)
        assert findings(homes.laptop) == findings(homes.desk) == []


@pytest.mark.cures("NO_WIDE_PATH")
def test_a_line_that_no_path_fits_through_is_reported_with_the_largest_mtu(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(2)
    server, laptop = lab.nodes
    make_public(server)
    narrow(Router(lab, [laptop]), 1404)
    machines = RemedyFollower(server), RemedyFollower(laptop, "--join", server.address)
    await_mesh(lab.nodes)

    line = machines[1].find(expect(Fault.NO_WIDE_PATH, names=server.name, number=1344))
    assert "--mtu 1344" in why(laptop, server.name).remedy
    for machine in machines:
        machine.follow(line)

    until(lambda: carries(laptop, server, 1344), 30, "full-sized packets pass")
    until(lambda: findings(laptop) == findings(server) == [], 30, "neither reports a problem")
