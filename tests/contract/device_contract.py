"""The contract of all WireGuard back ends, as a list of claims. `check_device` tests a device by these claims.

The helper must not notice which back end it has.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from typing import Protocol

from privhelper.addressing import Address, Network
from privhelper.options import AcceptedSubnet, Pinned
from privhelper.protocol import LEARNED, Peer
from tests.lab.keys import public_key_of
from wesher.mesh.peer_status import AllowedIps, PeerStatus

PORT = 51820
KEEPALIVE = 25
"""Seconds. Each device under test uses PORT and KEEPALIVE."""
PRIVATE, PUBLIC = b"\x77" * 32, public_key_of(b"\x77" * 32)
"""The private and the public key of the device. The launcher has set them."""
NETWORKS = tuple(map(ip_network, ("192.168.7.0/24", "10.42.0.0/16", "192.168.9.5/32", "fd42::/64")))
PINNED = Pinned(
    *("self", ip_network("10.0.0.0/8"), "wgcontract", PORT, 1420, 1000, KEEPALIVE, True),
    accept_routes=tuple(map(AcceptedSubnet, NETWORKS)),
)
A = Peer(b"\x0a" * 32, ip_address("192.0.2.1"), ip_address("10.1.2.3"), "node-a")
B = Peer(b"\x0b" * 32, ip_address("192.0.2.2"), ip_address("10.1.2.4"), "node-b")
V6 = Peer(b"\x0c" * 32, ip_address("2001:db8::1"), ip_address("fd00::3"), "node-c")


@dataclass(frozen=True)
class Reading:
    """The state of a device, read without the code under test."""

    public_key: bytes | None
    port: int
    endpoints: Mapping[bytes, tuple[Address, int]]
    allowed_ips: Mapping[bytes, frozenset[Network]]
    keepalives: Mapping[bytes, int]
    """Seconds; 0 means none."""


@dataclass(frozen=True)
class Tampering:
    """A change of the device by another program, for example wg(8). None and empty values change nothing."""

    private_key: bytes | None = None
    port: int | None = None
    removed: Collection[bytes] = ()
    allowed_ips: Mapping[bytes, Collection[str]] = field(default_factory=dict)
    """The new allowed IPs of each peer, instead of the old ones. A peer that does not exist is added."""


class Device(Protocol):
    """The functions of WireGuard that the tunnels use, and `reset`, which the launcher uses."""

    port: int
    """The port at the last reading."""

    def reset(self, private_key: bytes) -> None:
        """Set this private key, and remove all peers."""

    def read(self, only: Collection[bytes] = ()) -> dict[PeerStatus, AllowedIps] | None:
        """Return all peers, or `only` these, with their allowed IPs, or None if another program changed the key."""

    def apply(self, removed: Sequence[bytes], changed: Sequence[Peer], placed: Collection[bytes] = ()) -> None:
        """Remove peers by public key, then add or change others. The `placed` ones keep the endpoint that they have."""

    def listen(self) -> None:
        """Set the port again, and let the kernel choose the source address of packets again."""


class Subject(Protocol):
    """A device under test, and a second way to read and change it."""

    device: Device

    def read(self) -> Reading:
        """Return the state of the device."""

    def tamper(self, what: Tampering) -> None:
        """Change the device without the code under test."""


Make = Callable[[], AbstractContextManager[Subject]]
Claim = Callable[[Subject], None]
CLAIMS: list[Claim] = []


def claim(check: Claim) -> Claim:
    """Add a claim to the contract."""
    CLAIMS.append(check)
    return check


def check_device(make: Make, *claims: Claim) -> None:
    """Test each of `claims` with a new device. Without `claims`, test all."""
    for check in claims or CLAIMS:
        with make() as subject:
            check(subject)


def assert_has(subject: Subject, *peers: Peer) -> None:
    """Check that the device has exactly `peers`. The allowed IPs of each are its overlay address, and the networks to
    which it leads. It has its endpoint with the relay's port or the pinned one, or none if that is not learned yet."""
    reading = subject.read()
    placed = [p for p in peers if p.endpoint != LEARNED]
    assert {p.public_key: (p.endpoint, p.port or PORT) for p in placed} == reading.endpoints
    assert {p.public_key: own_ips(p) for p in peers} == reading.allowed_ips


def own_ips(peer: Peer) -> frozenset[Network]:
    """Return the allowed IPs that the peer must have."""
    led = [network for bit, network in enumerate(NETWORKS) if peer.subnets & 1 << bit]
    return frozenset((ip_network(peer.overlay_addr), *led))


def get_allowed_ips(subject: Subject) -> dict[bytes, frozenset[Network]] | None:
    """Return the allowed IPs of each peer, as the device under test reports them."""
    readings = subject.device.read()
    if readings is None:
        return None
    return {status.public_key: frozenset(map(ip_network, ips)) for status, ips in readings.items()}


def assert_reported_ips_are_real(subject: Subject) -> None:
    """Check that the device reports its real state. It must leave out nothing, and report nothing old."""
    reading = subject.read()
    is_ours = reading.public_key == PUBLIC
    assert get_allowed_ips(subject) == (
        {key: ips if reading.keepalives[key] == KEEPALIVE else frozenset() for key, ips in reading.allowed_ips.items()}
        if is_ours
        else None
    )


@claim
def reset_gives_key_and_port_and_forgets_every_peer(subject: Subject) -> None:
    """Otherwise a new key could have the peers of another set."""
    assert (PUBLIC, PORT) == (subject.read().public_key, subject.read().port)
    subject.device.apply([], [A, B])
    subject.device.reset(b"\x78" * 32)
    assert PUBLIC != subject.read().public_key
    assert_has(subject)
    subject.device.reset(PRIVATE)
    assert (PUBLIC, PORT) == (subject.read().public_key, subject.read().port)


@claim
def allowed_ips_are_exactly_the_overlay_address(subject: Subject) -> None:
    """This is a /32 or a /128. The family of the endpoint does not matter."""
    mixed = replace(V6, public_key=b"\x0d" * 32, endpoint=A.endpoint, overlay_addr=ip_address("fd00::4"))
    subject.device.apply([], [A, B, V6, mixed])
    assert_has(subject, A, B, V6, mixed)


@claim
def a_peer_has_the_networks_to_which_it_leads(subject: Subject) -> None:
    """One of them can be a single address. They move to another peer in one change, in both orders of the peers."""
    gateway, other = replace(A, subnets=0b0111), replace(B, subnets=0b1000)
    subject.device.apply([], [gateway, other, V6])
    assert_has(subject, gateway, other, V6)
    for first, second in ((0b1000, 0b0111), (0, 0b1111), (0b0100, 0b1001), (0, 0)):
        changed = [replace(A, subnets=first), replace(B, subnets=second)]
        subject.device.apply([], changed, [A.public_key, B.public_key])
        assert_has(subject, *changed, V6)
        assert_reported_ips_are_real(subject)


@claim
def a_reading_can_be_limited_to_some_peers(subject: Subject) -> None:
    """A key that the device doesn't have is ignored."""
    subject.device.apply([], [A, B, V6])
    readings = subject.device.read(only={B.public_key, V6.public_key, b"\x7e" * 32}) or {}
    endpoints = {status.public_key: status.endpoint for status in readings}
    assert endpoints == {B.public_key: B.endpoint, V6.public_key: V6.endpoint}


@claim
def only_named_peers_are_touched(subject: Subject) -> None:
    """One peer is removed, one changes, and one stays."""
    subject.device.apply([], [A, B, V6])
    moved = replace(B, endpoint=ip_address("198.51.100.2"))
    subject.device.apply([A.public_key], [moved])
    assert_has(subject, moved, V6)


@claim
def applying_nothing_changes_nothing(subject: Subject) -> None:
    """Applying the same peer again changes nothing either."""
    subject.device.apply([], [A])
    subject.device.apply([], [])
    subject.device.apply([], [A])
    assert_has(subject, A)


@claim
def removing_an_unknown_peer_is_no_error(subject: Subject) -> None:
    """After a failure, the helper removes peers that may not be there."""
    subject.device.apply([B.public_key, V6.public_key], [A])
    assert_has(subject, A)


@claim
def an_address_moves_from_an_old_key_to_a_new_one(subject: Subject) -> None:
    """This is one change, as for a node that has restarted."""
    subject.device.apply([], [A, B])
    returned = replace(A, public_key=b"\x1a" * 32)
    subject.device.apply([A.public_key], [returned])
    assert_has(subject, returned, B)


@claim
def a_peers_new_address_replaces_its_old_one(subject: Subject) -> None:
    """The peer must not have both addresses."""
    subject.device.apply([], [A, B])
    moved = replace(A, overlay_addr=ip_address("10.9.9.9"))
    subject.device.apply([], [moved])
    assert_has(subject, moved, B)


@claim
def two_peers_can_exchange_addresses(subject: Subject) -> None:
    """The order of the two peers does not matter."""
    subject.device.apply([], [A, B])
    swapped = [replace(A, overlay_addr=B.overlay_addr), replace(B, overlay_addr=A.overlay_addr)]
    subject.device.apply([], swapped)
    assert_has(subject, *swapped)
    subject.device.apply([], [B, A])
    assert_has(subject, A, B)


@claim
def a_peer_removed_and_added_at_once_is_there(subject: Subject) -> None:
    """Peers are removed first."""
    subject.device.apply([], [A])
    subject.device.apply([A.public_key], [A])
    assert_has(subject, A)


@claim
def status_reports_every_peer(subject: Subject) -> None:
    """None of these peers has ever had a handshake."""
    assert {} == subject.device.read()
    subject.device.apply([], [A, replace(V6, nat_port=40000)])
    expected = {
        PeerStatus(A.public_key, A.endpoint, 0, 0, 0, PORT),
        PeerStatus(V6.public_key, V6.endpoint, 0, 0, 0, 40000),
    }
    assert expected == (subject.device.read() or {}).keys()


@claim
def a_thousand_peers_are_one_change(subject: Subject) -> None:
    """This is the default limit. wireguard-go begins a handshake with each peer before it answers. This once took
    longer than the helper waited."""
    peers = [
        Peer((i + 256).to_bytes(2, "big") * 16, ip_address(0xC6330000 + i), ip_address(0x0A000001 + i), f"node-{i}")
        for i in range(1000)
    ]
    subject.device.apply([], peers)
    assert_has(subject, *peers)
    assert len(subject.device.read() or {}) == 1000
    subject.device.apply([p.public_key for p in peers[1:]], [])
    assert_has(subject, peers[0])


@claim
def destroy_forgets_key_and_peers(subject: Subject) -> None:
    """This also works if there are none."""
    subject.device.apply([], [A])
    for _ in range(2):
        subject.device.reset(bytes(32))
        assert subject.read().public_key is None
        assert_has(subject)


@claim
def reported_allowed_ips_are_the_real_ones(subject: Subject) -> None:
    """This holds with and without peers."""
    assert {} == get_allowed_ips(subject)
    subject.device.apply([], [A, V6])
    assert {peer.public_key: own_ips(peer) for peer in (A, V6)} == get_allowed_ips(subject)
    assert_reported_ips_are_real(subject)


@claim
def addresses_of_a_thousand_peers_are_reported(subject: Subject) -> None:
    """This can take several messages or reads."""
    subject.device.apply([], [replace(A, public_key=(i + 256).to_bytes(2, "big") * 16) for i in range(1000)])
    assert 1000 == len(get_allowed_ips(subject) or {})
    assert_reported_ips_are_real(subject)


@claim
def all_foreign_allowed_ips_of_a_peer_are_reported(subject: Subject) -> None:
    """Another program may give it very many, of both families, and with bits behind the prefix."""
    subject.device.apply([], [A, B])
    many = [f"10.{i // 256}.{i % 256}.0/24" for i in range(1500)] + [
        "172.16.5.5/12",
        "fd00:1::1/64",
        "0.0.0.0/0",
        "::/0",
    ]
    subject.tamper(Tampering(allowed_ips={A.public_key: many}))
    networks = frozenset(ip_network(text, strict=False) for text in many)
    assert {A.public_key: networks, B.public_key: own_ips(B)} == get_allowed_ips(subject)


FOREIGN: Mapping[str, Tampering] = {
    "a key": Tampering(private_key=b"\x42" * 32),
    "a peer taken away": Tampering(removed=[A.public_key]),
    "a peer added": Tampering(allowed_ips={V6.public_key: ["10.7.7.7/32"]}),
    "an address added": Tampering(allowed_ips={A.public_key: ["10.1.2.3/32", "fd00::99/128"]}),
    "addresses taken away": Tampering(allowed_ips={A.public_key: []}),
    "an address taken over": Tampering(allowed_ips={B.public_key: ["10.1.2.3/32"]}),
    "all traffic taken": Tampering(allowed_ips={B.public_key: ["0.0.0.0/0", "10.1.2.4/32"]}),
}


@claim
def every_foreign_change_is_reported(subject: Subject) -> None:
    """If the helper then applies the same peers again, the changes of these peers are undone."""
    for what in FOREIGN.values():
        subject.device.reset(PRIVATE)
        subject.device.apply([], [A, B])
        before = get_allowed_ips(subject)
        subject.tamper(what)
        assert before != get_allowed_ips(subject)
        assert_reported_ips_are_real(subject)
        if what.private_key is None:
            subject.device.apply([key for key in get_allowed_ips(subject) or {} if key == V6.public_key], [A, B])
            assert before == get_allowed_ips(subject)


@claim
def a_placed_peer_keeps_the_endpoint_it_has(subject: Subject) -> None:
    """Everything else about the peer is set. If the peer is not there, it is not added, because its endpoint is
    unknown."""
    subject.device.apply([], [A, B])
    elsewhere = ip_address("198.51.100.2")
    moved = replace(A, endpoint=elsewhere, overlay_addr=ip_address("10.1.2.9"))
    subject.device.apply([], [moved, V6, replace(B, endpoint=elsewhere)], [A.public_key, V6.public_key])
    assert_has(subject, replace(moved, endpoint=A.endpoint), replace(B, endpoint=elsewhere))
    assert {A.public_key: KEEPALIVE, B.public_key: KEEPALIVE} == subject.read().keepalives


@claim
def a_peer_behind_a_relay_has_the_port_of_the_relay(subject: Subject) -> None:
    """The next relay can have another port at the same address, and a direct way has the pinned port again."""
    relayed = [replace(B, endpoint=A.overlay_addr, relay_port=port) for port in (7946, 65535)]
    for peer in (*relayed, replace(relayed[0], endpoint=V6.overlay_addr), B):
        subject.device.apply([], [A, peer])
        assert_has(subject, A, peer)


@claim
def the_endpoint_of_a_hidden_peer_is_left_to_wireguard(subject: Subject) -> None:
    """A new peer has none yet. A peer that was public, or behind a relay, keeps the one that works."""
    relayed = replace(B, endpoint=A.overlay_addr, relay_port=7946)
    subject.device.apply([], [A, relayed])
    hidden = [replace(peer, endpoint=LEARNED) for peer in (A, relayed, V6)]
    subject.device.apply([], hidden)
    assert_has(subject, A, relayed, hidden[2])
    assert {A.endpoint, A.overlay_addr, None} == {status.endpoint for status in subject.device.read() or ()}


@claim
def listening_again_changes_only_a_foreign_port(subject: Subject) -> None:
    """The key and the peers stay. The helper also does this to forget source addresses."""
    subject.device.apply([], [A, B])
    before = get_allowed_ips(subject)
    for tampering in (Tampering(), Tampering(port=PORT + 7)):
        subject.tamper(tampering)
        assert before == get_allowed_ips(subject)
        assert subject.device.port == PORT + 7 * (tampering.port is not None)
        subject.device.listen()
    assert before == get_allowed_ips(subject)
    assert (PUBLIC, PORT) == (subject.read().public_key, subject.read().port)
    assert_has(subject, A, B)


@claim
def keepalive_is_set_for_every_peer(subject: Subject) -> None:
    """This holds for new peers and for changed ones."""
    subject.device.apply([], [A, B])
    subject.device.apply([], [replace(B, endpoint=ip_address("198.51.100.2")), V6])
    assert dict.fromkeys((A.public_key, B.public_key, V6.public_key), KEEPALIVE) == subject.read().keepalives
