"""The sync of the peers with the helper. A refused member is reported as long as the helper refuses it."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from privhelper.options import Pinned
from privhelper.protocol import HostsResult, Op, Peer
from privhelper.rules import HostsVerdict, PeerVerdict
from tests.unit.agent.relay_packets import make_initiation, new_index
from tests.unit.mesh.members import POLICY, hide, member
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels import peer_sync
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.helper_client import HelperRefused, PinnedPolicy
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.host.wireguard import Backend
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.peer_selection import Refusal, select_peers
from wesher.mesh.peer_status import PeerStatus
from wesher.mesh.retention import RetainedPeers
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity, Member


class RefusingHelper:
    """A helper that refuses every peer, because a network of its host has the address. It accepts those in
    `accepted`."""

    def __init__(self, *accepted: str) -> None:
        self.sets: list[list[str]] = []
        self.hosts_writes = 0
        self.accepted = accepted

    async def read_status(self) -> list[PeerStatus]:
        return []

    async def set_peers(self, peers: Sequence[Peer]) -> list[tuple[int, int]]:
        """Return the verdict on each peer."""
        self.sets.append([peer.name for peer in peers])
        accepted, refused = (
            (PeerVerdict.ACCEPTED, HostsVerdict.DISABLED),
            (PeerVerdict.LOCAL_NETWORK, HostsVerdict.NO_PEER),
        )
        return [accepted if peer.name in self.accepted else refused for peer in peers]

    async def write_hosts(self) -> HostsResult:
        self.hosts_writes += 1
        return HostsResult.WRITTEN


def make_peer_sync(
    helper: RefusingHelper, members: list[Member], retained: RetainedPeers, relay: PacketRelay | None = None
) -> PeerSync:
    """Return the sync of a node that knows these `members`."""
    options = {name: getattr(POLICY.pinned, name) for name in Pinned.__slots__}
    pinned = PinnedPolicy(**options, backend=Backend.KERNEL, public_key=bytes(32), active_peer_count=0)
    session = SimpleNamespace(pinned=pinned, active_peers={}, address=POLICY.own_address, build_policy=lambda _: POLICY)
    identity = Identity("me", bytes(4), 7946)
    node, ownership = (
        SimpleNamespace(
            rank_members=lambda: members,
            members=lambda: members,
            get_live_others=list,
            working_addresses={},
            identity=identity,
            set_addresses=lambda _: None,
        ),
        SimpleNamespace(revoked=frozenset(), has_owner=False, is_evicted=False, is_displaced=lambda _: False),
    )
    local_node = SimpleNamespace(session=session, ownership=ownership)
    gossip = SimpleNamespace(relay=relay, set_tunnels=lambda *_: None, process_output=lambda: None)
    gossip.set_relay_clients = partial(GossipTransport.set_relay_clients, gossip)
    known_nodes = KnownNodes((), own_name="me", forget_after=60, max_nodes=10, now=0)
    return PeerSync(helper, node, local_node, retained, gossip, SubnetGateways(node, known_nodes), known_nodes)


def test_the_refusal_of_a_remembered_member_is_reported_when_the_member_is_alive() -> None:
    """After a restart, the peers of the state file come first. When a member is alive, the same peer is not sent
    again."""
    retained = RetainedPeers(300.0, lambda _: False)
    retained.adopt(select_peers([member("a")], POLICY, {}).peers)
    known = [member("me")]
    helper = RefusingHelper()
    peers = make_peer_sync(helper, known, retained)

    async def run() -> None:
        await peers._sync()
        assert peers.refused == ()  # the member is not alive yet
        known.append(member("a"))
        await peers._sync()

    asyncio.run(run())

    assert helper.sets == [["a"]]
    assert peers.refused == (Refusal("a", "PEER_LOCAL_NETWORK", "HOSTS_NO_PEER"),)


@pytest.mark.guards("F-92")
def test_the_relay_serves_public_and_hidden_peers_but_no_address_without_a_tunnel() -> None:
    """A member can choose a name whose overlay address belongs to a machine in this host's network."""
    members = [hide(member("sender")), member("public"), hide(member("liar"))]
    relay = PacketRelay(51820)
    peers = make_peer_sync(RefusingHelper("sender", "public"), members, RetainedPeers(300.0, lambda _: False), relay)
    asyncio.run(peers._sync())
    wanted = {peer.name: peer for peer in select_peers(members, POLICY, {}).peers}

    def initiate(name: str) -> Sequence[Endpoint] | None:
        packet = make_initiation(wanted[name].public_key, new_index())
        return relay.route(packet, Endpoint(wanted["sender"].overlay_addr, 51820), 1000.0)

    assert initiate("public") == [Endpoint(wanted["public"].overlay_addr, 51820)]
    assert initiate("liar") == ()


def test_a_peer_that_was_reset_gets_a_first_packet(monkeypatch: pytest.MonkeyPatch) -> None:
    """The helper has ended its session. Until there is a new one, this node drops whatever the peer sends."""
    moved: list[Peer] = []
    monkeypatch.setattr(peer_sync, "schedule_first_packets", lambda _node, _new, _count, peers: moved.extend(peers))
    peers = make_peer_sync(RefusingHelper(), [], RetainedPeers(300.0, lambda _: False))
    (direct,) = select_peers([member("a")], POLICY, {}).peers
    first, second = (replace(direct, endpoint=ip_address(f"10.0.0.{last}"), relay_port=7946) for last in (1, 2))
    for peer in (direct, replace(first, is_reset=True), first, replace(second, is_reset=True), direct):
        peers._process_verdicts([peer], [(PeerVerdict.ACCEPTED, HostsVerdict.DISABLED)])
    assert moved == [first, second]


def test_each_fault_of_the_helper_has_a_code() -> None:
    """Before the first set of peers there is none, and neither with --no-etc-hosts."""
    peers = make_peer_sync(RefusingHelper(), [], RetainedPeers(300.0, lambda _: False))
    for result, codes in (
        (None, []),
        (HostsResult.WRITTEN, []),
        (HostsResult.DISABLED, ["HOSTS_NOT_OPENED"]),
        (HostsResult.REPLACED, ["HOSTS_REPLACED"]),
    ):
        peers.hosts_result = result
        assert peers.problems == codes
    peers.failures = (HelperRefused(Op.SET_PEERS, errno.EPERM), HelperRefused(Op.WRITE_HOSTS, errno.EROFS))
    assert peers.problems == [
        f"KERNEL_REFUSED set_peers {errno.EPERM}",
        f"HOSTS_NOT_WRITTEN {errno.EROFS}",
        "HOSTS_REPLACED",
    ]


@pytest.mark.parametrize("etc_hosts", [True, False])
def test_the_whole_set_is_sent_after_each_change_and_only_then(etc_hosts: bool) -> None:
    """The first set is sent even if it is empty. The hosts file is written with each set, unless it is turned off."""
    helper, members = RefusingHelper("a", "b"), [member("me")]
    peers = make_peer_sync(helper, members, RetainedPeers(300.0, lambda _: False))
    session = peers._local_node.session
    session.pinned = replace(session.pinned, etc_hosts=etc_hosts)

    async def run() -> None:
        for new in ([], [], [member("a")], [], [member("b")], []):
            members.extend(new)
            await peers._sync()
        peers.request_sync(resend=True)
        await peers._sync()

    asyncio.run(run())

    assert helper.sets == [[], ["a"], ["a", "b"], ["a", "b"]]
    assert helper.hosts_writes == (4 if etc_hosts else 0)


def test_a_refused_set_is_reported_and_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The hosts file is written all the same, because a part of the set may have been applied."""
    helper = RefusingHelper()
    peers = make_peer_sync(helper, [member("me")], RetainedPeers(300.0, lambda _: False))

    async def refuse(_: Sequence[Peer]) -> None:
        raise HelperRefused(Op.SET_PEERS, errno.ENOMEM)

    monkeypatch.setattr(helper, "set_peers", refuse)
    asyncio.run(peers._sync())
    assert (peers.problems, helper.hosts_writes) == ([f"KERNEL_REFUSED set_peers {errno.ENOMEM}"], 1)
    assert not peers.synced.is_set()

    monkeypatch.undo()
    asyncio.run(peers._sync())
    assert (peers.problems, helper.sets, peers.synced.is_set()) == ([], [[]], True)
