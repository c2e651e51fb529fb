"""`wesher forget` in a mesh with Go nodes, which ignore its messages."""

from __future__ import annotations

import signal

import pytest

from tests.interop.local_cluster import LocalCluster, at, join
from tests.lab import until
from wesher.agent.swim.event import MemberForgotten
from wesher.common.wire.extensions import decode_extensions
from wesher.common.wire.messages import NodeState

pytestmark = pytest.mark.go


@pytest.mark.covers("C-27")
def test_go_peers_accept_the_message_of_the_forget_command(cluster: LocalCluster) -> None:
    """For them it is a message or a state of an application, which the Go wesher ignores. All wesher nodes obey it,
    also one that joins later."""
    one, other, go, x = (
        cluster.start_ours("a"),
        cluster.start_ours("b"),
        cluster.start_go("go"),
        cluster.start_ours("x"),
    )
    for peer in (other, go, x):
        join(peer, one)
    cluster.until_all_know(one, other, go, x)
    cluster.peers.allow("Failed fallback ping|Push/Pull with x failed")
    x.kill()
    cluster.until_state([one, other, go], "x", NodeState.DEAD, within=20)

    one.forget("x")
    until(lambda: MemberForgotten("x") in other.events, 10, "the other one of ours has forgotten it")
    assert one.state_of("x") is other.state_of("x") is None
    until(lambda: "user" in [event["event"] for event in list(go.events)], 5, "Go receives the message")
    received = next(event for event in list(go.events) if event["event"] == "user")
    (message,) = decode_extensions(bytes.fromhex(received["message"]))
    assert message.node == "x"

    assert go.join(str(at(other))) == 1
    go.await_event("state", state=received["message"], join=True)
    late = cluster.start_ours("late")
    assert late.join(at(other)) == ""
    assert MemberForgotten("x") in late.events
    cluster.until_all_know(one, other, go, late)


@pytest.mark.covers("T-40", "C-28")
def test_a_live_go_member_that_was_forgotten_returns(cluster: LocalCluster) -> None:
    """It hung for some time, so an operator has removed it. Its next full exchange brings it back."""
    one, other, go = cluster.start_ours("a"), cluster.start_ours("b"), cluster.start_go("go")
    for peer in (other, go):
        join(peer, one)
    cluster.until_all_know(one, other, go)
    cluster.peers.allow("Refuting|Failed fallback ping|other probes failed|Push/Pull with|Was able to|Failed to send")
    go.signal(signal.SIGSTOP)
    cluster.until_state([one, other], "go", NodeState.DEAD, within=20)
    one.forget("go")
    until(lambda: one.state_of("go") is other.state_of("go") is None, 10, "both have forgotten it")
    go.signal(signal.SIGCONT)
    cluster.until_all_know(one, other, go, within=30)
