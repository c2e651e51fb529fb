"""`wesher status --check` names everything that the user asked for and does not have, with a solution."""

from __future__ import annotations

import signal
from collections.abc import Callable
from ipaddress import IPv4Address

import pytest

from tests.e2e.diagnosis import findings, why
from tests.lab import Lab, Router, make_public, until
from tests.lab.faults import expect, expect_cause, expect_fix
from tests.lab.firewall_rules import dropping, rules
from tests.lab.layouts import Layout
from tests.lab.mesh import await_direct_paths, await_mesh, start, start_mesh, states, status
from wesher.admin.diagnosis.status_faults import MIN_MISSED_PINGS
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def test_a_node_reports_a_missing_hosts_file_and_a_contact_that_is_the_node_itself(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """The address in --join belongs to a bridge of this host."""
    (node,) = make_lab(1).nodes
    node.inside.ip("link add name bridge0 type bridge", "address add 172.17.0.1/16 dev bridge0")
    layout.start(node, "--join", "172.17.0.1", "--hosts-file", "/etc/no-hosts")
    until(lambda: status(node), 10, "it is up")

    until(lambda: len(findings(node)) == 2, 10, "both are named")

    contact, names = findings(node)  # what keeps the node out of the mesh comes first
    assert names == expect(Fault.HOSTS_NOT_OPENED)
    assert contact == expect(Fault.JOINS_ITSELF, names="172.17.0.1")


def test_a_refused_member_is_reported_after_a_restart_too(make_lab: Callable[[int], Lab]) -> None:
    """While the node was down, the host got a network that covers the member's address."""
    first, second = make_lab(2).nodes
    start(first)
    daemon = start(second, "--join", first.address)
    await_mesh([first, second])
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(20) == 0
    covering = f"{IPv4Address(status(first)['node']['overlay_addr']) + 1}/24"
    second.inside.ip("link add name bridge0 type bridge", f"address add {covering} dev bridge0", "link set bridge0 up")

    start(second, "--join", first.address)
    until(lambda: states(second) == {first.name: "alive"}, 15, "the member is there")

    until(lambda: any(line.startswith(f"no tunnel to {first.name}: ") for line in findings(second)), 10, "it is named")


@pytest.mark.cures("SHARED_ADDRESS", "NOT_REACHED")
def test_two_members_that_announce_one_private_address_connect_without_this_option(lab: Lab) -> None:
    """Both are behind home routers, whose networks have the same addresses."""
    cloud, *homes = lab.nodes
    make_public(cloud)
    for home in homes:
        Router(lab, [home])
    start(cloud)
    daemons = [start(home, "--join", cloud.address, "--advertise-addr", home.address) for home in homes]
    for node in lab.nodes:
        until(lambda n=node: expect(Fault.SHARED_ADDRESS) in findings(n), 60, f"{node.name} names the option")
    unreached = expect_cause(Fault.NOT_REACHED)
    for home in homes:
        until(
            lambda n=home: any(map(unreached.is_start_of, findings(n))), 60, f"{home.name} knows that it is not reached"
        )

    for home, daemon in zip(homes, daemons, strict=True):
        daemon.signal(signal.SIGTERM)
        assert daemon.wait(20) == 0
        start(home, "--join", cloud.address)
    await_mesh(lab.nodes)
    until(lambda: all(findings(node) == [] for node in lab.nodes), 60, "nothing is wrong")


@pytest.mark.cures("GOSSIP_SILENT", "NOTHING_ARRIVES_HERE", "TUNNELLED_DROPPED")
def test_a_running_node_names_the_blocked_port(lab: Lab) -> None:
    """All worked before. Then gossip by UDP fails between the first two nodes, and the third drops the packets of its
    tunnels. No member is suspected, because relays and TCP still work."""
    first, second, third = lab.nodes
    start_mesh(lab.nodes)
    await_direct_paths(lab.nodes)
    for node, other in ((first, second), (second, first)):
        dropping(node, f"ip saddr {other.address} udp dport 7946")
    dropping(third, "udp dport 51820")

    gossip = expect_cause(Fault.GOSSIP_SILENT, name="node2", protocol="UDP") + ": " + expect(Fault.UDP_CLOSED)
    tunnel = expect(Fault.NOTHING_ARRIVES_THERE, names="node3", port=51820)
    until(lambda: findings(first) == [gossip, tunnel], 60, f"{MIN_MISSED_PINGS} pings are missed")

    def reports_only_its_port() -> bool:
        assert findings(third) == [expect(Fault.FIREWALL_CLOSED, ports="UDP 51820")]
        return True

    until(reports_only_its_port, 30, "the third node reports only its port")
    assert why(third, "node1").remedy == expect_fix(Fault.NOTHING_ARRIVES_HERE)

    rules(first, "")
    dropping(second, "iifname wgoverlay")  # the tunnel works: WireGuard itself answers
    rules(third, "")
    until(lambda: findings(first) == [], 30, "a ping is answered, and the check is good")
    fix = why(first, "node2").remedy
    assert fix == expect_fix(Fault.TUNNELLED_DROPPED, name="node2", interface="wgoverlay")
    assert fix in first.wesher("status", "--check").stderr
    assert first.wesher("ping", "node2", check=False).returncode == 4
    assert findings(second) == [expect(Fault.INGRESS_CLOSED, unless="")]
    (line,) = (one for one in second.wesher("check", check=False).stdout.splitlines() if "iifname" in one)
    second.run("sh", "-ec", line.rpartition("run: ")[2].replace("sudo ", ""))
    assert findings(first) == []
    assert why(first, "node2").remedy == ""
