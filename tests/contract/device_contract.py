"""The contract of all WireGuard back ends, as a list of claims. `check_device` tests a device by these claims.

The warden must not notice which back end it has.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from typing import Protocol

from privhelper import protocol
from privhelper.bounds import Address, Network
from tests.lab.keys import public_key_of
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import Backend, parse_peers
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.protocol import LEARNED, Peer
from wesher.warden.rules import list_allowed_ips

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
    """What `Mesh` uses of the warden's `Device`, which the fake has too."""

    def set_peer(
        self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool
    ) -> None: ...

    def remove_peer(self, key: bytes) -> None: ...

    def clear(self) -> None: ...

    def listen(self) -> None: ...

    def read(self) -> protocol.Reading: ...


class Subject(Protocol):
    """A device under test that has PRIVATE and PORT, and a second way to read and change it."""

    device: Device
    backend: Backend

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


def set_peers(device: Device, *peers: Peer, keeps_endpoint: bool = False, replaces_ips: bool = True) -> None:
    """Set each of `peers` as the helper does."""
    for peer in peers:
        sets_endpoint = peer.endpoint != LEARNED and not keeps_endpoint
        device.set_peer(peer, list_allowed_ips(PINNED, peer), sets_endpoint=sets_endpoint, replaces_ips=replaces_ips)


def read_statuses(subject: Subject) -> dict[bytes, PeerStatus]:
    """Return what the agent makes of the device's description of its peers."""
    return parse_peers(subject.device.read().peers, subject.backend)


def get_allowed_ips(subject: Subject) -> dict[bytes, frozenset[Network]]:
    """Return the allowed IPs of each peer, as the device under test reports them."""
    return {key: frozenset(map(ip_network, status.allowed_ips)) for key, status in read_statuses(subject).items()}


def assert_report_is_true(subject: Subject) -> None:
    """Check that the device reports its real state. It must leave out nothing, and report nothing old."""
    real = subject.read()
    reported = subject.device.read()
    assert (reported.has_key, reported.port) == (real.public_key == PUBLIC, real.port)
    assert get_allowed_ips(subject) == real.allowed_ips
    assert {key: status.keepalive_s for key, status in read_statuses(subject).items()} == real.keepalives


@claim
def allowed_ips_are_exactly_the_overlay_address(subject: Subject) -> None:
    """This is a /32 or a /128. The family of the endpoint does not matter."""
    mixed = replace(V6, public_key=b"\x0d" * 32, endpoint=A.endpoint, overlay_addr=ip_address("fd00::4"))
    set_peers(subject.device, A, B, V6, mixed)
    assert_has(subject, A, B, V6, mixed)
    assert_report_is_true(subject)


@claim
def a_peer_has_the_networks_to_which_it_leads(subject: Subject) -> None:
    """One of them can be a single address. They move to another peer, whichever of the two is set first."""
    gateway = replace(A, subnets=0b0111)
    other = replace(B, subnets=0b1000)
    set_peers(subject.device, gateway, other, V6)
    assert_has(subject, gateway, other, V6)
    for first, second in ((0b1000, 0b0111), (0, 0b1111), (0b0100, 0b1001), (0, 0)):
        changed = [replace(A, subnets=first), replace(B, subnets=second)]
        set_peers(subject.device, *changed, keeps_endpoint=True)
        assert_has(subject, *changed, V6)
        assert_report_is_true(subject)


@claim
def only_named_peers_are_touched(subject: Subject) -> None:
    """One peer is removed, one changes, one is set again as it is, and one stays."""
    other = replace(A, public_key=b"\x0d" * 32, overlay_addr=ip_address("10.9.9.9"))
    set_peers(subject.device, A, B, V6, other)
    moved = replace(B, endpoint=ip_address("198.51.100.2"))
    subject.device.remove_peer(A.public_key)
    set_peers(subject.device, moved, V6)
    assert_has(subject, moved, V6, other)


@claim
def removing_an_unknown_peer_is_no_error(subject: Subject) -> None:
    """After a failure, the helper removes peers that may not be there."""
    set_peers(subject.device, A)
    subject.device.remove_peer(B.public_key)
    assert_has(subject, A)


@claim
def an_address_belongs_to_the_peer_that_got_it_last(subject: Subject) -> None:
    """An inherited peer loses its address like this, and removing it later must not take that from the new one."""
    returned = replace(A, public_key=b"\x1a" * 32)
    set_peers(subject.device, A, B, returned)
    assert not subject.read().allowed_ips[A.public_key]
    assert_report_is_true(subject)
    subject.device.remove_peer(A.public_key)
    assert_has(subject, returned, B)


@claim
def a_peers_new_address_replaces_its_old_one(subject: Subject) -> None:
    """The peer must not have both addresses."""
    moved = replace(A, overlay_addr=ip_address("10.9.9.9"))
    set_peers(subject.device, A, B, moved)
    assert_has(subject, moved, B)


@claim
def allowed_ips_can_be_added_to_those_that_a_peer_has(subject: Subject) -> None:
    set_peers(subject.device, replace(A, subnets=0b0011), replace(B, subnets=0b0100))
    set_peers(subject.device, replace(A, subnets=0b0110), replaces_ips=False)
    assert_has(subject, replace(A, subnets=0b0111), B)


@claim
def a_peer_that_is_removed_and_set_again_has_lost_its_endpoint(subject: Subject) -> None:
    """That is how the helper resets a peer."""
    set_peers(subject.device, A)
    subject.device.remove_peer(A.public_key)
    hidden = replace(A, endpoint=LEARNED)
    set_peers(subject.device, hidden)
    assert_has(subject, hidden)


@claim
def every_peer_is_reported(subject: Subject) -> None:
    """None of these peers has ever had a handshake. The link may be up, so some bytes may have been sent."""
    assert {} == read_statuses(subject)
    set_peers(subject.device, A, replace(V6, nat_port=40000), replace(B, endpoint=LEARNED))
    assert {
        A.public_key: (A.endpoint, PORT, 0, 0),
        V6.public_key: (V6.endpoint, 40000, 0, 0),
        B.public_key: (None, 0, 0, 0),
    } == {
        key: (status.endpoint, status.port, status.last_handshake, status.rx_bytes)
        for key, status in read_statuses(subject).items()
    }


@claim
def the_description_of_the_peers_lacks_the_private_key(subject: Subject) -> None:
    """It goes to the agent as it is."""
    for peers in ((), (A, V6)):
        set_peers(subject.device, *peers)
        description = subject.device.read().peers
        assert PRIVATE[1:-1] not in description  # WireGuard changes a few bits at both ends
        assert PRIVATE[1:-1].hex().encode() not in description


@claim
def a_thousand_peers_are_reported(subject: Subject) -> None:
    """This is the default limit, and takes several messages or reads."""
    peers = [
        Peer((i + 256).to_bytes(2, "big") * 16, ip_address(0xC6330000 + i), ip_address(0x0A000001 + i), f"node-{i}")
        for i in range(1000)
    ]
    set_peers(subject.device, *peers)
    assert_has(subject, *peers)
    assert_report_is_true(subject)


@claim
def clearing_forgets_key_and_peers(subject: Subject) -> None:
    """This also works if there are none."""
    set_peers(subject.device, A)
    for _ in range(2):
        subject.device.clear()
        assert subject.read().public_key is None
        assert not subject.device.read().has_key
        assert_has(subject)


@claim
def all_foreign_allowed_ips_of_a_peer_are_reported(subject: Subject) -> None:
    """Another program may give it very many, of both families, and with bits behind the prefix."""
    set_peers(subject.device, A, B)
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
    "a peer taken away": Tampering(removed=[A.public_key]),
    "a peer added": Tampering(allowed_ips={V6.public_key: ["10.7.7.7/32"]}),
    "an address added": Tampering(allowed_ips={A.public_key: ["10.1.2.3/32", "fd00::99/128"]}),
    "addresses taken away": Tampering(allowed_ips={A.public_key: []}),
    "an address taken over": Tampering(allowed_ips={B.public_key: ["10.1.2.3/32"]}),
    "all traffic taken": Tampering(allowed_ips={B.public_key: ["0.0.0.0/0", "10.1.2.4/32"]}),
}


@claim
def every_foreign_change_of_the_peers_is_reported(subject: Subject) -> None:
    """Removing the strangers and setting the others again undoes it."""
    set_peers(subject.device, A, B)
    before = get_allowed_ips(subject)
    for what in FOREIGN.values():
        subject.tamper(what)
        assert before != get_allowed_ips(subject)
        assert_report_is_true(subject)
        subject.device.remove_peer(V6.public_key)
        set_peers(subject.device, A, B)
        assert_has(subject, A, B)


@claim
def a_foreign_key_is_reported(subject: Subject) -> None:
    assert subject.device.read().has_key
    subject.tamper(Tampering(private_key=b"\x42" * 32))
    assert not subject.device.read().has_key


@claim
def a_peer_can_keep_the_endpoint_it_has(subject: Subject) -> None:
    """Everything else about the peer is set."""
    set_peers(subject.device, A)
    moved = replace(A, endpoint=ip_address("198.51.100.2"), overlay_addr=ip_address("10.1.2.9"))
    set_peers(subject.device, moved, keeps_endpoint=True)
    assert_has(subject, replace(moved, endpoint=A.endpoint))


@claim
def a_peer_behind_a_relay_has_the_port_of_the_relay(subject: Subject) -> None:
    """The next relay can have another port at the same address, and a direct way has the pinned port again."""
    relayed = [replace(B, endpoint=A.overlay_addr, relay_port=port) for port in (7946, 65535)]
    for peer in (*relayed, replace(relayed[0], endpoint=V6.overlay_addr), B):
        set_peers(subject.device, A, peer)
        assert_has(subject, A, peer)


@claim
def listening_again_changes_only_a_foreign_port(subject: Subject) -> None:
    """The key and the peers stay. The helper also does this to forget source addresses."""
    set_peers(subject.device, A, B)
    for port in (PORT, PORT + 7):
        subject.tamper(Tampering(port=port))
        assert subject.device.read().port == port
        subject.device.listen()
        assert (PUBLIC, PORT) == (subject.read().public_key, subject.read().port)
        assert_has(subject, A, B)


@claim
def keepalive_is_set_for_every_peer(subject: Subject) -> None:
    """This holds for new peers and for changed ones."""
    subject.tamper(Tampering(allowed_ips={B.public_key: []}))
    set_peers(subject.device, A, B)
    assert dict.fromkeys((A.public_key, B.public_key), KEEPALIVE) == subject.read().keepalives
