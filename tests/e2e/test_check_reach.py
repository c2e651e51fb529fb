"""`wesher check` behind routers, in clouds, and behind firewalls. It finds what the node would find at its start."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.e2e.checks import check_join, mesh_of_one
from tests.lab import Cloud, Kind, Lab, Node, Router, close_firewall, make_public
from tests.lab.faults import assert_reports
from tests.lab.mesh import await_mesh, start
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

HIDDEN = "this node is behind NAT or a firewall, so it gossips through its tunnels"


@pytest.fixture
def pair(make_lab: Callable[[int], Lab]) -> tuple[Lab, Node, Node]:
    """Return a lab with a public server, which runs, and a machine that has no network yet."""
    lab = make_lab(2)
    server, machine = lab.nodes
    make_public(server)
    return lab, server, machine


@pytest.mark.parametrize("kind", [Kind.KEEP, Kind.RANDOM])
def test_a_machine_behind_a_router_needs_no_open_port(pair: tuple[Lab, Node, Node], kind: Kind) -> None:
    """So the check has no warning. It finds the same while the daemon runs."""
    lab, server, machine = pair
    Router(lab, [machine], kind)
    mesh_of_one(server)
    checked = check_join(machine, server)
    assert (checked.code, checked.of("warning")) == (0, {})
    assert checked.of("ok")["address"] == HIDDEN
    start(machine, "--join", server.address)
    await_mesh([server, machine])
    assert check_join(machine, server).of("ok")["address"] == HIDDEN


def test_a_server_in_a_cloud_learns_its_public_address(pair: tuple[Lab, Node, Node]) -> None:
    """It sees only a private one. Its ports are open, and the check tests them at the public address."""
    lab, server, machine = pair
    cloud = Cloud(lab, [machine])
    mesh_of_one(server)
    checked = check_join(machine, server)
    assert (checked.code, checked.of("warning")) == (0, {})
    assert (
        checked.of("ok")["address"]
        == f"0.0.0.0 is bound, {machine.address} is advertised (other nodes reach this node at that address)"
    )
    assert checked.of("ok")["join"].endswith("over TCP and UDP, and can reach this node in return")
    assert cloud.local_address(machine) != machine.address


def test_a_firewall_of_this_host_gets_the_command_that_opens_it(pair: tuple[Lab, Node, Node]) -> None:
    """Such a node is hidden, too. But others reach it directly after the command, and then it can relay."""
    _, server, machine = pair
    make_public(machine)
    close_firewall(machine)
    mesh_of_one(server)
    checked = check_join(machine, server)
    assert checked.of("ok")["address"] == HIDDEN
    assert_reports(checked.of("warning")["join"], Fault.ONLY_ANSWERS_ARRIVE)


def test_a_fixed_address_must_be_reached(pair: tuple[Lab, Node, Node]) -> None:
    """With --bind-addr, the node announces this address, also if others cannot open a connection to it."""
    _, server, machine = pair
    make_public(machine)
    close_firewall(machine)
    mesh_of_one(server)
    checked = check_join(machine, server, "--bind-addr", machine.address)
    assert_reports(checked.of("warning")["join"], Fault.ONLY_ANSWERS_ARRIVE)
    assert f"{machine.address} is advertised" in checked.of("ok")["address"]
