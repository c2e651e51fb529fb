"""Plug a machine into the lab's network, and wait until it is in a mesh there."""

from __future__ import annotations

from tests.deploy.machine import Machine
from tests.deploy.mesh import status
from tests.lab import Lab, Node, until
from tests.lab.mesh import managed_names

ADDRESS = "192.168.77.100"

# Make docker0 as docker does, with a container on it.
BRIDGE = """
ip link add docker0 type bridge
ip address add 172.17.0.1/16 dev docker0
ip link add veth3f9c2a1 type veth peer name inside
ip link set inside up
ip link set veth3f9c2a1 master docker0 up
ip link set docker0 up
"""


class Port:
    """The port of a machine, as routers and clouds use it. Others reach the machine at `address`."""

    def __init__(self, lab: Lab, machine: Machine, name: str, number: int) -> None:
        self.number = number
        self.port = f"port{number}"
        self.address = ""
        self.inside = self
        self._machine = machine
        lab.lan.ip(
            f"link add name {self.port} type veth peer name eth0 netns {machine.pid}", f"link set {self.port} up"
        )
        machine.run_ok("sh", "-ec", f"hostname {name}; ip link set lo up; ip link set eth0 up")

    def ip(self, *commands: str) -> None:
        """Run commands of `ip` in the machine."""
        for command in commands:
            self._machine.run_ok("ip", *command.split())


def plug_in(machine: Machine, lan: Lab, port: str) -> None:
    """Connect the machine to the network, and give it an address."""
    lan.lan.ip(f"link add name {port} type veth peer name host0 netns {machine.pid}", f"link set {port} master lan up")
    machine.run_ok("ip", "address", "add", f"{ADDRESS}/24", "dev", "host0")
    machine.run_ok("ip", "link", "set", "host0", "up")


def await_mesh(machine: Machine, member: Node, what: str) -> None:
    """Wait until the machine is a member, and each node pings the other by its name."""
    until(lambda: [peer["state"] for peer in status(machine)["peers"]] == ["alive"], 30, f"{what}: a member")
    until(lambda: machine.run("ping", "-n", "-c1", "-W1", member.name).status == 0, 10, f"{what}: it pings")
    until(lambda: member.ping(managed_names(member)["node1"]), 10, f"{what}: it is pinged")
