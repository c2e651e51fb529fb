"""Only the name of a node that this host has never known waits for a handshake."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from ipaddress import ip_address

from tests.unit.real_helper import Helper, make_peer
from wesher.agent.mesh.peers.new_names import NewNames
from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import Peer

A, B = (Peer(name.encode() * 32, ip_address("44.0.0.1"), ip_address("10.0.0.1"), name) for name in "ab")


def list_deferred(names: NewNames, *peers: Peer, now: float = 0.0, remembered: Collection[str] = ()) -> list[str]:
    return sorted(names.defer({peer.name: peer for peer in peers}, remembered.__contains__, now))


def make_reading(peer: Peer, last_handshake: int) -> dict[bytes, PeerStatus]:
    return {peer.public_key: PeerStatus(peer.public_key, None, last_handshake, 148, 92)}


def test_each_new_name_waits_for_its_own_handshake() -> None:
    names = NewNames([])
    assert list_deferred(names, A, B) == ["a", "b"]
    assert not names.observe(make_reading(A, 0))
    assert names.observe(make_reading(A, 1))
    assert list_deferred(names, replace(A, is_name_deferred=True), B) == ["b"]


def test_a_name_without_a_handshake_is_written_at_its_deadline() -> None:
    names = NewNames([])
    list_deferred(names, A)
    assert list_deferred(names, A, B, now=MAX_DEFERRAL_S - 1) == ["a", "b"]
    assert names.next_change() == MAX_DEFERRAL_S
    assert list_deferred(names, A, B, now=MAX_DEFERRAL_S) == ["b"]


def test_a_name_stays_known_without_a_peer_until_its_node_is_forgotten() -> None:
    names = NewNames(["a", "b"])
    list_deferred(names, remembered=["a"])
    assert list_deferred(names, replace(A, public_key=bytes(32)), B) == ["b"]


def test_the_helper_writes_a_deferred_name_only_later_and_leaves_the_tunnel_alone() -> None:
    helper, new, known = Helper(), make_peer("new", 1), make_peer("known", 2)
    helper.mesh.set_address(0)
    helper.give_tunnels(replace(new, is_name_deferred=True), known)
    helper.mesh.write_hosts()
    assert [name for _, name in helper.hosts.lines] == ["known"]
    helper.give_tunnels(new)
    helper.mesh.write_hosts()
    assert {name for _, name in helper.hosts.lines} == {"new", "known"}
    assert ("remove", new.public_key) not in helper.kernel.done
