"""Another VPN on the host has a routing table of its own, with a route to the whole overlay net."""

from __future__ import annotations

import json

import pytest

from tests.lab import Lab, until
from tests.lab.mesh import managed_names, start_mesh

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="the test makes the other VPN")]


@pytest.mark.cures("RULE_IN_FRONT")
def test_the_tunnels_go_on_next_to_another_vpn_and_the_check_names_a_rule_in_front(lab: Lab) -> None:
    """If another VPN puts its rule in front, that of wesher moves. Only a number below 10 stays in front. The test
    tries the remedy for that."""
    first, second = nodes = lab.nodes[:2]
    start_mesh(nodes)
    target = managed_names(first)[second.name]
    first.run("ip", "link", "add", "othervpn", "type", "veth", "peer", "name", "far")
    for link in ("othervpn", "far"):
        first.run("ip", "link", "set", link, "up")
    first.run("ip", "route", "add", "10.0.0.0/8", "dev", "othervpn", "table", "52")
    first.run("ip", "rule", "add", "pref", "5270", "lookup", "52")
    assert first.ping(target)
    assert "" == first.wesher("status", "--check").stdout

    first.run("ip", "rule", "add", "lookup", "52")  # the kernel puts it in front of all others
    until(lambda: first.ping(target), 10, "the tunnel carries packets again")
    first.run("ip", "rule", "del", "lookup", "52")

    first.run("ip", "rule", "add", "pref", "5", "lookup", "52")
    (finding,) = json.loads(first.wesher("status", "--check", "--json", check=False).stdout)["degraded"]
    remedy = "ip -4 rule del pref 5"
    assert finding.endswith(remedy)
    first.run(*remedy.split())
    until(lambda: first.ping(target), 5, "the tunnel carries packets again")
    assert "" == first.wesher("status", "--check").stdout
