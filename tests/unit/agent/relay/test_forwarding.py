"""The relay: where each packet goes, and the limits. The packets have the form of WireGuard's."""

from __future__ import annotations

from ipaddress import ip_address
from itertools import combinations

import pytest

from tests.unit.agent.relay_packets import PORT, Fixture, make_data, make_initiation, new_index
from wesher.common.wire.endpoint import Endpoint

KEY = bytes.fromhex("25a426d5707991e2b2ab91279c570ef16eb5882bfdc52a269bcfb6b68bbdd874")
REAL_INITIATION = bytes.fromhex(
    "01000000c64f6ca4419776d6e422efc3f9568f39141203f70ae1b375264904b0439da8a233947b3b3ac28b7ed893ff2ff8f76a4cdbc8b7ec7d"
    "8561962b18ea5e82780fc39b26ec050168f8225656490ea1484915a9fd68a32d8630a87879b3e0f8d3fd007bccdeb9aa24ad5d052e6757b69e"
    "c305bcc3d44dae1e0daf899decdae9cb6c7800000000000000000000000000000000"
)
"""A packet of wireguard-go to a peer with the public key KEY."""


def make_response(index: bytes, to: bytes) -> bytes:
    """Return the response to the initiation with the index `to`."""
    return b"\x02\0\0\0" + index + to + bytes(80)


def make_cookie(to: bytes) -> bytes:
    """Return a cookie for the sender of the message with the index `to`."""
    return b"\x03\0\0\0" + to + bytes(56)


def test_an_initiation_of_wireguard_goes_to_the_member_with_its_key() -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    mesh.relay.set_clients(mesh.keys | {b.ip: KEY})
    assert mesh.send(REAL_INITIATION, a) == [b]


@pytest.mark.parametrize("prefix", ["10.0.0.", "fd00::"])
def test_two_members_talk_through_the_relay(prefix: str) -> None:
    """Each message after the first one finds its receiver by the index that the receiver has chosen."""
    mesh = Fixture(prefix=prefix)
    a, b, *_ = mesh.members
    of_a, _ = mesh.initiate(a, b)
    assert mesh.send(make_cookie(of_a), b) == [a]
    of_b = new_index()
    assert mesh.send(make_response(of_b, of_a), b) == [a]
    assert mesh.send(make_data(of_b), a) == [b]
    assert mesh.send(make_data(of_a, 1452), b) == [a]


def test_datagrams_of_others_belong_to_gossip() -> None:
    """So does the gossip of hidden members, because it has another port."""
    mesh = Fixture()
    for source in (Endpoint(ip_address("10.0.0.99"), PORT), mesh.members[0]._replace(port=7946)):
        assert mesh.send(make_initiation(mesh.keys[mesh.members[1].ip], new_index()), source) is None


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x04\0\0",
        *(message[:-1] for message in (make_response(b"bbbb", b"aaaa"), make_cookie(b"aaaa"), make_data(b"aaaa"))),
        *(message + b"\0" for message in (make_response(b"bbbb", b"aaaa"), make_cookie(b"aaaa"))),
        *(b"\x04" + reserved + b"aaaa" + bytes(24) for reserved in (b"\x01\0\0", b"\0\x01\0", b"\0\0\x01")),
        b"\0\0\0\0aaaa" + bytes(24),
        b"\x05\0\0\0aaaa" + bytes(24),
    ],
)
def test_a_packet_that_is_not_from_wireguard_is_dropped(data: bytes) -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    mesh.initiate(a, b, b"aaaa")
    assert mesh.send(data, b) == ()


def test_an_initiation_of_another_length_is_dropped() -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    for change in (lambda data: data[:-1], lambda data: data + b"\0"):
        assert mesh.send(change(make_initiation(mesh.keys[b.ip], new_index())), a) == ()


def test_an_initiation_for_a_key_that_no_hidden_member_has_is_dropped() -> None:
    mesh = Fixture()
    assert mesh.send(make_initiation(bytes(32), new_index()), mesh.members[0]) == ()


def test_no_packet_returns_to_its_sender() -> None:
    """Otherwise a member could send packets in a circle."""
    mesh = Fixture()
    a, b, *_ = mesh.members
    assert mesh.initiate(a, a)[1] is False
    index, _ = mesh.initiate(a, b)
    assert mesh.send(make_data(index), a) == ()


def test_no_member_can_take_over_the_index_of_another_one() -> None:
    """A hostile member would get the packets, and the tunnel of the others would be interrupted."""
    mesh = Fixture()
    a, b, thief, _ = mesh.members
    index, _ = mesh.initiate(a, b)
    assert mesh.initiate(thief, b, index)[1] is False
    assert mesh.send(make_response(index, index), thief) == ()
    assert mesh.send(make_data(index), b) == [a]


@pytest.mark.parametrize("clients", [2, 3, 9, 10])
def test_a_packet_with_an_unknown_index_goes_to_nobody(clients: int) -> None:
    mesh = Fixture(clients)
    for message in (make_data(b"aaaa"), make_cookie(b"bbbb"), make_response(new_index(), b"cccc")):
        assert mesh.send(message, mesh.members[0]) == ()


def test_of_two_initiations_that_cross_only_the_first_is_forwarded() -> None:
    """Otherwise each end would abandon its own handshake, and the tunnel would pause for 5 s."""
    mesh = Fixture()
    a, b, c, _ = mesh.members
    assert mesh.initiate(a, b)[1]
    mesh.now += 0.2
    assert mesh.initiate(c, b)[1]
    assert not mesh.initiate(b, a)[1]
    assert mesh.initiate(a, c)[1]
    mesh.now += 0.1
    assert mesh.initiate(b, a)[1], "the first one must have been lost"
    assert not mesh.initiate(b, c)[1]


def test_an_unanswered_initiation_outlives_a_new_list_of_clients() -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    mesh.initiate(a, b)
    mesh.relay.set_clients(mesh.keys)
    assert not mesh.initiate(b, a)[1]


def test_old_unanswered_initiations_take_no_memory() -> None:
    mesh = Fixture()
    a, b, c, _ = mesh.members
    mesh.initiate(a, b)
    mesh.now += 1
    mesh.initiate(c, b)
    assert [*mesh.relay._by_address[b.ip].got_initiation_at] == [mesh.keys[c.ip]]


def test_an_end_that_has_answered_can_start_a_new_handshake_at_once() -> None:
    """It does so if it moves to the relay just after the other end."""
    mesh = Fixture()
    a, b, *_ = mesh.members
    index, _ = mesh.initiate(a, b)
    mesh.send(make_response(new_index(), index), b)
    assert mesh.initiate(b, a)[1]


def test_a_relay_takes_over_every_pair_of_a_hundred_clients_in_four_seconds() -> None:
    """The clients of a failed relay spread their handshakes over that time."""
    mesh = Fixture(100)
    pairs = list(combinations(mesh.members, 2))
    for a, b in pairs:
        mesh.now += 4 / len(pairs)
        of_a, of_b = mesh.initiate(a, b)[0], new_index()
        assert mesh.send(make_response(of_b, of_a), b) == [a]
        assert mesh.send(make_data(of_b), a) == [b]


def test_an_index_is_forgotten_when_its_keys_have_no_use_any_more() -> None:
    """WireGuard uses keys for 180 s, which begin up to 5 s after the index was chosen."""
    mesh = Fixture()
    a, b, *_ = mesh.members
    index, _ = mesh.initiate(a, b)
    mesh.now += 186
    later, _ = mesh.initiate(a, b)
    assert mesh.send(make_data(index), b) == [a]
    mesh.now += 10
    mesh.initiate(a, b)
    assert mesh.send(make_data(index), b) == ()
    assert mesh.send(make_data(later), b) == [a]


def test_a_member_that_is_gone_gets_no_packets_until_it_is_back() -> None:
    mesh = Fixture()
    a, b, c, _ = mesh.members
    of_a, _ = mesh.initiate(a, b)
    of_b, _ = mesh.initiate(b, c)
    mesh.relay.set_clients({address: key for address, key in mesh.keys.items() if address != a.ip})
    assert mesh.send(make_data(of_b), a) is None
    assert mesh.send(make_data(of_b), c) == [b]
    assert mesh.send(make_data(of_a), b) == ()
    mesh.relay.set_clients(mesh.keys)
    assert mesh.send(make_data(of_a), b) == [a]


def test_another_node_at_the_same_address_gets_no_packets_of_the_former_one() -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    index, _ = mesh.initiate(a, b)
    mesh.relay.set_clients(mesh.keys | {a.ip: KEY})
    assert mesh.send(make_data(index), b) == ()


def test_data_packets_have_no_rate_limit() -> None:
    mesh = Fixture()
    a, b, *_ = mesh.members
    packet = make_data(mesh.initiate(a, b)[0])
    assert all(mesh.send(packet, b) for _ in range(10_000))


@pytest.mark.full
def test_a_flood_of_handshakes_needs_little_memory_and_leaves_room_for_the_others() -> None:
    """Each index is remembered for some minutes."""
    mesh = Fixture()
    a, b, attacker, _ = mesh.members
    accepted = 0
    for second in range(250):
        mesh.now += 1
        accepted += sum(mesh.initiate(attacker, b)[1] for _ in range(300))
        assert all(mesh.initiate(a, b)[1] for _ in range(20)), f"after {second} s"
    assert 250 * 180 <= accepted <= 250 * 180 + 10_000
    assert len(mesh.relay._indexes) <= 191 * 200 + 10_000


def test_a_flood_of_initiations_costs_a_large_relay_no_more_hashes_than_a_small_one() -> None:
    mesh = Fixture(250)
    attacker, *_, a, b = mesh.members
    assert sum(mesh.initiate(attacker, b)[1] for _ in range(450)) * 250 == 100_000
    assert mesh.initiate(a, b)[1]


def test_a_client_that_has_flooded_the_relay_is_still_held_back_in_the_next_second() -> None:
    mesh = Fixture(250)
    attacker, *_, target = mesh.members
    mesh.now += 7 / 8
    for _ in range(450):
        mesh.initiate(attacker, target)

    mesh.now += 1 / 8
    accepted = sum(mesh.initiate(attacker, target)[1] for _ in range(450))
    assert accepted * 250 == 200_000 / 8  # only the hashes that have been refilled since


def test_a_pause_is_not_ended_by_one_with_another_member() -> None:
    mesh = Fixture()
    a, b, c, *_ = mesh.members
    mesh.relay.pause(a.ip, b.ip, mesh.now, 0.5)
    mesh.relay.pause(a.ip, c.ip, mesh.now, 0.5)
    assert [mesh.relay.is_paused(a.ip, other.ip, mesh.now) for other in (b, c)] == [True, True]


def test_a_paused_pair_gets_nothing_through_in_either_direction_and_others_do() -> None:
    mesh = Fixture()
    a, b, c, *_ = mesh.members
    (of_a, _), of_b = mesh.initiate(a, b), new_index()
    mesh.send(make_response(of_b, of_a), b)
    mesh.relay.pause(a.ip, b.ip, mesh.now, 0.5)
    assert (mesh.send(make_data(of_b), a), mesh.send(make_data(of_a), b)) == ((), ())
    assert mesh.send(make_data(of_b), c) == [b]
    mesh.now += 0.5
    assert (mesh.send(make_data(of_b), a), mesh.send(make_data(of_a), b)) == ([b], [a])


def test_pauses_that_are_over_do_not_pile_up() -> None:
    mesh = Fixture()
    a, *others = mesh.members
    for second, other in enumerate(others):
        mesh.relay.pause(a.ip, other.ip, mesh.now + second, 0.5)
    assert len(mesh.relay._by_address[a.ip].paused_until) == 1
