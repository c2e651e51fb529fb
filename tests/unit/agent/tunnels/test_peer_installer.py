"""The agent works out which requests turn the real helper's peers into the wanted ones, and audits the result."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from privhelper.bounds import Address
from tests.contract.fakes import FakeDevice, public_half
from tests.lab.owner import NET
from tests.unit.agent.owned_node import in_event_loop
from tests.unit.real_helper import PINNED, DirectClient, Helper, make_peer
from wesher.agent.helper.client import HelperRefused
from wesher.agent.tunnels.peer_installer import PeerInstaller
from wesher.warden.addressing import derive
from wesher.warden.options import AcceptedSubnet, AccessRule, Pinned
from wesher.warden.protocol import LEARNED, Op, Peer
from wesher.warden.repairs import Repairs
from wesher.warden.rules import PeerVerdict, Surroundings

A, B, C = (make_peer(f"node-{letter}", host) for host, letter in enumerate("abc", start=1))
ROAMED = ip_address("198.51.100.7")
STRANGER = b"\x19" * 32


def put_behind(relay: Peer, peer: Peer = A, port: int = 7946) -> Peer:
    return replace(peer, endpoint=relay.overlay_addr, relay_port=port)


HIDDEN = replace(A, endpoint=LEARNED)
MOVED = replace(A, endpoint=ip_address("192.0.2.99"))
PUNCHED = replace(A, endpoint=ip_address("44.0.0.7"), nat_port=40000)
PATHS = [A, MOVED, HIDDEN, PUNCHED, put_behind(B), put_behind(C), put_behind(C, port=7947)]


class Host:
    """A helper, and an installer that is driven as `PeerSync` would."""

    def __init__(self, pinned: Pinned) -> None:
        self.helper = Helper(pinned)
        self.device = self.helper.device
        self.wanted: Sequence[Peer] = ()
        self.repair_count = 0

    async def start_agent(self) -> None:
        self.client = DirectClient(self.helper)
        self.installer = PeerInstaller(self.client, await self.client.open_session(), self._count_repair)

    async def restart_helper(self) -> None:
        self.helper.restart()
        await self.start_agent()

    async def install(self, *wanted: Peer) -> list[PeerVerdict]:
        self.wanted = wanted
        try:
            return await self.installer.install(wanted)
        finally:
            await self.client.write_hosts()

    async def audit(self) -> None:
        if any([await self.installer.notice_drops(), await self.installer.audit()]):
            await self.install(*self.wanted)

    async def is_at_rest(self) -> bool:
        self.helper.pop_changes()
        await self.audit()
        await self.install(*self.wanted)
        return not self.helper.pop_changes()

    def roam(self, peer: Peer, to: Address) -> None:
        self.device.peers[peer.public_key] = to

    def get_path(self, peer: Peer = A) -> tuple[Address | None, int]:
        return self.device.peers[peer.public_key], self.device.ports.get(peer.public_key, 0)

    def _count_repair(self) -> None:
        self.repair_count += 1


async def start(*peers: Peer, pinned: Pinned = PINNED) -> Host:
    host = Host(pinned)
    await host.start_agent()
    await host.install(*peers)
    host.helper.pop_changes()
    host.helper.kernel.forget()
    return host


RESTARTS = pytest.mark.parametrize("restart", [None, Host.start_agent, Host.restart_helper])


# --- sending what has changed


@pytest.mark.parametrize(
    ("wanted", "changes"),
    [
        ((A, B), []),
        ((A, B, C), [(Op.SET_PEER, C.public_key)]),
        ((B,), [(Op.DROP_PEER, A.public_key)]),
        ((MOVED, B), [(Op.SET_PEER, A.public_key)]),
        ((replace(A, public_key=STRANGER), B), [(Op.DROP_PEER, A.public_key), (Op.SET_PEER, STRANGER)]),
    ],
    ids=["nothing", "a join", "a departure", "a new endpoint", "a new key"],
)
@in_event_loop
async def test_only_the_difference_is_sent(wanted: Sequence[Peer], changes: list[tuple[Op, bytes]]) -> None:
    """The helper is full, so a new key has room only after the old one has gone."""
    host = await start(A, B, pinned=replace(PINNED, max_peers=max(2, len(wanted))))
    assert await host.install(*wanted) == [PeerVerdict.ACCEPTED] * len(wanted)
    assert host.helper.pop_changes() == changes
    assert host.helper.has(wanted)


@in_event_loop
async def test_two_peers_can_exchange_their_addresses() -> None:
    host = await start(A, B, pinned=replace(PINNED, static_addresses=True))
    exchanged = replace(A, overlay_addr=B.overlay_addr), replace(B, overlay_addr=A.overlay_addr)
    await host.install(*exchanged)
    assert host.helper.has(exchanged)
    assert [host.get_path(peer)[0] for peer in exchanged] == [A.endpoint, B.endpoint]


@pytest.mark.covers("T-71")
@in_event_loop
async def test_a_relay_is_set_before_its_clients_and_outlasts_them() -> None:
    host = await start()
    assert await host.install(put_behind(B), B) == [PeerVerdict.ACCEPTED] * 2
    host.helper.kernel.forget()
    await host.install(replace(B, endpoint=LEARNED), put_behind(C), C)
    assert host.helper.has(host.wanted)
    assert ("remove", A.public_key) not in host.helper.kernel.done


@in_event_loop
async def test_a_refused_peer_is_sent_again_for_as_long_as_it_is_wanted() -> None:
    host = await start()
    host.helper.link.refused = dict.fromkeys((A.endpoint, C.endpoint), PeerVerdict.ENDPOINT_LOCAL)
    assert await host.install(A, B, C) == [PeerVerdict.ENDPOINT_LOCAL, PeerVerdict.ACCEPTED, PeerVerdict.ENDPOINT_LOCAL]
    host.helper.link.refused = {}
    await host.install(A, B)
    assert host.helper.has((A, B))


@pytest.mark.parametrize("steps", range(5))
@pytest.mark.parametrize("wanted", [(A, B), (B,)], ids=["still wanted", "no longer wanted"])
@in_event_loop
async def test_the_next_installation_settles_a_new_peer_that_failed_halfway(steps: int, wanted: Sequence[Peer]) -> None:
    """If only its access rights have failed, the helper has the peer although it reported an error."""
    host = await start(B, pinned=replace(PINNED, allow=(AccessRule("*"),)))
    host.helper.kernel.fail_in(steps)
    with pytest.raises(HelperRefused):
        await host.install(A, B)
    host.helper.kernel.recover()
    await host.install(*wanted)
    assert host.device.peers == {peer.public_key: peer.endpoint for peer in wanted}
    assert host.helper.machine.access.sets == {"*": {peer.overlay_addr for peer in wanted}}


@in_event_loop
async def test_a_peer_that_fails_does_not_hold_up_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    host = await start()
    block = host.helper.link.block

    def block_all_but_one(address: Address) -> None:
        if address == A.overlay_addr:
            raise OSError
        block(address)

    monkeypatch.setattr(host.helper.link, "block", block_all_but_one)
    with pytest.raises(HelperRefused):
        await host.install(A, B)
    assert host.helper.has([B])


# --- endpoints


@RESTARTS
@pytest.mark.parametrize("path", PATHS)
@in_event_loop
async def test_a_learned_endpoint_stays_while_the_wanted_one_is_the_same(path: Peer, restart) -> None:
    host = await start(path, B, C)
    host.roam(A, ROAMED)
    if restart:
        await restart(host)
    for peer in (path, replace(path, overlay_addr=derive(NET, b"node-a", 1)), replace(path, is_name_deferred=True)):
        await host.install(peer, B, C)
        await host.audit()
        assert host.get_path()[0] == ROAMED
    assert host.repair_count == 0


@in_event_loop
async def test_each_new_endpoint_reaches_wireguard_but_a_hidden_peer_keeps_what_was_learned() -> None:
    for first, between, last in product(PATHS, ([], [HIDDEN], [put_behind(B), HIDDEN]), PATHS):
        host = await start(first, B, C)
        for peer in (*between, last):
            host.roam(A, ROAMED)
            assert await host.install(peer, B, C) == [PeerVerdict.ACCEPTED] * 3
        if last != HIDDEN and (between or first != last):
            assert host.get_path() == (last.endpoint, last.port)
        else:
            assert host.get_path()[0] == ROAMED
        assert ("remove", A.public_key) not in host.helper.kernel.done


@pytest.mark.parametrize("path", PATHS)
@in_event_loop
async def test_a_reset_ends_the_session_once(path: Peer) -> None:
    host = await start(path, B, C)
    host.roam(A, ROAMED)
    await host.install(replace(path, is_reset=True), B, C)
    assert host.get_path() == ((None, 0) if path == HIDDEN else (path.endpoint, path.port))
    await host.install(path, B, C)
    await host.audit()
    await host.start_agent()
    await host.install(path, B, C)
    assert host.helper.kernel.done.count(("remove", A.public_key)) == 1


@in_event_loop
async def test_a_peer_that_wireguard_has_followed_already_keeps_the_port_of_its_router() -> None:
    host = await start(A)
    host.roam(A, MOVED.endpoint)
    host.device.ports[A.public_key] = 40000
    await host.install(MOVED)
    assert host.get_path() == (MOVED.endpoint, 40000)


@in_event_loop
async def test_a_late_packet_from_the_former_endpoint_is_undone_even_after_a_loop() -> None:
    """That address is about to go, and the tunnel would then lead nowhere."""
    host = await start(A)
    await host.install(MOVED)
    for roamed_to in (A.endpoint, A.endpoint, A.overlay_addr, A.endpoint):
        host.roam(A, roamed_to)
        await host.audit()
        assert host.get_path()[0] == MOVED.endpoint


@pytest.mark.parametrize(
    ("history", "roamed_to"),
    [
        ((A, MOVED, put_behind(B)), A.endpoint),
        ((A, put_behind(C), put_behind(B)), C.overlay_addr),
        ((put_behind(B), PUNCHED), B.overlay_addr),
        ((A, MOVED, None, MOVED), A.endpoint),
    ],
    ids=["from a relay", "to another relay", "from a punched path", "after an absence"],
)
@in_event_loop
async def test_a_peer_may_return_to_a_path_that_evidently_works(history, roamed_to: Address) -> None:
    host = await start()
    for peer in history:
        await host.install(*filter(None, (peer, B, C)))
    host.roam(A, roamed_to)
    assert await host.is_at_rest()


@RESTARTS
@pytest.mark.parametrize("path", [A, put_behind(C)])
@in_event_loop
async def test_a_peer_does_not_stay_behind_a_relay_that_is_gone(path: Peer, restart) -> None:
    """The peer has chosen that relay, while this node has chosen another path."""
    host = await start(path, B, C)
    host.roam(A, B.overlay_addr)
    if restart:
        await restart(host)
    await host.install(path, C)
    assert host.get_path() == (path.endpoint, path.port)


@in_event_loop
async def test_a_peer_does_not_stay_behind_a_relay_that_the_helper_has_dropped() -> None:
    host = await start(A, B)
    host.roam(A, B.overlay_addr)
    host.helper.link.refused = {B.endpoint: PeerVerdict.ENDPOINT_LOCAL}
    host.helper.mesh.check()
    await host.audit()
    assert host.device.peers == {A.public_key: A.endpoint}


@in_event_loop
async def test_an_inherited_peer_without_an_endpoint_gets_one() -> None:
    host = await start(HIDDEN)
    await host.restart_helper()
    await host.install(A)
    assert host.get_path()[0] == A.endpoint


@in_event_loop
async def test_exactly_the_peers_whose_tunnel_leads_into_itself_are_reset() -> None:
    """Peers that only use a looping relay are innocent, and a chain of relays is not a loop."""
    peers = (HIDDEN, B, C)
    for carriers in product((None, *peers), repeat=len(peers)):
        host = await start(*peers)
        carrier_of = {peer: carrier for peer, carrier in zip(peers, carriers, strict=True) if carrier is not None}
        for peer, carrier in carrier_of.items():
            host.roam(peer, carrier.overlay_addr)
        looping = {peer.public_key: peer for peer in peers if peer in follow(carrier_of, peer)}
        expected = host.device.peers | {key: None if peer is HIDDEN else peer.endpoint for key, peer in looping.items()}
        await host.audit()
        assert host.device.peers == expected
        assert {key for verb, key in host.helper.kernel.done if verb == "remove"} == looping.keys()
        assert await host.is_at_rest()
        assert host.repair_count == bool(looping)


def follow(carrier_of: Mapping[Peer, Peer], peer: Peer) -> list[Peer]:
    """Return the tunnels that a packet for `peer` enters after its own, until one repeats."""
    path: list[Peer] = []
    while peer in carrier_of and (peer := carrier_of[peer]) not in path:
        path.append(peer)
    return path


# --- other programs


def add_stranger(device: FakeDevice, peer: Peer) -> None:
    device.peers[STRANGER], device.allowed[peer.overlay_addr] = ROAMED, STRANGER


DAMAGE: dict[str, Callable[[FakeDevice, Peer], object]] = {
    "removed": lambda device, peer: device.remove_peer(peer.public_key),
    "allowed IPs removed": lambda device, peer: device.take_addresses(peer.public_key),
    "network added": lambda device, peer: device.allowed.update({ip_network("0.0.0.0/0"): peer.public_key}),
    "keepalive changed": lambda device, peer: device.keepalives.update({peer.public_key: 17}),
    "address given to a stranger": add_stranger,
}


@pytest.mark.parametrize("damage", DAMAGE)
@in_event_loop
async def test_a_damaged_peer_is_repaired_and_the_others_are_left_alone(damage: str, caplog) -> None:
    host = await start(A, B, pinned=replace(PINNED, keepalive=25))
    host.roam(A, ROAMED)
    DAMAGE[damage](host.device, A)
    await host.audit()
    assert host.helper.has((A, B))
    assert set(host.device.keepalives.values()) == {25}
    assert host.get_path()[0] == (A.endpoint if damage in ("removed", "network added") else ROAMED)
    assert B.public_key not in {key for _, key in host.helper.pop_changes()}
    assert await host.is_at_rest()
    assert (caplog.messages, host.repair_count) == (["repaired: peers"], 1)


@in_event_loop
async def test_a_removed_peer_gets_its_endpoint_back_even_if_it_is_updated_before_the_audit() -> None:
    host = await start(replace(A, is_name_deferred=True))
    host.device.remove_peer(A.public_key)
    await host.install(A)
    await host.audit()
    assert host.get_path()[0] == A.endpoint


@in_event_loop
async def test_a_subnet_that_moves_to_another_gateway_is_not_taken_for_damage() -> None:
    subnet = ip_network("192.168.7.0/24")
    host = await start(A, replace(B, subnets=1), pinned=replace(PINNED, accept_routes=(AcceptedSubnet(subnet),)))
    await host.install(replace(A, subnets=1), B)
    assert host.device.allowed[subnet] == A.public_key
    assert await host.is_at_rest()


@in_event_loop
async def test_an_audit_that_cannot_read_the_device_changes_nothing() -> None:
    host = await start(A)
    host.helper.kernel.fail_in(0)
    assert await host.is_at_rest()


# --- any sequence of events

NODES = [make_peer(f"node-{number}", number + 1) for number in range(5)]
RELAY = NODES[0]
VARIANTS: list[Callable[[Peer], Peer | None]] = [
    lambda peer: peer,
    lambda _: None,
    lambda peer: replace(peer, endpoint=peer.endpoint + 100),
    lambda peer: replace(peer, endpoint=LEARNED),
    lambda peer: peer if peer is RELAY else put_behind(RELAY, peer),
    lambda peer: replace(peer, public_key=public_half(peer.public_key)),
    lambda peer: replace(peer, overlay_addr=derive(NET, peer.name.encode(), 1)),
]

a_node = st.sampled_from(NODES)
an_event = st.one_of(
    st.tuples(st.just("want"), a_node, st.sampled_from(VARIANTS)),
    st.tuples(st.just("want_while_failing"), a_node, st.sampled_from(VARIANTS), st.integers(0, 8)),
    st.tuples(st.just("damage"), a_node, st.sampled_from(list(DAMAGE))),
    st.tuples(st.just("toggle_network"), a_node),
    st.tuples(st.just("restart"), st.sampled_from([Host.start_agent, Host.restart_helper])),
    st.tuples(st.just("settle")),
)


class Run:
    """A host with a model of what it should have. `_affected` names the nodes that an event has concerned since the
    host last settled, and the others must keep their sessions and the endpoints that WireGuard has learned."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._helper = host.helper
        self._wanted = {peer.name: peer for peer in NODES}
        self._covered: set[Address] = set()
        self._affected = set(self._wanted)
        self._is_restarted = self._has_inherited = self._is_settled = False

    async def want(self, node: Peer, variant: Callable[[Peer], Peer | None]) -> None:
        was_settled, before = self._is_settled, self._list_acceptable()
        self._change(node, variant(node))
        self._helper.pop_changes()
        await self._host.install(*self._wanted.values())
        self._is_restarted = False
        if was_settled:
            others = {peer.public_key for peer in before if peer.name != node.name}
            keys = [key for _, key in self._helper.pop_changes()]
            assert others.isdisjoint(keys) or node is RELAY
            assert max(Counter(keys).values(), default=0) <= 1

    async def want_while_failing(self, node: Peer, variant: Callable[[Peer], Peer | None], steps: int) -> None:
        self._change(node, variant(node))
        if self._is_restarted:  # every peer is set again, and the helper drops those for which that fails
            self._affect(*NODES)
        self._helper.kernel.fail_in(steps)
        with suppress(HelperRefused):
            await self._host.install(*self._wanted.values())
        self._helper.kernel.recover()

    async def damage(self, node: Peer, what: str) -> None:
        peer = self._wanted.get(node.name)
        if peer is not None and peer.public_key in self._host.device.peers:
            self._affect(node)
            DAMAGE[what](self._host.device, peer)

    async def toggle_network(self, node: Peer) -> None:
        self._affect(node)
        self._covered ^= {node.overlay_addr}
        self._helper.link.around = Surroundings(needed=frozenset(self._covered))
        self._helper.mesh.check()

    async def restart(self, restart) -> None:
        self._is_restarted, self._is_settled = True, False
        self._has_inherited |= restart is Host.restart_helper
        await restart(self._host)

    async def settle(self) -> None:
        """Do what takes at most one interval of the agent's audit and of the helper's check."""
        host, device, acceptable = self._host, self._host.device, self._list_acceptable()
        await host.install(*self._wanted.values())
        self._helper.mesh.check()
        await host.installer.notice_drops()
        await host.installer.audit()
        await host.install(*self._wanted.values())
        Repairs(self._helper.mesh).check()

        assert self._helper.has(acceptable)
        assert not any(device.keepalives.values())
        for peer in acceptable:
            key = peer.public_key
            if peer.name not in self._affected:
                assert (device.peers[key], device.handshakes.get(key)) == (ROAMED, 1)
            elif peer.endpoint != LEARNED:  # a new helper can't tell a former endpoint from a learned one
                assert device.peers[key] in (peer.endpoint, ROAMED) or (self._has_inherited and device.peers[key])
            device.peers[key], device.handshakes[key] = ROAMED, 1
        self._affected = {node.name for node in NODES} - {peer.name for peer in acceptable}
        self._is_restarted, self._has_inherited, self._is_settled = False, False, True

    def _change(self, node: Peer, peer: Peer | None) -> None:
        self._affect(node)
        self._wanted.pop(node.name, None)
        if peer is not None:
            self._wanted[node.name] = peer

    def _affect(self, *nodes: Peer) -> None:
        self._is_settled = False
        self._affected |= {node.name for node in nodes}
        if RELAY in nodes:
            self._affected |= {peer.name for peer in self._wanted.values() if peer.relay_port}

    def _list_acceptable(self) -> list[Peer]:
        peers = [peer for peer in self._wanted.values() if peer.overlay_addr not in self._covered]
        relays = {peer.overlay_addr for peer in peers if peer.endpoint != LEARNED}
        return [peer for peer in peers if not peer.relay_port or peer.endpoint in relays]


@pytest.mark.full
@settings(max_examples=200)
@given(st.lists(an_event, max_size=12))
def test_after_any_events_the_helper_has_the_acceptable_peers_and_the_unchanged_were_left_alone(events) -> None:
    async def play() -> None:
        run = Run(await start(pinned=replace(PINNED, allow=(AccessRule("*"),))))
        for name, *arguments in (("settle",), *events, ("settle",)):
            await getattr(run, name)(*arguments)

    asyncio.run(play())
