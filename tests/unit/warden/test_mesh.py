"""What each request changes, from its bytes to the steps in the kernel, and what remains if the kernel refuses one."""

from __future__ import annotations

import errno
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest import mock

import pytest

from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import (
    LINGER_S,
    NET,
    OWN_ADDRESS,
    OWN_KEY,
    OWNED,
    OWNER,
    PINNED,
    A,
    B,
    C,
    Helper,
    lines_of,
    moved,
    peer,
    signed,
)
from wesher.agent.helper.client import PinnedPolicy
from wesher.warden import protocol
from wesher.warden.addressing import derive
from wesher.warden.options import AcceptedSubnet
from wesher.warden.protocol import Op, Peer, Topic, Violation, encode_peer
from wesher.warden.rules import PeerVerdict, Surroundings

FIXED = ip_address("10.9.8.7")
STATIC = replace(PINNED, static_addresses=True)
UNAVAILABLE = rf"Errno {errno.EADDRNOTAVAIL}\]"

# --- order -----------------------------------------------------------------------------------------------------------

REQUESTS = {
    Op.READ: (Topic.PEERS, 0),
    Op.SET_ADDR: (1,),
    Op.SET_PEER: (signed(A),),
    Op.DROP_PEER: (A.public_key, True),
    Op.WRITE_HOSTS: (),
    Op.REVOKE: (A.public_key, OWNER.revoke(A.public_key).signature),
    Op.BYE: (),
}


@pytest.mark.covers("T-02")
@pytest.mark.parametrize("op", Op)
def test_only_a_peer_before_the_address_and_a_request_after_bye_are_out_of_order(op: Op) -> None:
    new = Helper(OWNED)
    ended = Helper(OWNED).configured(signed(A))
    ended.send(Op.BYE)

    refusing_helpers = [ended]
    if op is Op.SET_PEER:
        refusing_helpers.append(new)
    for helper in refusing_helpers:
        helper.kernel.forget()
        with pytest.raises(Violation):
            helper.send(op, *REQUESTS[op])
        assert helper.kernel.done == []
    if op is not Op.SET_PEER:
        new.send(op, *REQUESTS[op])


# --- READ ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("topic", Topic)
def test_reading_changes_nothing(topic: Topic) -> None:
    helper = Helper().configured(A)
    helper.send(Op.READ, topic, 0)
    assert helper.pop_steps() == []


def test_the_greeting_has_the_pinned_options_and_the_public_key() -> None:
    helper = Helper(replace(PINNED, keepalive=25))
    greeting = PinnedPolicy.from_json(helper.send(Op.READ, Topic.GREETING, 0))
    assert (greeting.keepalive, greeting.public_key) == (25, OWN_KEY)
    assert "private_gossip_key" not in repr(helper.mesh)


def test_all_chunks_come_from_one_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "CHUNK_BYTES", 400)
    helper = Helper().configured(A, B)
    first = helper.send(Op.READ, Topic.PEERS, 0)
    helper.drop(A, B)
    assert len(first) == 400
    assert first + helper.send(Op.READ, Topic.PEERS, 400) == encode_peer(A) + encode_peer(B)
    assert helper.send(Op.READ, Topic.PEERS, 2**64 - 1) == helper.send(Op.READ, Topic.PEERS, 0) == b""


def test_a_device_with_a_foreign_key_has_no_counters() -> None:
    helper = Helper().configured(A)
    assert A.public_key.hex().encode() in helper.send(Op.READ, Topic.COUNTERS, 0)
    helper.device.key = B.public_key
    assert helper.send(Op.READ, Topic.COUNTERS, 0) == b""


# --- SET_ADDR --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("attempt", [0, 1, 15])
def test_the_agent_chooses_only_the_attempt_and_not_even_that_with_a_pinned_address(attempt: int) -> None:
    for pinned, address in ((PINNED, derive(NET, b"self", attempt)), (replace(STATIC, address=FIXED), FIXED)):
        helper = Helper(pinned)
        assert helper.send(Op.SET_ADDR, attempt) == address.packed
        assert helper.link.address == address


@pytest.mark.parametrize(
    ("pinned_address", "around"),
    [
        (None, Surroundings((ip_network((OWN_ADDRESS, 24), strict=False),))),
        (None, Surroundings(needed=frozenset([OWN_ADDRESS]))),
        (None, Surroundings(lans=(ip_network(OWN_ADDRESS),))),
        (FIXED, Surroundings((ip_network("10.9.8.0/24"),))),
        (NET.network_address, Surroundings()),
        (NET.broadcast_address, Surroundings()),
    ],
)
def test_this_node_gets_no_address_that_the_host_cannot_use(pinned_address: object, around: Surroundings) -> None:
    helper = Helper(replace(STATIC, address=pinned_address), around)
    with pytest.raises(OSError, match=UNAVAILABLE):
        helper.addressed()
    assert helper.pop_steps() == []
    with pytest.raises(Violation):
        helper.set(A)


@pytest.mark.parametrize(
    "around", [Surroundings(used_by_other_instances=frozenset([OWN_ADDRESS])), Surroundings(lans=(NET,))]
)
def test_this_node_may_share_its_address_with_another_instance_and_use_a_lan_as_a_last_resort(
    around: Surroundings,
) -> None:
    assert Helper(surroundings=around).addressed().link.address == OWN_ADDRESS


def test_a_new_own_address_displaces_the_peers_that_use_it_and_frees_the_old_one() -> None:
    new = derive(NET, b"self", 1)
    helper = Helper(STATIC).configured(replace(A, overlay_addr=new), C)
    helper.send(Op.SET_ADDR, 1)
    assert helper.has(C)
    assert helper.set(replace(A, overlay_addr=new)) is PeerVerdict.OWN_ADDRESS
    assert helper.set(replace(A, overlay_addr=OWN_ADDRESS)) is PeerVerdict.ACCEPTED
    helper = Helper().configured(replace(B, endpoint=new))
    helper.send(Op.SET_ADDR, 1)
    assert helper.has()


# --- SET_PEER and DROP_PEER ------------------------------------------------------------------------------------------


def test_an_address_is_blocked_and_routed_before_its_peer_is_set_and_nothing_else_is_touched() -> None:
    helper = Helper().configured(A)
    helper.set(B)
    assert helper.pop_steps() == [("block", B.overlay_addr), ("route", B.overlay_addr), ("set", B)]


def test_setting_the_same_peer_again_interrupts_nothing() -> None:
    helper = Helper().configured(A, B).addressed()
    helper.set(A)
    helper.send(Op.WRITE_HOSTS)
    assert {verb for verb, _ in helper.pop_steps()} == {"route", "set"}
    assert not helper.mesh.has_news


SUBNETS = ip_network("192.168.7.0/24"), ip_network("192.168.8.0/24")
ROUTED = replace(PINNED, accept_routes=tuple(map(AcceptedSubnet, SUBNETS)))


@pytest.mark.parametrize("is_inherited", [False, True])
@pytest.mark.parametrize("after", range(4))
@pytest.mark.parametrize("before", range(4))
def test_only_a_peer_that_loses_an_allowed_ip_is_interrupted(before: int, after: int, is_inherited: bool) -> None:
    helper = Helper(ROUTED).configured(replace(A, subnets=before))
    if is_inherited:
        helper.restarted().addressed()
    helper.set(replace(A, subnets=after, endpoint=B.endpoint))
    assert set(helper.device.allowed) == {A.overlay_addr, *(net for n, net in enumerate(SUBNETS) if after >> n & 1)}
    assert helper.device.interruptions == bool(before & ~after)


def test_an_inherited_peer_loses_a_subnet_that_a_failed_request_has_given_it(monkeypatch: pytest.MonkeyPatch) -> None:
    helper = Helper(ROUTED).configured(A).restarted().addressed()
    set_peer = helper.device.set_peer

    def lose_the_reply(*args, **kwargs) -> None:
        set_peer(*args, **kwargs)
        raise TimeoutError

    monkeypatch.setattr(helper.device, "set_peer", lose_the_reply)
    with pytest.raises(TimeoutError):
        helper.set(replace(A, subnets=1))
    monkeypatch.undo()
    helper.set(A)
    assert set(helper.device.allowed) == {A.overlay_addr}


def test_an_inherited_peer_loses_a_subnet_that_is_no_longer_accepted() -> None:
    helper = Helper(ROUTED).configured(replace(A, subnets=1)).restarted(PINNED).configured(A)
    assert helper.has(A)


RIVALS = {
    "key": replace(C, public_key=A.public_key),
    "address": replace(C, overlay_addr=A.overlay_addr),
    "name": replace(C, name="Node-A"),
}


@pytest.mark.parametrize("shared", RIVALS)
def test_a_peer_replaces_one_with_the_same_key_address_or_name_even_at_the_limit(shared: str) -> None:
    helper = Helper(replace(STATIC, max_peers=2)).configured(A, B)
    assert helper.set(RIVALS[shared]) is PeerVerdict.ACCEPTED
    assert helper.has(B, RIVALS[shared])
    assert helper.mesh.has_news is (shared != "key")


@pytest.mark.parametrize("shared", ["address", "name"])
def test_a_refused_peer_replaces_nobody(shared: str) -> None:
    helper = Helper(STATIC).configured(A)
    assert helper.set(replace(RIVALS[shared], public_key=bytes(32))) is PeerVerdict.WEAK_KEY
    assert helper.pop_steps() == []


def test_new_peers_take_no_place_from_active_ones() -> None:
    helper = Helper(replace(PINNED, max_peers=2)).configured(A, B)
    assert helper.set(C) is PeerVerdict.TOO_MANY
    assert helper.pop_steps() == []
    helper.drop(A)
    assert helper.configured(C).has(B, C)


@pytest.mark.parametrize(
    "verdict", [PeerVerdict.LOCAL_NETWORK, PeerVerdict.ENDPOINT_LOCAL, PeerVerdict.ENDPOINT_TUNNELLED]
)
@pytest.mark.parametrize("is_asked", [False, True])
def test_a_peer_that_the_host_no_longer_allows_loses_its_tunnel(verdict: PeerVerdict, is_asked: bool) -> None:
    helper = Helper().configured(A, B)
    if verdict is PeerVerdict.LOCAL_NETWORK:
        helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    else:
        helper.link.refused = {A.endpoint: verdict}
    if not is_asked:
        helper.check()
        assert helper.has(B)
        assert helper.mesh.has_news
    assert helper.set(A) is verdict
    assert helper.has(B)


def test_the_agent_can_drop_a_peer_that_another_program_has_added() -> None:
    helper = Helper().configured(A)
    helper.device.peers[B.public_key] = B.endpoint
    helper.drop(B)
    assert helper.has(A)


@pytest.mark.parametrize("works", range(6))
@pytest.mark.parametrize("changed", [replace(A, public_key=C.public_key), replace(moved(A), is_reset=True), C])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_change_that_failed_halfway_is_completed_or_cleared_away(
    works: int, changed: Peer, is_repeated: bool
) -> None:
    helper = Helper().configured(A, B)
    helper.link.count_changes = lambda: 0  # no other program is at work
    helper.check()
    helper.kernel.fail_in(works)
    with suppress(OSError):
        helper.set(changed)
    helper.kernel.recover()
    if is_repeated:
        helper.set(changed)
    helper.wait(LINGER_S + 30)
    active = list(helper.mesh.peers.by_key.values())
    assert helper.has(*active)
    assert B in active
    assert changed in active or not is_repeated


# --- inherited peers -------------------------------------------------------------------------------------------------


def test_the_next_helper_changes_nothing_that_is_still_wanted() -> None:
    helper = Helper().configured(A, B, C).restarted().addressed()
    helper.wait(LINGER_S + 29)
    assert helper.pop_steps() == []
    helper.set(A)
    helper.set(moved(B))
    assert helper.has(A, moved(B), C)
    helper.send(Op.WRITE_HOSTS)
    assert helper.has(A, moved(B))
    assert {("remove", A.public_key), ("unroute", A.overlay_addr)}.isdisjoint(helper.pop_steps())


@pytest.mark.parametrize("agent", ["absent", "silent", "busy", "sets it again", "fails to drop it"])
def test_a_peer_of_the_former_owner_is_removed_whatever_the_agent_does(agent: str) -> None:
    """It may even send packets through its own tunnel, so that WireGuard roams there before each check."""
    successor = Owner(b"\7" * 32)
    helper = Helper(OWNED).configured(signed(A)).restarted(replace(OWNED, owners=(successor.public_key,)))
    if agent != "absent":
        helper.addressed()
    if agent == "sets it again":
        assert helper.set(signed(A)) is PeerVerdict.NOT_SIGNED
        assert helper.has()

    for _ in range(11):
        if A.public_key in helper.device.peers:
            helper.device.peers[A.public_key] = A.overlay_addr
        if agent == "busy":
            helper.addressed().set(successor.certify(B))
        if agent == "fails to drop it":
            helper.kernel.fail_in(0)
            with pytest.raises(OSError, match="the kernel says no"):
                helper.drop(A)
            helper.kernel.recover()
        helper.wait(30.0)

    expected_peers = [B] if agent == "busy" else []
    assert helper.has(*expected_peers)


def test_getting_the_helper_killed_does_not_prolong_the_stay_of_an_inherited_peer() -> None:
    """An agent can freeze the helper until its watchdog ends it."""
    helper = Helper(OWNED).configured(signed(A)).restarted(replace(OWNED, owners=(Owner(b"\7" * 32).public_key,)))
    for _ in range(11):
        assert helper.has(A)
        helper.now += 30.0
        helper.start(helper.pinned)
        helper.check()
    assert helper.has()


def test_with_an_owner_inherited_peers_go_at_once_if_their_deadline_cannot_be_recorded() -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "the disk is full")

    for pinned, staying in ((PINNED, [A]), (OWNED, [])):
        helper = Helper(pinned).configured(signed(A))
        helper.start(pinned)
        helper.mesh.record._write = refuse
        helper.check()
        assert helper.has(*staying)


def test_peers_that_were_set_again_get_the_full_time_from_the_next_helper() -> None:
    helper = Helper().configured(A).restarted().configured(A)
    helper.now += LINGER_S
    helper.start(PINNED)
    helper.wait(LINGER_S)
    assert helper.has(A)


def test_an_inherited_peer_outside_the_overlay_net_is_removed_too() -> None:
    helper = Helper()
    helper.device.peers[A.public_key] = A.endpoint
    helper.restarted().wait(LINGER_S + 30)
    assert helper.has()


def test_an_inherited_peer_does_not_take_along_the_route_of_its_successor() -> None:
    renewed = replace(A, public_key=B.public_key)
    assert Helper().configured(A).restarted().configured(renewed).has(renewed)


# --- BYE -------------------------------------------------------------------------------------------------------------


def test_bye_removes_the_tunnels_and_then_the_link_and_only_once() -> None:
    """Another link may have the same index by then."""
    helper = Helper().configured(A)
    helper.send(Op.BYE)
    assert helper.pop_steps() == [("destroy", None), ("delete", None)]
    assert helper.is_down()
    assert helper.lines == lines_of(A)
    helper.mesh.take_down()
    assert (helper.check(), helper.kernel.done) == ([], [])


def test_bye_runs_every_step_and_reports_the_first_error() -> None:
    def refuse() -> None:
        raise OSError(errno.EPROTO, "wireguard-go is broken")

    helper = Helper().configured(peer("node-d", 4))
    helper.kernel.fail_in(0)
    clear, helper.device.clear = helper.device.clear, refuse
    with pytest.raises(OSError, match="broken"):
        helper.send(Op.BYE)
    assert helper.kernel.refusals == 1
    helper.kernel.recover()
    helper.device.clear = clear
    helper.mesh.take_down()
    assert helper.is_down()


@pytest.mark.parametrize("op", [Op.DROP_PEER, Op.WRITE_HOSTS, Op.REVOKE, Op.BYE])
def test_a_request_without_a_result_has_an_empty_one(op: Op) -> None:
    assert Helper(OWNED).configured(signed(A)).send(op, *REQUESTS[op]) == b""


@pytest.mark.parametrize(("is_dropped", "is_refused"), [(True, False), (False, True), (True, True)])
def test_a_route_that_a_failure_has_left_behind_is_removed_by_the_next_check(
    is_dropped: bool, is_refused: bool
) -> None:
    helper = Helper().configured(A, B, C)
    helper.link.count_changes = lambda: 0  # the kernel reports no change, because there is none
    helper.check()
    with mock.patch.object(helper.link, "remove_tunnel", side_effect=OSError(errno.EIO, "stuck")):
        if is_dropped:
            with pytest.raises(OSError, match="stuck"):
                helper.drop(A)
        if is_refused:
            helper.link.around = Surroundings(needed=frozenset([B.overlay_addr]))
            with pytest.raises(OSError, match="stuck"):
                helper.check()
    helper.check()

    expected_peers = [A, B, C]
    if is_dropped:
        expected_peers.remove(A)
    if is_refused:
        expected_peers.remove(B)
    assert helper.has(*expected_peers)


def test_a_check_reports_a_tunnel_that_it_could_not_remove() -> None:
    helper = Helper().configured(A)
    helper.link.around = Surroundings(needed=frozenset([A.overlay_addr]))
    helper.kernel.fail_in(0)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.mesh.check()


def test_a_former_own_address_outside_the_overlay_net_is_not_blocked() -> None:
    helper = Helper()
    helper.link.assign(ip_address("172.16.0.1"))
    assert helper.addressed().link.blocked == {OWN_ADDRESS}


def test_dropping_an_inherited_peer_does_not_make_its_open_address_count_as_blocked() -> None:
    helper = Helper().addressed()
    helper.mesh.unconfirmed[B.public_key] = A.overlay_addr
    helper.drop(B)
    assert A.overlay_addr in helper.configured(A).link.blocked


def test_no_peer_is_left_on_the_books_after_bye() -> None:
    helper = Helper().configured(A)
    helper.send(Op.BYE)
    assert helper.mesh.read(Topic.PEERS, 0) == b""
