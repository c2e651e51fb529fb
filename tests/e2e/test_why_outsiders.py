"""`wesher why` names the settings that join a network of this host to the mesh, and they work."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from typing import Final

import pytest

from tests.lab import Lab, until
from tests.lab.faults import assert_reports, expect_cause
from tests.lab.mesh import await_mesh, managed_names, start
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

VPN: Final = "10.8.0.0/24"
CLIENT: Final = "10.8.0.2"


@pytest.mark.cures("OUTSIDERS_DROPPED", "NOT_A_GATEWAY")
def test_the_clients_of_another_vpn_are_let_in_as_why_says(make_lab: Callable[[int], Lab]) -> None:
    node, member, client = make_lab(3).nodes
    client.inside.ip("link set eth0 down", f"link add wg0 up type veth peer name wg0 netns {node.inside.pid}")
    node.inside.ip("address add 10.8.0.1/24 dev wg0", "link set wg0 up")
    client.inside.ip(f"address add {CLIENT}/24 dev wg0", "route add default via 10.8.0.1")
    start(member, "--accept-routes", VPN)
    daemon = start(node, "--join", member.address)
    await_mesh([node, member])
    nodes_address, members_address = managed_names(member)[node.name], managed_names(node)[member.name]

    def ask_why(target: str = CLIENT) -> str:
        return node.wesher("why", target, check=False).stdout

    answer = ask_why()
    assert not client.ping(nodes_address)
    assert_reports(answer, Fault.OUTSIDERS_DROPPED, link="wg0", network=VPN)
    assert_reports(answer, Fault.NOT_A_GATEWAY, network=VPN)
    assert not expect_cause(Fault.OUTSIDERS_DROPPED).is_in(ask_why(member.address))

    node.run("sh", "-ec", re.findall("run: sudo (ip .*)", answer)[0])
    assert client.ping(nodes_address)
    assert not expect_cause(Fault.OUTSIDERS_DROPPED).is_in(ask_why())
    node.inside.ip("link set wg0 group default")

    options = [f"{option}={network}" for network, option in re.findall(r"with (\S+) added to (--[a-z-]+)", answer)]
    daemon.signal(signal.SIGTERM)
    daemon.wait(20)
    node.wesher("gateway", *options)
    start(node, "--join", member.address, *options)
    until(lambda: client.ping(members_address) and member.ping(CLIENT), 20, "they reach each other")
    assert "Note:" not in ask_why()
