"""The commands name the gateways of networks behind members."""

from __future__ import annotations

import json
import re
import signal
from functools import partial
from ipaddress import ip_network

import pytest

from tests.e2e.diagnosis import findings, why
from tests.lab import Lab, Node, until
from tests.lab.faults import expect, expect_cause, expect_fix
from tests.lab.mesh import managed_names, start, status
from tests.lab.owned_daemons import OWNED, approve
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

NETWORK, OFFICE = "172.20.7.0/24", "10.42.0.0/16"


def find_gateways(node: Node) -> dict[str, str | None]:
    """Return the gateway of each accepted network."""
    return {one["subnet"]: one["gateway"] for one in status(node)["subnets"]}


def check_networks(node: Node, *options: str) -> list[tuple[str, str]]:
    """Return the levels and texts of what `wesher check` finds about networks."""
    found = json.loads(node.wesher("check", "--json", *options, check=False).stdout)["findings"]
    return [(one["level"], one["text"].partition(";")[0]) for one in found if one["what"] == "subnets"]


def check_failover(first: Node, second: Node, member: Node) -> None:
    """Take NETWORK away from the first gateway. The member must switch to the second, and the change must be shown."""
    first.inside.ip("address del 172.20.7.1/24 dev lan0")
    until(lambda: find_gateways(member)[NETWORK] == second.name, 20, "the other gateway is in use")

    table = member.wesher("status").stdout
    assert re.search(rf"^{NETWORK} +{second.name} +{first.name} \(unhealthy\)$", table, re.MULTILINE)
    assert findings(member) == []
    assert re.search(rf"^{NETWORK} +172\.20\.7\.1 +failing for \d+s$", first.wesher("status").stdout, re.MULTILINE)
    until(lambda: findings(first) == [expect(Fault.GATEWAY_NO_ROUTE, address=NETWORK)], 10, "only the cause is named")
    events = member.wesher("events", "--no-follow").stdout
    assert f"  subnet {NETWORK}: {first.name} -> {second.name}\n" in events


@pytest.mark.cures("NETWORK_MISSING", "NETWORK_DIFFERS", "IN_ACCEPTED_NETWORK", "NETWORK_HOST_SILENT")
def test_the_gateways_of_a_network_are_shown_and_each_fault_has_its_remedy(lab: Lab) -> None:
    """At first, the second gateway announces only a part of a network. Its overlay address lies in another one."""
    first, second, member = lab.nodes
    overlay_net = ip_network("10.0.0.0/8")
    cluster = str(ip_network((derive(overlay_net, second.name.encode(), 0), 24), strict=False))
    for number, node in enumerate((first, second), 1):
        node.inside.ip("link add lan0 type bridge", f"address add 172.20.7.{number}/24 dev lan0", "link set lan0 up")
    assert check_networks(
        second, "--routes", f"{NETWORK}=172.20.7.2,{OFFICE}=10.42.0.1", "--accept-routes", f"{NETWORK},192.168.77.0/24"
    ) == [
        ("ok", f"{NETWORK} is advertised"),
        ("warning", f"{OFFICE}: no response from 10.42.0.1, so other nodes would use another gateway"),
        ("ok", f"{NETWORK} is not accepted from other nodes, because this node advertises it itself"),
        (
            "warning",
            "192.168.77.0/24 overlaps this host's own network 192.168.77.0/24, but connections to it go through the "
            "tunnel",
        ),
    ]

    first.inside.ip(f"route add {cluster} dev eth0")
    second.inside.ip(f"route add {OFFICE} dev lan0")
    first.wesher("gateway", "--routes", f"{NETWORK},{cluster}")
    second.wesher("gateway", "--routes", f"{NETWORK},{OFFICE}")
    watcher = first.start("gateway", "--watch")
    second.start("gateway", "--watch")

    start(first, "--routes", f"{NETWORK}=172.20.7.1,{cluster}")
    until(partial(status, first), 10, "the first gateway is up")
    start(member, "--join", first.address, "--accept-routes", f"{NETWORK},{OFFICE},{cluster}")
    until(lambda: status(member)["peers"], 10, "it has joined")
    assert why(member, "10.42.0.9").link == "gateway"  # even before the agent calls it a problem
    missing = expect(Fault.NETWORK_MISSING, address=OFFICE)
    until(lambda: findings(member) == [missing], 30, "one network is missing")

    office = OFFICE.replace("/16", "/24")
    daemon = start(second, "--join", first.address, "--routes", f"{NETWORK}=172.20.7.2,{office}")
    wrong = [
        expect(Fault.NETWORK_DIFFERS, address=OFFICE, name=second.name, other_address=office),
        f"no tunnel to {second.name}: " + expect(Fault.IN_ACCEPTED_NETWORK),
    ]
    until(lambda: findings(member) == wrong, 30, "both faults are named")
    assert why(first, "10.42.0.9").remedy == expect_fix(Fault.NETWORK_NOT_ACCEPTED, name=second.name, address=office)

    daemon.signal(signal.SIGTERM)
    assert daemon.wait(20) == 0
    start(second, "--join", first.address, "--routes", f"{NETWORK}=172.20.7.2,{OFFICE}", "--accept-routes", cluster)

    gateways = {NETWORK: first.name, OFFICE: second.name, cluster: first.name}
    until(lambda: find_gateways(member) == gateways, 30, "each network has its gateway")
    until(lambda: findings(member) == [], 30, "nothing is wrong")
    assert set(why(member, "172.20.7.1").links.values()) == {"ok"}
    assert why(member, "172.20.7.1:631").text == expect_cause(Fault.SERVICE_REFUSES, name="172.20.7.1", port=631)
    watcher.kill()
    forward_to_a_host(lab, first, member, f"{NETWORK},{cluster}")

    check_failover(first, second, member)


def forward_to_a_host(lab: Lab, gateway: Node, member: Node, routes: str) -> None:
    """Follow the remedies until the member reaches a host behind the gateway, which has lost its rules."""
    host, address = lab.add_node(), "172.20.7.50"
    host.inside.ip("link set eth0 down", f"link add port type veth peer name port netns {gateway.inside.pid}")
    host.inside.ip(f"address add {address}/24 dev port", "link set port up")
    gateway.inside.ip("link set port master lan0 up")
    gateway.run("nft", "flush", "ruleset")
    found = why(member, address)
    assert found.link == "connection"
    assert found.text == expect_cause(Fault.NETWORK_HOST_SILENT, address=address, name=gateway.name)
    assert found.remedy == expect_fix(Fault.NETWORK_HOST_SILENT, name=gateway.name)
    lines = gateway.wesher("check", "--routes", routes, check=False).stdout.splitlines()
    (command,) = [line.partition("not forwarded; run: sudo wesher ")[2] for line in lines if "not forwarded" in line]
    gateway.wesher(*command.split())
    gateway.start("gateway", "--watch")
    assert set(why(member, address).links.values()) == {"ok"}


@pytest.mark.cures("NETWORK_NOT_TRUSTED", "GATEWAY_NOT_SET_UP")
def test_a_gateway_that_accept_routes_does_not_name_is_reported(lab: Lab) -> None:
    first, second, third = lab.nodes
    daemon = start(first, *OWNED, "--accept-routes", f"{NETWORK}={second.name}")
    start(second, *OWNED, "--join", first.address)
    third.inside.ip(f"route add {NETWORK} dev eth0")
    start(third, *OWNED, "--join", first.address, "--routes", NETWORK)
    approve(first, *lab.nodes)
    until(lambda: len(managed_names(third)) == 2, 20, "the third one knows all")

    assert expect(Fault.GATEWAY_NOT_SET_UP, address=NETWORK) in findings(third)
    third.start("gateway", "--watch", "--routes", NETWORK)
    until(lambda: findings(third) == [], 20, "nothing is wrong at the other end")
    distrust = expect(Fault.NETWORK_NOT_TRUSTED, address=NETWORK, names=third.name)
    until(lambda: findings(first) == [distrust], 30, "only the gateway is named")

    daemon.signal(signal.SIGTERM)
    assert daemon.wait(20) == 0
    start(first, *OWNED, "--join", second.address, "--accept-routes", f"{NETWORK}={third.name}")
    until(lambda: first.ping(third.name), 30, "there is a tunnel")
    until(lambda: findings(first) == [], 30, "nothing is wrong")
