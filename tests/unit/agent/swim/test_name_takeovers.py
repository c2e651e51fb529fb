"""takeover of the name of a member that has left or died: they are accepted only if its old address does not answer."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    pass_time,
    sealed,
    take_broadcasts,
    take_messages,
    take_packets,
)
from tests.unit.agent.swim.virtual_network import KEY, PORT, START, VirtualNetwork, endpoint
from wesher.agent.swim.config import SwimConfig, suspicion_timeout
from wesher.agent.swim.event import LeaveFinished, MemberGone, MemberJoined, NameConflictDetected
from wesher.agent.swim.member import Member
from wesher.agent.swim.name_takeovers import (
    MAX_TAKEOVERS,
    TAKEOVER_TIMEOUT_S,
    WAITING_TAKEOVER_TIMEOUT_S,
    NameTakeovers,
)
from wesher.agent.swim.node import Node
from wesher.common.config.timing import PROFILES
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, NodeState, Ping

LAN = SwimConfig.lan()
CLAIM = alive("b", 9, 2, b"new")
"""An announcement of b with a higher incarnation and another address."""


def make_node_with_takeover_after_leave(*others: str) -> tuple[Node, Ping]:
    """Return a node that knows the leave of b and a takeover of its name, and its ping to b's old address."""
    node = make_node_with("b", *others)
    node.receive_datagram(sealed(Dead(1, "b", "b"), CLAIM), STRANGER, START)
    take_broadcasts(node)
    node.drain_events()
    assert node.get_timer() == START
    node.handle_timer(START)
    ((to, (ping, leave)),) = take_packets(node)
    assert to == endpoint(2)
    assert isinstance(ping, Ping)
    assert leave == Dead(1, "b", "b")
    return node, ping


def test_a_takeover_after_a_leave_is_accepted_if_the_old_address_does_not_answer():
    """The whole probe must fail, with all relays. The packet of the ping also has the leave."""
    node, ping = make_node_with_takeover_after_leave("c")
    pass_time(node, START + LAN.probe_interval - 0.001)
    assert find_member(node, "b").state is NodeState.LEFT
    assert not any(message == CLAIM for _, message in take_messages(node, Alive))
    events = pass_time(node, START + LAN.probe_interval)
    assert ping.node == "b"
    assert [(type(event), event.member.name) for event in events] == [(MemberJoined, "b")]
    since = START + LAN.probe_interval
    assert find_member(node, "b") == Member("b", endpoint(9).ip.packed, PORT, b"new", 2, NodeState.ALIVE, since)
    pass_time(node, since + 1)
    assert CLAIM in [message for _, message in take_messages(node, Alive)]


@pytest.mark.parametrize("state", [NodeState.LEFT, None])
def test_a_takeover_after_a_leave_needs_a_higher_incarnation(state):
    """A lower one can be a recording, or a restarted Go node at a new address.

    So the rival is informed of the leave.
    """
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, 5), Dead(5, "b", "b")), STRANGER, START)
    if state is None:
        node.handle_timer(START + 1)
        node.handle_timer(START + 2 * LAN.gossip_to_the_dead)
        assert find_member(node, "b") is None
    now = START + 3 * LAN.gossip_to_the_dead
    discard_output(node)
    node.receive_datagram(sealed(alive("b", 9, 5, b"new")), STRANGER, now)
    (reply,) = take_packets(node)
    assert (reply[0], reply[1][0].incarnation) == (endpoint(9), 5)
    pass_time(node, now + 2 * LAN.probe_interval)
    assert node.drain_events() == []
    node.receive_datagram(sealed(alive("b", 9, 6, b"new")), endpoint(9), now + 2)
    pass_time(node, now + 2 + LAN.probe_interval)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.ALIVE, endpoint(9))


def test_a_failed_probe_for_a_takeover_does_not_change_the_health_score():
    """No answer was expected."""
    node, _ = make_node_with_takeover_after_leave()
    pass_time(node, START + LAN.probe_interval)
    assert node.health_score == 0


def test_a_member_that_refutes_its_leave_during_the_probe_keeps_its_name():
    """This holds even if its ack is lost."""
    node, _ = make_node_with_takeover_after_leave()
    node.receive_datagram(sealed(alive("b", 2, 2)), endpoint(2), START + 0.1)
    pass_time(node, START + LAN.probe_interval)
    assert find_member(node, "b").endpoint == endpoint(2)


def test_a_leaving_member_that_still_answers_is_probed_again():
    """If it moves quickly, it announces its new address only once. So the takeover must not be lost."""
    node, ping = make_node_with_takeover_after_leave()
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), START + 0.1)
    second_probe_at = START + 0.1 + LAN.probe_interval
    pass_time(node, second_probe_at + LAN.probe_interval - 0.001)
    assert find_member(node, "b").state is NodeState.LEFT
    pass_time(node, second_probe_at + LAN.probe_interval)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.ALIVE, endpoint(9))


def test_a_takeover_is_dropped_if_the_old_address_answers_for_a_long_time():
    """The rival can announce itself again later."""
    node, ping = make_node_with_takeover_after_leave()
    now, pings = START, 0
    while now < START + 2 * TAKEOVER_TIMEOUT_S:
        node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), now + 0.01)
        now = min(node.get_timer(), START + 2 * TAKEOVER_TIMEOUT_S)
        node.handle_timer(now)
        for _, message in take_messages(node, Ping):
            ping, pings = message, pings + 1
    assert 5 < pings < TAKEOVER_TIMEOUT_S / LAN.probe_interval
    assert find_member(node, "b").state is NodeState.LEFT


def test_a_takeover_is_accepted_if_the_old_member_is_forgotten():
    """Then there is no old address that could be probed."""
    node, ping = make_node_with_takeover_after_leave()
    node._members.reap("a", START + 1)
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), START)
    pass_time(node, START + LAN.probe_interval)
    assert find_member(node, "b").endpoint == endpoint(9)


def test_a_takeover_is_accepted_if_the_old_member_is_forgotten_during_the_probe():
    node, _ = make_node_with_takeover_after_leave()
    node._members.reap("a", START + 1)
    assert find_member(node, "b") is None
    pass_time(node, START + LAN.probe_interval)
    assert find_member(node, "b").endpoint == endpoint(9)


def test_a_failed_probe_counts_only_for_the_leave_that_it_was_about():
    """Here the member comes back and leaves again during the first probe."""
    node, _ = make_node_with_takeover_after_leave()
    node.receive_datagram(
        sealed(alive("b", 2, 2), Dead(2, "b", "b"), replace(CLAIM, incarnation=3)), STRANGER, START + 0.5
    )
    pass_time(node, START + LAN.probe_interval)
    assert find_member(node, "b").state is NodeState.LEFT
    pass_time(node, START + 0.5 + LAN.probe_interval)
    assert find_member(node, "b").endpoint == endpoint(9)


def test_the_first_takeover_to_a_name_counts_and_the_number_of_takeovers_is_limited():
    """So a flood of takeovers does not cause a flood of probes."""
    takeovers = NameTakeovers(1.0)
    for number in range(MAX_TAKEOVERS + 5):
        takeovers.add(alive(f"n{number}", 9), START)
        takeovers.add(alive(f"n{number}", 10), START)
    assert len(takeovers.take_due(START)) == MAX_TAKEOVERS
    assert takeovers.take_due(START) == []
    assert takeovers.pop_pending("n0") == alive("n0", 9)
    assert takeovers.pop_pending("n0") is None
    assert takeovers.pop_pending(f"n{MAX_TAKEOVERS}") is None


@pytest.mark.parametrize("profile", PROFILES)
def test_all_members_accept_a_member_that_leaves_and_starts_elsewhere(profile):
    """Each of them probes the old address itself."""
    config = replace(SwimConfig.profile(profile), push_pull_interval=1000.0)  # by gossip alone
    network = VirtualNetwork(30, config=config)
    hosts = [network.start(f"n{number}", meta=b"old", incarnation=50) for number in range(1, 6)]
    for host in hosts[1:]:
        network.join(host, hosts[0])
    network.run(5)
    network.leave(hosts[4])
    network.until(lambda: hosts[4].events(LeaveFinished) != [], within=config.leave_timeout)
    network.crash("n5")
    network.run(3)
    moved = network.start("n5", 40, meta=b"new", incarnation=1)
    network.join(moved, hosts[0])
    step = config.probe_interval * config.probe_overlap + config.gossip_interval + 1
    network.until(lambda: all(host.live() >= {"n5"} for host in hosts[:4]), within=4 * step)
    for host in hosts[:4]:
        assert host.member("n5").endpoint == moved.at
        assert host.events(NameConflictDetected) == []


@pytest.mark.covers("T-38")
def test_an_attacker_gets_no_name_with_a_forged_leave():
    """The attacker has the key, and announces n4 at its own address. But n4 answers the probes of all members."""
    network = VirtualNetwork(31)
    hosts = network.start_mesh(6, meta=b"holder")
    attacker = endpoint(66)
    takeover = Alive(2, "n4", attacker.ip.packed, PORT, b"thief")
    for host in hosts:
        if host.node.identity.name != "n4":
            network.deliver(host, sealed(Dead(1, "n4", "n4"), takeover), attacker)
    network.run(20)
    for host in hosts:
        assert host.member("n4").endpoint == hosts[3].at
        assert host.member("n4").meta == b"holder"
        assert host.state_of("n4") is NodeState.ALIVE
    assert any(host.events(MemberGone, about="n4") for host in hosts)  # a member accepts the leave for a moment


def test_a_takeover_is_passed_on_only_after_it_was_accepted():
    """Otherwise one node without a probe would decide for all the others."""
    node, _ = make_node_with_takeover_after_leave("c")
    node.handle_timer(START + LAN.gossip_interval)
    assert encode(CLAIM) not in take_broadcasts(node)
    assert Endpoint(endpoint(9).ip, PORT) not in [to for to, _ in take_packets(node)]


# --- after a death


def make_node_with_takeover_after_death(*others: str) -> tuple[Node, Ping]:
    """Return a node that knows the death of b and a takeover of its name, and its ping to b's old address."""
    node = make_node_with("b", *others)
    node.receive_datagram(sealed(Dead(1, "b", "x"), CLAIM), STRANGER, START)
    take_broadcasts(node)
    node.drain_events()
    node.handle_timer(START)
    ((to, (ping, death)),) = take_packets(node)
    assert to == endpoint(2)
    assert isinstance(ping, Ping)
    assert death == Dead(1, "b", "a")
    return node, ping


def test_a_takeover_after_a_death_is_accepted_if_the_old_address_does_not_answer():
    """The whole probe must fail. Then the announcement is passed on."""
    node, _ = make_node_with_takeover_after_death("c")
    pass_time(node, START + LAN.probe_interval - 0.001)
    assert find_member(node, "b").state is NodeState.DEAD
    events = pass_time(node, START + LAN.probe_interval)
    assert [(type(event), event.member.name) for event in events] == [(MemberJoined, "b")]
    assert (find_member(node, "b").endpoint, find_member(node, "b").incarnation) == (endpoint(9), 2)
    pass_time(node, START + LAN.probe_interval + 1)
    assert CLAIM in [message for _, message in take_messages(node, Alive)]


@pytest.mark.parametrize("make_node", [make_node_with_takeover_after_leave, make_node_with_takeover_after_death])
def test_a_live_member_keeps_its_name_after_a_forged_leave_or_death(make_node):
    """The ping informs it of the forgery, and it refutes that. Then the takeover is a name conflict."""
    node, ping = make_node()
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), START + 0.1)
    node.receive_datagram(sealed(alive("b", 2, 2)), endpoint(2), START + 0.1)
    pass_time(node, START + TAKEOVER_TIMEOUT_S)
    assert (find_member(node, "b").endpoint, find_member(node, "b").incarnation) == (endpoint(2), 2)
    node.drain_events()
    node.receive_datagram(sealed(CLAIM), STRANGER, START + TAKEOVER_TIMEOUT_S)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]


def test_an_old_address_that_answers_keeps_the_name():
    """It does not need to refute the death."""
    node, ping = make_node_with_takeover_after_death()
    now = START
    while now < START + 2 * TAKEOVER_TIMEOUT_S:
        node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), now + 0.01)
        now = min(node.get_timer(), START + 2 * TAKEOVER_TIMEOUT_S)
        node.handle_timer(now)
        for _, message in take_messages(node, Ping):
            ping = message
    assert find_member(node, "b").endpoint == endpoint(2)


def test_a_takeover_to_a_live_members_name_waits_for_its_death():
    """A crashed member may announce its new address only once, before the others notice the crash."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(CLAIM), STRANGER, START)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]
    assert find_member(node, "b").endpoint == endpoint(2)
    node.receive_datagram(sealed(Dead(1, "b", "c")), STRANGER, START + 5)
    discard_output(node)
    node.handle_timer(START + 5)
    assert endpoint(2) in [to for to, message in take_messages(node, Ping) if message.node == "b"]
    pass_time(node, START + 5 + LAN.probe_interval)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.ALIVE, endpoint(9))


def test_a_member_that_misses_probes_keeps_its_name_until_it_is_declared_dead():
    """This holds however often another node announces the name."""
    node = make_node_with("b", "c", config=replace(LAN, suspicion_mult=1000))
    now = START
    while now < START + 30:
        node.receive_datagram(sealed(replace(CLAIM, incarnation=int(now))), STRANGER, now)
        now = max(now + 0.001, node.get_timer())
        node.handle_timer(now)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.SUSPECT, endpoint(2))


def test_a_refutation_removes_the_waiting_takeover_to_a_name():
    """The takeover came from another node. It must not count at the member's next death."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(replace(CLAIM, incarnation=9)), STRANGER, START)
    node.receive_datagram(sealed(alive("b", 2, 3), Dead(3, "b", "c")), STRANGER, START + 1)
    pass_time(node, START + 20)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.DEAD, endpoint(2))


def test_a_waiting_takeover_with_a_low_incarnation_is_not_accepted_after_a_death():
    """It can be a recording. It is not reported as a name conflict again."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("b", 2, 5), replace(CLAIM, incarnation=5)), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(Dead(5, "b", "c")), STRANGER, START + 1)
    assert [type(event) for event in node.drain_events()] == [MemberGone]
    pass_time(node, START + 20)
    assert (find_member(node, "b").state, find_member(node, "b").endpoint) == (NodeState.DEAD, endpoint(2))


def test_waiting_takeovers_are_limited_in_time_and_number():
    """The last takeover of each name counts, because it has the latest address."""
    takeovers = NameTakeovers(1.0)
    for number in range(MAX_TAKEOVERS + 5):
        takeovers.add_waiting(alive(f"n{number}", 9, 1), START)
    takeovers.add_waiting(alive("n1", 9, 2), START + 1)
    assert takeovers.pop_waiting("n0", START + WAITING_TAKEOVER_TIMEOUT_S - 0.001) == alive("n0", 9, 1)
    assert takeovers.pop_waiting("n0", START) is None
    assert takeovers.pop_waiting("n1", START + WAITING_TAKEOVER_TIMEOUT_S) == alive("n1", 9, 2)
    assert takeovers.pop_waiting("n2", START + WAITING_TAKEOVER_TIMEOUT_S) is None
    assert takeovers.pop_waiting(f"n{MAX_TAKEOVERS}", START) is None


def test_expired_waiting_takeovers_make_room_for_new_ones():
    """Otherwise a flood of takeovers would block all later ones."""
    takeovers = NameTakeovers(1.0)
    for number in range(MAX_TAKEOVERS):
        takeovers.add_waiting(alive(f"n{number}", 9, 1), START)
    takeovers.add_waiting(alive("early", 9, 1), START + WAITING_TAKEOVER_TIMEOUT_S - 0.001)
    assert takeovers.pop_waiting("early", START + WAITING_TAKEOVER_TIMEOUT_S) is None
    takeovers.add_waiting(alive("later", 9, 1), START + WAITING_TAKEOVER_TIMEOUT_S)
    assert takeovers.pop_waiting("later", START + WAITING_TAKEOVER_TIMEOUT_S) == alive("later", 9, 1)


@pytest.mark.parametrize("after", [0.0, 3.0, 20.0])
@pytest.mark.parametrize("profile", ["mesh", "lan"])
def test_all_members_accept_a_member_that_crashes_and_starts_elsewhere(profile, after):
    """They learn of it by gossip alone. It may start before the others notice the crash, or long after."""
    config = replace(SwimConfig.profile(profile), push_pull_interval=1000.0)
    network = VirtualNetwork(32, config=config)
    hosts = [network.start(f"n{number}", meta=b"old", incarnation=50) for number in range(1, 7)]
    for host in hosts[1:]:
        network.join(host, hosts[0])
    network.run(5)
    network.crash("n6")
    crashed = network.now
    network.run(after)
    moved = network.start("n6", 40, meta=b"new", incarnation=51)
    network.join(moved, hosts[0])
    known = [host for host in hosts if host is not hosts[5]]
    death = suspicion_timeout(config.suspicion_mult, 6, config.probe_interval) * config.suspicion_max_timeout_mult
    probe = config.probe_interval * config.probe_overlap
    within = 6 * config.probe_interval + 2 * probe + death + 2
    network.until(lambda: all(host.member("n6").endpoint == moved.at for host in known), within=within)
    print(f"{profile}, back after {after:g} s: all know {network.now - crashed - after:.1f} s later")
    assert all(host.state_of("n6") is NodeState.ALIVE for host in known)


@pytest.mark.covers("T-38", "C-06")
def test_an_attacker_gets_no_name_with_a_forged_death():
    """The attacker has the key, and announces n4 at its own address. But n4 answers the probes of all members."""
    network = VirtualNetwork(33)
    hosts = network.start_mesh(6, meta=b"holder")
    attacker = endpoint(66)
    takeover = Alive(9, "n4", attacker.ip.packed, PORT, b"thief")
    for order in (lambda death: (death, takeover), lambda death: (takeover, death)):
        for host in hosts:
            if host.node.identity.name != "n4":
                dead = Dead(host.member("n4").incarnation, "n4", "attacker")
                network.deliver(host, sealed(*order(dead)), attacker)
        network.run(20)
        for host in hosts:
            assert host.member("n4").endpoint == hosts[3].at
            assert host.member("n4").meta == b"holder"
            assert host.state_of("n4") is NodeState.ALIVE
    assert any(host.events(MemberGone, about="n4") for host in hosts)


def test_a_bad_health_score_stretches_the_probe_for_a_takeover_at_most_threefold():
    """A member's move often cuts this node off, which ruins its score."""
    node = make_node_with("b", config=replace(LAN, probe_interval=2.0))
    node._prober.awareness.apply(LAN.awareness_max_multiplier)
    node.receive_datagram(sealed(Dead(1, "b", "b"), CLAIM), STRANGER, START)
    pass_time(node, START + 6.0 - 0.001)
    assert find_member(node, "b").endpoint == endpoint(2)
    pass_time(node, START + 6.0)
    assert find_member(node, "b").endpoint == endpoint(9)


def test_a_holder_that_answers_over_a_stream_shows_that_it_has_the_key():
    node, ping = make_node_with_takeover_after_leave()
    node._prober._probes[ping.seq_no].has_stream_ack = True
    pass_time(node, START + LAN.probe_interval)
    assert node.get_answered_keys() == {"b": KEY}
