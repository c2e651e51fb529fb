"""Cilium and VRFs move the kernel's rule for the host's own addresses behind wesher's rules."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace

import pytest

from privhelper import rtnetlink
from privhelper.bounds import Address
from tests.contract.machine import NamespaceMachine
from wesher.launcher.routing import overlaps
from wesher.launcher.routing.blocking import block_at_boot
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.routes import Routes

pytestmark = pytest.mark.root

BOTH_VERSIONS = pytest.mark.parametrize(
    "networks", [("10.70.0.0/16", "192.168.7.0/24"), ("fd70::/64", "fd07::/64")], ids=["ipv4", "ipv6"]
)


def ip(address: Address, command: str) -> str:
    """Run `ip` for the IP version of `address`."""
    arguments = ["ip", "-json", f"-{address.version}", *command.split()]
    return subprocess.run(arguments, capture_output=True, text=True, check=False, timeout=10).stdout


def is_local(address: Address) -> bool:
    return [route.get("type") for route in json.loads(ip(address, f"route get {address}") or "[]")] == ["local"]


def set_up_host(machine: NamespaceMachine, networks: tuple[str, str]) -> tuple[Pinned, Address]:
    """Attach the host to a subnet that it accepts, and return its options and its address there."""
    overlay_net, subnet = map(ip_network, networks)
    machine.ip("link add lan type veth peer name far", "link set lan up", "link set far up")
    machine.ip(f"address add {subnet[9]}/{subnet.prefixlen} dev lan" + (" nodad" if subnet.version == 6 else ""))
    pinned = Pinned(
        "self", overlay_net, "wg0", 51820, 1380, 9, 0, etc_hosts=False, accept_routes=(AcceptedSubnet(subnet),)
    )
    return pinned, subnet[9]


@BOTH_VERSIONS
@pytest.mark.parametrize("rule", ["pref 100 proto kernel", "pref 100", "pref 32765"], ids=["cilium", "older", "vrf"])
def test_the_hosts_own_addresses_stay_local_from_the_boot_until_after_a_stop(
    machine: NamespaceMachine, tmp_path: Path, networks: tuple[str, str], rule: str
) -> None:
    pinned, lan_address = set_up_host(machine, networks)
    overlay_address = pinned.overlay_net[1]

    block_at_boot(pinned, str(tmp_path), is_net_known=True)
    ip(lan_address, f"rule add {rule} lookup local")
    ip(lan_address, "rule del pref 0")
    assert is_local(lan_address)

    machine.start_wireguard(pinned.interface)
    with closing(open_rtnetlink()) as routing:
        link = find_link(routing, pinned.interface)
        assert link is not None
        routes = Routes(routing, pinned, link.index)
        routes.repair_link()
        routes.block(overlay_address)
        routes.assign(overlay_address)
        assert is_local(lan_address)
        assert is_local(overlay_address)

        routes.delete_link([overlay_address])
    assert is_local(lan_address)


@BOTH_VERSIONS
@pytest.mark.cures("OWN_ADDRESS_DIVERTED")
def test_the_check_names_an_own_address_that_is_routed_elsewhere(
    machine: NamespaceMachine, monkeypatch: pytest.MonkeyPatch, networks: tuple[str, str]
) -> None:
    pinned, lan_address = set_up_host(machine, networks)
    monkeypatch.setattr(
        overlaps.SubnetSettings, "of_helper", lambda _: overlaps.SubnetSettings(pinned.accepted_subnets)
    )
    assert not overlaps.find_diverted_own_addresses(pinned.interface)

    ip(lan_address, "rule add pref 32765 lookup local")
    ip(lan_address, f"rule add pref 5 to {lan_address} unreachable")
    ip(lan_address, "rule del pref 0")
    (fault,) = overlaps.find_diverted_own_addresses(pinned.interface)
    assert str(lan_address) in fault.cause

    ip(lan_address, fault.remedy.partition(f"ip -{lan_address.version} ")[2])
    assert is_local(lan_address)
    assert not overlaps.find_diverted_own_addresses(pinned.interface)


def test_our_rules_stay_in_place_on_a_kernel_that_reports_no_protocol(
    machine: NamespaceMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is so before Linux 4.17."""
    pinned = Pinned("self", ip_network("10.70.0.0/16"), "wg0", 51820, 1380, 9, 0, etc_hosts=False)
    machine.start_wireguard(pinned.interface)
    with closing(open_rtnetlink()) as routing:
        routes = Routes(routing, pinned)
        routes.place_rule()
        monkeypatch.setattr("wesher.warden.routes.rt", SimpleNamespace(**vars(rtnetlink) | {"FRA_PROTOCOL": 9999}))

        assert not routes.place_rule()
