"""No packet for an overlay address leaves unencrypted, even if an attacker announces networks, or a tunnel ends.

One node keeps sending to the overlay address of another. A capture on its network interface must stay empty. The third
machine is a stranger without the cluster key, and the default gateway of the sender.
"""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

import pytest

from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.faults import assert_reports
from tests.lab.lab import wesher_command
from tests.lab.layouts import Layout, Running
from tests.lab.mesh import (
    AGENT_UID,
    INTERFACE,
    await_mesh,
    closed_addresses,
    managed_names,
    overlay_routes,
    peer_keys,
    start,
    start_mesh,
    states,
    status,
)
from tests.lab.split_layout import as_user, helper_socket, start_helper, start_split
from wesher.agent.helper.client import encode_request
from wesher.common.wording.faults import Fault
from wesher.warden.protocol import VERSION, Op

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

OVERLAY6 = "fd00:10::/64"

CAPTURE = """
import socket, sys
target = socket.inet_pton(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, sys.argv[1])
# offsets by Ethernet type: the destination of a packet, or the address that an ARP or neighbour request is for
places = {0x800: [30], 0x806: [38], 0x86DD: [38, 62]}
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.bind(("eth0", 0))
print("ready", flush=True)
while True:
    frame, sender = tap.recvfrom(65536)
    if sender[2] == socket.PACKET_OUTGOING and any(
        frame[at : at + len(target)] == target for at in places.get(sender[1], [])
    ):
        print("in clear:", frame.hex(), flush=True)
"""

SEND = """
import socket, sys, time
sender = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
while True:
    try:
        sender.sendto(b"secret", (sys.argv[1], 9))
    except OSError:
        pass
    time.sleep(0.002)
"""

ADVERTISE = """
import socket, struct, sys
interface = socket.if_nametoindex("eth0")
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, interface)
options = b""
for text in sys.argv[1:]:
    prefix, length = text.split("/")
    # prefix information (RFC 4861): on-link, with an unlimited lifetime
    options += struct.pack("!BBBBIII", 3, 4, int(length), 0x80, 0xFFFFFFFF, 0xFFFFFFFF, 0)
    options += socket.inet_pton(socket.AF_INET6, prefix)
sender.sendto(struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 0, 0, 0) + options, ("ff02::1", 0, 0, interface))
"""


@dataclass
class Pair:
    """A node that keeps sending to the overlay address `target` of another node, and a stranger."""

    sender: Node
    receiver: Node
    stranger: Node
    daemons: Sequence[Daemon]
    target: str
    capture: Daemon

    def assert_nothing_in_clear(self) -> None:
        """Assert that the capture has seen no packet until now."""
        assert self.capture.alive()
        assert self.capture.stdout_text() == "ready\n"

    def leads_nowhere(self) -> bool:
        """Return whether the kernel refuses to send to the target."""
        return self.sender.run("ip", "route", "get", self.target, check=False).returncode != 0

    def is_open(self) -> bool:
        """Return whether packets for the target leave through eth0, like all others."""
        return "eth0" in self.sender.run("ip", "route", "get", self.target, check=False).stdout


@pytest.fixture
def make_pair(make_lab: Callable[[int], Lab]) -> Callable[..., Pair]:
    """Return a function that starts a mesh of two nodes with the given options."""

    def make(*arguments: str, begin: Callable[..., object] = start) -> Pair:
        sender, receiver, stranger = make_lab(3).nodes
        begin(sender, *arguments)
        daemons = [start(receiver, "--join", sender.address, *arguments)]
        await_mesh([sender, receiver])
        return watch(sender, receiver, stranger, daemons)

    return make


def watch(sender: Node, receiver: Node, stranger: Node, daemons: Sequence[Daemon]) -> Pair:
    """Make the stranger the default gateway of the sender. Then begin to send and to capture."""
    target = managed_names(sender)[receiver.name]
    sender.run("ip", "route", "add", "default", "via", stranger.address)
    sender.run("ip", "-6", "route", "add", "default", "via", stranger.address6)
    capture = sender.start_program(sys.executable, "-c", CAPTURE, target)
    until(capture.stdout_text, 5, "the capture has begun")
    sender.start_program(sys.executable, "-c", SEND, target)
    return Pair(sender, receiver, stranger, daemons, target, capture)


# --- an attacker announces networks ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def exposed() -> Iterator[Pair]:
    """Return a mesh of two nodes with an IPv4 overlay. The tests announce one network after the other to it."""
    with Lab(3) as lab:
        first, second, stranger = lab.nodes
        yield watch(first, second, stranger, start_mesh([first, second]))


def around(pair: Pair, length: int) -> str:
    """Return the network with this prefix length that contains the target."""
    return str(ip_network(f"{pair.target}/{length}", strict=False))


ANNOUNCED: dict[str, Callable[[Pair], Sequence[str]]] = {
    "the overlay net": lambda pair: [f"{around(pair, 8)} via {pair.stranger.address} proto dhcp metric 100"],
    "two halves of it": lambda pair: [
        f"{half} via {pair.stranger.address} proto dhcp" for half in ("10.0.0.0/9", "10.128.0.0/9")
    ],
    "a neighbour's network": lambda pair: [f"{around(pair, 31)} via {pair.stranger.address}"],
    "a host route": lambda pair: [f"{around(pair, 32)} via {pair.stranger.address} proto dhcp metric 100"],
    "a link of its own": lambda pair: [f"{around(pair, 24)} dev eth0 proto kernel"],
}
"""Routes that a DHCP client would add, as arguments of `ip route add`."""


@pytest.mark.covers("T-58")
@pytest.mark.parametrize("what", ANNOUNCED)
def test_a_dhcp_server_cannot_replace_a_working_tunnel(exposed: Pair, what: str) -> None:
    """The peer still answers. `status` names the network and a solution."""
    routes = ANNOUNCED[what](exposed)
    for route in routes:
        exposed.sender.run("ip", "route", "add", *route.split())
    network = routes[0].split()[0]

    until(lambda: any(network in problem for problem in status(exposed.sender)["problems"]), 10, "status names it")

    assert_reports(exposed.sender.wesher("status", "--check", check=False).stdout, Fault.NETWORK_OVERLAPS)
    assert exposed.sender.ping(exposed.receiver.name)
    exposed.assert_nothing_in_clear()
    for route in routes:
        exposed.sender.run("ip", "route", "del", *route.split())
    until(lambda: not status(exposed.sender)["problems"], 10, "status is silent again")


def test_a_lease_that_looks_like_a_permanent_address_cannot_replace_a_tunnel(make_pair: Callable[..., Pair]) -> None:
    """BusyBox's udhcpc gives an address no lifetime, and its routes no protocol of their own."""

    def start_with_ifupdown(node: Node, *arguments: str) -> None:
        node.run("mkdir", "-p", "/etc/network")
        node.write("/etc/network/interfaces", b"auto eth0\niface eth0 inet dhcp\n", 0o644)
        start(node, *arguments)

    pair = make_pair(begin=start_with_ifupdown)
    network = ip_network(f"{pair.target}/24", strict=False)
    leased = next(address for address in network.hosts() if str(address) != pair.target)
    pair.sender.run("ip", "address", "add", f"{leased}/24", "dev", "eth0")

    until(lambda: any(str(network) in problem for problem in status(pair.sender)["problems"]), 10, "status names it")
    assert pair.sender.ping(pair.receiver.name)
    pair.assert_nothing_in_clear()


@pytest.mark.covers("T-50")
def test_a_gateway_with_the_overlay_address_of_a_member_gets_no_packet_for_it(exposed: Pair) -> None:
    """Such a gateway can come from the member or from an attacker. Neither of them gets the packets."""
    route = f"192.0.2.0/24 via {exposed.target} dev eth0 onlink proto dhcp"
    exposed.sender.run("ip", "route", "add", *route.split())

    until(exposed.leads_nowhere, 10, "the address leads nowhere")

    exposed.sender.run("ip", "route", "del", *route.split())
    until(lambda: exposed.sender.ping(exposed.receiver.name), 10, "the tunnel is back")
    exposed.assert_nothing_in_clear()


def test_a_network_that_the_administrator_configures_gets_its_addresses(exposed: Pair) -> None:
    """The administrator's route wins. The peer is withdrawn, and `status` reports it."""
    route = f"{around(exposed, 24)} dev eth0 proto static"
    exposed.sender.run("ip", "route", "add", *route.split())

    until(exposed.is_open, 5, "packets go to that network")

    until(
        lambda: [r["name"] for r in status(exposed.sender)["refused"]] == [exposed.receiver.name], 5, "status says so"
    )
    exposed.sender.run("ip", "route", "del", *route.split())
    until(lambda: exposed.sender.ping(exposed.receiver.name), 10, "the tunnel is back")


@pytest.mark.covers("T-58")
@pytest.mark.parametrize("prefixes", [[OVERLAY6], ["fd00:10::/65", "fd00:10:0:0:8000::/65"]], ids=["whole", "halves"])
def test_a_router_advertisement_cannot_replace_a_tunnel(make_pair: Callable[..., Pair], prefixes: list[str]) -> None:
    """This is true when the network appears. It is also true if a node crashes or stops, and starts again while the
    network is there."""
    pair = make_pair("--overlay-net", OVERLAY6)
    pair.stranger.run(sys.executable, "-c", ADVERTISE, *prefixes)

    until(
        lambda: prefixes[-1] in pair.sender.run("ip", "-6", "route", "show", "dev", "eth0").stdout,
        5,
        "the node has received it",
    )
    until(lambda: any(prefixes[0] in problem for problem in status(pair.sender)["problems"]), 10, "status names it")
    assert pair.sender.ping(pair.receiver.name)

    running = next(daemon for daemon in pair.sender.daemons if "--cluster-key-file" in daemon.argv)
    running.kill()
    assert pair.leads_nowhere()
    start(pair.sender, "--overlay-net", OVERLAY6)
    await_mesh([pair.sender, pair.receiver])
    pair.assert_nothing_in_clear()

    pair.daemons[0].signal(signal.SIGTERM)
    assert pair.daemons[0].wait(10) == 0
    start(pair.receiver, "--overlay-net", OVERLAY6)
    await_mesh([pair.sender, pair.receiver])
    pair.assert_nothing_in_clear()


# --- a tunnel ends ---------------------------------------------------------------------------------------------------


@pytest.mark.covers("T-59")
def test_the_address_of_a_failed_member_stays_closed_until_the_node_leaves(make_pair: Callable[..., Pair]) -> None:
    """Otherwise an attacker could drop the member's packets, wait for --retain-failed, and read everything that is sent
    to the member. `wesher forget` opens no address, because each member can cause the same."""
    pair = make_pair("--retain-failed", "1")
    pair.receiver.link_down()

    until(lambda: not peer_keys(pair.sender), 30, "its tunnel is given up")
    assert states(pair.sender) == {pair.receiver.name: "failed"}
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()

    pair.sender.wesher("forget", pair.receiver.name)
    until(lambda: not states(pair.sender), 10, "the member is forgotten")
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()

    pair.sender.wesher("leave")
    until(pair.is_open, 20, "the administrator has opened its address")
    until(lambda: "in clear:" in pair.capture.stdout_text(), 5, "the capture would have seen a packet")


def _delete_link(pair: Pair, running: Daemon) -> None:
    pair.sender.run("ip", "link", "del", INTERFACE)
    assert running.wait(10) == 1


def _kill_all(pair: Pair, running: Daemon) -> None:
    running.kill()
    if pair.sender.backend != USERSPACE:  # the kernel's link outlives the processes, and its tunnels with it
        pair.sender.run("ip", "link", "del", INTERFACE, check=False)


@pytest.mark.parametrize("ends", [_kill_all, _delete_link])
@pytest.mark.smoke
def test_a_crashed_node_leaves_the_addresses_of_its_peers_closed(
    make_pair: Callable[..., Pair], ends: Callable[[Pair, Daemon], None]
) -> None:
    """The next start takes the closed addresses over, and its stop keeps them."""
    pair = make_pair()
    ends(pair, next(daemon for daemon in pair.sender.daemons if "--cluster-key-file" in daemon.argv))

    until(lambda: INTERFACE not in pair.sender.links(), 5, "the link is gone")
    assert pair.leads_nowhere()
    again = start(pair.sender)
    await_mesh([pair.sender, pair.receiver])
    pair.assert_nothing_in_clear()

    again.signal(signal.SIGTERM)
    assert again.wait(10) == 0
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()

    pair.sender.wesher("leave")
    assert pair.is_open()
    assert closed_addresses(pair.sender) == 0


def test_a_helper_that_ends_after_the_linger_time_leaves_the_addresses_closed(make_pair: Callable[..., Pair]) -> None:
    """Its agent has not returned. The next helper takes the closed addresses over, and its stop keeps them."""
    pair = make_pair(begin=lambda node: start_split(node, "--linger", "1"))
    _, helper, agent = pair.sender.daemons[:3]
    agent.kill()

    assert helper.wait(20) == 0
    assert not overlay_routes(pair.sender)
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()

    again = start_helper(pair.sender)
    again.signal(signal.SIGTERM)
    assert again.wait(10) == 0
    assert pair.leads_nowhere()


# --- who may open an address -----------------------------------------------------------------------------------------

REPLACE_AGENT = """
import socket, sys
helper = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
helper.connect(sys.argv[1])
for request in sys.argv[2:]:
    helper.send(bytes.fromhex(request))
    print("reply", len(helper.recv(1 << 20)), flush=True)
"""

NONSENSE = bytes([VERSION]) + b"nonsense"
FAREWELLS: dict[str, Sequence[bytes]] = {
    "BYE": [encode_request(Op.BYE)],
    "BYE and nonsense": [encode_request(Op.BYE), NONSENSE],
    "nonsense": [encode_request(Op.SET_ADDR, 1), NONSENSE],
}
"""The last requests of an attacker who controls the agent."""


@pytest.mark.covers("T-70")
@pytest.mark.parametrize("what", FAREWELLS)
def test_no_request_of_an_agent_opens_an_address(make_pair: Callable[..., Pair], what: str) -> None:
    """The helper ends. The next one takes the closed addresses over, and only the administrator's stop opens them."""
    pair = make_pair(begin=start_split)
    _, helper, agent = pair.sender.daemons[:3]
    agent.kill()
    requests = [request.hex() for request in FAREWELLS[what]]
    hostile = pair.sender.start_program(
        *as_user(AGENT_UID), "python3", "-I", "-c", REPLACE_AGENT, helper_socket(), *requests
    )

    helper.wait(20)

    assert "reply" in hostile.stdout_text()
    assert not overlay_routes(pair.sender)
    assert pair.leads_nowhere()
    again = start_helper(pair.sender)
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()
    again.signal(signal.SIGTERM)
    assert again.wait(10) == 0
    assert pair.leads_nowhere()


def test_neither_a_restart_nor_a_stop_opens_an_address(make_pair: Callable[..., Pair], layout: Layout) -> None:
    """The units send SIGUSR2 for a restart, and SIGTERM for a stop. The node leaves the mesh in both cases."""
    runs: list[Running] = []
    pair = make_pair(begin=lambda node: runs.append(layout.start(node)))
    for number in (signal.SIGUSR2, signal.SIGTERM):
        runs[-1].signal(number)
        assert runs[-1].wait(10) == 0
        assert layout.leaves_no_trace(pair.sender, but_held={pair.receiver.name})
        assert pair.leads_nowhere()
        runs.append(layout.start(pair.sender))
        await_mesh([pair.sender, pair.receiver])
        pair.assert_nothing_in_clear()


def test_a_start_blocks_the_address_of_an_absent_node_again_until_a_leave(
    make_pair: Callable[..., Pair], layout: Layout
) -> None:
    runs: list[Running] = []
    pair = make_pair(begin=lambda node: runs.append(layout.start(node)))
    pair.receiver.wesher("leave")

    for has_left in (False, True):
        runs[-1].signal(signal.SIGTERM)
        assert runs[-1].wait(10) == 0
        pair.sender.run("ip", "route", "flush", "type", "unreachable")  # as a reboot does
        assert pair.is_open()
        if has_left:
            pair.sender.wesher("leave", check=False)
        runs.append(layout.start(pair.sender))
        until(lambda: status(pair.sender), 10, "it runs again")
        assert pair.is_open() if has_left else pair.leads_nowhere()


def test_a_new_overlay_net_opens_the_addresses_of_the_former_one(make_pair: Callable[..., Pair]) -> None:
    """The administrator changes the option, and restarts the helper. Other programs can then use the former net."""
    pair = make_pair()
    running = next(daemon for daemon in pair.sender.daemons if "--cluster-key-file" in daemon.argv)
    running.signal(signal.SIGUSR2)
    assert running.wait(10) == 0
    assert pair.leads_nowhere()

    start(pair.sender, "--overlay-net", "172.30.0.0/16")

    until(pair.is_open, 10, "the former address is open")


def test_leave_opens_the_addresses_only_for_root(make_pair: Callable[..., Pair]) -> None:
    """The command tells another user what to do, and that works."""
    pair = make_pair()

    done = pair.sender.run(*as_user(AGENT_UID), wesher_command(), "leave")

    assert done.stdout.startswith("this node has left the mesh")
    assert pair.leads_nowhere()
    pair.assert_nothing_in_clear()
    remedy = re.search(r"run: sudo wesher ([^(]+) \(", done.stdout)
    assert remedy is not None
    assert "addresses are unblocked" in pair.sender.wesher(*remedy[1].split()).stdout
    assert pair.is_open()
    assert closed_addresses(pair.sender) == 0
