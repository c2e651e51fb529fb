"""`wesher why` names the cause for which two members cannot talk. The remedy that it names then works."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from tests.e2e.diagnosis import assert_good, why
from tests.e2e.fake_members import NET, let_in, meta
from tests.lab import Lab, until
from tests.lab.faults import assert_reports, expect_cause, expect_fix
from tests.lab.firewall_rules import FILTER, ONLY_ANSWERS, dropping, rules
from tests.lab.mesh import (
    CLUSTER_KEY_TEXT,
    KEY_FILE,
    await_mesh,
    join_up,
    managed_names,
    start,
    start_mesh,
    states,
    status,
)
from tests.lab.owned_daemons import Begin, with_and_without_owner
from tests.lab.turns import on_ipv4
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, on_ipv4]


@pytest.mark.smoke
def test_no_link_of_a_healthy_tunnel_is_broken(make_lab: Callable[[int], Lab]) -> None:
    """The text for people says so, too. `wesher ping` shows both paths. A third member can ask about both ends."""
    nodes = make_lab(3).nodes
    first, second, third = nodes
    start_mesh(nodes)
    assert_good(first, second)
    text = first.wesher("why", "node2").stdout.splitlines()
    assert text[-1] == "No step is broken between node1 and node2."
    for address in (second.address, managed_names(first)["node2"]):
        assert first.wesher("why", address).stdout.splitlines()[-1] == text[-1]
    assert [line.split()[0] for line in text[:-2]] == ["ok"] * 9
    assert why(third, "node1", "node2")[:3] == ("", "", "")
    assert "could not be tested" in third.wesher("why", "node1", "node2").stdout
    unknown = third.wesher("why", "nobody", "node2", check=False)
    assert unknown.returncode == 1
    assert_reports(unknown.stderr, Fault.NOT_KNOWN, name="nobody")
    through, outside = first.wesher("ping", "node2").stdout.splitlines()
    assert re.fullmatch(r"node2 through the tunnel \(10\.[0-9.]+\): answer in [0-9.]+ ms, direct to \S+", through)
    assert re.fullmatch(r"node2 outside the tunnel \(192\.168\.77\.2\): answer in [0-9.]+ ms", outside)
    members = first.wesher("ping").stdout.splitlines()
    assert [line.split(" (")[0] for line in members] == ["node2 through the tunnel", "node3 through the tunnel"]
    assert all(re.search(r"\): answer in [0-9.]+ ms, direct to \S+$", line) for line in members)
    assert first.wesher("why", "node1", check=False).returncode == 1


@pytest.mark.cures("TCP_CLOSED", "UDP_CLOSED", "PORTS_CLOSED")
@with_and_without_owner
def test_the_closed_gossip_port_of_the_other_member_is_named(make_lab: Callable[[int], Lab], begin: Begin) -> None:
    """A member that chooses its address itself would soon take part through its tunnels."""
    nodes = make_lab(2).nodes
    first, second = nodes
    begin(first)
    begin(second, "--join", first.address, "--advertise-addr", second.address)
    await_mesh(nodes)
    for protocol, fault in (("tcp", Fault.TCP_CLOSED), ("udp", Fault.UDP_CLOSED)):
        dropping(second, f"{protocol} dport 7946")
        found = why(first, "node2")
        assert (found.link, found.text) == ("gossip", expect_cause(fault))
        assert found.remedy == expect_fix(fault, name="node2", port=7946)
    dropping(second, "meta l4proto { tcp, udp } th dport 7946")
    found = why(first, "node2")
    assert found.link == "gossip"
    assert found.remedy == expect_fix(Fault.PORTS_CLOSED, name="node2", port=7946, wireguard_port=51820)
    rules(second, "")
    assert_good(first, second)


@pytest.mark.cures("CLOSED_HERE")
@with_and_without_owner
def test_the_closed_gossip_port_of_this_host_is_named_with_the_command_that_opens_it(
    make_lab: Callable[[int], Lab], begin: Begin
) -> None:
    """The other member reports that it does not reach this one. The user pastes the command."""
    nodes = make_lab(2).nodes
    first, second = nodes
    join_up(begin, nodes)
    rules(first, ONLY_ANSWERS)
    found = why(first, "node2")
    assert (found.link, found.text) == ("return path", "node2 cannot reach TCP port 7946 on node1")
    first.run("sh", "-ec", found.remedy.partition(", run: ")[2].replace("sudo ", ""))
    assert_good(first, second)


@pytest.mark.cures("NOTHING_ARRIVES_THERE", "WIREGUARD_CLOSED")
@pytest.mark.parametrize("action", ["drop", "reject"])
@with_and_without_owner
def test_the_closed_port_of_wireguard_is_named(make_lab: Callable[[int], Lab], action: str, begin: Begin) -> None:
    """The other member has received nothing, or its host reports the closed port."""
    nodes = make_lab(2).nodes
    first, second = nodes
    rules(second, FILTER.format(policy="accept", rules=f"udp dport 51820 {action}"))
    rules(first, FILTER.format(policy="accept", rules="udp dport 51820 drop"))
    begin(first)
    begin(second, "--join", first.address)
    for node in nodes:
        until(lambda n=node: list(states(n).values()) == ["alive"], 20, f"{node.name} has the other")
    found = why(first, "node2")
    assert found.link == "tunnel"
    assert "51820" in found.remedy or found.remedy == expect_fix(Fault.WIREGUARD_CLOSED)
    for node in nodes:
        rules(node, "")
    assert_good(first, second)


@pytest.mark.cures("FOREIGN_KEY")
def test_another_cluster_key_is_named(make_lab: Callable[[int], Lab]) -> None:
    """The machine is no member, so the user gives its address."""
    first, second = nodes = make_lab(2).nodes
    start(first)
    second.start("--user", "61001:61002", "--join", first.address)
    for node in nodes:
        until(lambda n=node: status(n), 10, f"{node.name} is up")
    found = why(first, second.address)
    assert found.link == "member"
    assert found.text == expect_cause(Fault.FOREIGN_KEY)
    assert "wesher key rotate --key-file FILE" in found.remedy
    second.write(KEY_FILE, CLUSTER_KEY_TEXT.encode())
    second.wesher("key", "rotate", "--key-file", KEY_FILE)
    await_mesh(nodes)
    assert_good(first, second)


@pytest.mark.cures("SERVICE_REFUSES", "SERVICE_SILENT")
def test_a_port_after_the_name_is_tested_through_the_tunnel(make_lab: Callable[[int], Lab]) -> None:
    """The port is a service's, so it says nothing about gossip or the cluster key."""
    first, second, stranger = make_lab(3).nodes
    start_mesh([first, second])
    found = why(first, "node2:5432")
    assert (found.link, found.text) == ("connection", expect_cause(Fault.SERVICE_REFUSES, name="node2", port=5432))
    assert why(first, "node2", "5432").text == found.text
    assert first.wesher("why", "node2", "postgres", check=False).returncode != 0
    for node in (second, stranger):
        node.start_program("python3", "-Im", "http.server", "--directory", "/nowhere", "5432")
    dropping(second, "tcp dport 5432")
    assert why(first, "node2:5432").remedy == expect_fix(Fault.SERVICE_SILENT, name="node2")
    rules(second, "")
    for host in ("node2", "NODE2", managed_names(first)["node2"]):
        until(lambda h=host: why(first, f"{h}:5432").links["connection"] == "ok", 20, f"{host} answers")
    found = why(first, f"{stranger.address}:5432")
    assert found.text == expect_cause(Fault.NO_NODE_AT_PORT, name=stranger.address, port=5432)


@pytest.mark.cures("PEER_LOCAL_NETWORK")
def test_an_overlay_address_in_a_local_network_is_named_from_both_ends(make_lab: Callable[[int], Lab]) -> None:
    """The second machine has a network that has the address of the first."""
    nodes = make_lab(2).nodes
    first, second = nodes
    running = [start(first)]
    until(lambda: status(first), 10, "up")
    taken = status(first)["node"]["overlay_addr"]
    second.run("ip", "link", "add", "office", "type", "veth", "peer", "name", "cable")
    second.run("ip", "link", "set", "cable", "up")
    second.run("ip", "link", "set", "office", "up")
    second.run("ip", "address", "add", f"{taken.rpartition('.')[0]}.254/24", "dev", "office")
    running.append(start(second, "--join", first.address))
    until(lambda: states(first) == {"node2": "alive"}, 20, "they are members")
    for node, other in (nodes, nodes[::-1]):
        until(lambda n=node, o=other: why(n, o.name).link == "peers", 20, "the refusal is reported")
        found = why(node, other.name)
        assert found.text == "node2 has no tunnel to node1: " + expect_cause(Fault.PEER_LOCAL_NETWORK)
        assert expect_fix(Fault.PEER_LOCAL_NETWORK).is_in(found.remedy)
    for daemon in running:
        daemon.kill()
    start(first, "--overlay-net", "10.98.0.0/16")
    start(second, "--overlay-net", "10.98.0.0/16", "--join", first.address)
    assert_good(first, second)


@pytest.mark.cures("LARGE_PACKETS_LOST")
def test_a_narrow_path_is_named_with_the_mtu_that_fits(make_lab: Callable[[int], Lab]) -> None:
    """The link of the other host drops large packets, and reports nothing."""
    nodes = make_lab(2).nodes
    first, second = nodes
    running = start_mesh(nodes)
    second.run("ip", "link", "set", "dev", "eth0", "mtu", "1400")
    found = why(first, "node2")
    assert (found.link, found.remedy) == ("packet size", "on both nodes, restart wesher with --mtu 1340")
    for daemon in running:
        daemon.kill()
    start_mesh(nodes, "--mtu", "1340")
    assert_good(first, second)


def test_a_host_that_never_was_a_member_is_not_told_to_start_wesher(make_lab: Callable[[int], Lab]) -> None:
    node, website = make_lab(2).nodes
    start_mesh([node])
    assert why(node, website.address).text == expect_cause(Fault.NO_NODE_THERE, name=website.address)


@pytest.mark.cures("NOT_RUNNING")
@pytest.mark.parametrize("end", ["killed", "stopped"])
def test_a_member_that_does_not_run_is_named(make_lab: Callable[[int], Lab], end: str) -> None:
    nodes = make_lab(2).nodes
    first, second = nodes
    running = start_mesh(nodes)
    if end == "killed":
        running[1].kill()
    else:
        running[1].signal(signal.SIGTERM)
        assert running[1].wait(10) == 0
        until(lambda: states(first) == {"node2": "left"}, 10, "it has left")
    found = why(first, "node2")
    assert found.link == ("gossip" if end == "killed" else "member")
    assert found.remedy.partition("; ")[0] == "on node2, start wesher"
    start(second, "--join", first.address)
    assert_good(first, second)


@pytest.mark.cures("CLOCK")
def test_a_member_whose_clock_is_decades_ahead_is_named(make_lab: Callable[[int], Lab]) -> None:
    """After its clock is set, it is a member."""
    first, stranger = make_lab(2).nodes
    start(first, "--overlay-net", str(NET))
    until(lambda: status(first), 10, "up")
    running = let_in(stranger, {"future": meta("future", b"\x42" * 32)}, first.address, clock_ahead_s=30 * 365 * 86400)
    until(lambda: "clock" in why(first, "future").text, 60, "the clock is named")
    assert why(first, "future").remedy == expect_fix(Fault.CLOCK)
    running.kill()
    let_in(stranger, {"future": meta("future", b"\x42" * 32)}, first.address)
    until(lambda: "future" in managed_names(first), 20, "it is a member")
    assert "clock" not in why(first, "future").text


@pytest.mark.cures("METADATA_UNREAD")
def test_a_go_member_that_cannot_read_our_metadata_is_named(make_lab: Callable[[int], Lab]) -> None:
    """An option makes this node announce the form of another Go version."""
    first, go = make_lab(2).nodes
    running = start(first, "--overlay-net", str(NET), "--meta-format", "0.2")
    until(lambda: status(first), 10, "up")
    let_in(go, {"go": meta("go", b"\x42" * 32)}, first.address)
    until(lambda: states(first).get("go") == "alive", 20, "it is a member")
    found = why(first, "go")
    assert (found.link, found.text) == ("peers", "node1 has no tunnel to go: " + expect_cause(Fault.METADATA_UNREAD))
    assert found.remedy.startswith("restart wesher without --meta-format")
    running.kill()
    start(first, "--overlay-net", str(NET), "--join", f"{go.address}:17000")
    until(lambda: states(first).get("go") == "alive", 20, "it is a member again")
    assert why(first, "go").links["peers"] != "broken"


RECORD = """
import socket
link = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(3))
while True:
    packet, (*_, kind, _, _) = link.recvfrom(65536)
    if kind == 4 and packet[0] == 0x45 and packet[9] == 17 and packet[22:24] == (7946).to_bytes(2, "big"):
        print(packet[28:].hex(), flush=True)
"""

REPLAY = """
import socket, sys
gossip = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
gossip.bind(("", 7946))
for packet in sys.stdin:
    gossip.sendto(bytes.fromhex(packet), (sys.argv[1], 7946))
"""


def test_a_stranger_who_replays_packets_of_a_dead_member_is_no_remedy(make_lab: Callable[[int], Lab]) -> None:
    """The stranger has no key. Its address must not appear, because the user would let the member announce it."""
    first, second, stranger = make_lab(3).nodes
    _, running = start_mesh([first, second])
    recorder = second.start_program("python3", "-c", RECORD)
    until(lambda: len(recorder.stdout_text().splitlines()) > 20, 60, "pings of the member are recorded")
    running.kill()
    packets = "/run/packets"
    stranger.write(packets, recorder.stdout_text().encode())
    stranger.run("sh", "-c", f"exec python3 -c '{REPLAY}' {first.address} <{packets}")
    found = first.wesher("why", second.name, check=False)
    assert "on node2, start wesher" in found.stdout
    assert stranger.address not in found.stdout
