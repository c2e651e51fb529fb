"""The tunnels. They stay when an agent disconnects, and are repaired after changes by other programs. After a failure,
nothing wrong is left."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest.mock import patch

import pytest

from privhelper.addressing import Address, derive
from privhelper.lifetime import TunnelsLost
from privhelper.mesh import Tunnels
from privhelper.options import Pinned
from privhelper.protocol import MAX_PART, HostsResult, Op, Peer
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    GetActivePeers,
    Hello,
    HostsWritten,
    OperationFailure,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
)
from tests.unit.privhelper.helper_with_fakes import NET, OK, OWN_KEY, PINNED, A, B, C, Helper, line, peer
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.mesh.peer_selection import Policy

OWN = derive(NET, b"self", 0)
COVERED = (PeerVerdict.LOCAL_NETWORK, HostsVerdict.NO_PEER)

# --- one agent after the other -----------------------------------------------------------------------------------


def test_the_next_agent_finds_the_active_peers_unchanged() -> None:
    """The key is the same, too. The last agent disconnected without BYE."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    greeting = helper.next_agent().send(Hello("test"))
    assert isinstance(greeting, PinnedPolicy)
    assert (OWN_KEY, 2) == (greeting.public_key, greeting.active_peer_count)
    assert ActivePeers((A, B), False) == helper.send(GetActivePeers(0))
    assert [] == helper.pop_steps()
    assert helper.has((A, B))
    assert (line(A), line(B)) == helper.hosts.lines


def test_an_agent_that_sends_the_same_set_again_changes_nothing() -> None:
    """So a restart of the agent interrupts no traffic."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    helper.next_agent().addressed()
    assert Verdicts((OK, OK)) == helper.send(SetPeers((A, B)))
    assert [] == helper.pop_steps()


def test_the_same_set_is_neither_judged_nor_applied_a_second_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Either takes long in a large mesh, and an agent can repeat its set at will."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((A, B)))  # the first set has blocked their addresses, which changes the policy
    monkeypatch.delattr(Policy, "peer_verdict")
    monkeypatch.delattr(Tunnels, "_apply")
    assert Verdicts((OK, OK)) == helper.send(SetPeers((A, B)))


def test_the_peers_of_the_previous_helper_are_inherited_until_the_first_set() -> None:
    helper = Helper().configured(A).restarted()
    assert helper.tunnels.has_inherited_peers
    assert not helper.configured(A).tunnels.has_inherited_peers


def test_no_peer_is_active_after_the_tunnels_are_taken_down() -> None:
    helper = Helper().configured(A, B)
    helper.tunnels.take_down()
    assert [] == helper.tunnels.active_peers


def test_the_first_parts_of_a_set_are_forgotten_with_their_agent() -> None:
    """The set of the next agent begins with its own first part."""
    helper = Helper().configured(A)
    assert StagedPart() == helper.send(SetPeers((B,), True))
    helper.next_agent().addressed()
    assert Verdicts((OK, OK)) == helper.send(SetPeers((A, C)))
    assert helper.has((A, C))


def test_an_agent_cannot_read_the_rest_of_another_agents_status() -> None:
    """Part 1 is empty if the agent has not asked for part 0."""
    peers = tuple(peer(f"node-{i}", i, i) for i in range(MAX_PART + 1))
    helper = Helper().addressed()
    helper.send(SetPeers(peers[:1], True))
    helper.send(SetPeers(peers[1:]))
    reading = helper.send(Status(0))
    assert isinstance(reading, StatusPart)
    assert reading.more
    helper.next_agent().greeted()
    assert StatusPart((), False) == helper.send(Status(1))


@pytest.mark.parametrize("first_set", [(), (B,)])
def test_the_hosts_lines_of_an_earlier_run_stay_until_the_first_set(first_set: tuple[Peer, ...]) -> None:
    """Most of them will be wanted again, and other programs need the names until then."""
    helper = Helper().addressed()
    helper.hosts.lines = (line(A),)
    assert [] == helper.tunnels.check()
    assert (line(A),) == helper.hosts.lines
    helper.send(SetPeers(first_set))
    assert () == helper.hosts.lines


@pytest.mark.guards("F-69")
def test_the_addresses_of_live_members_stay_closed_after_a_kill() -> None:
    """The first set comes before gossip has found a member. So it has no tunnel for any of them."""
    pinned = replace(PINNED, max_peers=4)
    members = [peer(f"node-{number}", number, number) for number in range(7)]
    killed = Helper(pinned).configured(*members[:3])
    killed.send(SetPeers(tuple(members[3:])))
    again = Helper(pinned)
    again.link.blocked_in_kernel = dict.fromkeys(sorted(killed.link.blocked_in_kernel))
    again.tunnels.check()
    again.configured()
    assert {member.overlay_addr for member in members} == set(again.link.blocked_in_kernel)


@pytest.mark.guards("F-70")
def test_if_wireguard_refuses_a_peer_its_name_is_not_written() -> None:
    """The peer's address is not closed yet, so packets for this name would leave in clear."""
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    helper.kernel.fail_in(0)
    assert isinstance(helper.send(SetPeers((A, B))), OperationFailure)
    helper.kernel.recover()
    helper.send(WriteHosts())
    assert (line(A),) == helper.hosts.lines
    helper.send(SetPeers((A, B)))
    helper.send(WriteHosts())
    assert {line(A), line(B)} == set(helper.hosts.lines)


def test_a_device_with_a_foreign_key_has_an_empty_status() -> None:
    """Another program has set this key. The next check ends the helper."""
    helper = Helper().configured(A)
    helper.device.key = None
    assert [] == helper.tunnels.status()


def test_after_a_failed_change_the_next_agent_gets_the_peers_of_the_last_set() -> None:
    """Each name, key and address is there only once, so the agent can send these peers as its first set."""
    helper = Helper().configured(A, B)
    returned = replace(A, public_key=b"\x77" * 32)
    helper.kernel.fail_in(0)
    assert OperationFailure(Op.SET_PEERS, errno.EIO) == helper.send(SetPeers((returned, C)))
    helper.kernel.recover()
    helper.next_agent().addressed()
    assert ActivePeers((returned, C), False) == helper.send(GetActivePeers(0))
    assert Verdicts((OK, OK)) == helper.send(SetPeers((returned, C)))
    assert helper.has((returned, C))


def test_each_peer_has_the_pinned_keepalive() -> None:
    """The agent cannot change it."""
    helper = Helper(replace(PINNED, keepalive=25)).configured(A)
    assert {A.public_key: 25} == helper.device.keepalives


# --- the end -----------------------------------------------------------------------------------------------------


def test_the_errors_of_the_removal_are_kept() -> None:
    """The exit status and the log show them."""
    helper = Helper().configured(A)
    helper.kernel.fail_in(1)
    helper.tunnels.take_down()
    assert [errno.EIO, errno.EIO] == [failure.errno for failure in helper.tunnels.failures]
    helper.kernel.recover()
    helper.tunnels.take_down()
    assert [] == helper.tunnels.failures
    assert helper.is_down()


# --- changes by other programs -----------------------------------------------------------------------------------


def test_without_a_foreign_change_nothing_is_repaired() -> None:
    """The check itself changes nothing."""
    helper = Helper().configured(A, B)
    assert [] == helper.tunnels.check()
    assert [] == helper.pop_steps()


def test_a_change_that_failed_half_way_is_no_foreign_change() -> None:
    """The check reads the device, and completes the change. The log must not blame another program."""
    for steps in range(6):
        helper = Helper().configured(A)
        helper.kernel.fail_in(steps)
        helper.send(SetPeers((B, C)))
        helper.kernel.recover()
        assert "peers" not in helper.tunnels.check()
        assert helper.has((B, C))


def test_names_that_are_still_in_the_file_are_not_written_again() -> None:
    """Other programs watch the hosts file, and see each write."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    assert [] == helper.tunnels.check()
    assert [] == helper.pop_steps()


def test_a_check_reports_the_first_of_several_errors() -> None:
    """The other steps still run."""
    helper = Helper().configured(A)
    _remove_peer(helper)
    raised: list[OSError] = []

    def refuse(*_: object) -> None:
        raised.append(OSError(errno.ENOBUFS, f"no {len(raised)}"))
        raise raised[-1]

    helper.link.check = refuse  # type: ignore[method-assign, assignment]
    helper.link.surroundings = refuse  # type: ignore[method-assign, assignment]
    with pytest.raises(OSError, match="no 0"):
        helper.tunnels.check()
    assert len(raised) > 1


def test_after_bye_a_check_does_nothing() -> None:
    """Another link may have the name by now."""
    helper = Helper().configured(A)
    helper.send(Bye())
    helper.kernel.forget()
    assert [] == helper.tunnels.check()
    assert [] == helper.tunnels.judge_again()
    assert [] == helper.kernel.done


def _lose_link(helper: Helper) -> None:
    helper.lose_link()


def _change_setting(setting: str) -> Callable[[Helper], None]:
    def change(helper: Helper) -> None:
        helper.link.state[setting] = False

    return change


def _flush_routes(helper: Helper) -> None:
    helper.link.routes.clear()


def _take_address(helper: Helper) -> None:
    helper.link.address = None


def _remove_peer(helper: Helper) -> None:
    del helper.device.peers[A.public_key]
    helper.device.take_addresses(A.public_key)


def _add_peer(helper: Helper) -> None:
    helper.device.peers[b"\x99" * 32] = ip_address("192.0.2.99")


def _steal_address(helper: Helper) -> None:
    _add_peer(helper)
    helper.device.allowed[A.overlay_addr] = b"\x99" * 32


def _exchange_addresses(helper: Helper) -> None:
    helper.device.allowed |= {A.overlay_addr: B.public_key, B.overlay_addr: A.public_key}


def _widen_allowed_ips(helper: Helper) -> None:
    helper.device.allowed[ip_network("192.168.0.0/16")] = A.public_key


def _drop_allowed_ips(helper: Helper) -> None:
    helper.device.take_addresses(A.public_key)


def _change_key(helper: Helper) -> None:
    helper.device.key = b"\x99" * 32


def _change_port(helper: Helper) -> None:
    helper.device.port = 12345


FOREIGN: Mapping[str, tuple[Callable[[Helper], None], list[str]]] = {
    "alias changed": (_change_setting("alias"), ["alias"]),
    "MTU changed": (_change_setting("MTU"), ["MTU"]),
    "set down": (_change_setting("link down"), ["link down"]),
    "address removed": (_take_address, ["address"]),
    "routes flushed": (_flush_routes, ["routes"]),
    "peer removed": (_remove_peer, ["peers"]),
    "peer added": (_add_peer, ["peers"]),
    "address given to another": (_steal_address, ["peers"]),
    "addresses exchanged": (_exchange_addresses, ["peers"]),
    "network added to a peer": (_widen_allowed_ips, ["peers"]),
    "allowed IPs taken": (_drop_allowed_ips, ["peers"]),
    "port changed": (_change_port, ["port"]),
}


LOST: Mapping[str, tuple[Callable[[Helper], None], str]] = {
    "link deleted": (_lose_link, "interface wgoverlay was deleted"),
    "key changed": (_change_key, "changed the key of interface wgoverlay"),
}


@pytest.mark.parametrize("what", LOST)
def test_the_helper_cannot_go_on_if_its_link_or_key_was_changed(what: str) -> None:
    """This also holds before an agent has come. The addresses of peers stay closed."""
    change, message = LOST[what]
    for helper in (Helper().configured(A, B), Helper()):
        closed = set(helper.link.blocked_in_kernel)
        change(helper)
        with pytest.raises(TunnelsLost, match=message):
            helper.tunnels.check()
        helper.tunnels.take_down()
        assert helper.is_down()
        assert closed == set(helper.link.blocked_in_kernel)


@pytest.mark.parametrize("what", FOREIGN)
def test_a_foreign_change_is_repaired_and_reported(what: str) -> None:
    """Key, address, routes and peers are the same as before. A second check finds nothing."""
    change, expected = FOREIGN[what]
    helper = Helper().configured(A, B)
    change(helper)
    assert not (helper.is_link_intact() and helper.has((A, B)) and helper.link.address == OWN)
    assert expected == helper.tunnels.check()
    assert helper.is_link_intact()
    assert helper.has((A, B))
    assert (OWN, OWN_KEY) == (helper.link.address, helper.device.key)
    assert [] == helper.tunnels.check()


@pytest.mark.parametrize("what", FOREIGN)
def test_a_foreign_change_is_repaired_without_an_agent(what: str) -> None:
    """The tunnels are needed until the next agent comes."""
    change, expected = FOREIGN[what]
    helper = Helper().configured(A, B)
    helper.next_agent()
    change(helper)
    assert expected == helper.tunnels.check()
    assert helper.has((A, B))


@pytest.mark.parametrize("what", FOREIGN)
@pytest.mark.parametrize("works", range(8))
def test_the_next_check_completes_a_repair_that_failed_half_way(what: str, works: int) -> None:
    """Any step can be refused. The peers also get their keepalive back."""
    change, _ = FOREIGN[what]
    helper = Helper(replace(PINNED, keepalive=25)).configured(A, B)
    change(helper)
    helper.kernel.fail_in(works)
    try:
        helper.tunnels.check()
        failed = False
    except OSError:
        failed = True
    helper.kernel.recover()
    found = helper.tunnels.check()
    assert failed or found == []
    assert helper.is_link_intact()
    assert helper.has((A, B))
    assert helper.link.address == OWN
    assert {A.public_key: 25, B.public_key: 25} == helper.device.keepalives
    assert [] == helper.tunnels.check()


def test_a_foreign_keepalive_is_repaired() -> None:
    """The next helper also sets a new --keepalive in this way, for the peers that it takes over."""
    helper = Helper(replace(PINNED, keepalive=25)).configured(A, B)
    helper.device.keepalives[A.public_key] = 17
    assert ["peers"] == helper.tunnels.check()
    assert {A.public_key: 25, B.public_key: 25} == helper.device.keepalives


def test_the_next_helper_takes_over_the_tunnels_of_the_last_one() -> None:
    """It changes no peer, route or name that is still wanted, and keeps the endpoints that WireGuard has learned."""
    last = Helper().configured(A, B)
    last.send(WriteHosts())
    last.device.peers[A.public_key] = learned = ip_address("198.51.100.7")
    last.kernel.forget()
    helper = last.restarted()
    assert [] == helper.addressed().tunnels.check()
    helper.send(SetPeers((A, B)))
    assert [] == helper.pop_steps()
    assert learned == helper.device.peers[A.public_key]
    helper.send(SetPeers((replace(A, endpoint=C.endpoint),)))
    assert {A.public_key: C.endpoint} == helper.device.peers
    assert {A.overlay_addr} == helper.link.routes


def test_an_endpoint_that_wireguard_has_learned_is_no_foreign_change() -> None:
    """The peer now sends from another address, and WireGuard has verified it by the peer's key."""
    helper = Helper().configured(A)
    helper.device.peers[A.public_key] = ip_address("198.51.100.7")
    assert [] == helper.tunnels.check()
    assert ip_address("198.51.100.7") == helper.device.peers[A.public_key]


def test_a_repair_of_one_peer_does_not_change_the_others() -> None:
    """WireGuard may have learned better endpoints for them than the announced ones."""
    helper = Helper().configured(A, B)
    _remove_peer(helper)
    helper.tunnels.check()
    assert [("set", A)] == helper.pop_steps()


def test_wireguard_does_not_keep_a_source_address_that_this_host_has_lost() -> None:
    """The helper clears it once for each lost address, and again if this failed. It does nothing for a new address."""
    helper = Helper().configured(A)
    first, second = ip_address("192.0.2.50"), ip_address("192.0.2.51")

    def repaired(*addresses: Address) -> int:
        helper.link.around = Surroundings(addresses=frozenset(addresses))
        assert [] == helper.tunnels.check()
        return [verb for verb, _ in helper.pop_steps()].count("listen")

    assert (repaired(first), repaired(first), repaired(first, second)) == (0, 0, 0)
    assert (repaired(second), repaired(second)) == (1, 0)
    helper.link.around = Surroundings()
    helper.kernel.fail_in(1)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.tunnels.check()
    helper.kernel.recover()
    assert (repaired(), repaired()) == (1, 0)


ROAMED = ip_address("198.51.100.7")


def _roamed() -> Helper:
    """Return a helper with two peers. A is at another address than gossip announces, and WireGuard has learned it."""
    helper = Helper().configured(A, B)
    helper.device.peers[A.public_key] = ROAMED
    return helper


@pytest.mark.parametrize(
    "what",
    [
        pytest.param((A, B, C), id="a new peer"),
        pytest.param((A,), id="a removed peer"),
        pytest.param((A, replace(B, endpoint=C.endpoint)), id="another peer moves"),
        pytest.param((replace(A, overlay_addr=derive(NET, b"node-a", 1)), B), id="the peer has a new overlay address"),
        pytest.param((A, replace(B, public_key=b"\x77" * 32)), id="another peer has a new key"),
    ],
)
def test_a_learned_endpoint_survives_other_changes_of_a_set(what: tuple[Peer, ...]) -> None:
    """The learned endpoint stays as long as gossip announces the same endpoint for the peer."""
    helper = _roamed()
    helper.send(SetPeers(what))
    assert helper.device.peers[A.public_key] == ROAMED
    assert [] == helper.tunnels.check()
    helper.next_agent()
    helper.greeted().send(SetAddr(0))
    helper.send(SetPeers(what))
    assert helper.device.peers[A.public_key] == ROAMED


def test_a_new_endpoint_from_gossip_replaces_a_learned_one() -> None:
    """The peer has announced that it has moved."""
    helper = _roamed()
    helper.send(SetPeers((replace(A, endpoint=C.endpoint), B)))
    assert helper.device.peers[A.public_key] == C.endpoint


def test_a_moved_peer_causes_no_work_for_other_peers_or_the_hosts_file() -> None:
    """With 1,000 peers, that work put the helper over its time limit."""
    helper = Helper().configured(A, B)
    moved = replace(A, endpoint=C.endpoint)
    with (
        patch.object(Pinned, "allowed_ips", autospec=True, side_effect=Pinned.allowed_ips) as allowed_ips,
        patch.object(helper.hosts, "keep_only") as keep_only,
    ):
        helper.send(SetPeers((moved, B)))
    assert {call.args[1] for call in allowed_ips.call_args_list} == {moved}
    keep_only.assert_not_called()


def test_an_endpoint_that_wireguard_has_roamed_to_is_not_set_and_so_keeps_its_port() -> None:
    helper = Helper().configured(A, B)
    helper.device.peers[A.public_key] = C.endpoint
    helper.send(SetPeers((replace(A, endpoint=C.endpoint), B)))
    assert [] == helper.pop_steps()
    helper.device.peers[A.public_key] = A.endpoint  # a late packet
    helper.tunnels.check()
    assert helper.device.peers[A.public_key] == C.endpoint


def test_a_peer_that_moves_is_the_only_one_read_from_the_device() -> None:
    """Parsing all of a thousand peers would double the time that the request takes."""
    helper = Helper().configured(A, B)
    helper.kernel.forget()
    helper.send(SetPeers((replace(A, endpoint=C.endpoint), B)))
    assert [keys for verb, keys in helper.kernel.done if verb == "read"] == [{A.public_key}]


def test_a_changed_key_is_noticed_by_the_check_after_a_peer_has_moved() -> None:
    helper = Helper().configured(A)
    helper.device.key = C.public_key
    helper.send(SetPeers((replace(A, endpoint=C.endpoint),)))
    with pytest.raises(TunnelsLost, match="changed the key"):
        helper.tunnels.check()


def test_a_peer_gets_its_new_endpoint_again_if_wireguard_returns_to_the_former_one() -> None:
    """While both addresses of the peer work, a late packet from the former one is enough for that. Later, that address
    is gone, and the tunnel would lead nowhere. An endpoint that gossip never announced stays."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((replace(A, endpoint=C.endpoint), B)))
    for _ in range(2):
        helper.device.peers |= {A.public_key: A.endpoint, B.public_key: ROAMED}
        assert [] == helper.tunnels.check()
        assert helper.device.peers == {A.public_key: C.endpoint, B.public_key: ROAMED}


def test_a_peer_that_comes_back_has_no_former_endpoint() -> None:
    """It has its first endpoint again. So there is nothing to repair."""
    helper = Helper().configured(A)
    for wanted in ((replace(A, endpoint=C.endpoint),), (), (A,), (replace(A, overlay_addr=derive(NET, b"node-a", 1)),)):
        helper.send(SetPeers(wanted))
        helper.pop_steps()
        assert [] == helper.tunnels.check()
        assert [] == helper.pop_steps()


def test_a_learned_endpoint_survives_a_repair() -> None:
    """Here another program has changed the peer's allowed IPs. If it has removed the peer, the learned endpoint is
    lost."""
    helper = _roamed()
    helper.device.take_addresses(A.public_key)
    assert ["peers"] == helper.tunnels.check()
    assert helper.device.peers[A.public_key] == ROAMED
    helper.device.peers.pop(A.public_key)
    helper.device.take_addresses(A.public_key)
    assert ["peers"] == helper.tunnels.check()
    assert helper.has((A, B))


def test_an_endpoint_is_set_again_if_the_last_change_failed() -> None:
    """The helper does not know which part of that change had an effect."""
    helper = Helper().configured(A, B)
    moved = replace(A, endpoint=C.endpoint)
    helper.kernel.fail_in(1)  # the device is read first
    assert OperationFailure(Op.SET_PEERS, errno.EIO) == helper.send(SetPeers((moved, B)))
    helper.kernel.recover()
    helper.send(SetPeers((moved, B)))
    assert helper.has((moved, B))


@pytest.mark.parametrize("works", range(9))
def test_a_check_completes_a_set_that_failed_half_way(works: int) -> None:
    """No agent is there that could send the set again. In this set, an address also moves to another key."""
    helper = Helper().configured(A, B, C)
    after = (
        replace(A, public_key=b"\x77" * 32),
        replace(B, overlay_addr=derive(NET, b"node-b", 1)),
        peer("node-d", 4),
    )
    helper.kernel.fail_in(works)
    assert OperationFailure(Op.SET_PEERS, errno.EIO) == helper.send(SetPeers(after))
    helper.kernel.recover()
    helper.next_agent()
    helper.tunnels.check()
    assert helper.has(after)
    assert [] == helper.tunnels.check()
    assert ActivePeers(after, False) == helper.greeted().send(GetActivePeers(0))


def test_after_a_failed_set_the_names_of_removed_peers_are_removed() -> None:
    """The lines of the other peers stay. New names wait until the agent asks for them."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.kernel.fail_in(0)
    helper.send(SetPeers((B, C)))
    helper.kernel.recover()
    helper.tunnels.check()
    assert (line(B),) == helper.hosts.lines


def test_the_address_of_this_node_comes_back_if_it_was_lost_in_a_change() -> None:
    """The old address was removed, and the new one was refused."""
    helper = Helper().configured(A)
    helper.link.address = helper.link._address = None
    helper.tunnels.check()
    assert OWN == helper.link.address


# --- a local network that comes later ----------------------------------------------------------------------------


def test_a_new_local_network_withdraws_the_peers_that_it_covers_and_their_names() -> None:
    """Otherwise the traffic of neighbours would go into the tunnel. The next verdicts give the reason."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    assert ["peers now refused"] == helper.tunnels.check()
    assert helper.has((B,))
    assert (line(B),) == helper.hosts.lines
    assert [] == helper.tunnels.check()
    assert Verdicts((COVERED, OK)) == helper.send(SetPeers((A, B)))


def test_the_peers_come_back_by_themselves_when_the_network_is_gone() -> None:
    """The agent need not send its set again."""
    helper = Helper().configured(A, B)
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    helper.tunnels.check()
    helper.link.around = Surroundings()
    assert ["peers accepted again"] == helper.tunnels.check()
    assert helper.has((A, B))


@pytest.mark.parametrize("what", ["a network", "an endpoint"])
def test_a_refused_peer_comes_back_by_itself_when_the_reason_is_gone(what: str) -> None:
    """A peer that was refused for another reason does not."""
    helper = Helper()
    if what == "a network":
        helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    else:
        helper.link.refused = {A.endpoint: PeerVerdict.ENDPOINT_LOCAL}
    helper.configured(A, replace(B, public_key=bytes(32)), C)
    assert [] == helper.tunnels.check()
    assert helper.has((C,))
    helper.link.around, helper.link.refused = Surroundings(), {}
    assert ["peers accepted again"] == helper.tunnels.check()
    assert helper.has((A, C))
    assert [] == helper.tunnels.check()


def test_a_refused_peer_comes_back_even_if_a_check_failed() -> None:
    """The next check completes the change."""
    helper = Helper(surroundings=Surroundings((ip_network(A.overlay_addr),))).configured(A, B)
    helper.link.around = Surroundings()
    helper.kernel.fail_in(0)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.tunnels.check()
    helper.kernel.recover()
    helper.tunnels.check()
    assert helper.has((A, B))


def test_a_refused_peer_that_is_no_longer_wanted_does_not_come_back() -> None:
    """Only the last set counts."""
    helper = Helper(surroundings=Surroundings((ip_network(A.overlay_addr),))).configured(A, B)
    helper.send(SetPeers((B,)))
    helper.link.around = Surroundings()
    assert [] == helper.tunnels.check()


def test_a_foreign_route_to_a_peers_address_removes_only_this_peer() -> None:
    """The route counts as a local network. The other peers are repaired."""
    helper = Helper().configured(A, B, C)
    _flush_routes(helper)
    helper.link.around = Surroundings((ip_network(B.overlay_addr),))
    helper.tunnels.check()
    assert helper.has((A, C))
    assert helper.is_link_intact()
    assert [] == helper.tunnels.check()


def test_a_repair_writes_no_names_that_the_agent_has_not_asked_for() -> None:
    """The names of this set were never written."""
    helper = Helper().configured(A, B)
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    helper.tunnels.check()
    assert [] == [step for step in helper.pop_steps() if step[0] == "hosts"]


def test_a_repair_writes_no_names_between_a_new_set_and_the_request_for_its_names() -> None:
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    helper.send(SetPeers((A, B)))
    assert [] == helper.tunnels.check()
    assert (line(A),) == helper.hosts.lines


def test_names_that_another_program_has_removed_are_written_again() -> None:
    """A container engine rewrites the hosts file of a pod for each container that it starts."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.hosts.lines = ()
    assert ["names"] == helper.tunnels.check()
    assert {line(A), line(B)} == set(helper.hosts.lines)
    assert [] == helper.tunnels.check()


@pytest.mark.parametrize("state", ["unreadable", "replaced"])
def test_no_name_is_missing_in_a_file_that_is_unreadable_or_replaced(state: str) -> None:
    """An unreadable file may have all names, and the helper must not write to a new file."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    helper.hosts.lines = ()
    setattr(helper.hosts, state, True)
    assert [] == helper.tunnels.check()
    assert [] == [step for step in helper.pop_steps() if step[0] == "hosts"]


def test_a_peer_is_removed_even_if_its_name_cannot_be_removed() -> None:
    """The next check tries again to remove the name."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    write = helper.hosts.write

    def refuse(lines: object) -> None:
        raise OSError(errno.EAGAIN, "locked")

    helper.hosts.write = refuse  # type: ignore[method-assign, assignment]
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    with pytest.raises(BlockingIOError):
        helper.tunnels.check()
    assert helper.has((B,))
    helper.hosts.write = write  # type: ignore[method-assign]
    helper.tunnels.check()
    assert (line(B),) == helper.hosts.lines


def test_a_check_also_removes_a_name_before_its_tunnel() -> None:
    """Otherwise programs could still find the address, and their traffic would leave in clear."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.pop_steps()
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    helper.tunnels.check()
    steps = [step[0] for step in helper.pop_steps()]
    assert "hosts" == steps[0]
    assert 1 == steps.count("hosts")


def test_a_name_from_an_interrupted_write_is_removed_with_its_peer() -> None:
    """The first write of the names failed at its end, and the agent does not ask again."""
    helper = Helper().configured(A, B)
    write = helper.hosts.write

    def break_off(lines: Sequence[tuple[Address, str]]) -> None:
        write(lines)
        raise OSError(errno.EIO, "at fsync")

    helper.hosts.write = break_off  # type: ignore[method-assign, assignment]
    assert OperationFailure(Op.WRITE_HOSTS, errno.EIO) == helper.send(WriteHosts())
    helper.hosts.write = write  # type: ignore[method-assign]
    helper.link.around = Surroundings((ip_network(A.overlay_addr),))
    helper.tunnels.check()
    assert (line(B),) == helper.hosts.lines


def _refuse_write(lines: object) -> HostsResult:
    raise OSError(errno.ENOSPC, "the disk is full")


def test_after_a_complete_write_the_helper_has_no_name_to_remove() -> None:
    """Earlier failures do not matter. Neither the next check nor the next set writes the file."""
    helper = Helper().configured(A, B, C)
    helper.send(WriteHosts())
    write, helper.hosts.write = helper.hosts.write, _refuse_write  # type: ignore[method-assign]
    helper.send(SetPeers((B, C)))
    assert OperationFailure(Op.WRITE_HOSTS, errno.ENOSPC) == helper.send(WriteHosts())
    helper.hosts.write = write  # type: ignore[method-assign]
    helper.send(WriteHosts())
    assert (line(B), line(C)) == helper.hosts.lines
    helper.pop_steps()
    assert [] == helper.tunnels.check()
    helper.send(SetPeers((B, C)))
    assert [] == helper.pop_steps()


def test_a_removed_peer_loses_its_line_even_after_several_failed_writes() -> None:
    """The failed writes were for other peers. Each check reports that the old line is still there."""
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    write, helper.hosts.write = helper.hosts.write, _refuse_write  # type: ignore[method-assign]
    for wanted in ((B,), (B, C), (B, C)):
        helper.send(SetPeers(wanted))
        assert OperationFailure(Op.WRITE_HOSTS, errno.ENOSPC) == helper.send(WriteHosts())
    with pytest.raises(OSError, match="full"):
        helper.tunnels.check()
    helper.hosts.write = write  # type: ignore[method-assign]
    assert (line(A),) == helper.hosts.lines
    helper.tunnels.check()
    assert (line(B), line(C)) == helper.hosts.lines


def test_each_check_reports_a_line_that_could_not_be_removed() -> None:
    """No wanted line is missing, but one line is too many."""
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    helper.hosts.write = _refuse_write  # type: ignore[method-assign]
    helper.send(SetPeers(()))
    assert OperationFailure(Op.WRITE_HOSTS, errno.ENOSPC) == helper.send(WriteHosts())
    for _ in range(2):
        with pytest.raises(OSError, match="full"):
            helper.tunnels.check()


def test_the_next_set_removes_a_line_that_could_not_be_removed_before() -> None:
    """The helper removes the line before it changes a tunnel, and only once."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    write, helper.hosts.write = helper.hosts.write, _refuse_write  # type: ignore[method-assign]
    helper.send(SetPeers((B,)))
    helper.send(WriteHosts())
    helper.hosts.write = write  # type: ignore[method-assign]
    helper.pop_steps()
    helper.send(SetPeers((B, C)))
    helper.send(SetPeers((B, C)))
    steps = helper.pop_steps()
    assert ("hosts", (line(B),)) == steps[0]
    assert [] == [step for step in steps[1:] if step[0] == "hosts"]


@pytest.mark.guards("F-50")
@pytest.mark.parametrize("is_asked", [False, True])
def test_old_lines_are_removed_when_a_replaced_file_comes_back(is_asked: bool) -> None:
    """For example, an editor or a backup can put the open file in its place again."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.hosts.replaced = True
    helper.send(SetPeers((B,)))
    if is_asked:
        assert HostsWritten(HostsResult.REPLACED) == helper.send(WriteHosts())
    assert [] == helper.tunnels.check()
    helper.hosts.replaced = False
    assert (line(A), line(B)) == helper.hosts.lines
    assert [] == helper.tunnels.check()
    assert (line(B),) == helper.hosts.lines


@pytest.mark.guards("F-51")
def test_the_helper_does_not_store_the_names_of_failed_writes() -> None:
    """A disk can be full for a long time, and an agent can invent any number of names."""
    helper = Helper(replace(PINNED, max_peers=5)).addressed()
    helper.hosts.write = _refuse_write  # type: ignore[method-assign]
    sizes = []
    for round_ in range(20):
        helper.send(SetPeers(tuple(peer(f"node-{round_}-{number}", number, number) for number in range(5))))
        assert OperationFailure(Op.WRITE_HOSTS, errno.ENOSPC) == helper.send(WriteHosts())
        sizes.append(sum(len(held) for held in vars(helper.tunnels).values() if isinstance(held, (list, dict, set))))
    assert 1 == len(set(sizes[2:]))


# --- names that the operator uses ---------------------------------------------------------------------------------


def test_a_name_that_the_operator_begins_to_use_loses_its_line() -> None:
    """The agent need not ask, because a hostile agent never would. The tunnel stays."""
    helper = Helper().configured(A, B)
    helper.send(WriteHosts())
    helper.hosts.taken = frozenset(("node-a",))
    helper.pop_steps()
    assert ["names now refused"] == helper.tunnels.check()
    assert [("hosts", (line(B),))] == helper.pop_steps()
    assert helper.has((A, B))
    assert [] == helper.tunnels.check()
    assert Verdicts(((PeerVerdict.ACCEPTED, HostsVerdict.TAKEN), OK)) == helper.send(SetPeers((A, B)))


def test_names_keep_their_lines_while_the_hosts_file_is_unreadable() -> None:
    """The helper cannot know then which names the operator uses."""
    helper = Helper().configured(A)
    helper.send(WriteHosts())
    helper.hosts.unreadable = True
    helper.pop_steps()
    assert [] == helper.tunnels.check()
    assert [] == helper.pop_steps()
    assert (line(A),) == helper.hosts.lines


def test_a_name_that_never_had_a_line_is_not_reported() -> None:
    """The name was refused from the start."""
    helper = Helper()
    helper.hosts.taken = frozenset(("node-a",))
    helper.configured(A, B).send(WriteHosts())
    assert [] == helper.tunnels.check()


# --- names -------------------------------------------------------------------------------------------------------


def test_with_a_suffix_the_lines_have_the_whole_names() -> None:
    """A name without a dot gets the suffix. A name outside the suffix gets no line."""
    helper = Helper(replace(PINNED, hosts_suffix="mesh.example"))
    wanted = (A, peer("node-b.mesh.example", 2, 2), peer("git.corp.example", 3, 3))
    verdicts = helper.addressed().send(SetPeers(wanted))
    assert Verdicts((OK, OK, (PeerVerdict.ACCEPTED, HostsVerdict.OTHER_DOMAIN))) == verdicts
    helper.send(WriteHosts())
    assert ((A.overlay_addr, "node-a.mesh.example"), line(wanted[1])) == helper.hosts.lines
