"""The installed services beside the real programs that share a host with them (docs/reference/neighbours.md)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import pytest

from tests.deploy.lan import Port
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import main_pid, start_pair, status
from tests.deploy.packages import boot_with_packages
from tests.deploy.quick_start import join, pings
from tests.deploy.releases import LATER, RUN, Layers, Way
from tests.lab import Lab, Router, make_public, pages, until
from tests.lab.faults import expect_cause
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

FOR_CONTAINERS: Final = ("--capability=all", "--system-call-filter=@keyring bpf")
"""The options of systemd-nspawn for a machine in which Docker can run containers."""

BRIDGE_WITH_CONTAINER: Final = """
ip link add {name} up type bridge
ip address add 172.22.{number}.1/24 dev {name}
ip netns add {name}
ip link add vethc{number} up master {name} type veth peer name eth0 netns {name}
ip -n {name} address add 172.22.{number}.2/24 dev eth0
ip -n {name} link set eth0 up
ip -n {name} route add default via 172.22.{number}.1
"""


def test_needrestart_leaves_wireguard_go_running_after_an_upgrade(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers], way: Way
) -> None:
    with boot_with_packages(factory, releases, layers(way), ["needrestart"]) as machine:
        start_pair(machine)
        before = main_pid(machine, "wesher-wireguard-go")
        assert way.install(machine, LATER).status == 0
        machine.run_ok("needrestart", "-l", "-r", "a")
        assert main_pid(machine, "wesher-wireguard-go") == before

        machine.run_ok("rm", "/etc/needrestart/conf.d/wesher.conf")
        machine.run_ok("needrestart", "-l", "-r", "a")
        assert main_pid(machine, "wesher-wireguard-go") != before, "it was the file that held needrestart back"


@pytest.mark.cures("BRIDGE_NOT_TRUSTED")
def test_the_commands_name_exactly_the_bridges_that_access_rules_cut_off(machine: Machine) -> None:
    bridges = "br-0123456789ab", "docker-mailcow", "br-mailcow", "br-backend"
    for number, name in enumerate(bridges):
        machine.run_ok("sh", "-ec", BRIDGE_WITH_CONTAINER.format(name=name, number=number))
    machine.run_ok("sh", "-ec", "mkdir -p ~/.ssh/wesher.d; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/wesher.d/owner")
    machine.run_ok("wesher", "set", f"owner={machine.run_ok('cat', '/root/.ssh/wesher.d/owner.pub').split()[1]}")
    start_pair(machine)
    machine.run_ok("sh", "-ec", "cd; wesher-owner init local --yes")
    ping = "ping", "-c1", "-W2", status(machine)["node"]["overlay_addr"]

    def list_cut_off() -> list[str]:
        return [name for name in bridges if machine.run("nsenter", f"--net=/run/netns/{name}", *ping).status != 0]

    def list_named(*command: str) -> list[str]:
        done = machine.run("wesher", *command)
        return [name for name in bridges if name in done.out + done.err]

    assert list_cut_off() == list_named("check", "--unit", "wesher") == list_named("why", "172.22.2.2") == []
    assert list_named("set", "allow=web*:5432") == list_cut_off() == ["br-mailcow", "br-backend"]
    assert list_named("check", "--unit", "wesher") == ["br-mailcow", "br-backend"]
    fix = machine.run("wesher", "why", "172.22.2.2").out.rpartition("run: sudo ")[2]
    machine.run_ok("sh", "-ec", fix)
    assert list_named("check", "--unit", "wesher") == list_cut_off() == ["br-backend"]


@pytest.mark.cures("SWARM_PORT_TAKEN")
def test_a_swarm_without_its_port_is_reported_and_gets_it_once_the_mesh_has_moved(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers], machine: Machine
) -> None:
    """The other node is behind NAT, so it has to find the manager at the new port."""
    with Lab(0) as lab, boot_with_packages(factory, releases, layers(RUN), ["docker.io"]) as manager:
        ports: list[Any] = [Port(lab, manager, "manager", 11), Port(lab, machine, "laptop", 12)]
        make_public(ports[0])
        lab.lan.ip("link set port11 master lan")
        Router(lab, ports[1:])
        manager.write("/etc/docker/daemon.json", '{"storage-driver": "vfs", "data-root": "/var/lib/elsewhere"}')
        manager.run_ok("wesher", "set", "overlay-net=10.70.0.0/16")
        manager.run_ok("sh", "-ec", "systemctl reset-failed; systemctl restart docker wesher")
        assert join(machine, manager.run_ok("wesher", "invite").splitlines()[-1]).status == 0

        def is_reported() -> bool:
            return expect_cause(Fault.SWARM_PORT_TAKEN).is_in(manager.run("wesher", "status", "--check").out)

        def has_swarm_the_port() -> bool:
            return "dockerd" in manager.run_ok("ss", "-Hlntp", "sport = 7946")

        assert not is_reported()
        manager.run_ok("docker", "swarm", "init", "--advertise-addr", status(manager)["node"]["overlay_addr"])
        assert (is_reported(), has_swarm_the_port()) == (True, False)

        for node in (manager, machine):
            node.run_ok("sh", "-ec", pages.NEIGHBOURS.find("sudo wesher set").removeprefix("sudo "))
        manager.run_ok("sh", "-ec", pages.NEIGHBOURS.find("sudo systemctl restart docker").removeprefix("sudo "))
        until(has_swarm_the_port, 30, "Swarm gossips")
        until(lambda: [peer["state"] for peer in status(manager)["peers"]] == ["alive"], 30, "the laptop is back")
        until(
            lambda: all(node.run("wesher", "status", "--check").status == 0 for node in (manager, machine)),
            30,
            "all is well",
        )
        assert pings(machine, "manager")


def test_a_swarms_overlay_network_runs_on_top_of_the_mesh(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    """The worker is behind NAT, so only the mesh can carry Swarm's VXLAN. Services aren't tested, because their
    addresses need IPVS in this host's kernel."""
    with boot_with_packages(factory, releases, layers(RUN), ["docker.io", "busybox-static"]) as template:
        template.run_ok("sh", "-ec", "systemctl disable --now docker docker.socket; rm -rf /var/lib/docker")
        template.write("/etc/docker/daemon.json", '{"storage-driver": "vfs"}')
        disk = template.layer()

    with Lab(0) as lab, ExitStack() as stack:
        manager, worker = (stack.enter_context(factory.machine(releases, disk, FOR_CONTAINERS)) for _ in range(2))
        ports: list[Any] = [Port(lab, manager, "manager", 11), Port(lab, worker, "worker", 12)]
        make_public(ports[0])
        lab.lan.ip("link set port11 master lan")
        Router(lab, ports[1:])
        manager.run_ok("sh", "-ec", "wesher set cluster-port=7947; systemctl enable --now wesher")
        assert join(worker, manager.run_ok("wesher", "invite").splitlines()[-1]).status == 0
        for machine in (manager, worker):
            machine.run_ok("sh", "-ec", "systemctl start docker; tar -cC /bin busybox | docker import - busybox")

        managers_address, workers_address = (status(machine)["node"]["overlay_addr"] for machine in (manager, worker))
        manager.run_ok("docker", "swarm", "init", "--advertise-addr", managers_address)
        token = manager.run_ok("docker", "swarm", "join-token", "--quiet", "worker").strip()
        worker.run_ok(
            "docker", "swarm", "join", "--advertise-addr", workers_address, "--token", token, managers_address
        )
        manager.run_ok("docker", "network", "create", "--driver=overlay", "--attachable", "apps")

        serve = "/busybox", "httpd", "-f", "-h", "/"
        manager.run_ok("docker", "run", "-d", "--name=web", "--network=apps", "--publish=81:80", "busybox", *serve)
        worker.run_ok("docker", "run", "-d", "--name=client", "--network=apps", "busybox", *serve)

        def downloads(host: str) -> bool:
            """The file has megabytes, so it needs packets of full size."""
            command = "/busybox", "timeout", "20", "/busybox", "wget", "-qO/dev/null", f"http://{host}/busybox"
            return worker.run("docker", "exec", "client", *command).status == 0

        until(lambda: downloads("web"), 60, "a container reaches another through VXLAN")
        assert downloads(f"{managers_address}:81"), "it reaches a published port at the overlay address"
        worker.run_ok("systemctl", "restart", "wesher-privhelper")
        assert downloads("web")
        check = "wesher", "status", "--check"
        until(lambda: all(machine.run(*check).status == 0 for machine in (manager, worker)), 30, "all is well")
