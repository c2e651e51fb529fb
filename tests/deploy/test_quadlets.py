"""The quadlets of dist/container/quadlet, with a real systemd and the podman of Debian 13.

As the comments in wesher.pod describe, the machine itself is a member of the mesh. A node of the lab is the other
member.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.deploy.containers import STORE, images
from tests.deploy.machine import CHECKOUT, Machine, MachineFactory
from tests.lab import Lab, Node, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, managed_names, start, states

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]  # it may have to build the images and a Debian

ADDRESS = "192.168.77.100"
UNITS = ("wesher-pod", "wesher-helper", "wesher-agent")
SYSTEM_CALLS = "@keyring bpf landlock_create_ruleset landlock_add_rule landlock_restrict_self"
ENGINES = ("--capability=all", f"--system-call-filter={SYSTEM_CALLS}", f"--bind-ro={STORE}:/images")
"""Options of systemd-nspawn for a machine in which podman can run, and the directory with the images."""

# If this host has cgroups of both versions, the machine has none that can limit processes.
PREPARE = """
mkdir -p /etc/containers/systemd /etc/wesher
printf '[storage]\\ndriver = "overlay"\\nrunroot = "/run/containers/storage"\\n' >/etc/containers/storage.conf
printf 'graphroot = "/run/containers/graph"\\n' >>/etc/containers/storage.conf
printf '[storage.options]\\nadditionalimagestores = ["/images"]\\n' >>/etc/containers/storage.conf
printf '[containers]\\npids_limit = 0\\n' >/etc/containers/containers.conf
mount -t tmpfs tmpfs /var/lib/containers
cp /srv/dist/container/quadlet/* /etc/containers/systemd/
cd /etc/containers/systemd
sed -i -e '/^PublishPort=/d' -e 's/^\\[Pod\\]$/&\\nNetwork=host/' -e 's:/etc/wesher/hosts:/etc/hosts:' wesher.pod
sed -i -e 's/^User=.*/User=0/' -e 's/^Group=.*/Group=0/' wesher-helper.container
sed -i 's:^\\[Container\\]$:&\\nVolume=wesher-wireguard\\:/run/wireguard:' wesher-helper.container
systemctl daemon-reload
podman run -d --name wesher-wireguard-go --network host --restart always --read-only --cap-drop all \\
  --cap-add NET_ADMIN --security-opt no-new-privileges --device /dev/net/tun \\
  --volume wesher-wireguard:/run/wireguard wesher-wireguard-go
"""


@pytest.fixture
def lab_and_member(makes_machines: None) -> Iterator[tuple[Lab, Node]]:
    """Return the lab, and the other node of the mesh. The machine has the same name as the lab's first node."""
    with Lab(2) as lab:
        start(lab.nodes[1])
        yield lab, lab.nodes[1]


@pytest.fixture
def machine(lab_and_member: tuple[Lab, Node]) -> Iterator[Machine]:
    """Return a Debian 13 with podman, the quadlets, the cluster key and an address."""
    lab, node = lab_and_member
    with images(), MachineFactory("trixie") as factory, factory.machine(CHECKOUT, options=ENGINES) as made:
        lab.lan.ip(
            f"link add name port300 type veth peer name host0 netns {made.pid}", "link set port300 master lan up"
        )
        made.run_ok("ip", "address", "add", f"{ADDRESS}/24", "dev", "host0")
        made.run_ok("ip", "link", "set", "host0", "up")
        made.run_ok("sh", "-exc", PREPARE)
        made.run_ok("podman", "secret", "create", "wesher-cluster-key", "-", stdin=CLUSTER_KEY_TEXT)
        made.write("/etc/wesher/environment", f"WESHER_JOIN={node.address}\nWESHER_LOG_LEVEL=info\n")
        yield made


def status(machine: Machine) -> dict[str, Any]:
    """Return the answer of `wesher status --json`. If the agent does not answer, return an empty dictionary."""
    output = machine.run("podman", "exec", "wesher-agent", "wesher", "status", "--json").out
    found: dict[str, Any] = json.loads(output or "{}")
    return found


def own_key(machine: Machine) -> str:
    """Return the public key of the running helper."""
    return str(status(machine)["node"]["public_key"])


def pid(machine: Machine, container: str) -> str:
    """Return the pid of a container's first process, as the machine sees it."""
    return machine.run_ok("podman", "inspect", "--format={{.State.Pid}}", container).strip()


def await_mesh(machine: Machine, member: Node, what: str) -> None:
    """Wait until each node pings the other by its name."""
    until(lambda: [peer["state"] for peer in status(machine).get("peers", ())] == ["alive"], 30, f"{what}: a member")
    until(lambda: machine.run("ping", "-n", "-c1", "-W1", member.name).status == 0, 10, f"{what}: it pings")
    until(lambda: member.ping(managed_names(member)["node1"]), 10, f"{what}: it is pinged")


def test_the_services_of_the_quadlets_restart_and_leave_the_mesh_when_they_stop(
    lab_and_member: tuple[Lab, Node], machine: Machine
) -> None:
    """A new agent keeps the helper with its tunnels. A killed container is started again, and the next helper takes
    over the tunnels. If the pod stops, the node leaves the mesh, and the other's name stays, but leads nowhere."""
    node = lab_and_member[1]
    machine.run_ok("systemctl", "start", "wesher-pod")
    journal = ("journalctl", "--unit", "wesher-helper")
    until(lambda: "add WESHER_OVERLAY_NET" in machine.run_ok(*journal), 30, "the helper asks for an overlay net")
    machine.run_ok("sh", "-c", "echo WESHER_OVERLAY_NET=10.0.0.0/8 >>/etc/wesher/environment")
    machine.run_ok("systemctl", "restart", "wesher-pod")
    await_mesh(machine, node, "a start")
    texts = [machine.run_ok("systemctl", "show", "-P", "StatusText", unit).strip() for unit in UNITS[1:]]
    assert texts[0] == "serving the agent"
    assert texts[1] == "in the mesh"

    helper, key = pid(machine, "wesher-helper"), own_key(machine)
    machine.run_ok("systemctl", "restart", "wesher-agent")
    await_mesh(machine, node, "another agent")
    machine.run_ok("kill", "-KILL", pid(machine, "wesher-agent"))
    await_mesh(machine, node, "a killed agent")
    assert (helper, key) == (pid(machine, "wesher-helper"), own_key(machine))

    machine.run_ok("kill", "-KILL", helper)
    until(lambda: pid(machine, "wesher-helper") not in (helper, "0"), 30, "a killed helper is back")
    await_mesh(machine, node, "a killed helper")
    assert own_key(machine) == key

    for number in range(1, 5):  # podman stops helper and agent in a random order
        machine.run_ok("systemctl", "stop", "wesher-pod")
        until(lambda: states(node)["node1"] == "left", 10, f"stop {number} is a leave")
        assert [machine.run("systemctl", "is-active", unit).out.strip() for unit in UNITS] == ["inactive"] * 3
        address = machine.run_ok("getent", "hosts", node.name).split()[0]
        assert "No route to host" in machine.run("ip", "route", "get", address).err
        machine.run_ok("systemctl", "start", "wesher-pod")
        await_mesh(machine, node, f"start {number} after it")
