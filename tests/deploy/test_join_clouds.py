"""`wesher invite` and `wesher join` across networks. The first server is in a cloud. Others are there too, or behind
routers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.lan import Port
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.quick_start import join, pings
from tests.deploy.releases import RUN, Layers, Way
from tests.lab import Cloud, Lab, Router, until
from tests.lab.firewall_rules import ONLY_ANSWERS
from wesher.common.admission.token import decode_token

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SETTINGS = "/etc/default/wesher"
NET = "10.88.0.0/16"


def invite(machine: Machine, *words: str) -> tuple[str, list[str]]:
    """Return a token, and the addresses in it."""
    token = machine.run_ok("wesher", "invite", *words).strip()
    return token, [contact.address for contact in decode_token(token).contacts]


def run_in_network(machine: Machine, script: str) -> None:
    """Run a script of this host in the network of a machine, which has no nft."""
    subprocess.run(["nsenter", f"--target={machine.pid}", "--net", "--", "sh", "-ec", script], check=True)


@pytest.mark.cures("NO_PRIVATE_CONTACT_ANSWERS")
def test_machines_in_different_networks_join_a_server_in_a_cloud(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    """Only the first token needs the address that the operator knows. Later, also a hidden member makes tokens for
    machines elsewhere. No machine takes the name of a hidden member. The firewall of a hidden machine needs a rule."""
    names = ("aws1", "aws2", "home", "office")
    with Lab(0) as lab, ExitStack() as stack:
        machines = {name: stack.enter_context(factory.machine(releases, layers(RUN))) for name in names}
        ports: dict[str, Any] = {name: Port(lab, one, name, at) for at, (name, one) in enumerate(machines.items(), 1)}
        aws1, aws2, home, office = machines.values()
        cloud = Cloud(lab, [ports["aws1"], ports["aws2"]])
        Router(lab, [ports["home"]])
        Router(lab, [ports["office"]])
        public, private = ports["aws1"].address, cloud.local_address(ports["aws1"])
        aws1.run_ok("sh", "-c", f"echo WESHER_OVERLAY_NET={NET} >>{SETTINGS}")
        aws1.run_ok("systemctl", "enable", "--now", "wesher")

        token, addresses = invite(aws1)
        assert addresses == [private]
        refused = join(home, token)
        assert refused.status == 1
        assert "belong to another network, run `sudo wesher invite --at ADDRESS` on that node with" in refused.err

        token, addresses = invite(aws1, "--at", public)
        assert addresses == [public, private]
        done = join(home, token)
        assert (done.status, done.err) == (0, "")
        assert done.out.startswith("home is in the mesh: 10.88.")

        until(lambda: invite(aws1)[1] == [public, private], 30, "the first server knows its public address")
        done = join(aws2, invite(aws1)[0])
        assert (done.status, done.err) == (0, "")

        token, addresses = invite(home)
        assert set(addresses) == {public, ports["aws2"].address}
        office.run_ok("hostname", "home")
        assert "has the same name, home" in join(office, token).err
        office.run_ok("hostname", "office")
        run_in_network(office, f"nft -f - <<END\n{ONLY_ANSWERS}\nEND")
        done = join(office, token)
        assert done.status == 0
        warning, _, command = done.err.strip().partition("; for its own firewall, run: ")
        assert "TCP port 7946 on office" in warning
        run_in_network(office, command.replace("sudo ", ""))
        run_in_network(office, join(office, token).err.rpartition("run: ")[2].replace("sudo ", ""))
        assert join(office, token).err == ""
        for machine in machines.values():
            until(partial(knows_all, machine), 30, "all are members")
        for name, other in (("home", office), ("aws1", aws2), ("aws2", home)):
            until(partial(pings, other, name), 30, f"{name} answers")


@pytest.mark.cures("NO_ROUTE_TO_CONTACTS")
@pytest.mark.cures("LEFT")
def test_the_fix_for_a_server_that_comes_back_at_another_address_works(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    """That is what a cloud does to a server that is stopped and started. The two at home still have each other."""
    with Lab(0) as lab, ExitStack() as stack:
        server, home, nas = (stack.enter_context(factory.machine(releases, layers(RUN))) for _ in range(3))
        ports: list[Any] = [Port(lab, server, "server", 1), Port(lab, home, "home", 2), Port(lab, nas, "nas", 3)]
        cloud = Cloud(lab, ports[:1])
        Router(lab, ports[1:])
        server.run_ok("systemctl", "enable", "--now", "wesher")
        for machine in (home, nas):
            assert join(machine, invite(server, "--at", ports[0].address)[0]).status == 0
        until(partial(pings, home, "nas"), 30, "the neighbours have a tunnel")

        server.run_ok("systemctl", "stop", "wesher")
        cloud.move(ports[0])
        server.run_ok("systemctl", "start", "wesher")
        fix = "run `sudo wesher invite --at ADDRESS` on that node, then `sudo wesher join` on this one"
        until(lambda: fix in home.run("wesher", "why", "server").out, 60, "the fix is printed")
        assert join(home, invite(server, "--at", ports[0].address)[0]).status == 0
        for machine in (home, nas):
            until(partial(pings, machine, "server"), 30, "the server answers")


def test_a_machine_with_only_ipv6_joins_a_server_that_has_both_and_learns_its_dns_name(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    with Lab(0) as lab, ExitStack() as stack:
        server, six = (stack.enter_context(factory.machine(releases, layers(RUN))) for _ in range(2))
        ports = Port(lab, server, "server", 1), Port(lab, six, "six", 2)
        lab.lan.ip(*(f"link set {port.port} master lan" for port in ports))
        ports[0].ip("address add 45.33.1.10/24 dev eth0", "route add default dev eth0")
        ports[1].ip("address add 2a01:4f8:1::66/64 dev eth0 nodad", "route add ::/0 dev eth0")
        server.run_ok("systemctl", "enable", "--now", "wesher")
        assert "this host has no IPv4 route" in join(six, invite(server)[0]).err

        ports[0].ip("address add 2a01:4f8:1::10/64 dev eth0 nodad", "route add ::/0 dev eth0")
        until(lambda: invite(server)[1] == ["45.33.1.10", "2a01:4f8:1::10"], 30, "the token has both addresses")
        assert join(six, invite(server)[0]).status == 0

        six.run_ok("sh", "-c", "echo 2a01:4f8:1::10 server.example.org >>/etc/hosts")
        assert join(six, invite(server, "--at", "server.example.org")[0]).status == 0
        assert "\nWESHER_JOIN=server.example.org\n" in six.run_ok("cat", SETTINGS)
        assert "server.example.org" in invite(six)[1]
        until(partial(pings, server, "six"), 30, "six answers")


def knows_all(machine: Machine) -> bool:
    return [peer["state"] for peer in status(machine)["peers"]] == ["alive"] * 3
