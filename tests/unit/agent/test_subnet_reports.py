"""The problems of networks behind members: each reason has its fault, and a start has none."""

from __future__ import annotations

from ipaddress import ip_network
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.agent.mesh.members import NET, key, member
from wesher.agent import subnets
from wesher.agent.events import EventHistory
from wesher.agent.mesh.peers.gateways import Gateway
from wesher.agent.subnets import MISSING_AFTER_S, SubnetReport
from wesher.agent.swim.member import Member
from wesher.common.config.options import parse_routes
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wording.faults import Fault, read_fault
from wesher.warden.options import AcceptedSubnet

OFFICE = ip_network("172.20.7.0/24")


def announcing(name: str, *networks: str) -> Member:
    """Return a member with these networks behind it."""
    found = tuple(AdvertisedSubnet(ip_network(network)) for network in networks)
    meta = NodeMeta(NET[7], key(name), MetaFormat.V03, AddressClaim(0, 0), networks=found)
    return member(name, meta=encode(meta))


class Reporting:
    """A report about the accepted network OFFICE. `clock` has the time."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *members: Member, trusted: tuple[str, ...] = ()) -> None:
        self.clock = 1000.0
        monkeypatch.setattr(subnets, "monotonic", lambda: self.clock)
        node: Any = SimpleNamespace(get_live_others=lambda: list(members))
        self.gateways: Any = SimpleNamespace(accepted=[AcceptedSubnet(OFFICE, trusted)], ranked=[[]])
        self.probe: Any = SimpleNamespace(routes=(), silent_since={}, unforwarded={})
        self.events = EventHistory(list)
        self.known: Any = SimpleNamespace(nodes=[])
        self.report = SubnetReport(node, self.known, self.gateways, self.probe, self.events)

    def get_problems(self) -> list[str]:
        """Return the causes of all problems."""
        return [read_fault(problem).cause for problem in self.report.problems]


@pytest.mark.parametrize(
    ("members", "problem"),
    [
        ([member("gw1")], "no node advertises this subnet"),
        ([announcing("gw1", "172.20.0.0/16")], "gw1 advertises 172.20.0.0/16 instead"),
        ([announcing("gw1", "172.20.7.128/25")], "gw1 advertises 172.20.7.128/25 instead"),
        ([announcing("gw1", str(OFFICE))], "gw1 is its gateway, but this node has no tunnel to it"),
        (
            [announcing("gw2", "10.42.0.0/16", str(OFFICE))],
            "the route through gw2 is not used because --accept-routes lists other gateways",
        ),
    ],
)
def test_a_network_without_a_gateway_is_a_problem_after_some_seconds(monkeypatch, members, problem):
    """A start, and a short absence of the only gateway, are none. --accept-routes can name gateways by a pattern."""
    reporting = Reporting(monkeypatch, *members, trusted=("GW1*",))
    assert reporting.get_problems() == []
    reporting.clock += MISSING_AFTER_S
    assert reporting.get_problems() == [f"{OFFICE}: {problem}"]
    reporting.report.on_switched(OFFICE, "gw1", None)
    assert reporting.get_problems() == []
    reporting.clock += MISSING_AFTER_S
    assert len(reporting.get_problems()) == 1
    events = [event["detail"] for event in reporting.events.refresh_and_read(new=False) if event is not None]
    assert [read_fault(str(event)).cause for event in events] == [f"{OFFICE}: no longer routed through gw1"]


@pytest.mark.parametrize(
    ("name", "state", "fault"),
    [
        ("gw1", LastState.LEFT, Fault.NETWORK_GATEWAY_DOWN),
        ("gw1", LastState.FAILED, Fault.NETWORK_GATEWAY_DOWN),
        ("gw1", LastState.REVOKED, Fault.NETWORK_MISSING),
        ("stranger", LastState.LEFT, Fault.NETWORK_MISSING),
        ("gw2", LastState.ALIVE, Fault.NETWORK_MISSING),  # it is back, without the subnet
    ],
)
def test_a_gateway_that_may_come_back_is_named(monkeypatch, name, state, fault):
    reporting = Reporting(monkeypatch, member("gw2"), trusted=("gw*",))
    reporting.known.nodes = [SavedNode(name, "192.0.2.1", announcing(name, str(OFFICE)).meta, 0, state)]
    reporting.clock += MISSING_AFTER_S
    assert [read_fault(problem).fault for problem in reporting.report.problems] == [fault]


def test_a_node_that_leads_to_a_network_itself_misses_no_gateway(monkeypatch):
    """All nodes can have the same options."""
    reporting = Reporting(monkeypatch)
    reporting.clock += MISSING_AFTER_S
    reporting.probe.routes = parse_routes("172.20.0.0/16=172.20.7.1")
    assert reporting.get_problems() == []
    reporting.probe.silent_since = {ip_network("172.20.0.0/16"): reporting.clock}
    (problem,) = reporting.get_problems()
    assert problem.startswith("172.20.0.0/16: no response from 172.20.7.1")


def test_a_silent_gateway_is_a_problem_only_if_no_other_one_is_better(monkeypatch):
    """The first one is in use. If it is silent, all are."""
    silent, good = (Gateway(name, [AdvertisedSubnet(OFFICE, name == "gw1")], is_alive=True) for name in ("gw1", "gw2"))
    reporting = Reporting(monkeypatch)
    reporting.gateways.ranked = [[good, silent]]
    assert reporting.get_problems() == []
    assert reporting.report.list_accepted() == [
        {
            "subnet": str(OFFICE),
            "gateway": "gw2",
            "unhealthy": False,
            "others": [{"name": "gw1", "unhealthy": True}],
            "absent_gateway": None,
        }
    ]
    reporting.gateways.ranked = [[silent]]
    assert reporting.get_problems() == [f"{OFFICE}: its gateway gw1 reports it as unhealthy"]
