"""What the commands find on a host whose own network overlaps an accepted subnet."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from ipaddress import ip_address, ip_network
from typing import Final

import pytest

from tests.contract.machine import NamespaceMachine
from wesher.admin.settings.clients import Client, find_route
from wesher.common.host.addresses import find_source_address
from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps
from wesher.launcher.routing.route_probes import remove_probe_exemptions
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.warden.host_networks import find_own_routes, read_networks
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.routes import Routes

pytestmark = pytest.mark.root

SUBNET: Final = ip_network("192.168.7.0/24")
OVERLAY_ADDRESS, LAN_ADDRESS = ip_address("10.70.0.1"), ip_address("192.168.7.9")
NEIGHBOUR: Final = Client(ip_address("192.168.7.5"), LAN_ADDRESS, 22)
LAN: Final = ("link add lan type veth peer name far", "link set lan up", "link set far up")


def start_helper(machine: NamespaceMachine) -> None:
    """Add the routes and rules of a helper that accepts SUBNET."""
    pinned = Pinned(
        "self",
        ip_network("10.70.0.0/16"),
        "wg0",
        51820,
        1380,
        9,
        0,
        etc_hosts=False,
        accept_routes=(AcceptedSubnet(SUBNET),),
    )
    machine.start_wireguard(pinned.interface)
    with closing(open_rtnetlink()) as routing:
        link = find_link(routing, pinned.interface)
        assert link is not None
        routes = Routes(routing, pinned, link.index)
        routes.repair_link()
        routes.assign(OVERLAY_ADDRESS)
        host = read_networks(routing, pinned.overlay_net, link.index)
        routes.repair(find_own_routes(host, pinned, link.index), blocked=(), tunnelled=())


@pytest.mark.parametrize(
    ("commands", "inside", "overlap"),
    [
        (["address add 192.168.8.9/24 dev lan", "route add default via 192.168.8.1"], [], None),
        (["address add 192.168.7.9/24 dev lan"], [], "192.168.7.0/24"),
        (["address add 192.168.8.9/16 dev lan"], [], "192.168.0.0/16"),
        (["address add 192.168.8.9/16 dev lan"], ["192.168.7.0/25"], "192.168.0.0/16"),
        (["address add 192.168.8.9/16 dev lan"], ["192.168.7.0/24"], None),
        (["address add 192.168.7.9/25 dev lan"], ["192.168.7.0/25"], None),
        (["address add 192.168.8.9/24 dev lan", "route add 192.168.7.0/24 via 192.168.8.1"], [], "192.168.7.0/24"),
    ],
)
def test_a_network_or_route_that_loses_to_an_accepted_subnet_is_named(
    machine: NamespaceMachine, commands: Sequence[str], inside: Sequence[str], overlap: str | None
) -> None:
    machine.ip(*LAN, *commands)
    start_helper(machine)
    warnings = find_overlaps(SubnetSettings([SUBNET], list(map(ip_network, inside))))
    assert [str(warning.values["other_address"]) for warning in warnings] == ([overlap] if overlap else [])


def test_a_bridge_is_the_hosts_own_only_while_it_leads_to_no_other_network(machine: NamespaceMachine) -> None:
    machine.ip(*LAN, "link add br0 type bridge", "link set br0 up", "address add 192.168.7.9/25 dev br0")
    assert not find_overlaps(SubnetSettings([SUBNET]))
    machine.ip("link add uplink link lan type macvlan", "link set uplink master br0")
    assert find_overlaps(SubnetSettings([SUBNET]))


@pytest.mark.parametrize("length", [24, 16])
def test_a_neighbour_does_not_look_cut_off_to_a_trial(machine: NamespaceMachine, length: int) -> None:
    """A trial follows the route of the answers, which differs from that of a new connection."""
    machine.ip(*LAN, f"address add {LAN_ADDRESS}/{length} dev lan")
    assert find_route(NEIGHBOUR) == LAN_ADDRESS

    start_helper(machine)
    assert find_route(NEIGHBOUR) == LAN_ADDRESS
    assert find_source_address(NEIGHBOUR.address) == OVERLAY_ADDRESS


def test_the_rule_that_a_trial_of_1_0_0_has_left_is_removed(machine: NamespaceMachine) -> None:
    machine.ip(*LAN, f"address add {LAN_ADDRESS}/24 dev lan")
    start_helper(machine)
    machine.ip(f"rule add to {NEIGHBOUR.address} ipproto 17 dport 9 lookup main protocol kernel")
    assert find_source_address(NEIGHBOUR.address) == LAN_ADDRESS

    remove_probe_exemptions()
    assert find_source_address(NEIGHBOUR.address) == OVERLAY_ADDRESS
