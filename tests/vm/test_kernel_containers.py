"""Agent and helper as two containers on the kernel's WireGuard. tests/deploy cannot test this on a host without it.

The guest has podman and crun. Its own root file system replaces the images, and is as read-only as an image of
dist/container.
"""

from __future__ import annotations

import json
from functools import partial

import pytest

from tests.deploy.containers import PodmanMachine
from tests.lab import Lab, Node, until
from tests.lab.mesh import (
    AGENT_UID,
    CLUSTER_KEY_TEXT,
    HELPER_UID,
    INTERFACE,
    has_nothing_left,
    managed_names,
    peer_keys,
    public_key,
    start,
)

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

NET_ADMIN = 1 << 12
KEY = "/run/cluster.key"
SOCKET = "/run/wesher-priv/wgoverlay.sock"
ROOT = ("--rootfs", "--volume=/srv/job/checkout:/srv/job/checkout:ro")
DELETE = """
from wesher.launcher.wireguard import link as wireguard_link
netlink = wireguard_link.open_rtnetlink()
wireguard_link.delete_link(netlink, wireguard_link.find_link(netlink, "wgoverlay").index)
"""


def start_helper(machine: PodmanMachine) -> None:
    """Start the helper without root, which podman allows."""
    machine.node.run("chown", str(HELPER_UID), "/etc/hosts")
    machine.node.run("install", "-d", "-m", "1777", "/run/line")
    volumes = ("--volume=/run/line:/run/wesher-priv", "--volume=/etc/hosts:/etc/hosts")
    who = (f"--user={HELPER_UID}:{HELPER_UID}", "--cap-add=NET_ADMIN", f"--env=WESHER_USER={AGENT_UID}:{HELPER_UID}")
    command = ("/usr/local/bin/wesher-privhelper", "--listen", SOCKET)
    machine.start("helper", "/:O", *ROOT, *who, *volumes, command=command)
    until(lambda: INTERFACE in machine.node.links(), 20, "the helper has made its link")


def start_agent(machine: PodmanMachine) -> None:
    """Start the agent without any capability."""
    for directory in ("/run/wesher", "/var/lib/wesher"):
        machine.node.run("install", "-d", "-o", str(AGENT_UID), "-m", "700", directory)
    machine.node.write(KEY, CLUSTER_KEY_TEXT.encode())
    machine.node.run("chown", str(AGENT_UID), KEY)
    places = [f"--volume={path}:{path}" for path in ("/run/wesher", "/var/lib/wesher", KEY)]
    volumes = ("--volume=/run/line:/run/wesher-priv:ro", *places)
    command = ("/usr/local/bin/wesher", "--helper-socket", SOCKET, "--cluster-key-file", KEY)
    machine.start("agent", "/:O", *ROOT, f"--user={AGENT_UID}:{AGENT_UID}", *volumes, command=command)


def pings(node: Node, other: Node) -> bool:
    """Return whether `other` answers a ping through the tunnel, by its address in the hosts file."""
    return node.ping(managed_names(node)[other.name], timeout=5)


def assert_least_privilege(machine: PodmanMachine) -> None:
    """Check the users, capabilities and seccomp filters of agent, warden and helper."""
    agent = machine.proc_status("agent")
    warden = machine.proc_status("helper")
    helper = machine.proc_status("helper", "privhelper")
    assert warden["Uid"] == helper["Uid"]
    assert {0} == {int(warden[name], 16) for name in ("CapInh", "CapPrm", "CapEff", "CapAmb")}
    assert ([str(AGENT_UID)] * 4, [str(HELPER_UID)] * 4) == (agent["Uid"].split(), helper["Uid"].split())
    assert {0} == {int(agent[name], 16) for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")}
    assert [NET_ADMIN] * 3 == [int(helper[name], 16) for name in ("CapPrm", "CapEff", "CapBnd")]
    assert {("1", "2")} == {(process["NoNewPrivs"], process["Seccomp"]) for process in (agent, warden, helper)}


def test_sidecars_make_a_mesh_on_the_kernels_wireguard() -> None:
    """The other node runs without containers. The agent cannot change the link. A new agent finds the same state, and
    if both containers stop, the node leaves the mesh."""
    with Lab(2) as lab:
        machine = PodmanMachine(lab.nodes[0])
        other = lab.nodes[1]
        node = machine.node
        start_helper(machine)
        start_agent(machine)
        start(other, "--join", node.address)
        until(partial(pings, node, other), 30, "one way")
        until(partial(pings, other, node), 30, "and the other")
        assert "kernel" == json.loads(node.wesher("status", "--json").stdout)["node"]["backend"]

        assert_least_privilege(machine)
        refused = machine.inside("agent", "python3", "-I", "-c", DELETE)
        assert "Operation not permitted" in refused.stderr
        assert INTERFACE in node.links()

        before = public_key(node), peer_keys(node), node.hosts()
        machine.podman("kill", "--signal=KILL", "agent")
        until(lambda: machine.state("agent").startswith("exited"), 5, "the agent is gone")
        assert pings(node, other)
        machine.podman("rm", "agent")
        start_agent(machine)
        until(lambda: node.wesher("status", "--json").returncode == 0, 20, "the next is there")
        assert before == (public_key(node), peer_keys(node), node.hosts())

        machine.podman("stop", "--time=120", "agent", "helper", timeout=30)
        until(lambda: not peer_keys(other), 5, "the other has dropped its tunnel")
        assert set(managed_names(other)) == {node.name}
        assert has_nothing_left(node, but_held={other.name})
