"""What a node does when it is back from a suspend, or on another network."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.sim.network import HIDDEN
from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    take_messages,
    take_stream_actions,
    wait_for_ping,
)
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.common.wire.messages import Ack, Dead, NodeState, Ping, Suspect

LOCAL = ip_address("172.31.16.10")


@pytest.mark.parametrize("public", ["b", "bcdef"])
@pytest.mark.parametrize("has_moved", [False, True])
def test_a_node_that_is_back_dials_a_few_live_public_members(public: str, has_moved: bool) -> None:
    node = make_node_with(*public, "left")
    node.receive_datagram(sealed(alive("hidden", 20, meta=HIDDEN), Dead(1, "left", "left")), STRANGER, START)
    if has_moved:
        node.relocate(["a", "hidden", "left", "unknown", *public], START)
    else:
        node.rejoin(START)
    dialled = {to for _, to in take_stream_actions(node)}
    assert len(dialled) == min(len(public), LAN.gossip_nodes)
    assert dialled <= {find_member(node, name).endpoint for name in public}


def test_a_node_that_rejoins_refutes_a_death_that_it_has_not_heard_of() -> None:
    node = make_node_with("b")
    node.rejoin(START)
    assert node.me.incarnation == 2


def test_a_node_that_rejoins_forgets_its_troubles_on_the_old_network() -> None:
    node = make_node_with("b")
    now, _, ping = wait_for_ping(node)
    pass_time(node, now := now + LAN.probe_timeout)
    node.receive_datagram(sealed(Ack(ping.seq_no), Suspect(1, "a", "b")), STRANGER, now)
    assert (node.health_score, node.missed_pings) == (1, {"b": 1})
    node.rejoin(now)
    assert (node.health_score, node.missed_pings) == (0, {})


def test_a_probe_that_began_offline_accuses_nobody() -> None:
    node = make_node_with("b")
    now, _, _ = wait_for_ping(node)
    node.rejoin(now)
    pass_time(node, now + LAN.probe_interval)
    assert find_member(node, "b").state is NodeState.ALIVE


def test_a_node_that_has_moved_tries_all_addresses_of_a_former_neighbour() -> None:
    node, addresses = make_node_with("b"), [LOCAL, endpoint(2).ip]
    node.set_addresses({"b": addresses})
    (to, ping), _ = take_messages(node, Ping)
    node.receive_datagram(sealed(Ack(ping.seq_no)), to, START)
    assert node.working_addresses == {"b": LOCAL}
    node.relocate(["b"], START)
    assert (node.working_addresses, [to.ip for to, _ in take_messages(node, Ping)]) == ({}, addresses)
