"""Only the tunnel carries the mesh's traffic, in every setup and through every event.

    member ──┬── eth0 [node] office ─── desk
             └── neighbour

The neighbour and the desk are strangers, who have routes through the node. tests/deploy/test_only_the_tunnel.py has
the service, and its upgrade from an earlier release.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_network

import pytest

from tests.e2e.diagnosis import findings
from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import KERNEL
from tests.lab.eavesdroppers import Eavesdroppers
from tests.lab.faults import assert_reports
from tests.lab.guests import connect
from tests.lab.installation import patch_package
from tests.lab.layouts import Running
from tests.lab.mesh import INTERFACE, await_mesh, public_key, start, start_mesh
from tests.lab.owned_daemons import certify, publish
from tests.lab.owned_table import delete_owned_table
from tests.lab.owner import Owner
from tests.lab.requirements import needs_lasting_tables
from tests.lab.split_layout import PREPARE, Split, start_agent, start_helper, start_split
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive

pytestmark = [
    pytest.mark.root,
    pytest.mark.hosts("plain", because="it makes its own networks"),
]

NET, OFFICE, DESK = "10.70.0.0/16", "192.168.7.0/24", "192.168.7.20"
OWNER = Owner(net=ip_network(NET))
OWNED = ("--owner", OWNER.option)

ROUTERS_FIREWALL = """flush ruleset
table ip router {
    chain out { type nat hook postrouting priority srcnat; fib saddr type != local masquerade; }
}
"""


@dataclass(frozen=True)
class Setup:
    """How the node runs. Unless it `is_router`, forwarding is off until wesher turns it on."""

    options: tuple[str, ...] = ()
    is_router: bool = True
    is_sidecar: bool = False
    has_guest: bool = False
    permitted: frozenset[str] = frozenset()


SETUPS = {
    "shared key": Setup(),
    "rules": Setup((*OWNED, "--allow", "node2:5140")),
    "gateway": Setup(("--routes", OFFICE), is_router=False, permitted=frozenset({"member to desk"})),
    "gateway and router": Setup(("--routes", OFFICE), permitted=frozenset({"member to desk"})),
    "hub": Setup(is_router=False, has_guest=True, permitted=frozenset({"guest to member"})),
    "sidecar": Setup(is_sidecar=True),
}


def locate(node: Node) -> str:
    return str(derive(ip_network(NET), node.name.encode(), 0))


def wire(node: Node, neighbour: Node, desk: Node) -> None:
    """Build the network of this module's docstring. The node has no reverse path filter."""
    desk.inside.ip("link set eth0 down", f"link add office type veth peer name office netns {node.inside.pid}")
    desk.inside.ip(f"address add {DESK}/24 dev office", "link set office up", "route add default via 192.168.7.1")
    node.inside.ip("address add 192.168.7.1/24 dev office", "link set office up")
    node.inside.ip(f"route add default via {neighbour.address}")
    neighbour.inside.ip(f"route add {NET} via {node.address}", f"route add {OFFICE} via {node.address}")
    node.run("sysctl", "-q", *(f"net.ipv4.conf.{name}.rp_filter=0" for name in ("all", "eth0", "office")))


def start_sidecar(node: Node, *arguments: str) -> Split:
    if node.backend != KERNEL:
        return start_split(node, *arguments)
    node.run("sh", "-c", PREPARE)
    helper = start_helper(node, "--overlay-net", NET)
    return Split(node, helper, helper, start_agent(node, *arguments))


class Scene:
    """The machines, with the member running. `running` is the node's wesher, once it has started."""

    running: Running

    def __init__(self, lab: Lab, setup: Setup) -> None:
        self.node, self.member, self.neighbour, self.desk, self.guest = lab.nodes
        self.setup = setup
        self.has_owner = "--owner" in setup.options
        wire(self.node, self.neighbour, self.desk)

        firewall = ROUTERS_FIREWALL if setup.is_router else "flush ruleset"
        self.node.write("/run/firewall", firewall.encode())
        self.reload_firewall()
        self.node.run("sysctl", "-q", f"net.ipv4.ip_forward={setup.is_router:d}")
        self.node.write("/etc/default/wesher", f"WESHER_OVERLAY_NET={NET}\n".encode(), 0o644)
        if "--routes" in setup.options:
            self.node.wesher("gateway", "--routes", OFFICE)
            self.watch()

        start(self.member, "--overlay-net", NET, "--accept-routes", OFFICE, *(OWNED if self.has_owner else ()))

    def reload_firewall(self) -> None:
        self.node.run("nft", "-f", "/run/firewall")

    def watch(self) -> None:
        self.node.start("gateway", "--watch")
        until(lambda: "wesher-guard/gateway" in self.node.run("nft", "list", "tables").stdout, 10, "it is watching")

    def start(self, *, is_first: bool = False) -> None:
        begin = start_sidecar if self.setup.is_sidecar else start
        self.running = begin(self.node, "--overlay-net", NET, "--join", self.member.address, *self.setup.options)
        if self.has_owner and is_first:
            publish(self.member, certify(self.member, OWNER), certify(self.node, OWNER))
        await_mesh([self.node, self.member])

        # The member's root sends whatever it likes into its tunnel.
        allowed_ips = f"{locate(self.node)},{OFFICE},{self.neighbour.address}"
        self.member.run("wg", "set", INTERFACE, "peer", public_key(self.node), "allowed-ips", allowed_ips)
        self.member.inside.ip(f"route replace {self.neighbour.address} dev {INTERFACE}")

    def add_guest(self) -> None:
        """Connect a guest who may only reach the member, but whose app sends more into the tunnel."""
        reach = ("--endpoint", self.node.address, "--reach", locate(self.member))
        connect(self.guest, self.node.wesher("guest", "add", "phone", *reach).stdout)
        hub_key = self.guest.run("wg", "show", "office", "peers").stdout.strip()
        self.guest.run("wg", "set", "office", "peer", hub_key, "allowed-ips", f"{NET},{OFFICE}")
        self.guest.inside.ip(f"route replace {NET} dev office", f"route replace {OFFICE} dev office")
        self.watch()

    def end(self, number: int) -> None:
        """Send the helper a signal, and wait until it and the agent have exited."""
        self.running.signal(number)
        self.running.wait(20)
        if isinstance(self.running, Split):
            self.running.helper.wait(20)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("rules", marks=needs_lasting_tables),
        pytest.param("sidecar", marks=pytest.mark.smoke),
        pytest.param("gateway", marks=pytest.mark.smoke),
        *("shared key", "gateway and router", "hub"),
    ],
)
def test_no_stranger_gets_in_or_sees_anything(make_lab: Callable[[int], Lab], name: str) -> None:
    setup = SETUPS[name]
    scene = Scene(make_lab(5), setup)
    node, member, neighbour, desk, guest = (
        machine.inside.pid for machine in (scene.node, scene.member, scene.neighbour, scene.desk, scene.guest)
    )
    own_address, members_address = locate(scene.node), locate(scene.member)
    permitted = {"member to node", "node to member", *setup.permitted}

    with Eavesdroppers(NET) as spies:

        def assert_all_is_closed(event: str) -> None:
            assert (spies.settle() - permitted, spies.in_cleartext) == (set(), set()), event

        def assert_all_works() -> None:
            spies.arrived.clear()
            until(lambda: permitted <= set(spies.arrived), 20, "all that is permitted arrives")

        for pid in (node, member, neighbour, desk):
            spies.listen(pid)
        spies.tap(desk, "office")
        for stranger, pid in (("neighbour", neighbour), ("desk", desk)):
            spies.probe(f"{stranger} to overlay address", pid, own_address)
        if not setup.is_router:
            spies.probe("neighbour to desk", neighbour, DESK)
            spies.probe("desk to neighbour", desk, scene.neighbour.address)
        scene.start(is_first=True)
        if setup.has_guest:
            scene.add_guest()
            spies.probe("guest to member", guest, members_address)
            spies.probe("guest to node", guest, own_address)
            spies.probe("guest to desk", guest, DESK)

        # Before its first start, the node knew no addresses, and sent the strangers' own packets back to them.
        spies.tap(neighbour, "eth0")
        for stranger, pid, target in (("neighbour", neighbour, scene.node.address), ("desk", desk, "192.168.7.1")):
            spies.probe(f"{stranger} to member", pid, members_address)
            spies.probe(f"{stranger} as member", pid, target, posing_as=members_address)
        spies.probe("member to node", member, own_address)
        spies.probe("member to desk", member, DESK)
        spies.probe("member to neighbour", member, scene.neighbour.address)
        spies.probe("node to member", node, members_address)
        assert_all_is_closed("the first start")
        assert_all_works()

        for _ in range(3):
            scene.reload_firewall()
            assert_all_is_closed("a reload")
        assert_all_works()

        for event, number in (("a crash", signal.SIGKILL), ("an upgrade", signal.SIGUSR2), ("a stop", signal.SIGTERM)):
            scene.end(number)
            assert_all_is_closed(event)
            scene.start()
            assert_all_is_closed(f"the start after {event}")
            assert_all_works()

        scene.node.wesher("leave")
        until(lambda: "desk as member" in spies.arrived, 10, "the host is as open as without wesher")


def test_an_office_reaches_another_once_a_setting_lets_it_in(make_lab: Callable[[int], Lab]) -> None:
    """That opens neither the mesh to the gateway's other networks, nor the office to the mesh."""
    scene = Scene(make_lab(5), Setup(("--forward-from", OFFICE), is_router=False))
    assert f"hosts in {OFFICE} may enter" in scene.node.wesher("gateway", "--forward-from", OFFICE).stdout
    scene.watch()
    scene.start()

    until(lambda: scene.desk.ping(locate(scene.member)), 10, "the desk reaches the member")
    assert not scene.neighbour.ping(locate(scene.member))
    assert not scene.member.ping(DESK)
    assert not scene.desk.ping(scene.neighbour.address)


def restart(node: Node, daemon: Daemon) -> Daemon:
    daemon.signal(signal.SIGTERM)
    daemon.wait(20)
    daemon = start(node)
    until(lambda: findings(node) == [], 20, "it is healthy")
    return daemon


@pytest.mark.cures("GUARD_INTERRUPTED")
def test_an_old_kernel_gets_its_rules_back_after_a_flush_and_reports_the_gap(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    patch_package(node, "wesher.common.host", nftables="def can_own_tables(): return False")
    (daemon,) = start_mesh([node])
    assert findings(node) == []

    node.run("nft", "flush", "ruleset")
    until(lambda: "from_tunnel" in node.run("nft", "list", "ruleset").stdout, 2, "the rules are back")
    assert_reports(str(findings(node)), Fault.GUARD_INTERRUPTED)
    restart(node, daemon)


@pytest.mark.cures("GUARD_GONE")
def test_the_loss_of_the_owned_table_is_reported(make_lab: Callable[[int], Lab]) -> None:
    (node,) = make_lab(1).nodes
    (daemon,) = start_mesh([node])
    delete_owned_table(node, daemon)

    until(lambda: findings(node), 10, "the check fails")
    assert_reports(str(findings(node)), Fault.GUARD_GONE)
    restart(node, daemon)


@pytest.mark.cures("GUARD_REFUSED")
def test_without_nftables_a_node_runs_and_says_what_is_open(make_lab: Callable[[int], Lab]) -> None:
    """One with access rules doesn't run."""
    (node,) = make_lab(1).nodes
    patch_package(node, "wesher.common.host", netfilter="NETLINK_NETFILTER = 31")  # which no kernel has
    ruled = start(node, *OWNED, "--allow", "web1")
    assert (ruled.wait(20), INTERFACE in node.links()) == (1, False)

    (daemon,) = start_mesh([node])
    assert_reports(str(findings(node)), Fault.GUARD_REFUSED)
    node.run("sh", "-c", "umount $(findmnt -rno TARGET | grep /wesher/common/host)")
    restart(node, daemon)


@pytest.mark.cures("ROUTE_NOT_GUARDED")
def test_a_gateway_whose_helper_lacks_its_routes_says_so(make_lab: Callable[[int], Lab]) -> None:
    node, neighbour, desk = make_lab(3).nodes
    wire(node, neighbour, desk)
    node.wesher("gateway", "--routes", OFFICE)
    node.start("gateway", "--watch")
    split = start_split(node)
    split.agent.kill()
    split.agent = start_agent(node, "--routes", OFFICE)
    until(lambda: findings(node), 10, "the check fails")
    assert_reports(str(findings(node)), Fault.ROUTE_NOT_GUARDED, network=OFFICE)

    split.signal(signal.SIGTERM)
    split.wait(20)
    start_split(node, "--routes", OFFICE)
    until(lambda: findings(node) == [], 20, "it is healthy")
