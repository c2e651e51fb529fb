"""A machine that boots and shuts down. Its services start before it has an address, and before names resolve."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.deploy.lan import ADDRESS, BRIDGE, await_mesh, plug_in
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import AGENT, HELPER, public_key, status
from tests.deploy.releases import RUN, Layers, on_each_debian
from tests.lab import Lab, Node, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, managed_names, start, states

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]


@pytest.fixture
def lan() -> Iterator[Lab]:
    """Return the Ethernet to which the machine is connected. The machine has the same name as its first node."""
    with Lab(2) as lab:
        yield lab


@pytest.fixture
def member(lan: Lab) -> Node:
    """Start the other node of the mesh."""
    node = lan.nodes[1]
    start(node)
    return node


# Like sshd with ListenAddress, it fails without the overlay address.
SERVER = """
[Unit]
After=wesher.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'ip -4 address show dev wgoverlay | grep -q inet'
[Install]
WantedBy=multi-user.target
"""

# The link comes up only when wesher is already waiting for it.
LATE_LINK = f"""
[Service]
ExecStart=sh -c 'until journalctl -b -u wesher | grep -q "for the network"; do sleep 0.1; done; \
  until ip address add {ADDRESS}/24 dev host0; do sleep 0.1; done; ip link set host0 up'
[Install]
WantedBy=multi-user.target
"""

# It stands for the network's configuration, and notes what is blocked when that comes up and when it goes down.
WITNESS = """
[Unit]
DefaultDependencies=no
After=network-pre.target local-fs.target
Wants=network.target
Before=network.target shutdown.target
Conflicts=shutdown.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'ip -4 route show table all type unreachable >/var/log/blocked-at-boot'
ExecStop=sh -c 'ip -4 route show table all type unreachable >/var/log/blocked-at-shutdown'
[Install]
WantedBy=multi-user.target
"""

# It needs another node by name when it starts, and for a while when it stops.
CLIENT = """
[Unit]
After=wesher.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'ping -c1 -w30 {name} && touch /var/log/reached-at-boot'
ExecStop=sh -c 'ping -c3 -w30 {name} && touch /var/log/reached-at-shutdown'
[Install]
WantedBy=multi-user.target
"""

SUBNET = "172.20.7.0/24"


def test_a_machine_with_dockers_bridge_announces_the_address_at_which_others_reach_it(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab
) -> None:
    """It is the first node of the mesh, so no other node can correct it yet."""
    other = lan.nodes[1]
    with factory.machine(releases, layers(RUN)) as machine:
        machine.run_ok("sh", "-ec", BRIDGE)
        plug_in(machine, lan, "port100")
        machine.run_ok("ip", "route", "add", "default", "via", other.address)
        machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
        machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go", "wesher")
        assert status(machine)["node"]["gossip_addr"] == f"{ADDRESS}:7946"
        start(other, "--join", ADDRESS)
        await_mesh(machine, other, "the other has joined")
        assert status(machine)["node"]["gossip_addr"] == f"{ADDRESS}:7946"


@on_each_debian
def test_a_machine_joins_the_mesh_after_each_boot(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab, member: Node
) -> None:
    """At its first boot, address and name resolution come late. Before the second boot, its power fails. Then it is
    switched off properly, and leaves the mesh."""
    with factory.machine(releases, layers(RUN)) as machine:
        machine.write("/etc/default/wesher", "WESHER_JOIN=member.example\n")
        machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
        machine.run_ok("systemctl", "enable", "wesher-wireguard-go", "wesher")
        machine.write("/etc/systemd/system/server.service", SERVER)
        machine.run_ok("systemctl", "enable", "server")
        there = machine.layer()

    with factory.machine(releases, there) as machine:
        until(lambda: "this host has no address" in machine.journal(), 10, "it has no address, and says so")
        assert machine.run("systemctl", "is-active", "server").out == "active\n"
        plug_in(machine, lan, "port100")
        until(lambda: "could not resolve" in machine.journal() or "could not join" in machine.journal(), 20, "nor name")
        machine.run_ok("sh", "-c", f"echo '{member.address} member.example' >> /etc/hosts")
        await_mesh(machine, member, "the first boot")
        key = public_key(machine)
        lan.lan.ip("link set port100 nomaster")
        there = machine.layer()

    with factory.machine(releases, there) as machine:
        plug_in(machine, lan, "port101")
        await_mesh(machine, member, "after a power cut")
        assert public_key(machine) != key
        lines = machine.run_ok("grep", "^[^#].*managed automatically", "/etc/hosts").splitlines()
        assert sorted(line.split()[1] for line in lines) == ["node1.mesh", member.name, f"{member.name}.mesh"]
        machine.run("systemctl", "stop", AGENT, HELPER)
        until(lambda: states(member)["node1"] == "left", 10, "what is switched off in order has left")


def join(machine: Machine, lan: Lab, member: Node) -> str:
    """Make the machine a node that accepts SUBNET, and return the other node's overlay address."""
    plug_in(machine, lan, "port100")
    machine.write("/etc/default/wesher", f"WESHER_JOIN={member.address}\nWESHER_ACCEPT_ROUTES={SUBNET}\n")
    machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
    machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go", "wesher")
    await_mesh(machine, member, "it has joined")
    return str(status(machine)["peers"][0]["overlay_addr"])


@contextmanager
def boot(factory: MachineFactory, releases: Path, disk: Layers, lan: Lab, port: str) -> Iterator[Machine]:
    """Boot from `disk`, with a cable whose link is still down."""

    def connect(pid: int) -> None:
        lan.lan.ip(f"link add name {port} type veth peer name host0 netns {pid}", f"link set {port} master lan up")

    machine = Machine(factory.directory(port), disk, releases, on_start=connect)
    try:
        yield machine
    finally:
        machine.kill()


@pytest.mark.parametrize(("factory", "end"), [("bookworm", "power-cut"), ("trixie", "shutdown")], indirect=["factory"])
def test_the_mesh_is_blocked_while_the_network_is_up_and_works_for_units_ordered_after_it(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab, member: Node, end: str
) -> None:
    units = {"late-link": LATE_LINK, "witness": WITNESS, "client": CLIENT.format(name=member.name)}
    with factory.machine(releases, layers(RUN)) as machine:
        address, own = join(machine, lan, member), status(machine)["node"]["overlay_addr"]
        for name, text in units.items():
            machine.write(f"/etc/systemd/system/{name}.service", text)
        machine.run_ok("systemctl", "enable", *units)
        if end == "shutdown":
            machine.shut_down()
        else:
            lan.lan.ip("link set port100 nomaster")
    with boot(factory, releases, (machine.written_files, *machine.layers), lan, end) as machine:
        assert "ordering cycle" not in machine.run_ok("journalctl", "--boot")
        machine.shut_down()

    notes = machine.written_files / "var/log"
    for moment in ("boot", "shutdown"):
        blocked = (notes / f"blocked-at-{moment}").read_text()
        assert {line.split()[1] for line in blocked.splitlines()} == {address, own, SUBNET}
        assert (notes / f"reached-at-{moment}").exists()
    until(lambda: states(member)["node1"] == "left", 10, "the shutdown was announced")


def test_a_reboot_with_mistakes_in_the_settings_blocks_as_before_and_a_new_interface_keeps_the_mesh(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab, member: Node
) -> None:
    with factory.machine(releases, layers(RUN)) as machine:
        address, own = join(machine, lan, member), status(machine)["node"]["overlay_addr"]
        machine.run_ok("rm", "/etc/credstore/wesher.cluster-key")
        mistakes = f"WESHER_OVERLAY_NET=10.0.0/8\nWESHER_ACCEPT_ROUTES={SUBNET}=gw1,172.20.8.1/24\n"
        machine.write("/etc/default/wesher", f"WESHER_INTERFACE=mesh0\n{mistakes}")
        machine.shut_down()
    with boot(factory, releases, (machine.written_files, *machine.layers), lan, "port101") as machine:
        blocked = machine.run_ok("ip", "-4", "route", "show", "table", "all", "type", "unreachable")
        assert {line.split()[1] for line in blocked.splitlines()} == {address, own, SUBNET}
        machine.run_ok("sh", "-ec", f"ip address add {ADDRESS}/24 dev host0; ip link set host0 up")
        machine.write("/etc/default/wesher", "WESHER_INTERFACE=mesh0\n")
        machine.run_ok("systemctl", "restart", "wesher-wireguard-go", "wesher")
        until(lambda: machine.run("ping", "-n", "-c1", "-W1", member.name).status == 0, 30, "it is in the same mesh")


def assert_nothing_runs(machine: Machine) -> None:
    assert machine.run_ok("systemctl", "list-units", "--no-legend", "--state=running,listening,failed", "wesher*") == ""
    assert "wgoverlay" not in machine.run_ok("ip", "link")
    assert machine.run_ok("ss", "-Hlnu") == ""


def test_a_leave_outlasts_the_next_boot(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab, member: Node
) -> None:
    with factory.machine(releases, layers(RUN)) as machine:
        join(machine, lan, member)
        assert "sudo systemctl enable --now wesher" in machine.run_ok("wesher", "leave")
        assert machine.run_ok("ip", "-4", "route", "show", "table", "all", "type", "unreachable") == ""
        assert machine.run_ok("find", "/var/lib/wesher-priv", "-name", "*.blocked", "-o", "-name", "*.names") == ""
        assert "managed automatically" not in machine.run_ok("cat", "/etc/hosts")
        until(lambda: not managed_names(member), 10, "the other node has forgotten it")
        assert_nothing_runs(machine)
        disk = machine.layer()

    with factory.machine(releases, disk) as machine:
        assert_nothing_runs(machine)
        assert machine.run_ok("ip", "-4", "route", "show", "table", "all", "type", "unreachable") == ""
        plug_in(machine, lan, "port101")
        machine.run_ok("systemctl", "enable", "--now", "wesher")
        await_mesh(machine, member, "the printed command rejoins")
        disk = machine.layer()

    with boot(factory, releases, disk, lan, "port102") as machine:
        machine.run_ok("sh", "-ec", f"ip address add {ADDRESS}/24 dev host0; ip link set host0 up")
        await_mesh(machine, member, "it is still a node after the next boot")


def test_names_stay_and_are_blocked_through_a_stop_and_a_boot_with_the_service_disabled_until_it_leaves(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers], lan: Lab, member: Node
) -> None:
    def is_held(machine: Machine) -> bool:
        is_named = machine.run("getent", "hosts", member.name).out.split()[:1] == [address]
        assert is_named == (f"unreachable {address} " in machine.run_ok("ip", "route"))
        return is_named

    with factory.machine(releases, layers(RUN)) as machine:
        address = join(machine, lan, member)
        machine.run_ok("systemctl", "stop", AGENT, HELPER)
        assert is_held(machine)
        machine.run_ok("systemctl", "disable", "wesher")
        machine.shut_down()

    with factory.machine(releases, (machine.written_files, *machine.layers)) as machine:
        assert is_held(machine)
        machine.run_ok("wesher", "leave")
        assert not is_held(machine)
        disk = machine.layer()

    with factory.machine(releases, disk) as machine:
        assert machine.run_ok("ip", "-4", "route", "show", "table", "all", "type", "unreachable") == ""
