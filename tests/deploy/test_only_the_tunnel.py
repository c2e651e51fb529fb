"""Only the tunnel carries the mesh's traffic, on a node that runs as a service.

The network is that of tests/e2e/test_only_the_tunnel.py, and the node is the office's router.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest

from tests.deploy import lan
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import AGENT, HELPER, status
from tests.deploy.releases import LATER, RUN
from tests.deploy.test_egress import add_drop_in, can_send, check
from tests.lab import Lab, Node, until
from tests.lab.eavesdroppers import Eavesdroppers
from tests.lab.mesh import CLUSTER_KEY_TEXT, managed_names, start

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

NET: Final = "10.70.0.0/16"
OFFICE: Final = "192.168.7.0/24"

SITE_TO_SITE: Final = """flush ruleset
table ip offices {
    chain out {
        type nat hook postrouting priority srcnat
        oifname "wgoverlay" masquerade
    }
}
"""
"""An administrator's own rule, which would let any network into the mesh."""


@dataclass(frozen=True)
class Scene:
    node: Machine
    member: Node
    neighbour: Node
    desk: Node

    @property
    def members_address(self) -> str:
        return str(status(self.node)["peers"][0]["overlay_addr"])

    def join(self) -> None:
        self.node.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
        self.node.run_ok("wesher", "set", f"overlay-net={NET}", f"join={self.member.address}")
        self.node.run_ok("systemctl", "enable", "--now", AGENT)
        self.await_mesh("the first start")

    def await_mesh(self, event: str) -> None:
        lan.await_mesh(self.node, self.member, event)


@pytest.fixture
def scene(factory: MachineFactory, releases: Path) -> Iterator[Scene]:
    """Return the machines. The node is a router that has no wesher yet."""
    with Lab(4) as lab, factory.machine(releases) as node:
        _, member, neighbour, desk = lab.nodes  # the node has the name of the first
        lan.plug_in(node, lab, "node")
        desk.inside.ip("link set eth0 down", f"link add office type veth peer name office netns {node.pid}")
        desk.inside.ip("address add 192.168.7.20/24 dev office", "link set office up")
        desk.inside.ip("route add default via 192.168.7.1")
        neighbour.inside.ip(f"route add {NET} via {lan.ADDRESS}")
        node.run_ok("sh", "-ec", "ip address add 192.168.7.1/24 dev office; ip link set office up")
        node.run_ok("sh", "-ec", "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/rp_filter")
        start(member, "--overlay-net", NET)
        yield Scene(node, member, neighbour, desk)


@pytest.mark.parametrize("keeps_sockets", [True, False], ids=["stored", "withheld"])
def test_no_stranger_gets_in_whatever_happens_to_the_service(scene: Scene, keeps_sockets: bool) -> None:
    """A store without room stands in for SELinux, which keeps systemd from taking a netfilter socket."""
    node = scene.node
    assert RUN.install(node).status == 0
    if not keeps_sockets:
        for unit in (HELPER, "wesher-egress.service"):
            add_drop_in(node, unit, "FileDescriptorStoreMax=0")
    scene.join()
    node.write("/etc/nftables.conf", SITE_TO_SITE)
    node.run_ok("ip", "route", "add", "default", "via", scene.neighbour.address)
    own_address, members_address = managed_names(scene.member)["node1"], scene.members_address

    reload = "nft -f /etc/nftables.conf"
    # systemd holds the socket even while no helper runs. Otherwise the helper does, until it exits.
    reload_meanwhile = f"sleep 0.3; {reload}" if keeps_sockets else ""
    events = {
        "a reload": reload,
        "a crash": f"systemctl kill --signal=KILL {HELPER}; {reload_meanwhile}",
        "a restart": f"systemctl restart --no-block {HELPER}; {reload_meanwhile}",
        "an upgrade": f"sh {RUN.locate(LATER)}",
        "a stop": f"systemctl stop {AGENT} {HELPER}; sleep 1; systemctl start {AGENT}",
    }

    with Eavesdroppers(NET) as spies:
        for pid in (node.pid, scene.member.inside.pid):
            spies.listen(pid)
        for stranger, link, target in ((scene.neighbour, "eth0", lan.ADDRESS), (scene.desk, "office", "192.168.7.1")):
            spies.tap(stranger.inside.pid, link)
            spies.probe(f"{link} to overlay address", stranger.inside.pid, own_address)
            spies.probe(f"{link} to member", stranger.inside.pid, members_address)
            spies.probe(f"{link} as member", stranger.inside.pid, target, posing_as=members_address)
        spies.probe("node to member", node.pid, members_address)

        for event, script in events.items():
            node.run_ok("sh", "-ec", script)
            until(lambda: node.run("wesher", "status").status == 0, 30, f"the agent is up after {event}")
            scene.await_mesh(event)
            assert (spies.settle(), spies.in_cleartext) == ({"node to member"}, set()), event

    node.run_ok("sh", "-ec", reload)
    assert not can_send(node)
    until(lambda: check(node) == "", 30, "it is healthy")

    node.run_ok("systemctl", "stop", AGENT, HELPER)
    assert "guard_sources" in node.run_ok("nft", "list", "ruleset"), "a stop after a reload leaves the guard"
    node.run_ok("sh", "-ec", f"systemctl start {AGENT}; {reload}")
    node.run_ok("wesher", "leave")
    until(lambda: "wesher" not in node.run_ok("nft", "list", "tables"), 10, "no table is left")
