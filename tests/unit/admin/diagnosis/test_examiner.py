"""What `wesher why` and `wesher status --check` conclude, with a scripted daemon and network."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from ipaddress import ip_address
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.admin.diagnosis.samples import DESK, OUTER, REPORT, make_hidden
from tests.unit.cli.shown import read, show
from tests.unit.cli.status_answers import peer, status
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import End, TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis import examiner as tunnel_examiner
from wesher.admin.diagnosis.contacts import ContactResult
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.probes import EndpointResult
from wesher.admin.diagnosis.proof import Proof
from wesher.admin.diagnosis.steps import find_cause
from wesher.agent.mesh.paths.tunnel_rules import MAX_RETRY_DELAY_S
from wesher.cli.troubleshooting.status import format_status
from wesher.common.wording.faults import Fault, read_reason
from wesher.common.wording.text import Name

Examine = Callable[..., TunnelExaminer]

STAND_INS = {  # for names in the examiner's module
    "HEALING_S": 0,
    "find_source_address": lambda _: ip_address("10.9.9.9"),
    "find_rules_in_front": lambda *_: (),
    "explain_opening_ports": lambda *_: "open it",
    "find_closed_firewall": lambda *_, **__: None,
    "resolve": lambda _: None,
}


@pytest.fixture
def examine(monkeypatch: pytest.MonkeyPatch) -> Examine:
    """Return a function that makes an examiner for a status. All tunnels give `proof`, and all probes `outer`."""

    def examine(answer: dict[str, Any], proof: Proof, outer: EndpointResult = OUTER) -> TunnelExaminer:
        node_status = read(NodeStatus, answer)
        addresses = {peer.name: peer.gossip_addr for peer in node_status.peers}
        addresses[node_status.node.name] = node_status.node.gossip_addr

        def describe_end(name: Name) -> End:
            return End(name=name, addr=addresses[name], failure=read_reason(""), state="alive", tunnel=REPORT)

        def report_ends(_: Daemon, __: object, names: Mapping[str, str]) -> TunnelEnds:
            near = describe_end(Name(names["other"]))
            far = describe_end(Name(names["name"]))
            return TunnelEnds(ends=(near, far))

        def prove(peers: Iterable[ListedPeer], _: Daemon) -> dict[Name, Proof]:
            return {peer.name: proof for peer in peers}

        for name, stand_in in STAND_INS.items():
            monkeypatch.setattr(tunnel_examiner, name, stand_in)
        monkeypatch.setattr(tunnel_examiner, "prove_tunnels", prove)
        monkeypatch.setattr(tunnel_examiner, "measure_round_trip", lambda *_: proof.answer_ms)
        monkeypatch.setattr(TunnelExaminer, "_probe_contact", lambda *_: ContactResult(endpoint_results=(outer,)))
        monkeypatch.setattr(Daemon, "get", lambda *_: node_status)
        monkeypatch.setattr(Daemon, "post", report_ends)
        return TunnelExaminer(Daemon("/nowhere", "wgoverlay"), node_status)

    return examine


def find_fault(examiner: TunnelExaminer, name: str) -> Fault | None:
    cause = find_cause(examiner.examine_tunnel(examiner.own_name, Name(name)))
    return None if cause is None else cause.fault


def test_a_tunnel_that_loops_into_itself_is_named(examine: Examine) -> None:
    assert find_fault(examine(status(peer(name="go", relay="go")), Proof()), "go") is Fault.TUNNEL_LOOPS


def test_relays_that_form_a_cycle_are_examined_once(examine: Examine) -> None:
    answer = status(peer(name="a", relay="b"), peer(name="b", relay="a"))
    assert find_fault(examine(answer, Proof()), "a") is Fault.NO_TUNNEL_ANSWER


@pytest.mark.parametrize(("others", "fault"), [((), Fault.UDP_CLOSED), ((peer(**DESK),), Fault.UDP_BLOCKED)])
def test_this_hosts_network_is_blamed_for_lost_udp_if_another_member_gets_through(examine: Examine, others, fault):
    examiner = examine(status(peer(name="web"), *others), Proof(), replace(OUTER, is_udp_answered=False))
    assert find_fault(examiner, "web") is fault


@pytest.mark.parametrize("is_hidden", [False, True], ids=["public", "hidden"])
@pytest.mark.parametrize("other", [{"name": "desk"}, DESK, DESK | {"endpoint": None}], ids=["public", "hidden", "new"])
@pytest.mark.parametrize("state", ["alive", "suspect"])
def test_a_live_member_is_reported_exactly_if_its_tunnel_is_down(examine: Examine, is_hidden, other, state):
    answer = status(peer(**other, state=state, since_s=1.0), peer(name="web", gossip_addr="192.0.2.3:7946"))
    answer = make_hidden(answer) if is_hidden else answer
    broken = examine(answer, Proof())
    findings = broken.check_tunnels()
    assert any("desk" in finding.text for finding in findings)
    assert (
        {*broken.unreached}
        == {name for finding in findings for name in finding.subjects}
        == {Name("desk"), Name("web")}
    )
    working = examine(answer, Proof(1.0))
    assert (working.unreached, working.check_tunnels(), working.unreached) == (None, [], ())


@pytest.mark.parametrize("problem", ["CONTACT_MISSING 192.0.2.3", "CONTACT_MISSING web", "NO_PUBLIC_MEMBER"])
def test_whatever_follows_from_a_dead_node_is_about_that_node(examine: Examine, problem: str) -> None:
    answer = status(peer(name="web", state="failed", gossip_addr="192.0.2.3:7946"), problems=(problem,))
    examiner = examine(make_hidden(answer), Proof())
    assert {finding.subjects for finding in examiner.check_tunnels()} == {(Name("web"),)}


def test_the_check_waits_for_a_dead_tunnel_only_once(examine: Examine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each test of a dead tunnel takes seconds, and monitoring has a timeout."""
    examiner = examine(make_hidden(status(peer(name="web"), peer(**DESK, relay="web"))), Proof())
    prove = Mock(wraps=vars(tunnel_examiner)["prove_tunnels"])
    monkeypatch.setattr(tunnel_examiner, "prove_tunnels", prove)
    assert (len(examiner.check_tunnels()), prove.call_count) == (2, 1)


def test_a_node_that_is_reached_again_does_not_report_past_suspicions(examine: Examine) -> None:
    assert examine(status(peer(), problems=("NOT_REACHED 192.0.2.1:7946",)), Proof(1.0)).check_tunnels() == []


@pytest.mark.parametrize(
    ("other", "is_shown"),
    [
        (peer(**DESK, endpoint=None, last_handshake_s=None), True),
        (peer(**DESK, last_handshake_s=200), True),
        (peer(**DESK, last_handshake_s=130), False),
        (peer(**DESK, endpoint=None, last_handshake_s=None, since_s=0.5), True),  # has just refuted a suspicion
        (peer(name="desk", last_handshake_s=5000), False),  # idle
    ],
)
def test_plain_status_shows_a_dead_tunnel_to_a_live_hidden_member(other, is_shown):
    assert ("problem: no recent handshake with desk;" in "".join(show(format_status, status(other)))) == is_shown


@pytest.mark.parametrize("is_hidden", [False, True], ids=["public", "hidden"])
@pytest.mark.parametrize("proof", [Proof(), Proof(None, False, True), Proof(None, True, False)])
def test_a_silent_tunnel_is_not_blamed_on_a_firewall_before_the_ports_are_compared(examine: Examine, is_hidden, proof):
    """A node only knows its own WireGuard port."""
    answer = status(peer(name="web"))
    (finding,) = examine(make_hidden(answer) if is_hidden else answer, proof).check_tunnels()
    assert finding.text.index("the same port on both nodes") < finding.text.index("open ")


@pytest.mark.parametrize("others", [(), (peer(name="db", gossip_addr="52.0.0.3:7946", endpoint="52.0.0.3"),)])
def test_a_tunnel_over_tcp_comes_with_the_time_by_which_udp_is_tried_again(examine: Examine, others) -> None:
    """Its cause may have been fixed since the last attempt."""
    answer = make_hidden(status(peer(name="web", path_reason="over_tcp"), *others))
    (finding,) = examine(answer, Proof(1.0)).check_tunnels()
    assert f"within {MAX_RETRY_DELAY_S / 60:.0f} minutes" in finding.text
