"""The choice of the gateway for an accepted network, and what a gateway announces about its own network."""

from __future__ import annotations

from ipaddress import ip_network
from itertools import pairwise

import pytest

from wesher.agent.mesh.peers.gateways import Gateway, GatewayLiveness, SubnetHealth, get_network_bits, rank_gateways
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.warden.options import AcceptedSubnet

OFFICE, CLUSTER = ip_network("192.168.7.0/24"), ip_network("10.42.0.0/16")
OF_OTHER_VERSION = ip_network("fd00::/8")


def rank(*candidates: Gateway, named: tuple[str, ...] = (), own: str = "172.16.0.0/12") -> list[str]:
    """Return the names of the gateways of OFFICE, the one to use first."""
    accepted = [AcceptedSubnet(CLUSTER, ()), AcceptedSubnet(OFFICE, named)]
    unused, ranked = rank_gateways(accepted, candidates, [OF_OTHER_VERSION, ip_network(own)])
    assert unused == []
    return [gateway.name for gateway in ranked]


def gateway(
    name: str, *, silent: bool = False, alive: bool = True, in_use: int = 0, network: str = str(OFFICE)
) -> Gateway:
    """Return a gateway of OFFICE, or of another network."""
    return Gateway(name, [AdvertisedSubnet(ip_network(network), silent)], alive, in_use)


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        pytest.param(gateway("a", alive=False), gateway("b", silent=True), id="alive comes before answers"),
        pytest.param(gateway("a", silent=True, in_use=2), gateway("b"), id="answers comes before in use"),
        pytest.param(gateway("a", alive=False, in_use=2), gateway("b"), id="alive comes before in use"),
        pytest.param(gateway("a", in_use=1), gateway("b", in_use=2), id="in use for another network means nothing"),
    ],
)
def test_each_reason_for_a_gateway_counts_more_than_the_next_one(worse: Gateway, better: Gateway) -> None:
    """The order of the candidates is the last reason: this node has known the first one for longest."""
    assert rank(worse, better) == rank(better, worse) == ["b", "a"]
    assert rank(better, better._replace(name="c")) == ["b", "c"]


@pytest.mark.parametrize("network", ["192.168.0.0/16", "192.168.7.0/25", "192.168.8.0/24"])
def test_only_a_member_that_announces_exactly_this_network_leads_there(network: str) -> None:
    """So no member can take a part of it."""
    assert rank(gateway("a", network=network), gateway("b")) == ["b"]


def test_only_the_named_gateways_lead_to_a_network_that_names_some() -> None:
    assert rank(gateway("a"), gateway("b"), gateway("c"), named=("c", "b")) == ["b", "c"]


@pytest.mark.parametrize("own", ["192.168.7.0/24", "192.168.0.0/16", "192.168.7.128/25"])
def test_a_gateway_uses_no_other_one_for_its_own_network(own: str) -> None:
    """Its own question would go there, and be answered, while its network is gone."""
    assert rank(gateway("a"), own=own) == []


def test_a_peer_has_a_bit_for_each_network_that_it_leads_to() -> None:
    a, b = gateway("a"), gateway("b")
    assert get_network_bits([[a, b], [], [b, a], [a]]) == {"a": 0b1001, "b": 0b100}


def test_a_suspicion_counts_after_a_second_and_so_does_its_end() -> None:
    """A live member refutes a false one within that time. The first state of a gateway counts at once."""
    liveness = GatewayLiveness()

    def update(now: float, *, a: bool, b: bool) -> tuple[bool, bool]:
        found = liveness.update({"a": a, "b": b}, now)
        return found["a"], found["b"]

    assert update(100.0, a=True, b=False) == (True, False)
    assert liveness.next_change() is None
    assert update(110.0, a=False, b=False) == (True, False)
    assert liveness.next_change() == 111.0
    assert update(110.9, a=False, b=True) == (True, False)
    assert liveness.next_change() == 111.0
    assert update(111.0, a=False, b=True) == (False, False)
    assert liveness.next_change() == 111.9
    assert update(111.9, a=True, b=True) == (False, True)
    assert update(112.0, a=False, b=True) == (False, True)  # it was not alive for a second
    assert liveness.next_change() is None


def test_a_node_that_hears_nobody_does_not_trust_its_suspicions() -> None:
    """It is cut off itself. After the cut, the gateway has another second to refute the suspicion."""
    liveness = GatewayLiveness()
    liveness.update({"a": True}, 10.0)
    assert liveness.update({"a": False}, 11.0) == {"a": True}
    for second in range(12, 20):
        assert liveness.update({"a": False}, second, is_connected=False) == {"a": True}
        assert liveness.next_change() == second + 1
    assert liveness.update({"a": False}, 20.0) == {"a": True}
    assert liveness.update({"a": False}, 20.9) == {"a": True}
    assert liveness.update({"a": False}, 21.0) == {"a": False}


def test_a_gateway_that_gossip_has_forgotten_does_not_come_back_to_life() -> None:
    """A dead member keeps its tunnel for minutes after gossip has forgotten it. After a restart, the agent does not
    know yet whether the gateway in use is alive, and keeps it."""
    liveness = GatewayLiveness()
    first = liveness.update({"dead": True, "restarted": None}, 0.0)
    assert first == {"dead": True, "restarted": True}
    liveness.update({"dead": False, "restarted": None}, 1.0)
    for now in (2.0, 99.0):
        assert liveness.update({"dead": None, "restarted": None}, now) == {"dead": False, "restarted": True}


def announce(answers: list[bool]) -> list[bool]:
    """Return whether the network is announced as silent after each answer."""
    health = SubnetHealth()
    states = []
    for answer in answers:
        before = health.is_silent
        assert health.on_result(is_answered=answer) is (before is not health.is_silent)
        states.append(health.is_silent)
    return states


def test_a_network_is_silent_after_three_failures_in_a_row_and_good_after_thirty_answers() -> None:
    """The first answer counts at once."""
    lost, good = [False], [True]
    assert announce(good + lost * 2 + good + lost * 3) == [False] * 6 + [True]
    assert announce(lost + good * 29 + lost + good * 30) == [True] * 60 + [False]
    assert announce(good + lost * 3 + good * 30 + lost * 3) == [False] * 3 + [True] * 30 + [False] * 3 + [True]
    assert announce(lost + good * 30) == [True] * 30 + [False]


def test_a_network_that_flaps_for_two_minutes_causes_one_switch() -> None:
    """It is there for five seconds, and then away for five. There is one question per second."""
    good, flapping = gateway("good"), gateway("flapping", in_use=2)
    used = []
    for is_silent in announce([second // 5 % 2 == 0 for second in range(120)]):
        present = flapping._replace(advertised=[AdvertisedSubnet(OFFICE, is_silent)])
        used.append(rank(present, good)[0])
        flapping = flapping._replace(networks_in_use=2 * (used[-1] == "flapping"))
        good = good._replace(networks_in_use=2 * (used[-1] == "good"))
    assert used[:7] == ["flapping"] * 7
    assert sum(before != after for before, after in pairwise(used)) == 1
