"""Networks behind members: another gateway is used after a failure, and a restart changes nothing."""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial

import pytest

from tests.lab import Lab, Node, Pinging, until
from tests.lab.faults import expect
from tests.lab.mesh import ask, await_direct_paths, managed_names, start, status
from tests.lab.office import Office
from tests.lab.split_layout import Split, start_agent, start_split
from wesher.admin.control.command_answers import MemberList
from wesher.common.ipc.verdicts import VERDICTS_FILE
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

COUNT_IN_CLEAR = """
table ip clear {{
    chain out {{ type filter hook output priority 0; oifname eth0 ip daddr {net} counter; }}
}}
"""


def find_gateway(node: Node, office: Office) -> str | None:
    """Return the name of the member to which the node's WireGuard sends packets for the network."""
    lines = node.run("wg", "show", "wgoverlay", "allowed-ips").stdout.splitlines()
    (used,) = [line.split() for line in lines if office.net in line.split()] or [[]]
    return next((name for name, address in managed_names(node).items() if f"{address}/32" in used), None)


def restart_agent(split: Split, *arguments: str) -> None:
    """Replace the agent, and keep its helper and its tunnels."""
    split.agent.signal(signal.SIGTERM)
    assert split.agent.wait(10) == 0
    split.agent = start_agent(split.node, *arguments)


def get_incarnation(node: Node, member: Node) -> int:
    """Return the incarnation of the member that the node knows, or 0 if gossip has forgotten the member."""
    return next(int(one["incarnation"] or 0) for one in ask(node, MemberList)["members"] if one["name"] == member.name)


def test_another_gateway_is_used_within_seconds_and_nothing_leaves_in_clear(lab: Lab) -> None:
    """Gateways fail in each way, and at last the member is killed."""
    first, second, member = lab.nodes[:3]
    office = Office(lab, [first, second])
    reaches_network = partial(member.ping, office.host)
    member.run("ip", "route", "add", "default", "dev", "eth0")

    both = "--routes", office.route, "--accept-routes", office.net
    start(first, *both)
    until(lambda: status(first), 10, "the first gateway is up")
    other = start(second, "--join", first.address, *both)
    until(lambda: first.name in managed_names(second), 10, "the second gateway is in the mesh")
    running = start(member, "--join", first.address, "--accept-routes", office.net)
    until(reaches_network, 10, "the member reaches the network")
    member.inside.nft(COUNT_IN_CLEAR.format(net=office.net))
    assert "dev office" in first.run("ip", "route", "get", office.host).stdout  # the local network wins

    office.unplug(first)
    until(lambda: find_gateway(member, office) == second.name, 6, "a gateway without its network is replaced")
    until(reaches_network, 2, "the member reaches the network through the other one")
    assert find_gateway(first, office) is None  # else its own question would be answered there

    office.unplug(second)
    until(lambda: f"health check to {office.host} failed" in other.stderr_text(), 6, "the second gateway is silent too")
    office.plug_in(first)
    office.plug_in(second)
    until(reaches_network, 2, "a silent gateway is used if there is no other")

    (used,) = [node for node in (first, second) if node.name == find_gateway(member, office)]
    await_direct_paths([first, second, member])
    used.link_down()
    until(reaches_network, 6, "a gateway without power is replaced")

    running.kill()
    member.run("ip", "link", "del", "wgoverlay", check=False)  # the kernel's link outlives its node
    assert not member.ping(office.host)
    assert "unreachable" in member.run("ip", "route", "show", "table", "all", office.net).stdout
    assert "counter packets 0" in member.run("nft", "list", "table", "ip", "clear").stdout


@pytest.mark.cures("GATEWAY_BLOCKED", "GATEWAY_NO_ROUTE", "GATEWAY_SYSCTL_OFF", "GATEWAY_UNWATCHED")
def test_a_gateway_that_does_not_forward_withdraws_and_says_why(lab: Lab) -> None:
    """No health check is configured, and the gateway's own packets reach the office in most of these cases anyway."""
    first, second, member = lab.nodes[:3]
    office = Office(lab, [first, second])
    start(first, "--routes", office.net)
    until(lambda: status(first), 10, "the first gateway is up")
    start(member, "--join", first.address, "--accept-routes", office.net)
    until(lambda: member.ping(office.host), 10, "the member reaches the network")
    start(second, "--join", first.address, "--routes", office.net)

    def reports(reason: Fault) -> bool:
        return expect(reason).is_in(first.wesher("status", "--check", check=False).stdout)

    sysctl = "sysctl -w net.ipv4.conf.office.forwarding="
    for cause, reason, fix in (
        ("iptables -A FORWARD -j REJECT", Fault.GATEWAY_BLOCKED, "iptables -I FORWARD -j ACCEPT"),
        (f"ip route del {office.net} dev office", Fault.GATEWAY_NO_ROUTE, f"ip route add {office.net} dev office"),
        (f"{sysctl}0", Fault.GATEWAY_SYSCTL_OFF, f"{sysctl}1"),
    ):
        first.run(*cause.split())
        until(partial(reports, reason), 20, f"the gateway says: {reason}")
        until(lambda: member.ping(office.host), 10, "the member uses the other gateway")
        first.run(*fix.split())
        until(lambda: not status(first)["problems"], 10, "the gateway is healthy again")

    office.watchers[0].kill()
    first.write(VERDICTS_FILE, b"0\n" + first.read(VERDICTS_FILE).partition(b"\n")[2], 0o644)  # skip the wait
    until(partial(reports, Fault.GATEWAY_UNWATCHED), 20, "the verdict has expired")
    first.start("gateway", "--watch")
    until(lambda: not status(first)["problems"], 10, "the gateway is healthy again")


def test_restarts_lose_no_packet_for_a_network_and_change_no_gateway(lab: Lab) -> None:
    check_restarts(lab, start_split)


def has_newer_incarnation(node: Node, member: Node, before: int) -> bool:
    """Return whether `node` knows a later incarnation of `member` than `before`."""
    return get_incarnation(node, member) > before


def check_restarts(lab: Lab, begin: Callable[..., Split]) -> None:
    """Restart the agent of the gateway, that of another one, that of the member, and then the member's helper. The
    member knows the other gateway for longer, so only the use speaks for the first one."""
    other, gateway, member = lab.nodes[:3]
    office = Office(lab, [other, gateway])
    reaches_network = partial(member.ping, office.host)
    join = "--join", other.address

    unused = begin(other)
    until(lambda: status(other), 10, "the first member is up")
    accepting = begin(member, *join, "--accept-routes", office.net)
    until(lambda: other.name in managed_names(member), 10, "the member is in the mesh")
    used = begin(gateway, *join, "--routes", office.route)
    until(reaches_network, 10, "the member reaches the network")
    pings = Pinging(member.start_program, office.host, every=0.05)

    for split in (used, unused):
        before = get_incarnation(member, split.node)
        restart_agent(split, *join, "--routes", office.route)
        until(partial(has_newer_incarnation, member, split.node, before), 10, f"{split.node.name} is back")
    restart_agent(accepting, *join)
    until(lambda: len(status(member)["peers"]) == 2, 10, "the new agent of the member is in the mesh")

    assert pings.losses() == set()
    assert find_gateway(member, office) == gateway.name

    accepting.signal(signal.SIGTERM)
    assert accepting.wait(10) == 0
    assert "unreachable" in member.run("ip", "route", "show", "table", "all", office.net).stdout
    begin(member, *join, "--accept-routes", office.net)
    until(reaches_network, 10, "the member reaches the network after a restart of its helper")
