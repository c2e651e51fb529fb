"""The tasks that keep the real helper in step with the members, in virtual time."""

from __future__ import annotations

import asyncio
import errno
import selectors
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial, wraps
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from privhelper.addressing import Address, derive
from privhelper.protocol import Op, Peer
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.unit.agent.owned_node import running
from tests.unit.agent.relay_packets import make_initiation, new_index
from tests.unit.mesh.members import NET, POLICY, hide, key, member
from tests.unit.real_helper import DirectClient, Helper
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels import peer_sync
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.peer_sync import AUDIT_INTERVAL_S, MAX_OVERLAPS, RETRY_INTERVAL_S, PeerSync
from wesher.faults import Fault
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.new_names import MAX_DEFERRAL_S
from wesher.mesh.peer_selection import Refusal, make_refusal, select_peers
from wesher.mesh.retention import RetainedPeers
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity, Member

MOMENT_S = 0.01
NAMES_WRITTEN_S = MAX_DEFERRAL_S + 2
TURN_S = 0.0001
"""What each iteration of the event loop takes, so that time passes even in a busy loop."""


class ImpatientSelector(selectors.SelectSelector):
    """It advances its clock instead of waiting."""

    now = 1000.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "every task is waiting for another"
        self.now += max(timeout, TURN_S)
        return []


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        selector = ImpatientSelector()
        runner = asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector))
        with patch("time.monotonic", lambda: selector.now), runner:
            runner.run(test(*args, **kwargs))

    return run


def address_of(name: str) -> Address:
    return derive(NET, name.encode(), 0)


def make_helper(*, covered: Iterable[str] = (), **options: Any) -> Helper:
    """Return a helper whose host needs the overlay addresses of the `covered` nodes for itself."""
    helper = Helper(replace(POLICY.pinned, **options))
    helper.link.around = Surroundings(needed=frozenset(map(address_of, covered)))
    return helper


def list_names(helper: Helper) -> dict[str, Address]:
    return {name: address for address, name in helper.hosts.lines}


def count_syncs(helper: Helper) -> int:
    return sum(op is Op.WRITE_HOSTS for op, _ in helper.requests)


@asynccontextmanager
async def syncing(
    helper: Helper, members: list[Member], retained: Sequence[Peer] = (), relay: PacketRelay | None = None
) -> AsyncIterator[PeerSync]:
    """Run the tasks of a node that knows `members`, and enter the block after their first round."""
    client = DirectClient(helper)
    node = SimpleNamespace(
        rank_members=lambda: members,
        members=lambda: members,
        get_live_others=list,
        working_addresses={},
        identity=Identity("me", bytes(4), 7946),
        set_addresses=lambda _: None,
    )
    ownership = SimpleNamespace(revoked=frozenset(), has_owner=False, is_evicted=False, is_displaced=lambda _: False)
    local_node = SimpleNamespace(session=await client.open_session(), ownership=ownership)
    gossip = SimpleNamespace(relay=relay, set_tunnels=lambda *_: None, process_output=lambda: None)
    gossip.set_relay_clients = partial(GossipTransport.set_relay_clients, gossip)
    known_nodes = KnownNodes((), own_name="me", forget_after=60, max_nodes=10, now=0)
    retention = RetainedPeers(0.0, lambda _: False)
    retention.adopt(retained)
    peers = PeerSync(client, node, local_node, retention, gossip, SubnetGateways(node, known_nodes), known_nodes)
    client.on_event = lambda _: peers.on_helper_changed()
    async with running(peers.run()), running(peers.watch_helper()):
        await asyncio.sleep(MOMENT_S)
        yield peers


async def sync(peers: PeerSync) -> None:
    peers.request_sync()
    await asyncio.sleep(MOMENT_S)


@pytest.mark.parametrize("etc_hosts", [True, False])
@in_virtual_time
async def test_the_helper_hears_of_each_change_and_of_nothing_else(etc_hosts: bool) -> None:
    """Even an empty first round ends with WRITE_HOSTS, which drops inherited peers and reports readiness. A newcomer
    whose name is deferred needs none."""
    helper, members = make_helper(etc_hosts=etc_hosts), [member("me")]
    async with syncing(helper, members) as peers:
        for new in ([], [member("a")], [], [member("b")], []):
            members.extend(new)
            await sync(peers)
        assert count_syncs(helper) == (1 if etc_hosts else 3)
        assert helper.pop_changes() == [(Op.SET_PEER, key("a")), (Op.SET_PEER, key("b"))]
        await asyncio.sleep(NAMES_WRITTEN_S)
        helper.requests.clear()
        await asyncio.sleep(3 * AUDIT_INTERVAL_S)
        assert {op for op, _ in helper.requests} == {Op.READ}
        assert peers.problems == []


@pytest.mark.guards("F-92")
@in_virtual_time
async def test_the_relay_serves_public_and_hidden_peers_but_no_address_without_a_tunnel() -> None:
    """A member can choose a name whose overlay address belongs to a machine in this host's network."""
    members, relay = [hide(member("sender")), member("public"), hide(member("liar"))], PacketRelay(51820)

    def initiate(name: str) -> Sequence[Endpoint] | None:
        return relay.route(make_initiation(key(name), new_index()), Endpoint(address_of("sender"), 51820), 1000.0)

    async with syncing(make_helper(covered=["liar"]), members, relay=relay):
        assert initiate("public") == [Endpoint(address_of("public"), 51820)]
        assert initiate("liar") == ()


@in_virtual_time
async def test_a_peer_that_was_reset_gets_a_first_packet(monkeypatch: pytest.MonkeyPatch) -> None:
    """The helper has ended its session. Until there is a new one, this node drops whatever the peer sends."""
    reset: list[Peer] = []
    monkeypatch.setattr(peer_sync, "schedule_first_packets", lambda _node, _new, _count, peers: reset.extend(peers))
    async with syncing(make_helper(), [member("a"), member("b")]) as peers:
        await peers.paths.reset_now(key("a"))
        await asyncio.sleep(NAMES_WRITTEN_S)
    assert [peer.name for peer in reset] == ["a"]


# --- refusals


def test_every_verdict_has_a_text_for_the_user() -> None:
    refusals = [verdict for verdict in (*PeerVerdict, *HostsVerdict) if verdict.name not in ("ACCEPTED", "HELD")]
    assert len({make_refusal("a", verdict) for verdict in refusals}) == len(refusals)


@in_virtual_time
async def test_the_refusal_of_a_remembered_member_is_reported_once_the_member_is_alive() -> None:
    members, remembered = [member("me")], select_peers([member("a")], POLICY, {}).peers
    async with syncing(make_helper(covered="a"), members, remembered) as peers:
        assert peers.refused == ()
        members.append(member("a"))
        await sync(peers)
        assert peers.refused == (Refusal("a", "PEER_LOCAL_NETWORK"),)


@pytest.mark.parametrize("is_told", [True, False])
@in_virtual_time
async def test_a_peer_goes_with_a_new_local_network_and_comes_back_when_that_is_gone(is_told: bool) -> None:
    helper = make_helper()
    async with syncing(helper, [member("a")]) as peers:
        await asyncio.sleep(NAMES_WRITTEN_S)
        for needed, refused in (({address_of("a")}, (Refusal("a", "PEER_LOCAL_NETWORK"),)), (set(), ())):
            helper.link.around = Surroundings(needed=frozenset(needed))
            helper.mesh.check()
            helper.mesh.has_news = False
            if is_told:
                peers.on_helper_changed()
            await asyncio.sleep(2 if is_told else AUDIT_INTERVAL_S)
            assert peers.refused == refused
            assert list(peers.active_peers) == [peer.name for peer in helper.mesh.peers.by_key.values()]
        assert list(peers.active_peers) == ["a"]


@in_virtual_time
async def test_a_name_that_the_operator_begins_to_use_is_reported_and_keeps_its_tunnel() -> None:
    helper = make_helper()
    async with syncing(helper, [member("a")]) as peers:
        await asyncio.sleep(NAMES_WRITTEN_S)
        helper.hosts.taken = frozenset("a")
        helper.mesh.check()
        await asyncio.sleep(AUDIT_INTERVAL_S)
        assert (peers.refused, list(peers.active_peers)) == ((Refusal("a", hosts_reason="HOSTS_TAKEN"),), ["a"])


@pytest.mark.parametrize("names", [("a", "A.mesh"), ("A.mesh", "a")])
@in_virtual_time
async def test_a_full_name_wins_over_one_that_gets_the_suffix_whichever_came_first(names: Sequence[str]) -> None:
    helper, members = make_helper(hosts_suffix="mesh"), []
    async with syncing(helper, members) as peers:
        for name in names:
            members.append(member(name))
            peers.request_sync()
            await asyncio.sleep(NAMES_WRITTEN_S)
        assert list_names(helper) == {"A.mesh": address_of("A.mesh")}
        assert peers.refused == (Refusal("a", hosts_reason="HOSTS_DOUBLE"),)
        assert len(peers.active_peers) == 2


@pytest.mark.parametrize(("refused", "accepted"), [("a", "a.mesh"), ("a.mesh", "a")])
@in_virtual_time
async def test_a_refused_peer_takes_no_line_from_another_node(refused: str, accepted: str) -> None:
    helper = make_helper(covered=[refused], hosts_suffix="mesh")
    async with syncing(helper, [member("a"), member("a.mesh")]) as peers:
        await asyncio.sleep(NAMES_WRITTEN_S)
        assert list_names(helper) == {"a.mesh": address_of(accepted)}
        assert peers.refused == (Refusal(refused, "PEER_LOCAL_NETWORK"),)


# --- names that outlast their tunnels


@in_virtual_time
async def test_a_name_is_held_until_its_node_is_forgotten_at_whatever_moment_that_happens() -> None:
    for turns in range(12):
        helper, members = make_helper(), [member("a"), member("b")]
        async with syncing(helper, members) as peers:
            await asyncio.sleep(NAMES_WRITTEN_S)
            members.pop()
            peers.request_sync()
            await asyncio.sleep(turns * TURN_S)
            members.pop()
            peers.release_name("a")
            await asyncio.sleep(MOMENT_S)
            assert (list(list_names(helper)), helper.device.peers) == (["b"], {})


@in_virtual_time
async def test_a_forgotten_name_is_released_even_if_the_first_attempt_fails() -> None:
    helper, members = make_helper(), [member("a")]
    async with syncing(helper, members) as peers:
        await asyncio.sleep(NAMES_WRITTEN_S)
        members.pop()
        helper.kernel.fail_in(0)
        peers.release_name("a")
        await asyncio.sleep(MOMENT_S)
        helper.kernel.recover()
        await asyncio.sleep(RETRY_INTERVAL_S)
        assert list_names(helper) == {}


# --- problems


@in_virtual_time
async def test_a_failure_is_reported_and_tried_again() -> None:
    helper = make_helper()
    helper.mesh.set_address(0)
    helper.link.is_there, helper.hosts.unreadable = False, True
    async with syncing(helper, [member("a")]) as peers:
        assert peers.problems == [f"KERNEL_REFUSED set_peer {errno.ENODEV}", f"HOSTS_NOT_WRITTEN {errno.EIO}"]
        assert not peers.synced.is_set()
        helper.link.is_there, helper.hosts.unreadable = True, False
        await asyncio.sleep(RETRY_INTERVAL_S)
        assert (peers.problems, list(peers.active_peers), peers.synced.is_set()) == ([], ["a"], True)


@in_virtual_time
async def test_a_replaced_hosts_file_is_reported_and_logged_once(caplog) -> None:
    helper = make_helper()
    helper.hosts.replaced = True
    async with syncing(helper, [member("a")]) as peers:
        await asyncio.sleep(2 * AUDIT_INTERVAL_S)
        assert (peers.problems, peers.synced.is_set()) == (["HOSTS_REPLACED"], True)
    assert caplog.messages == [str(Fault.HOSTS_REPLACED())]


@in_virtual_time
async def test_a_hosts_file_that_the_launcher_could_not_open_is_reported() -> None:
    helper = make_helper()
    helper.mesh.greeting = helper.mesh.greeting.replace(b'"has_hosts_file": true', b'"has_hosts_file": false')
    async with syncing(helper, []) as peers:
        assert peers.problems == ["HOSTS_NOT_OPENED"]


@in_virtual_time
async def test_only_the_widest_networks_that_cover_a_peer_are_reported() -> None:
    """A stranger on the LAN can advertise thousands."""
    helper = make_helper()
    covering = [ip_network((address_of("a"), length), strict=False) for length in range(9, 30)]
    async with syncing(helper, [member("a")]) as peers:
        for around, reported in (
            (Surroundings(lans=(covering[-1], ip_network(address_of("b")))), covering[-1:]),
            (Surroundings(doubtful=tuple(reversed(covering))), covering[:MAX_OVERLAPS]),
            (Surroundings(), []),
        ):
            helper.link.around = around
            peers.on_helper_changed()
            await asyncio.sleep(MOMENT_S)
            assert peers.problems == [f"NETWORK_OVERLAPS {network}" for network in reported]


# --- no busy loops


@in_virtual_time
async def test_a_program_that_keeps_removing_a_peer_is_answered_once_per_audit(monkeypatch, caplog) -> None:
    helper = make_helper()
    async with syncing(helper, [member("a")]) as peers:
        await asyncio.sleep(NAMES_WRITTEN_S)
        helper.device.remove_peer(key("a"))
        monkeypatch.setattr(helper.device, "set_peer", lambda *_, **__: peers.on_helper_changed())
        helper.pop_changes()
        await asyncio.sleep(3 * AUDIT_INTERVAL_S)
    assert helper.pop_changes() == [(Op.SET_PEER, key("a"))] * 3
    assert caplog.messages == ["repaired: peers"] * 3


@in_virtual_time
async def test_the_peers_are_audited_as_soon_as_the_helper_has_repaired_something() -> None:
    helper = make_helper()
    async with syncing(helper, [member("a")]) as peers:
        helper.device.remove_peer(key("a"))
        peers.on_interface_repaired()
        await asyncio.sleep(MOMENT_S)
        assert helper.device.peers == {key("a"): ip_address(member("a").addr)}


@in_virtual_time
async def test_members_that_displace_each_other_cause_no_busy_loop() -> None:
    """Each claims to be at the next one's overlay address. Given those endpoints, the helper drops one for another."""
    members = [replace(member(name), addr=address_of(other).packed) for name, other in ("ab", "bc", "ca")]
    helper = make_helper()
    async with syncing(helper, members):
        helper.requests.clear()
        await asyncio.sleep(3)
    assert count_syncs(helper) <= 10


@in_virtual_time
async def test_retries_do_not_multiply_while_a_failure_lasts() -> None:
    helper = make_helper()
    helper.hosts.unreadable = True
    async with syncing(helper, []) as peers:
        for _ in range(20):
            await sync(peers)
        helper.requests.clear()
        await asyncio.sleep(3.5 * RETRY_INTERVAL_S)
    assert count_syncs(helper) == 3
