"""The monitor, from the bytes of a request to the steps in the kernel. The tests show when each request may come, what
the helper then changes, and what remains if the kernel refuses a step."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from privhelper.monitor import PERMITTED, Phase

from privhelper.addressing import Address, derive
from privhelper.protocol import (
    FIXED_ADDRESS,
    MAX_PART,
    Event,
    HostsResult,
    Op,
    Peer,
    Violation,
    encode_event,
    unpack_peer,
)
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    HostsWritten,
    OperationFailure,
    OwnAddress,
    Reply,
    Request,
    Revoke,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
    decode_reply,
    encode_request,
)
from tests.unit.privhelper.helper_with_fakes import (
    NET,
    OK,
    OWN_KEY,
    OWNED,
    OWNER,
    PINNED,
    A,
    B,
    C,
    Helper,
    line,
    peer,
    signed,
)
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.host.wireguard import Backend
from wesher.mesh.peer_status import PeerStatus

# --- order -------------------------------------------------------------------------------------------------------

PHASES: Mapping[str, Callable[[], Helper]] = {
    "new": lambda: Helper(OWNED),
    "greeted": lambda: Helper(OWNED).greeted(),
    "addressed": lambda: Helper(OWNED).addressed(),
    "staging": lambda: _after(Helper(OWNED).addressed(), SetPeers((signed(peer("node-z")),), True)),
    "configured": lambda: Helper(OWNED).configured(),
    "ended": lambda: _after(Helper(OWNED).configured(), Bye()),
}
REQUESTS: Mapping[str, Request] = {
    "hello": Hello("test"),
    "active_peers": GetActivePeers(0),
    "set_addr": SetAddr(1),
    "part": SetPeers((signed(peer("node-a", 2)),), True),
    "set_peers": SetPeers(()),
    "write_hosts": WriteHosts(),
    "status": Status(0),
    "bye": Bye(),
    "revoke": Revoke(A.public_key, OWNER.revoke(A.public_key).signature),
}
TABLE = """
               new  greeted  addressed  staging  configured  ended
  hello        yes  no       no         no       no          no
  active_peers no   yes      yes        no       yes         no
  set_addr     no   yes      yes        no       yes         no
  part         no   no       yes        yes      yes         no
  set_peers    no   no       yes        yes      yes         no
  write_hosts  no   no       no         no       yes         no
  status       no   yes      yes        no       yes         no
  bye          no   yes      yes        no       yes         no
  revoke       no   yes      yes        no       yes         no
"""
_PHASE_NAMES, *_ROWS = (line.split() for line in TABLE.strip().splitlines())
CELLS = [
    (phase, name, word == "yes") for name, *words in _ROWS for phase, word in zip(_PHASE_NAMES, words, strict=True)
]


def _after(helper: Helper, request: Request) -> Helper:
    helper.send(request)
    return helper


@pytest.mark.parametrize(("phase", "request_name", "allowed"), CELLS)
def test_each_request_is_answered_only_in_the_phases_of_the_table(phase: str, request_name: str, allowed: bool) -> None:
    """In every other phase it is a violation of order, and the helper changes nothing."""
    helper = PHASES[phase]()
    helper.kernel.forget()
    if allowed:
        assert not isinstance(helper.send(REQUESTS[request_name]), OperationFailure)
    else:
        assert "order" == helper.violation(REQUESTS[request_name])
        assert [] == helper.pop_steps()


@pytest.mark.parametrize("phase", PHASES)
def test_the_monitor_shows_the_phase_of_its_agent(phase: str) -> None:
    """The server needs to know whether the agent has sent HELLO, a whole set, or BYE."""
    monitor = PHASES[phase]().monitor
    assert phase == monitor.phase.name.lower()


@pytest.mark.guards("T-02")
def test_the_table_has_every_request_and_every_phase() -> None:
    """Otherwise a new request could be forgotten."""
    assert {op.name for op in PERMITTED} == {name.upper() for name in REQUESTS if name != "part"}
    assert len(PHASES) * len(REQUESTS) == len(CELLS) == 54


def test_the_helper_has_exactly_eight_requests() -> None:
    """SECURITY.md promises that, so a ninth must be a decision."""
    assert sorted(PERMITTED) == [op for op in Op if op is not Op.EVENT] == list(range(1, 9))


@pytest.mark.parametrize("first", [0, 2, 3, 2**32 - 1])
def test_the_first_request_has_the_number_1(first: int) -> None:
    """Another number means that a message was lost, but this connection loses none."""
    with pytest.raises(Violation, match="sequence"):
        Helper().monitor.receive(encode_request(first, Hello("test")))


@pytest.mark.parametrize("second", [0, 1, 3])
def test_each_request_has_the_next_number(second: int) -> None:
    """A number may neither be repeated nor left out."""
    monitor = Helper().monitor
    monitor.receive(encode_request(1, Hello("test")))
    with pytest.raises(Violation, match="sequence"):
        monitor.receive(encode_request(second, Status(0)))


def test_the_number_after_the_highest_one_is_0() -> None:
    """The test sets the counter, because it cannot send four billion requests."""
    helper = Helper().greeted()
    helper.monitor._sequence = 2**32 - 1
    assert (0, StatusPart((), False)) == decode_reply(helper.monitor.receive(encode_request(0, Status(0))))


def test_bytes_that_are_no_valid_request_are_a_violation() -> None:
    """An event is no request either. Only the helper sends events."""
    for data in (b"", b"\0" * 10, encode_event(Event.TERMINATE)):
        with pytest.raises(Violation):
            Helper().monitor.receive(data)


# --- HELLO and SET_ADDR ------------------------------------------------------------------------------------------

FIXED_TEXT = "10.9.8.7"
FIXED = ip_address(FIXED_TEXT)
STATIC = replace(PINNED, static_addresses=True, address=FIXED)


def test_the_reply_to_hello_has_all_pinned_options() -> None:
    """The reply also has the public key of the device."""
    expected = PinnedPolicy(
        "self",
        NET,
        "wgoverlay",
        51820,
        1420,
        1000,
        25,
        True,
        "",
        "mesh.example",
        backend=Backend.USERSPACE,
        public_key=OWN_KEY,
        active_peer_count=0,
    )
    given = replace(PINNED, keepalive=25, hosts_suffix="mesh.example")
    assert expected == Helper(given).send(Hello("test"))
    given, expected = replace(given, static_addresses=True), replace(expected, static_addresses=True)
    assert expected == Helper(given).send(Hello("test"))
    assert replace(expected, address=FIXED) == Helper(replace(given, address=FIXED)).send(Hello("test"))


@pytest.mark.parametrize("attempt", [0, 1, 15])
def test_the_address_of_this_node_follows_from_its_pinned_name(attempt: int) -> None:
    """The agent chooses only the attempt."""
    helper = Helper().greeted()
    assert OwnAddress(derive(NET, b"self", attempt)) == helper.send(SetAddr(attempt))
    assert derive(NET, b"self", attempt) == helper.link.address


def test_a_request_for_the_pinned_address_is_a_violation_if_there_is_none() -> None:
    """An honest agent knows this from the reply to HELLO."""
    assert "attempt" == Helper().greeted().violation(SetAddr(FIXED_ADDRESS))


def test_a_node_with_a_pinned_address_can_have_no_other() -> None:
    """The administrator has chosen it. An honest agent knows this from the reply to HELLO."""
    helper = Helper(STATIC).greeted()
    assert OwnAddress(FIXED) == helper.send(SetAddr(FIXED_ADDRESS))
    assert helper.link.address == FIXED
    assert OwnAddress(FIXED) == helper.send(SetAddr(FIXED_ADDRESS))
    for attempt in (0, 15):
        assert "attempt" == Helper(STATIC).greeted().violation(SetAddr(attempt))
    assert "attempt" == Helper(replace(STATIC, address=None)).greeted().violation(SetAddr(FIXED_ADDRESS))


@pytest.mark.parametrize("local", [f"{FIXED_TEXT}/32", "10.9.8.0/24"])
def test_a_pinned_address_inside_a_local_network_is_refused(local: str) -> None:
    """The network may be newer than the option."""
    helper = Helper(STATIC, Surroundings((ip_network(local),))).greeted()
    assert OperationFailure(Op.SET_ADDR, errno.EADDRNOTAVAIL) == helper.send(SetAddr(FIXED_ADDRESS))
    assert helper.link.address is None


def test_with_static_addresses_a_member_can_have_any_free_address() -> None:
    """The address need not follow from its name. It may even be the derived address of this node, because this node has
    another one."""
    helper = Helper(STATIC).greeted()
    helper.send(SetAddr(FIXED_ADDRESS))
    anywhere = replace(A, overlay_addr=ip_address("10.1.2.3"))
    derived = replace(B, overlay_addr=derive(NET, b"self", 0))
    assert Verdicts((OK, OK)) == helper.send(SetPeers((anywhere, derived)))
    ours = replace(C, overlay_addr=FIXED)
    assert Verdicts((OK, (PeerVerdict.OWN_ADDRESS, HostsVerdict.NO_PEER))) == helper.send(SetPeers((anywhere, ours)))
    assert "duplicate_address" == helper.violation(SetPeers((anywhere, replace(B, overlay_addr=anywhere.overlay_addr))))


def test_this_node_does_not_get_the_first_or_last_address_of_the_net() -> None:
    """The agent then asks for its next attempt."""
    net = ip_network("10.0.0.0/29")
    edge = next(n for n in range(16) if derive(net, b"self", n) in (net.network_address, net.broadcast_address))
    inner = next(n for n in range(16) if derive(net, b"self", n) not in (net.network_address, net.broadcast_address))
    helper = Helper(replace(PINNED, overlay_net=net)).greeted()
    assert OperationFailure(Op.SET_ADDR, errno.EADDRNOTAVAIL) == helper.send(SetAddr(edge))
    assert helper.link.address is None
    assert OwnAddress(derive(net, b"self", inner)) == helper.send(SetAddr(inner))


def test_this_node_can_have_one_address_in_two_instances() -> None:
    """Two clusters on one host may use the same overlay net, and the host has only one name."""
    helper = Helper(surroundings=Surroundings(taken=frozenset((derive(NET, b"self", 0),)))).greeted()
    assert OwnAddress(derive(NET, b"self", 0)) == helper.send(SetAddr(0))


def test_this_node_does_not_get_an_address_of_a_local_network() -> None:
    """The address would cut this host off from a neighbour. Without an address, the agent may send no peers."""
    local = ip_network((derive(NET, b"self", 0), 24), strict=False)
    helper = Helper(surroundings=Surroundings((local,))).greeted()
    assert OperationFailure(Op.SET_ADDR, errno.EADDRNOTAVAIL) == helper.send(SetAddr(0))
    assert [] == helper.pop_steps()
    assert "order" == helper.violation(SetPeers(()))


def test_a_new_local_network_withdraws_the_peer_that_it_covers() -> None:
    """The helper looks at this host's networks for every set. The other peers stay."""
    helper = Helper().configured(A, B)
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    refused = (PeerVerdict.LOCAL_NETWORK, HostsVerdict.NO_PEER)
    assert Verdicts((refused, OK)) == helper.send(SetPeers((A, B)))
    assert helper.has([B])


def test_the_agent_can_ask_again_for_an_address_that_the_kernel_refused() -> None:
    """The reply has the error of the kernel. After a success, the agent may send peers."""
    helper = Helper().greeted()
    helper.kernel.fail_in(0)
    assert OperationFailure(Op.SET_ADDR, errno.EIO) == helper.send(SetAddr(0))
    helper.kernel.recover()
    assert OwnAddress(derive(NET, b"self", 0)) == helper.send(SetAddr(0))
    assert Verdicts(()) == helper.send(SetPeers(()))


def test_the_next_set_is_judged_by_the_new_address_of_this_node() -> None:
    """A peer at the new address is refused. A peer at the old address is accepted."""
    helper = Helper().configured()
    helper.send(SetAddr(1))
    at_old, at_new = (replace(peer("self"), overlay_addr=derive(NET, b"self", attempt)) for attempt in (0, 1))
    assert Verdicts(((PeerVerdict.OWN_ADDRESS, HostsVerdict.NO_PEER),)) == helper.send(SetPeers((at_new,)))
    assert Verdicts(((PeerVerdict.ACCEPTED, HostsVerdict.OWN_NAME),)) == helper.send(SetPeers((at_old,)))


# --- SET_PEERS: staging ------------------------------------------------------------------------------------------


def test_a_set_is_applied_only_after_its_last_part() -> None:
    """All parts together are the wanted set."""
    helper = Helper().configured(C)
    assert StagedPart() == helper.send(SetPeers((A,), True))
    assert StagedPart() == helper.send(SetPeers((B,), True))
    assert [] == helper.pop_steps()
    assert Verdicts((OK, OK)) == helper.send(SetPeers(()))
    assert helper.has((A, B))


def test_the_cache_of_peers_grows_to_twice_the_set_however_often_they_move() -> None:
    helper, sizes = Helper().configured(), []
    for port in range(2000, 2020):
        helper.send(SetPeers((A, B, replace(C, nat_port=port))))
        sizes.append(unpack_peer.cache_info().currsize)
    assert max(sizes) == 6


def test_verdicts_come_in_the_order_of_all_parts() -> None:
    """There is one list for the whole set."""
    helper = Helper().addressed()
    helper.send(SetPeers((A, peer("wpad", 7)), True))
    helper.send(SetPeers((replace(peer("node-x", 8), public_key=OWN_KEY),), True))
    expected = (OK, (PeerVerdict.ACCEPTED, HostsVerdict.RESERVED), (PeerVerdict.OWN_KEY, HostsVerdict.NO_PEER), OK)
    assert Verdicts(expected) == helper.send(SetPeers((B,)))


def test_a_set_has_at_most_twice_as_many_records_as_max_peers() -> None:
    """The record beyond the limit is a violation at once, not only after the last part."""
    records = tuple(peer(f"node-{i}", i) for i in range(5))
    helper = Helper(replace(PINNED, max_peers=2)).addressed()
    assert StagedPart() == helper.send(SetPeers(records[:4], True))
    assert "count" == helper.violation(SetPeers(records[4:], True))
    helper = Helper(replace(PINNED, max_peers=2)).addressed()
    assert OK == helper.send(SetPeers(records[:4])).verdicts[0]  # type: ignore[union-attr]
    assert "count" == helper.violation(SetPeers(records))


def test_the_records_of_an_earlier_set_do_not_count() -> None:
    """The limit is for each set alone."""
    helper = Helper(replace(PINNED, max_peers=2)).addressed()
    for _ in range(3):
        helper.send(SetPeers((A, B), True))
        assert Verdicts((OK, OK)) == helper.send(SetPeers(()))


@pytest.mark.parametrize(
    ("duplicate", "code"),
    [
        (replace(B, public_key=A.public_key), "duplicate_key"),
        (replace(B, overlay_addr=A.overlay_addr), "duplicate_address"),
        (replace(B, name="Node-A"), "duplicate_name"),
    ],
)
@pytest.mark.parametrize("parts", [1, 2])
def test_a_duplicate_is_a_violation_within_a_part_and_across_parts(duplicate: Peer, code: str, parts: int) -> None:
    """An honest agent removes duplicates. The helper applies nothing of such a set."""
    helper = Helper().configured(C)
    if parts == 2:
        helper.send(SetPeers((A,), True))
    assert code == helper.violation(SetPeers((duplicate,) if parts == 2 else (A, duplicate)))
    assert [] == helper.pop_steps()


# --- SET_PEERS: the difference -----------------------------------------------------------------------------------


def test_an_unchanged_set_changes_nothing() -> None:
    """The order of the peers does not matter."""
    helper = Helper().configured(A, B, C)
    assert Verdicts((OK,) * 3) == helper.send(SetPeers((C, A, B)))
    assert [] == helper.pop_steps()


def test_only_the_difference_is_applied() -> None:
    """One peer is removed, one moves, one stays, and one is new. Routes change before peers, because a
    new peer can be the relay of others. An address is closed before it has a route, and stays closed."""
    helper = Helper().configured(A, B, C)
    moved, new = replace(B, endpoint=ip_address("198.51.100.1")), peer("node-d", 4)
    helper.send(SetPeers((moved, C, new)))
    expected = [
        ("unroute", A.overlay_addr),
        ("close", new.overlay_addr),
        ("route", new.overlay_addr),
        ("remove", A.public_key),
        ("set", moved),
        ("set", new),
    ]
    assert expected == helper.pop_steps()
    assert helper.has((moved, C, new))


def test_a_new_key_gets_the_address_after_the_old_key_is_removed() -> None:
    """The device does both in one change. The route stays."""
    helper = Helper().configured(A, B)
    returned = replace(A, public_key=b"\x77" * 32)
    helper.send(SetPeers((returned, B)))
    assert [("remove", A.public_key), ("set", returned)] == helper.pop_steps()
    assert helper.has((returned, B))


def test_a_peer_with_a_new_address_gets_a_new_route() -> None:
    """Both routes change before the device."""
    helper = Helper().configured(A)
    moved = replace(A, overlay_addr=derive(NET, b"node-a", 1))
    helper.send(SetPeers((moved,)))
    moves = [("close", moved.overlay_addr), ("route", moved.overlay_addr), ("set", moved)]
    assert [("unroute", A.overlay_addr), *moves] == helper.pop_steps()


def test_two_peers_can_exchange_their_addresses() -> None:
    """In this small net, each address follows from both names."""
    net = ip_network("10.0.0.0/28")
    sixteen = [{derive(net, name, attempt) for attempt in range(16)} for name in (b"node-a", b"node-b")]
    helper = Helper(replace(PINNED, overlay_net=net)).greeted()
    own = helper.send(SetAddr(1))
    assert isinstance(own, OwnAddress)
    first, second = sorted((sixteen[0] & sixteen[1]) - {own.address})[:2]
    helper.send(SetPeers((replace(A, overlay_addr=first), replace(B, overlay_addr=second))))
    swapped = replace(A, overlay_addr=second), replace(B, overlay_addr=first)
    assert Verdicts((OK, OK)) == helper.send(SetPeers(swapped))
    assert helper.has(swapped)


def test_an_active_peer_that_is_refused_later_is_removed() -> None:
    """The peer has a new endpoint, which is not allowed."""
    helper = Helper().configured(A, B)
    verdicts = helper.send(SetPeers((replace(A, endpoint=ip_address("127.0.0.1")), B)))
    assert Verdicts(((PeerVerdict.ENDPOINT_CLASS, HostsVerdict.NO_PEER), OK)) == verdicts
    assert helper.has((B,))


def test_active_peers_keep_their_places_when_fake_members_join() -> None:
    """There are two places, and both are taken."""
    helper = Helper(replace(PINNED, max_peers=2)).configured(A, B)
    fakes = peer("fake-1", 11), peer("fake-2", 12)
    verdicts = helper.send(SetPeers((*fakes, A, B)))
    assert Verdicts(((PeerVerdict.TOO_MANY, HostsVerdict.NO_PEER),) * 2 + (OK, OK)) == verdicts
    assert helper.has((A, B))


def test_a_long_list_of_active_peers_is_sent_in_parts() -> None:
    """There are 513 peers: a full part, and one more."""
    peers = tuple(peer(f"node-{i}", i, i) for i in range(MAX_PART + 1))
    helper = Helper().addressed()
    helper.send(SetPeers(peers[:MAX_PART], True))
    helper.send(SetPeers(peers[MAX_PART:]))
    assert ActivePeers(peers[:MAX_PART], True) == helper.send(GetActivePeers(0))
    assert ActivePeers(peers[MAX_PART:], False) == helper.send(GetActivePeers(1))
    assert ActivePeers((), False) == helper.send(GetActivePeers(2))
    assert ActivePeers((), False) == helper.send(GetActivePeers(65535))


def test_a_full_part_is_the_last_one_if_there_are_no_more_peers() -> None:
    """There are exactly 512 peers."""
    peers = tuple(peer(f"node-{i}", i, i) for i in range(MAX_PART))
    helper = Helper().configured(*peers)
    assert ActivePeers(peers, False) == helper.send(GetActivePeers(0))
    reading = helper.send(Status(0))
    assert isinstance(reading, StatusPart)
    assert (MAX_PART, False) == (len(reading.records), reading.more)


def test_all_parts_of_a_status_come_from_one_reading() -> None:
    """The device is read for part 0. A peer that is removed after that is still in the later parts."""
    peers = tuple(peer(f"node-{i}", i, i) for i in range(MAX_PART + 1))
    helper = Helper().addressed()
    assert StatusPart((), False) == helper.send(Status(1))
    helper.send(SetPeers(peers[:MAX_PART], True))
    helper.send(SetPeers(peers[MAX_PART:]))
    reading = tuple(PeerStatus(p.public_key, p.endpoint, 0, 0, 0, 51820) for p in peers)
    assert StatusPart(reading[:MAX_PART], True) == helper.send(Status(0))
    helper.send(SetPeers(()))
    assert StatusPart(reading[MAX_PART:], False) == helper.send(Status(1))
    assert StatusPart((), False) == helper.send(Status(0))


def test_a_status_that_cannot_be_read_gives_a_reply_with_the_error() -> None:
    """The peers stay as they were."""
    helper = Helper().configured(A)
    helper.kernel.fail_in(0)
    assert OperationFailure(Op.STATUS, errno.EIO) == helper.send(Status(0))
    assert helper.has((A,))


def test_an_error_without_a_number_gives_a_reply_with_0() -> None:
    """For example, Python's own timeout has no number."""
    helper = Helper().configured(A)

    def refuse() -> list[PeerStatus]:
        raise TimeoutError("late")

    helper.device.read = refuse  # type: ignore[method-assign]
    assert OperationFailure(Op.STATUS, 0) == helper.send(Status(0))


# --- the kernel refuses a step -----------------------------------------------------------------------------------

BEFORE = (A, B, C)
AFTER = (
    replace(A, public_key=b"\x77" * 32),  # a new key
    replace(B, overlay_addr=derive(NET, b"node-b", 1)),  # a new address
    peer("node-d", 4),
)  # and node-c has left
STEPS = 13
"""The change has twelve steps. Two routes and two peers are removed. Three peers are set. Two addresses are closed and
get their routes. One address is opened. The thirteenth step is never reached."""


@pytest.mark.parametrize("works", range(STEPS))
@pytest.mark.parametrize("following", [AFTER, BEFORE, (), (A,), (B, peer("node-e", 5))])
def test_the_next_set_completes_a_change_that_the_kernel_refused_half_way(
    works: int, following: Sequence[Peer]
) -> None:
    """Any step can be refused. The reply is then an error. After the next set, exactly the wanted peers are there."""
    helper = Helper().configured(*BEFORE)
    helper.kernel.fail_in(works)
    reply = helper.send(SetPeers(AFTER))
    assert (Verdicts((OK,) * 3) if works == STEPS - 1 else OperationFailure(Op.SET_PEERS, errno.EIO)) == reply
    helper.kernel.recover()
    assert Verdicts((OK,) * len(following)) == helper.send(SetPeers(tuple(following)))
    assert helper.has(following)
    assert ActivePeers(tuple(following), False) == _sorted_like(helper.send(GetActivePeers(0)), following)


def _sorted_like(reply: Reply, order: Sequence[Peer]) -> Reply:
    assert isinstance(reply, ActivePeers)
    return ActivePeers(tuple(sorted(reply.peers, key=list(order).index)), reply.more)


@pytest.mark.parametrize("first", range(STEPS - 1))
@pytest.mark.parametrize("second", range(4))
def test_the_next_set_also_repairs_two_failures_in_a_row(first: int, second: int) -> None:
    """The second set wants other peers than the first one."""
    helper = Helper().configured(*BEFORE)
    helper.kernel.fail_in(first)
    helper.send(SetPeers(AFTER))
    helper.kernel.fail_in(second)
    helper.send(SetPeers((B,)))
    helper.kernel.recover()
    helper.send(SetPeers((C,)))
    assert helper.has((C,))


def test_a_peer_is_set_again_if_its_last_change_failed() -> None:
    """The set wants it unchanged, but the helper does not know what the failed change did."""
    helper = Helper().configured(A)
    moved = replace(A, endpoint=ip_address("198.51.100.1"))
    helper.kernel.fail_in(1)  # the device is read first
    helper.send(SetPeers((moved,)))
    helper.kernel.recover()
    helper.send(SetPeers((A,)))
    assert [("set", A)] == helper.pop_steps()
    helper.send(SetPeers((A,)))
    assert [] == helper.pop_steps()


# --- names -------------------------------------------------------------------------------------------------------


def test_only_accepted_names_are_written() -> None:
    """A peer with a refused name gets no line."""
    helper = Helper()
    helper.hosts.taken = frozenset(("node-b",))
    helper.configured(A, B, C)
    assert HostsWritten(HostsResult.WRITTEN) == helper.send(WriteHosts())
    assert (line(A), line(C)) == helper.hosts.lines


@pytest.mark.guards("F-32")
def test_a_name_is_removed_before_its_tunnel_without_a_request() -> None:
    """Otherwise traffic for this name would leave in clear. New names wait until the agent asks for them."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    assert Verdicts((OK, OK)) == helper.send(SetPeers((B, C)))
    assert ("hosts", (line(B),)) == helper.pop_steps()[0]
    assert (line(B),) == helper.hosts.lines
    helper.send(WriteHosts())
    assert (line(B), line(C)) == helper.hosts.lines


def test_a_name_that_cannot_be_removed_does_not_stop_the_set() -> None:
    """The disk is full, or another process locks the file. The next check removes the name."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    write, helper.hosts.write = helper.hosts.write, _refuse_write  # type: ignore[method-assign]
    assert Verdicts((OK,)) == helper.send(SetPeers((B,)))
    assert helper.has((B,))
    helper.hosts.write = write  # type: ignore[method-assign]
    assert (line(A), line(B)) == helper.hosts.lines
    helper.tunnels.check()
    assert (line(B),) == helper.hosts.lines


def _refuse_write(lines: object) -> HostsResult:
    raise OSError(errno.ENOSPC, "the disk is full")


def test_an_unreadable_hosts_file_affects_only_names() -> None:
    """The tunnels work. The names come back when the file can be read again."""
    helper = Helper()
    helper.hosts.unreadable = True
    helper.addressed()
    assert Verdicts(((PeerVerdict.ACCEPTED, HostsVerdict.UNREADABLE),)) == helper.send(SetPeers((A,)))
    assert helper.has((A,))
    helper.send(WriteHosts())
    assert () == helper.hosts.lines
    helper.hosts.unreadable = False
    assert Verdicts((OK,)) == helper.send(SetPeers((A,)))
    helper.send(WriteHosts())
    assert (line(A),) == helper.hosts.lines


def test_the_agent_learns_that_the_hosts_file_was_replaced() -> None:
    """The agent shows this in its status."""
    helper = Helper().configured(A)
    helper.hosts.replaced = True
    assert HostsWritten(HostsResult.REPLACED) == helper.send(WriteHosts())


def test_a_hosts_file_that_cannot_be_written_gives_a_reply_with_the_error() -> None:
    """The tunnels stay."""
    helper = Helper().configured(A)
    helper.kernel.fail_in(0)
    assert OperationFailure(Op.WRITE_HOSTS, errno.EIO) == helper.send(WriteHosts())
    assert helper.has((A,))


def test_without_etc_hosts_the_hosts_file_is_never_touched() -> None:
    """The helper neither reads nor writes the file, not even after BYE."""
    helper = Helper(replace(PINNED, etc_hosts=False))
    helper.hosts.unreadable = True
    helper.addressed()
    assert Verdicts(((PeerVerdict.ACCEPTED, HostsVerdict.DISABLED),)) == helper.send(SetPeers((A,)))
    assert HostsWritten(HostsResult.DISABLED) == helper.send(WriteHosts())
    assert [] == helper.tunnels.check()
    helper.send(Bye())
    assert [] == [step for step in helper.pop_steps() if step[0] == "hosts"]


# --- the end -----------------------------------------------------------------------------------------------------


def test_bye_removes_the_names_then_the_tunnels_and_then_the_link() -> None:
    """No name may outlive its tunnel."""
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    helper.pop_steps()
    assert helper.monitor.phase is not Phase.ENDED
    assert ByeReply() == helper.send(Bye())
    assert helper.monitor.phase is Phase.ENDED
    assert [("hosts", ()), ("destroy", None), ("delete", None)] == helper.pop_steps()


@pytest.mark.parametrize("request_name", REQUESTS)
def test_after_bye_every_request_is_a_violation(request_name: str) -> None:
    """The helper makes no new tunnels."""
    helper = Helper(OWNED).configured(signed(A))
    helper.send(Bye())
    helper.pop_steps()
    assert "order" == helper.violation(REQUESTS[request_name])
    assert [] == helper.pop_steps()


def test_bye_runs_every_step_and_reports_an_error() -> None:
    """The link is deleted even if the hosts file cannot be written."""
    helper = Helper().configured(A)

    def refuse(lines: Sequence[tuple[Address, str]]) -> HostsResult:
        raise OSError(errno.ENOSPC, "full")

    helper.hosts.write = refuse  # type: ignore[method-assign]
    assert OperationFailure(Op.BYE, errno.ENOSPC) == helper.send(Bye())
    assert [("destroy", None), ("delete", None)] == helper.pop_steps()
    assert helper.monitor.phase is Phase.ENDED


@pytest.mark.parametrize("number", [errno.ENOSPC, None])
def test_bye_reports_the_first_of_several_errors(number: int | None) -> None:
    """The order is: names, tunnels, link. An error may have no number."""
    helper = Helper().configured(A)
    helper.kernel.fail_in(0)  # EIO for the device and the link

    def refuse(lines: Sequence[tuple[Address, str]]) -> HostsResult:
        raise OSError(number, "full") if number else OSError("full")

    helper.hosts.write = refuse  # type: ignore[method-assign]
    assert OperationFailure(Op.BYE, number or 0) == helper.send(Bye())
    assert [number, errno.EIO, errno.EIO] == [failure.errno for failure in helper.tunnels.failures]


def test_addresses_stay_closed_if_the_helper_ends_without_bye() -> None:
    """The agent is gone, or has committed a violation. Until the next start, no packet may leave in clear."""
    helper = Helper().configured(A)
    helper.tunnels.take_down()
    assert [] == helper.tunnels.failures
    assert [("hosts", ()), ("destroy", None), ("delete", None)] == helper.pop_steps()
