"""Whole meshes of nodes in virtual time: what the members learn of each other, and when.

The time limits follow from the LAN profile: a probe each second, gossip to 3 nodes every 0.2 s, and suspicions of at
least 4 s. A packet takes at most 20 ms. The docstrings have the calculations.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from tests.sim.network import HIDDEN
from tests.sim.underlay import nothing_is_cut
from tests.unit.agent.swim.virtual_network import (
    START,
    Host,
    VirtualNetwork,
    Weather,
    all_count_live,
    all_see_state,
    endpoint,
)
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import (
    LeaveFinished,
    MemberGone,
    MemberJoined,
    MemberSuspected,
    MemberUpdated,
    NameConflictDetected,
    PushPullFinished,
)
from wesher.agent.swim.streams.server import DEFERRED_REPLY_DELAY_S
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, Nack, NodeState, PushPull
from wesher.common.wire.packet import decrypt_packet
from wesher.common.wire.stream import StreamReader

LAN = SwimConfig.lan()
GOSSIP_TIME = 10 * LAN.gossip_interval
"""Two seconds. A message reaches ten nodes in three gossip rounds. All its retransmissions need seven rounds."""
PUSH_PULL_TIME = 2 * LAN.push_pull_interval
"""Gossip can miss a member by chance. A push/pull then informs it. Each node begins one within this time."""


def messages(network: VirtualNetwork, *kinds: type) -> list[tuple[Endpoint, Endpoint, object]]:
    """Return the messages of these kinds that were sent in datagrams, each with its source and its destination."""
    ring = next(iter(network.hosts.values())).node.keyring
    return [
        (source, to, message)
        for _, kind, source, to, data in network.trace
        if kind == "udp"
        for message in decrypt_packet(data, ring).messages
        if isinstance(message, kinds)
    ]


def isolate(*alone: Endpoint, kinds: tuple[str, ...] = ("udp", "tcp")):
    """Return a cut: no packets of these kinds pass between the endpoints `alone` and all others."""
    return lambda kind, source, to: kind in kinds and (source in alone) != (to in alone)


def all_know(hosts: list[Host], name: str, meta: bytes) -> bool:
    """Return whether all `hosts` know that member as alive, with that metadata."""
    records = [host.member(name) for host in hosts]
    return all(m is not None and (m.state, m.meta) == (NodeState.ALIVE, meta) for m in records)


# --- joining


def test_two_nodes_know_each_other_after_one_push_pull():
    """Both report the other one as joined. The joining node also reports the success."""
    network = VirtualNetwork(1)
    first, second = network.start("n1", meta=b"one"), network.start("n2", meta=b"two")
    network.join(second, first)
    network.run(0.1)  # time for five packets: connect, accept, request, answer, close
    assert first.live() == second.live() == {"n1", "n2"}
    assert first.member("n2").meta == b"two"
    assert second.member("n1").meta == b"one"
    assert [event.member.name for event in first.events(MemberJoined)] == ["n2"]
    assert [event.member.name for event in second.events(MemberJoined)] == ["n1"]
    assert second.events(PushPullFinished) == [PushPullFinished(first.at, join=True)]


def test_three_nodes_know_each_other_and_report_each_join_once():
    """The second node learns of the third one by gossip."""
    network = VirtualNetwork(2)
    hosts = network.start_mesh(3)
    network.run(10)
    for host in hosts:
        joined = Counter(event.member.name for event in host.events(MemberJoined))
        assert joined == Counter({"n1", "n2", "n3"} - {host.node.identity.name})
        assert host.events(MemberSuspected, MemberGone, NameConflictDetected) == []


def start_hidden(network: VirtualNetwork, *names: str) -> list[Host]:
    """Start hidden nodes, which no gossip reaches: their tunnels do not work. Only their own streams do."""
    hosts = [network.start(name, meta=HIDDEN) for name in names]
    places = {host.at for host in hosts}
    for host in hosts:
        host.node.identity.change_address(host.at.ip.packed, is_hidden=True)
    network.weather.cut = lambda kind, source, to: to in places and (kind == "udp" or source in places)
    return hosts


@pytest.mark.parametrize("seed", range(5))
def test_a_hidden_node_knows_a_member_that_has_joined_before_its_tunnels_worked(seed):
    """The node does not wait for a regular push/pull, which comes after 30 to 60 s."""
    network = VirtualNetwork(seed)
    public, other = network.start("public"), network.start("other")
    (hidden,) = start_hidden(network, "hidden")
    network.join(hidden, public)
    network.run(0.2)
    network.join(other, public)
    network.run(1.5)
    assert "other" not in hidden.live()
    network.weather.cut = nothing_is_cut

    network.until(lambda: "other" in hidden.live(), within=1)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(5))
def test_hidden_nodes_learn_the_new_key_of_their_only_relay(seed):
    """The relay has started again, and their tunnels to it fail. One of them has informed it about the others. So it
    knows them, and does not introduce itself in its answers to their pings."""
    network = VirtualNetwork(seed)
    public = network.start("public", 100, meta=b"old key")
    hidden = start_hidden(network, *(f"hidden{number}" for number in range(8)))
    for host in hidden:
        network.join(host, public)
    tunnels_fail, network.weather.cut = network.weather.cut, nothing_is_cut
    network.run(LAN.push_pull_interval)

    network.weather.cut = tunnels_fail
    public = network.start("public", 100, meta=b"new key", incarnation=2)
    network.join(hidden[-1], public)

    network.until(lambda: all_know(hidden, "public", b"new key"), within=5)


def test_the_answer_to_a_join_is_sent_before_the_merge():
    """So the joining node is missing in the first answer, and is present in the second one."""
    network = VirtualNetwork(3)
    first, second = network.start("n1"), network.start("n2")
    for expected in (["n1"], ["n1", "n2"]):
        network.trace.clear()
        network.join(second, first)
        network.run(0.1)
        (reply,) = (
            StreamReader(first.node.keyring).feed(data)
            for _, kind, source, _, data in network.trace
            if (kind, source) == ("tcp", first.at)
        )
        assert isinstance(reply, PushPull)
        assert reply.join
        assert [entry.name for entry in reply.nodes] == expected


@pytest.mark.parametrize("is_reported", [True, False])
def test_a_deferred_answer_has_the_latest_metadata(is_reported):
    """The agent may change the metadata because of the joining node. That node never sees the old metadata. If the
    agent reports that the metadata are right, the answer is sent at once."""
    network = VirtualNetwork(3)
    first, second = network.start("n1"), network.start("n2")
    first.node.set_reply_deferred(is_deferred=True)
    network.join(second, first)
    while len(first.node.members()) < 2:
        network.run(0.001)
    assert {member.name for member in second.node.members()} == {"n2"}

    first.node.update_meta(b"for n2")
    if is_reported:
        first.node.set_reply_deferred(is_deferred=False)
    reported_at = network.now
    while len(second.node.members()) < 2:
        network.run(0.001)

    assert {member.name: member.meta for member in second.node.members()}["n1"] == b"for n2"
    network.run(DEFERRED_REPLY_DELAY_S)  # gossip may be faster than the answer
    (answered_at,) = (at for at, kind, source, *_ in network.trace if (kind, source) == ("tcp", first.at))
    assert (answered_at - reported_at < DEFERRED_REPLY_DELAY_S / 2) is is_reported


@pytest.mark.full
def test_all_members_learn_of_a_joining_node():
    """It joins through one member. The others learn of it by gossip, or with the next push/pulls.

    Nine nodes send the message in four packets each. So gossip misses a given member with a probability of about
    exp(-4), and any of the seven in one run of nine. More than six such runs in 20 have a probability of 0.5 %.
    """
    took = []
    for seed in range(20):
        network = VirtualNetwork(seed)
        hosts = network.start_mesh(8)
        newcomer = network.start("new", meta=b"new")
        network.join(newcomer, hosts[0])
        took.append(network.until(partial(all_know, hosts, "new", b"new"), within=PUSH_PULL_TIME))
        assert newcomer.live() == {f"n{number}" for number in range(1, 9)} | {"new"}
    print(f"took {took}")
    assert sum(seconds > GOSSIP_TIME for seconds in took) <= 6


def test_a_join_through_an_unused_address_fails():
    """The connection is refused, or there is no answer in time."""
    network = VirtualNetwork(4)
    host = network.start("n1")
    network.join(host, endpoint(9))
    network.run(0.1)
    assert host.events(PushPullFinished) == [PushPullFinished(endpoint(9), join=True, failure="refused")]
    network.weather.cut = isolate(endpoint(9))
    network.join(host, endpoint(9))
    network.run(LAN.stream_timeout)
    assert host.events(PushPullFinished)[1:] == [PushPullFinished(endpoint(9), join=True, failure="no answer in time")]


def test_clusters_with_different_keys_stay_apart():
    """The joining node learns that its request could not be read. Neither node learns of the other."""
    network = VirtualNetwork(5)
    ours, theirs = network.start("n1"), network.start("n2", key=b"x" * 32)
    network.join(theirs, ours)
    network.run(5)
    assert [host.live() for host in (ours, theirs)] == [{"n1"}, {"n2"}]
    (exchanged,) = theirs.events(PushPullFinished)
    assert exchanged.failure != ""
    assert ours.node.counters == {"undecryptable": 1}


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
def test_twenty_nodes_that_start_together_all_know_each_other(seed):
    """All join through the first one at the same time. These push/pulls take 0.1 s, and gossip does the rest.

    Gossip can miss a node with a small probability. Then a push/pull informs it, and the first one begins within 60 s.
    Usually all nodes know each other within seconds.
    """
    network = VirtualNetwork(seed)
    hosts = [network.start(f"n{number + 1}") for number in range(20)]
    for host in hosts[1:]:
        network.join(host, hosts[0])
    took = network.until(lambda: all(len(host.live()) == 20 for host in hosts), within=PUSH_PULL_TIME)
    print(f"took {took:.2f} virtual seconds")
    network.run(30)
    for host in hosts:
        assert len(host.live()) == 20
        assert host.events(MemberSuspected, MemberGone, NameConflictDetected) == []


# --- new metadata and leaves


def test_new_metadata_reach_all_members():
    """Each member reports one update."""
    network = VirtualNetwork(6)
    hosts = network.start_mesh(6, meta=b"old")
    network.update_meta(hosts[2], b"new")
    network.until(lambda: all(host.member("n3").meta == b"new" for host in hosts), within=PUSH_PULL_TIME)
    network.run(5)
    for host in hosts:
        updates = [event.member.meta for event in host.events(MemberUpdated, about="n3")]
        assert updates == ([] if host is hosts[2] else [b"new"])


def test_all_members_learn_of_a_leave_and_do_not_suspect_the_node():
    """The node sends four packets, three in each round.

    So its leave is over after two rounds, and the others pass it on.
    """
    network = VirtualNetwork(7)
    hosts = network.start_mesh(6)
    leaver, others = hosts[3], [host for host in hosts if host is not hosts[3]]
    network.leave(leaver)
    took = network.until(lambda: leaver.events(LeaveFinished) != [], within=LAN.leave_timeout)
    assert took <= 2 * LAN.gossip_interval
    network.crash("n4")
    network.until(lambda: all(host.state_of("n4") is NodeState.LEFT for host in others), within=PUSH_PULL_TIME)
    network.run(20)
    for host in others:
        assert [event.member.state for event in host.events(MemberGone, about="n4")] == [NodeState.LEFT]
        assert host.events(MemberSuspected) == []


def test_a_leave_ends_in_time_even_if_no_packet_arrives():
    """It is over when the packets are sent. No answer is needed."""
    network = VirtualNetwork(8)
    hosts = network.start_mesh(2)
    network.weather.cut = isolate(hosts[0].at)
    network.leave(hosts[0])
    network.until(lambda: hosts[0].events(LeaveFinished) != [], within=LAN.leave_timeout)
    assert hosts[1].state_of("n1") is NodeState.ALIVE


def test_after_a_leave_a_node_at_another_address_can_use_the_name():
    """All members accept the node, even if it begins with a low incarnation."""
    network = VirtualNetwork(9)
    hosts = network.start_mesh(4, incarnation=50)
    network.leave(hosts[3])
    network.until(lambda: hosts[3].events(LeaveFinished) != [], within=LAN.leave_timeout)
    network.run(GOSSIP_TIME)
    moved = network.start("n4", 40, meta=b"moved", incarnation=1)
    network.join(moved, hosts[0])
    network.until(partial(all_know, hosts[:3], "n4", b"moved"), within=PUSH_PULL_TIME)
    for host in hosts[:3]:
        assert (host.state_of("n4"), host.member("n4").endpoint) == (NodeState.ALIVE, moved.at)
        assert host.events(NameConflictDetected) == []


def test_the_name_of_a_live_member_cannot_be_taken_from_another_address():
    """The members report a name conflict, however high the attacker's incarnation is."""
    network = VirtualNetwork(10)
    hosts = network.start_mesh(3, meta=b"holder")
    attacker = network.start("n3", 40, label="attacker", meta=b"thief", incarnation=1000)
    network.join(attacker, hosts[0])
    network.run(GOSSIP_TIME)
    assert hosts[0].member("n3").meta == hosts[1].member("n3").meta == b"holder"
    assert {event.rival for event in hosts[0].events(NameConflictDetected)} == {attacker.at}


# --- failures


@pytest.mark.parametrize("seed", range(10))
def test_a_silent_node_is_suspected_and_then_declared_dead_in_time(seed):
    """One of three nodes falls silent at the time T.

    The order of the n members is shuffled in each round. So a node probes a given member at least every 2(n-1) - 1 = 3
    s, and the failing probe begins by T + 3. It takes 1 s, so the member is suspected by T + 4.

    In such a small mesh, no confirmations are expected, and a suspicion takes 4 s. So each of the two other nodes
    declares the member dead by T + 8, with its own probes alone.
    """
    network = VirtualNetwork(seed)
    hosts = network.start_mesh(3)
    network.run(5)

    silent = hosts[1]
    survivors = (hosts[0], hosts[2])
    network.crash("n2")
    begin = network.now
    network.until(lambda: all_see_state(survivors, "n2", NodeState.SUSPECT), within=4.0)
    network.until(lambda: all_see_state(survivors, "n2", NodeState.DEAD), within=begin + 8 - network.now)
    assert not silent.up

    times = {}
    for host in survivors:
        story = [(at, type(event)) for at, event in host.seen if at >= begin]
        assert [kind for _, kind in story] == [MemberSuspected, MemberGone]
        times |= {kind: at for at, kind in story}
    assert times[MemberGone] - times[MemberSuspected] == pytest.approx(4.0, abs=0.3)  # not before the suspicion is over


def test_dead_members_are_forgotten_in_time():
    """They still get messages for 30 s. Then they are removed at the end of the next probe round."""
    network = VirtualNetwork(11)
    hosts = network.start_mesh(3)
    network.crash("n2")
    network.until(lambda: hosts[0].state_of("n2") is NodeState.DEAD, within=10)
    died = network.now
    network.run(LAN.gossip_to_the_dead - 1)
    assert hosts[0].state_of("n2") is NodeState.DEAD
    # The other node may have declared it dead up to 4 s later. A push/pull with that node does not bring it back.
    network.until(lambda: all(host.member("n2") is None for host in (hosts[0], hosts[2])), within=10)
    assert network.now - died > LAN.gossip_to_the_dead
    network.run(60)
    assert all(host.member("n2") is None for host in (hosts[0], hosts[2]))


def test_confirmations_make_a_suspicion_shorter():
    """With ten members, a single accuser would wait for 24 s after its failed probe."""
    network = VirtualNetwork(12)
    hosts = network.start_mesh(10)
    network.crash("n5")
    others = [host for host in hosts if host.up]
    took = network.until(lambda: all(host.state_of("n5") is NodeState.DEAD for host in others), within=42)
    print(f"took {took:.2f} virtual seconds")
    assert took < 24


def test_a_live_member_refutes_a_suspicion():
    """The member learns of the wrong suspicion, and announces a higher incarnation. No member dies."""
    network = VirtualNetwork(13)
    hosts = network.start_mesh(5)
    network.weather.cut = isolate(hosts[0].at)
    network.until(lambda: any(host.events(MemberSuspected, about="n1") for host in hosts), within=20)

    network.weather.cut = Weather().cut
    network.until(lambda: all(host.member("n1").incarnation >= 2 for host in hosts[1:]), within=PUSH_PULL_TIME)
    assert all_see_state(hosts[1:], "n1", NodeState.ALIVE)

    network.run(30)
    for host in hosts:
        assert host.events(MemberGone) == []
    for host in hosts[1:]:
        if host.events(MemberSuspected, about="n1"):
            last_event = host.events(MemberSuspected, MemberUpdated, about="n1")[-1]
            assert type(last_event) is MemberUpdated


# --- restarts


@pytest.mark.parametrize("incarnation", [1, 2, 5, 100])
@pytest.mark.parametrize("silence", [0.0, 20.0])
def test_a_restarted_node_replaces_its_old_entry(incarnation, silence):
    """The others know the node with incarnation 5 and its old metadata, as alive or dead.

    If the new run begins with a lower or equal incarnation, it learns of the old one with its push/pull. Then it
    announces a higher one (protocol 5.3). This mostly takes some rounds of gossip, and else a push/pull or two.
    """
    network = VirtualNetwork(f"{incarnation} {silence}")
    hosts = network.start_mesh(4, meta=b"old key", incarnation=5)
    network.crash("n4")
    network.run(silence)
    restarted = network.start("n4", 4, meta=b"new key", incarnation=incarnation)
    network.join(restarted, hosts[0])

    network.until(partial(all_know, hosts[:3], "n4", b"new key"), within=PUSH_PULL_TIME)
    network.run(20)
    assert all_know(hosts[:3], "n4", b"new key")
    assert restarted.node.me.incarnation > 5
    assert restarted.live() == {"n1", "n2", "n3", "n4"}


def test_a_restarted_node_raises_an_equal_incarnation_by_one():
    """Go nodes restart like this, because all begin with the same incarnation."""
    network = VirtualNetwork(14)
    hosts = network.start_mesh(2, meta=b"old key", incarnation=2)
    network.crash("n2")
    restarted = network.start("n2", 2, meta=b"new key", incarnation=2)
    network.join(restarted, hosts[0])
    network.run(GOSSIP_TIME)
    assert restarted.node.me.incarnation == 3
    assert (hosts[0].member("n2").incarnation, hosts[0].member("n2").meta) == (3, b"new key")


# --- broken connections


def between(one: Endpoint, other: Endpoint, *kinds: str):
    """Return a cut: no packets of these kinds pass between two endpoints."""
    return lambda kind, source, to: kind in kinds and {source, to} == {one, other}


def test_relays_prevent_a_suspicion_if_the_direct_connection_is_cut():
    """Neither UDP nor TCP packets pass between two of the four nodes."""
    network = VirtualNetwork(15)
    hosts = network.start_mesh(4)
    network.weather.cut = between(hosts[0].at, hosts[2].at, "udp", "tcp")
    network.trace.clear()
    network.run(60)
    requests = {(source, message.node) for source, _, message in messages(network, IndirectPing)}
    assert requests == {(hosts[0].at, "n3"), (hosts[2].at, "n1")}
    assert all(host.events(MemberSuspected, MemberGone) == [] for host in hosts)
    assert all(host.node.health_score == 0 for host in hosts)


def test_without_relays_the_same_cut_leads_to_a_suspicion():
    """So the test above shows the effect of the relays."""
    network = VirtualNetwork(15)
    hosts = network.start_mesh(2)
    network.weather.cut = between(hosts[0].at, hosts[1].at, "udp", "tcp")
    network.run(60)
    assert [type(event) for event in hosts[0].events(MemberSuspected, MemberGone)] == [MemberSuspected, MemberGone]


def test_a_stream_ping_prevents_a_suspicion_if_udp_is_cut():
    """For example, a firewall may let only TCP through. The nodes count this for the operator."""
    network = VirtualNetwork(16)
    hosts = network.start_mesh(3)
    network.weather.cut = isolate(hosts[2].at, kinds=("udp",))
    network.run(60)
    assert all(host.events(MemberSuspected, MemberGone) == [] for host in hosts)
    for host in hosts:
        assert host.node.counters["reached over TCP only"] > 0


def test_relays_send_nacks_for_a_dead_member():
    """A nack shows that the relay is there. It has the number of the request."""
    network = VirtualNetwork(17)
    hosts = network.start_mesh(4)
    network.crash("n2")
    network.trace.clear()
    network.run(5)
    requested = {(to, source, m.seq_no) for source, to, m in messages(network, IndirectPing)}
    nacked = {(source, to, m.seq_no) for source, to, m in messages(network, Nack)}
    assert nacked
    assert nacked <= requested
    assert not any(source == hosts[1].at for source, _, _ in messages(network, Ack))


@pytest.mark.parametrize("seed", range(5))
def test_both_sides_of_a_cut_declare_each_other_dead_and_a_join_heals_it(seed):
    """Each node learns that it is dead for the other side, and refutes that.

    This mostly takes a second. If gossip misses a node, it learns this with one of the next two push/pulls, within 60
    s.
    """
    network = VirtualNetwork(seed)
    hosts = network.start_mesh(6)
    left = hosts[:3]
    right = hosts[3:]
    network.weather.cut = isolate(*(host.at for host in left))
    network.until(lambda: all_count_live(hosts, 3), within=60)
    assert all(host.live() == {"n1", "n2", "n3"} for host in left)

    network.weather.cut = Weather().cut
    network.join(left[0], right[0])
    network.until(lambda: all_count_live(hosts, 6), within=PUSH_PULL_TIME)
    network.run(20)
    assert all_count_live(hosts, 6)


# --- random numbers, packet loss and idle meshes


def history(seed: int) -> list[tuple[float, str, Endpoint, Endpoint, bytes]]:
    """Return all packets of a minute with joins, packet loss, a crash and a leave."""
    network = VirtualNetwork(seed)
    network.weather.loss = 0.05
    hosts = [network.start(f"n{number + 1}") for number in range(5)]
    for host in hosts[1:]:
        network.join(host, hosts[0])
    network.run(20)
    network.crash("n2")
    network.run(20)
    network.leave(hosts[4])
    network.run(20)
    return network.trace


def test_the_same_seed_gives_the_same_bytes():
    """All datagrams and streams are the same, at the same times. Another seed gives other ones."""
    first, second, other = history(1), history(1), history(2)
    assert len(first) > 500
    assert first == second
    assert first != other


@pytest.mark.full
@pytest.mark.parametrize("streams", ["with stream pings", "without"])
def test_packet_loss_does_not_make_members_die(streams):
    """Ten nodes lose every tenth datagram for two minutes.

    Without streams, about 0.19 * 0.34**3 of the 1200 probes fail, which is 7 in 1000. They lead to suspicions, which
    the members refute.
    """
    network = VirtualNetwork(19)
    hosts = network.start_mesh(10)
    network.weather.loss = 0.10
    if streams == "without":
        network.weather.cut = lambda kind, _source, _to: kind == "tcp"
    network.run(120)
    suspicions = sum(len(host.events(MemberSuspected)) for host in hosts)
    print(f"{suspicions} suspicions")
    assert (suspicions > 0) is (streams == "without")
    assert all(host.events(MemberGone) == [] for host in hosts)
    assert all(len(host.live()) == 10 for host in hosts)


def test_an_idle_mesh_sends_few_packets():
    """Each of the ten nodes sends a ping and an ack in a second, and makes a push/pull in 30 s."""
    network = VirtualNetwork(20)
    hosts = network.start_mesh(10)
    network.run(10)
    network.trace.clear()
    network.run(60)
    kinds = Counter(kind for _, kind, _, _, _ in network.trace)
    assert messages(network, Alive, Dead) == []
    assert 1180 <= kinds["udp"] <= 1210
    assert kinds["tcp"] <= 2 * 2 * len(hosts) + 10


def test_a_node_is_woken_only_when_a_task_is_due():
    """Without news, this is once a second for a probe, and at most two more times for each probe."""
    network = VirtualNetwork(21)
    hosts = network.start_mesh(3)
    wakings = Counter()
    for host in hosts:
        original = host.node.handle_timer

        def counted(now: float, name: str = host.node.identity.name, original=original) -> None:
            wakings[name] += 1
            original(now)

        host.node.handle_timer = counted
    network.run(10)  # the members announce each other
    wakings.clear()
    network.run(60)
    assert all(60 <= count <= 60 * (1 + 2) + 10 for count in wakings.values()), wakings


def test_the_wan_profile_works_too():
    """The Go wesher uses it. It is five times slower than the LAN profile."""
    network = VirtualNetwork(22, config=SwimConfig.wan())
    hosts = network.start_mesh(4)
    network.crash("n4")
    # The probe begins within 2*3 - 1 = 5 intervals of 5 s, and takes 5 s. The suspicion takes 30 s. This makes 60 s.
    network.until(lambda: all(host.state_of("n4") is NodeState.DEAD for host in hosts[:3]), within=60)
    assert network.now > START + 30
