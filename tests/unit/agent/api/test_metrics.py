"""The metrics, as the parser of Prometheus' client library reads them. Members choose their names, with any bytes."""

from __future__ import annotations

import asyncio
import re
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from tests.unit.agent.mesh.members import POLICY, key, member
from tests.unit.cli.status_answers import peer, refusal, status
from wesher.agent.api.metrics import MetricsPage, format_metrics
from wesher.agent.mesh.peers.peer_selection import select_peers
from wesher.common.admission.statements import is_valid_peer_name

NOW = 1_800_000_000.25

OWNED = {"wesher_approved", "wesher_unapproved_members", "wesher_ignored_nodes"}
"""The metrics that only a mesh with an owner has."""

OF_SUBNETS = {"wesher_subnet_gateway", "wesher_subnet_healthy"}
"""The metrics that only a node has that accepts a network, or leads to one."""

Series = tuple[str, frozenset[tuple[str, str]]]
"""The name and the labels."""


def parse(answer: dict[str, Any], active: set[str] | None = None, **changes: Any) -> dict[Series, float]:
    """Return the metrics for an answer to /status. Without `active`, all peers have a tunnel."""
    values: dict[str, Any] = {
        "unix_time": NOW,
        "active_names": {peer["name"] for peer in answer["peers"]} if active is None else active,
        "max_peers": 1000,
        "queued_broadcasts": 0,
        "gossip_errors": {},
        "helper_requests": 0,
        "helper_request_bytes": 0,
        "relayed_packets": 0,
        "relayed_bytes": 0,
    }
    text = format_metrics(answer, **values | changes).decode("ascii")
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    found = {(sample.name, frozenset(sample.labels.items())): sample.value for sample in samples}
    assert len(found) == len(samples)
    return found


def series(name: str, **labels: str) -> Series:
    """Return the name and the labels of a series."""
    return name, frozenset(labels.items())


def get_names(found: dict[Series, float]) -> set[str]:
    """Return the values of all labels `peer`."""
    return {value for _, labels in found for label, value in labels if label == "peer"}


def test_a_page_has_the_gateway_of_each_accepted_network_and_whether_own_networks_answer():
    """A network without a gateway has a series, too, so that an alert can find it."""
    subnets = (
        {"subnet": "10.42.0.0/16", "gateway": "gw1", "unhealthy": False, "others": []},
        {"subnet": "10.43.0.0/16", "gateway": None, "unhealthy": False, "others": []},
        {"subnet": "10.44.0.0/16", "gateway": "gw2", "unhealthy": False, "others": []},
    )
    routes = (
        {"subnet": "172.20.7.0/24", "health_check": "172.20.7.1", "failing_for_s": 4.0},
        {"subnet": "172.20.8.0/24", "health_check": "172.20.8.1", "failing_for_s": None},
        {"subnet": "172.20.9.0/24", "health_check": None, "failing_for_s": None},
    )
    found = parse(status(peer(name="gw2", state="failed"), subnets=subnets, routes=routes))
    assert {key: value for key, value in found.items() if key[0] in OF_SUBNETS} == {
        series("wesher_subnet_gateway", subnet="10.42.0.0/16", gateway="gw1"): 1,
        series("wesher_subnet_gateway", subnet="10.43.0.0/16", gateway=""): 0,
        series("wesher_subnet_gateway", subnet="10.44.0.0/16", gateway="gw2"): 0,
        series("wesher_subnet_healthy", subnet="172.20.7.0/24"): 0,
        series("wesher_subnet_healthy", subnet="172.20.8.0/24"): 1,
    }


def test_a_page_has_the_facts_of_the_status_and_the_counters():
    """Units are seconds and bytes. A time is a Unix time. The reference has each metric."""
    known = peer(name="node-b", state="suspect", last_handshake_s=42, rx_bytes=1, tx_bytes=2048, rtt_ms=1.25)
    answer = status(known, problems=("p", "q"), health_score=3)
    counters = {"queued_broadcasts": 5, "gossip_errors": {"plaintext": 6}}
    counters |= {"helper_requests": 7, "helper_request_bytes": 800, "relayed_packets": 9, "relayed_bytes": 1000}
    found = parse(answer, **counters, punch_results={"direct": 11})
    document = (Path(__file__).parents[4] / "docs" / "reference" / "metrics.md").read_text()
    names = {name for name, _ in found} | {"wesher_refused_members", *OWNED, *OF_SUBNETS}
    assert names == set(re.findall(r"^\| `(wesher_\w+)` \|", document, re.MULTILINE))
    assert found == {
        series("wesher_info", node="node-a", version="0"): 1,
        series("wesher_members", state="alive"): 1,
        series("wesher_members", state="suspect"): 1,
        series("wesher_members", state="failed"): 3,
        series("wesher_members", state="left"): 4,
        series("wesher_problems"): 2,
        series("wesher_hidden"): 0,
        series("wesher_gossip_health_score"): 3,
        series("wesher_gossip_queued_messages"): 5,
        series("wesher_gossip_errors_total", reason="plaintext"): 6,
        series("wesher_helper_requests_total"): 7,
        series("wesher_helper_request_bytes_total"): 800,
        series("wesher_relayed_packets_total"): 9,
        series("wesher_relayed_bytes_total"): 1000,
        series("wesher_nat_traversals_total", result="direct"): 11,
        series("wesher_peer_path", peer="node-b", path="direct", reason="reachable"): 1,
        series("wesher_peer_state", peer="node-b", state="suspect"): 1,
        series("wesher_peer_round_trip_seconds", peer="node-b"): 0.00125,
        series("wesher_peer_last_handshake_timestamp_seconds", peer="node-b"): 1_799_999_958,
        series("wesher_peer_received_bytes_total", peer="node-b"): 1,
        series("wesher_peer_sent_bytes_total", peer="node-b"): 2048,
    }


def test_a_mesh_with_an_owner_counts_the_nodes_that_are_not_signed():
    """A failed member needs no signature now. Without an owner, these metrics do not exist."""
    answer = status(
        peer(approved=True), peer(name="go1", approved=False), peer(name="c", state="failed", approved=False)
    )
    assert OWNED.isdisjoint(name for name, _ in parse(answer))
    answer["node"]["approved"] = True
    found = parse(answer, ignored_nodes=2)
    assert {name: found[series(name)] for name in OWNED} == {
        "wesher_approved": 1,
        "wesher_unapproved_members": 1,
        "wesher_ignored_nodes": 2,
    }


@given(st.floats(NOW, NOW + 1e6), st.integers(1, 1000))
def test_the_time_of_a_handshake_does_not_change_between_two_pages(unix_time, age):
    """The status has its age in whole seconds. WireGuard has its time in whole seconds, too."""
    handshake = int(unix_time) - age
    known = peer(last_handshake_s=round(unix_time - handshake))
    found = parse(status(known), unix_time=unix_time)
    assert found[series("wesher_peer_last_handshake_timestamp_seconds", peer="node-b")] == handshake


@pytest.mark.parametrize("state", ["suspect", "failed"])
def test_the_retained_tunnel_of_a_failed_member_has_no_path(state):
    found = parse(status(peer(state=state)), active={"node-b"})
    assert any(name == "wesher_peer_path" for name, _ in found) == (state == "suspect")


def test_a_member_without_a_tunnel_has_only_its_state():
    """Its counters would be 0, and look like those of an idle tunnel."""
    found = parse(status(peer(state="failed", rtt_ms=None)), active=set())
    assert {name for name, labels in found if "peer" in dict(labels)} == {"wesher_peer_state"}


@pytest.mark.full
@given(st.sets(st.text(min_size=1, max_size=70) | st.text("\\\"'{}=,n ~", min_size=1)))
def test_no_name_breaks_the_format(names):
    """The names of possible peers arrive as they are. All others are left out."""
    found = parse(status(*(peer(name=name) for name in names)))
    assert get_names(found) == {name for name in names if is_valid_peer_name(name)}


def test_the_number_of_names_is_limited_and_members_with_a_tunnel_come_first():
    """A hostile member can announce thousands of members."""
    invented = [peer(name=f"invented-{number}") for number in range(50)]
    found = parse(status(*invented, peer(name="node-b")), active={"node-b"}, max_peers=10)
    assert len(get_names(found)) == 10
    assert "node-b" in get_names(found)


def test_refusals_are_counted_by_reasons_without_names():
    """Otherwise a member could make a new series with each name."""
    rivals = [member(name, public_key=key("node-b")) for name in ("node-b", "thief-1", "thief-2")]
    conflicts = [asdict(refused) for refused in select_peers(rivals, POLICY, {}).refused]
    local = "overlay address is within one of this host's local networks"
    others = (refusal("c", "PEER_LOCAL_NETWORK"), refusal("localhost", hosts_reason="HOSTS_RESERVED"))
    found = parse(status(refused=(*conflicts, *others)))
    assert {labels: value for (name, labels), value in found.items() if name == "wesher_refused_members"} == {
        frozenset({("part", "peer"), ("reason", "public key belongs to another member")}): 2,
        frozenset({("part", "peer"), ("reason", local)}): 1,
        frozenset({("part", "hosts"), ("reason", "name is reserved")}): 1,
    }


def test_clients_that_ask_at_the_same_time_share_a_page():
    """Otherwise strangers could keep the helper busy."""
    made = []

    async def make() -> bytes:
        await asyncio.sleep(0)
        made.append(b"page")
        return b"page"

    async def ask() -> None:
        page = MetricsPage(make)
        assert await asyncio.gather(*(page.get() for _ in range(50))) == [b"page"] * 50

    asyncio.run(ask())
    assert len(made) == 1
