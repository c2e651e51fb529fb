"""The status of hidden members, and the remedies for their problems."""

from __future__ import annotations

from typing import Any

import pytest

from tests.e2e.diagnosis import assert_blocked, find, findings, why
from tests.lab import Kind, Lab, Node, Router, close_firewall, make_public, until
from tests.lab.faults import assert_reports, expect, expect_cause, expect_fix
from tests.lab.firewall_rules import UNREADABLE, dropping, rules
from tests.lab.mesh import await_mesh, start, start_mesh, status
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def peer(node: Node, other: Node) -> dict[str, Any]:
    """Return what the node's status has about another member."""
    (found,) = [one for one in status(node)["peers"] if one["name"] == other.name]
    return found


def test_a_firewall_that_lets_in_only_answers_lets_in_gossip_through_the_tunnels(lab: Lab) -> None:
    """Desktops often have such a firewall. It also looks at the packets that come out of the tunnels."""
    web1, web2, desk = lab.nodes
    make_public(web1)
    make_public(web2)
    Router(lab, [desk], Kind.RANDOM)
    close_firewall(desk, trusted="lo")

    start_mesh(lab.nodes)

    for web in (web1, web2):
        until(lambda w=web: peer(w, desk)["rtt_ms"] is not None, 20, f"{desk.name} answers the pings of {web.name}")


@pytest.mark.cures("NO_RELAY", "NO_PUBLIC_MEMBER", "PUBLIC_FAILED")
def test_hidden_nodes_report_that_they_need_a_public_member_that_relays(lab: Lab) -> None:
    """At first, the only public member does not relay. Then it does not run. The hidden ones do not report each other
    as failed, and name no port."""
    web, desk, laptop = lab.nodes
    make_public(web)
    for node in (desk, laptop):
        Router(lab, [node], Kind.RANDOM)
    frugal = start(web, "--no-relay")
    start(desk, "--join", web.address)
    start(laptop, "--join", web.address)

    expected = expect(Fault.NO_RELAY, names=laptop.name, other_name=desk.name)
    until(lambda: findings(desk) == [expected], 30, "the relay is missing")
    assert findings(web) == []
    found = find(desk, laptop, expect_cause(Fault.NO_RELAY))
    assert found.remedy == expect_fix(Fault.NO_RELAY)

    frugal.kill()
    gone = expect_cause(Fault.PUBLIC_FAILED, names=web.name) + ": " + expect_cause(Fault.NOT_RUNNING)
    until(lambda: [*map(gone.is_start_of, findings(desk))] == [True], 60, "the public member is gone")
    assert find(desk, laptop, expect_cause(Fault.NO_PUBLIC_MEMBER)).remedy == expect_fix(Fault.NO_PUBLIC_MEMBER)

    start(web)
    await_mesh(lab.nodes)
    until(lambda: all(findings(node) == [] for node in lab.nodes), 20, "nothing is wrong")
    # Those pings start an attempt at NAT traversal, during which WireGuard briefly has another endpoint.
    until(lambda: peer(desk, laptop)["relay"] == web.name, 5, "the tunnel is relayed")


@pytest.mark.cures("HIDDEN_SILENT", "HIDDEN_BLOCKED", "HIDDEN_ALL_SILENT")
def test_a_public_node_reports_the_closed_port_that_hidden_ones_need(lab: Lab) -> None:
    """Gossip by TCP and UDP works. So the hidden node is a member, but has no tunnel to the public one. The public ones
    reach each other, because each lets answers in. Neither is a relay, so TCP can't step in."""
    web1, web2, desk = lab.nodes
    make_public(web1)
    make_public(web2)
    Router(lab, [desk])
    dropping(web1, f"{UNREADABLE} ct state new udp dport 51820")
    start(web1, "--no-relay")
    start(web2, "--join", web1.address, "--no-relay")
    start(desk, "--join", web1.address)

    at_web = expect(Fault.HIDDEN_ALL_SILENT, names=desk.name)
    blocked = expect(Fault.HIDDEN_BLOCKED, hidden=desk.name, name=web1.name)
    at_desk = expect_cause(Fault.TUNNEL_DOWN, name=web1.name) + ": " + blocked
    until(lambda: findings(web1) == [at_web], 30, f"{web1.name} names its port")
    until(lambda: findings(desk) == [at_desk], 30, f"{desk.name} names it, too")
    assert findings(web2) == []
    assert_blocked(desk, web1)

    rules(web1, "")
    await_mesh(lab.nodes)
    until(lambda: all(findings(node) == [] for node in lab.nodes), 20, "nothing is wrong")


@pytest.mark.cures("UDP_BLOCKED", "HIDDEN_SOME_SILENT")
def test_a_network_that_blocks_udp_is_not_blamed_on_the_servers_ports(lab: Lab) -> None:
    """The machine at home shows that they are open. The server is no relay, so TCP can't step in."""
    web, desk, laptop = lab.nodes
    make_public(web)
    Router(lab, [desk])
    office = Router(lab, [laptop])
    start(web, "--no-relay")
    for node in (desk, laptop):
        start(node, "--join", web.address)
        until(lambda n=node: n.ping(web.name), 10, f"{node.name} is in")
    office.router.nft(
        "table ip web { chain pass { type filter hook forward priority filter - 1; meta l4proto udp drop; }; }"
    )

    at_laptop, at_web = "\n".join(findings(laptop)), "\n".join(findings(web))
    assert_reports(at_laptop, Fault.UDP_BLOCKED, name=web.name, other=desk.name)
    assert laptop.name in at_web
    assert "open UDP port" not in at_laptop + at_web

    office.router.nft("delete table ip web")
    until(lambda: laptop.ping(web.name) and findings(web) == [], 60, "nothing is wrong")


@pytest.mark.cures("FIREWALL_CLOSED")
def test_a_server_that_locks_out_the_hidden_nodes_blames_its_own_firewall(lab: Lab) -> None:
    """That happens at a reboot, if the rules that opened its ports were never saved."""
    web, desk, laptop = lab.nodes
    make_public(web)
    Router(lab, [desk, laptop])
    start_mesh(lab.nodes)
    rules(web, "table inet filter { chain input { type filter hook input priority 0; policy drop; iif lo accept; }; }")
    until(lambda: status(web)["mesh"]["failed"] == 2, 60, "both look failed")

    line, ingress = findings(web)
    assert_reports(ingress, Fault.INGRESS_CLOSED, unless="")
    assert_reports(line, Fault.FIREWALL_CLOSED)
    assert_reports(web.wesher("check", check=False).stdout, Fault.FIREWALL_CLOSED)
    web.run("sh", "-ec", line.partition("run: ")[2].replace("sudo ", ""))
    until(lambda: status(web)["mesh"]["alive"] == 3, 60, "both are back")


@pytest.mark.cures("GOSSIP_INGRESS_CLOSED", "OUTPUT_CLOSED")
def test_a_hidden_node_names_what_its_firewall_closes_besides_its_services(lab: Lab) -> None:
    web, desk, _ = lab.nodes
    make_public(web)
    Router(lab, [desk])
    start_mesh([web, desk])
    dropping(desk, "iifname wgoverlay tcp dport 7946")
    warning = desk.wesher("status", "--check", check=False).stderr
    assert_reports(warning, Fault.GOSSIP_INGRESS_CLOSED)
    desk.run("sh", "-ec", warning.partition("run: ")[2].replace("sudo ", ""))
    until(lambda: why(web, desk.name).remedy == "", 30, "gossip arrives")

    rules(desk, "table ip t { chain o { type filter hook output priority 0; oifname wgoverlay drop; }; }")
    assert expect(Fault.OUTPUT_CLOSED) in findings(desk)
    desk.inside.nft("insert rule ip t o oifname wgoverlay accept")
    until(lambda: findings(desk) == [], 60, "nothing is wrong")
