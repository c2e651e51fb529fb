"""The tasks that keep the real helper in step with the members, in virtual time."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from privhelper.bounds import Address
from tests.unit.agent.mesh.members import NET, POLICY, hide, key, member, metadata
from tests.unit.agent.owned_node import running
from tests.unit.agent.relay_packets import make_initiation, new_index
from tests.unit.real_helper import DirectClient, Helper
from tests.unit.steps import counting_steps
from tests.unit.virtual_time import TURN_S, in_virtual_time
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.peers.peer_selection import Refusal, make_refusal, select_peers
from wesher.agent.mesh.peers.retention import RetainedPeers
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.swim.member import Identity, Member
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels import peer_sync
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.peer_sync import AUDIT_INTERVAL_S, MAX_OVERLAPS, RETRY_INTERVAL_S, PeerSync
from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.metadata.node import RELAY_FLAG, AddressClaim
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive
from wesher.warden.protocol import Op, Peer
from wesher.warden.rules import HostsVerdict, PeerVerdict, Surroundings

MOMENT_S = 0.01
NAMES_WRITTEN_S = MAX_DEFERRAL_S + 2


def address_of(name: str) -> Address:
    return derive(NET, name.encode(), 0)


def make_helper(*, covered: Iterable[str] = (), **options: Any) -> Helper:
    """Return a helper whose host needs the overlay addresses of the `covered` nodes for itself."""
    helper = Helper(replace(POLICY.pinned, **options))
    helper.link.around = Surroundings(needed=frozenset(map(address_of, covered)))
    return helper


def list_names(helper: Helper) -> dict[str, Address]:
    return {name: address for address, name in helper.hosts.lines if address != helper.mesh.address}


def count_syncs(helper: Helper) -> int:
    return sum(op is Op.WRITE_HOSTS for op, _ in helper.requests)


class Table:
    """Stands in for gossip's node. Whenever the agent begins a sync, it reports what has changed in `members`."""

    def __init__(self, members: list[Member]) -> None:
        self.identity, self.keyring = Identity("me", bytes(4), 7946), None
        self.working_addresses, self.round_trips, self.candidates = {}, {}, {}
        self.get_lag = self.estimate_round_trip = lambda _: 0.0
        self.members = self.rank_members = members.copy
        self.set_addresses = self.candidates.update
        self._by_name: dict[str, Member] = {}
        self._changed: set[str] = set()

    def watch_members(self) -> set[str]:
        return self._changed

    def get_member(self, name: str) -> Member | None:
        return self._by_name.get(name)

    def get_gone(self) -> list[Member]:
        before, self._by_name = self._by_name, {one.name: one for one in self.members()}
        self._changed.update(name for name, _ in before.items() ^ self._by_name.items())
        return [one for one in self._by_name.values() if not one.is_live]


@asynccontextmanager
async def syncing(
    helper: Helper,
    members: list[Member],
    retained: Sequence[Peer] = (),
    relay: PacketRelay | None = None,
    retain_s: float = 0.0,
) -> AsyncIterator[PeerSync]:
    """Run the tasks of a node that knows `members`, and enter the block after their first round."""
    client = DirectClient(helper)
    node = Table(members)
    ownership = SimpleNamespace(revoked=frozenset(), has_owner=False, is_revoked=False)
    ownership.is_displaced = ownership.has_expired = lambda _: False
    local_node = SimpleNamespace(session=await client.open_session(), ownership=ownership)
    gossip = SimpleNamespace(relay=relay, set_tunnels=lambda *_: None, process_output=lambda: None)
    gossip.set_relay_clients = partial(GossipTransport.set_relay_clients, gossip)
    known_nodes = KnownNodes((), own_name="me", forget_after=60, max_nodes=10, now=0)
    retention = RetainedPeers(retain_s, lambda _: False)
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


@pytest.mark.covers("T-75")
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
    monkeypatch.setattr(peer_sync, "schedule_first_packets", lambda _node, _new, _count, peers, _: reset.extend(peers))
    async with syncing(make_helper(), [member("a"), member("b")]) as peers:
        await peers.path_monitor.reset_now(key("a"))
        await asyncio.sleep(NAMES_WRITTEN_S)
    assert [peer.name for peer in reset] == ["a"]


# --- only what has changed


@st.composite
def a_change(draw: st.DrawFn) -> Member:
    """Draw a member of any kind and state. Some share a key or a name with others, or get no line or no tunnel."""
    name = draw(st.sampled_from(["a", "A", "a.mesh", "b", "c", "covered"]))
    claim = draw(st.sampled_from([None, AddressClaim(0, 1), AddressClaim(0, 1, RELAY_FLAG)]))
    meta = metadata(name, public_key=key(draw(st.sampled_from([name, name, "b"]))), claim=claim)
    public = member(name, meta=meta, state=draw(st.sampled_from([NodeState.ALIVE, *NodeState])), since=1000.0)
    return draw(st.sampled_from([public, hide(public), replace(public, addr=bytes((192, 0, 2, 251)))]))


@pytest.mark.full
@settings(max_examples=40)
@given(st.lists(st.tuples(a_change(), st.sampled_from([0.5, 0.5, 10.0])), min_size=3, max_size=8))
def test_passing_on_only_the_changes_has_the_same_effect_as_passing_on_everything(
    history: list[tuple[Member, float]],
) -> None:
    outcomes: dict[float, list[object]] = {0.0: [], inf: []}

    @in_virtual_time
    async def play(outcome: list[object]) -> None:
        helper, members = make_helper(covered=["covered"], hosts_suffix="mesh"), [member("bystander")]
        relay = PacketRelay(51820)
        async with syncing(helper, members, relay=relay, retain_s=15.25) as peers:
            for change, wait_s in history:
                members[:] = [*(one for one in members if one.name != change.name), change]
                for _ in range(2):
                    peers.request_sync()
                    await asyncio.sleep(wait_s)
                assert peers.active_peers == {peer.name: peer for peer in helper.mesh.peers.by_key.values()}
                clients = {address: client.key for address, client in relay._by_address.items()}
                candidates = {name: ips for name, ips in peers._node.candidates.items() if ips}
                tunnelled = set(peers.path_monitor._names)
                outcome.append((peers.active_peers, peers.refused, list_names(helper), clients, candidates, tunnelled))

    for interval_s, outcome in outcomes.items():
        with patch.object(peer_sync, "FULL_SYNC_INTERVAL_PER_MEMBER_S", interval_s):
            play(outcome)
    assert outcomes[inf] == outcomes[0.0]


@in_virtual_time
async def test_a_join_in_a_large_mesh_takes_a_fraction_of_the_work_of_a_sync_of_all_members() -> None:
    members = [member(f"n{number}", claim=AddressClaim(0, 1, RELAY_FLAG)) for number in range(300)]
    async with syncing(make_helper(etc_hosts=False), members) as peers:
        with counting_steps() as for_all:
            peers.request_full_sync()
            await asyncio.sleep(MOMENT_S)
        members.append(member("newcomer"))
        with counting_steps() as for_one:
            await sync(peers)
        assert "newcomer" in peers.active_peers
    assert for_one.count < for_all.count / 4


@in_virtual_time
async def test_a_change_that_nothing_has_reported_is_found_in_the_end() -> None:
    members = [member(f"n{number}") for number in range(20)]
    async with syncing(make_helper(), members) as peers:
        members.append(member("unreported"))
        peers._node.get_gone()
        peers._node.watch_members().clear()
        await sync(peers)
        assert "unreported" not in peers.active_peers
        await asyncio.sleep(len(members) * peer_sync.FULL_SYNC_INTERVAL_PER_MEMBER_S)
        await sync(peers)
        assert "unreported" in peers.active_peers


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
