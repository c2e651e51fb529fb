"""The two verdicts on each wanted peer. There are examples of each reason to refuse a peer or a name, and random
sets."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from nacl.bindings import crypto_scalarmult
from nacl.exceptions import RuntimeError as SodiumError
from nacl.public import PrivateKey

from privhelper.addressing import Network, derive
from privhelper.host_networks import select_plausible_lans
from privhelper.options import Pinned
from privhelper.protocol import LEARNED, Peer
from privhelper.rules import (
    HostsVerdict,
    PeerVerdict,
    Surroundings,
    covering,
    hosts_name,
    is_foreign_unicast,
    is_low_order,
    name_verdict,
)
from tests.lab.owner import Owner
from tests.lab.policies import changed, judge
from tests.unit.privhelper.strategies import keys, printable
from wesher.faults import Fault
from wesher.mesh.peer_selection import Policy

NET = IPv4Network("10.0.0.0/8")
NET6 = IPv6Network("fd00::/8")
OWN_KEY = bytes(PrivateKey(b"\x07" * 32).public_key)
OWN_ADDRESS = derive(NET, b"self", 0)

POLICY = Policy(
    Pinned("self", NET, "wgoverlay", 51820, 1420, 10, 0, True),
    own_address=OWN_ADDRESS,
    own_key=OWN_KEY,
)


def key(number: int) -> bytes:
    """Return a public key that is accepted."""
    return number.to_bytes(4, "big") + b"\x55" * 28


def peer(name: str, number: int = 1, **fields: Any) -> Peer:
    """Return a peer that is accepted, apart from the changes in `fields`."""
    whole = Peer(key(number), ip_address(f"192.0.2.{number % 250 + 1}"), derive(NET, name.encode(), 0), name)
    return replace(whole, **fields)


def nets(*texts: str) -> tuple[Network, ...]:
    """Return the networks."""
    return tuple(map(ip_network, texts))


def surrounded_by(*networks: str, **others: Any) -> Policy:
    """Return the policy of a host with these networks."""
    return replace(POLICY, surroundings=Surroundings(nets(*networks), **others))


def refusing(endpoint: str, verdict: PeerVerdict) -> Policy:
    """Return the policy of a host that sends no packet to `endpoint`."""
    return replace(POLICY, refused_endpoints={ip_address(endpoint): verdict})


# --- the peer verdict --------------------------------------------------------------------------------------------

GOOD = peer("node-a")
STATIC = changed(POLICY, static_addresses=True)

OWNER, OTHER_OWNER = Owner(), Owner(b"\x07" * 32)
OWNED = changed(POLICY, owners=(OWNER.public_key,))


def signed(wanted: Peer, owner: Owner = OWNER, *, name: str | None = None, address: str | None = None) -> Peer:
    """Return the peer with a certificate of `owner`, for its own name and address unless others are given."""
    named = replace(wanted, name=name or wanted.name, overlay_addr=ip_address(address or wanted.overlay_addr))
    return replace(wanted, certificate=owner.certify(named).certificate)


SIGNED = signed(GOOD)
REFUSED: Mapping[PeerVerdict, list[tuple[Policy, Peer]]] = {
    PeerVerdict.ACCEPTED: [
        (POLICY, GOOD),
        (POLICY, peer("node-a", overlay_addr=derive(NET, b"node-a", 15))),
        (POLICY, peer("node-a", endpoint=ip_address("10.9.9.9"))),  # an endpoint may lie in the overlay net
        (POLICY, peer("node-a", endpoint=ip_address("2001:db8::1"))),
        (surrounded_by("10.1.2.0/24"), GOOD),
        (surrounded_by(doubtful=nets("10.0.0.0/8")), GOOD),
        (replace(surrounded_by(lans=nets("10.0.0.0/8")), blocked=frozenset((GOOD.overlay_addr,))), GOOD),
        (replace(POLICY, blocked=[GOOD.overlay_addr, *range(65_536)]), GOOD),
        (replace(POLICY, blocked=range(65_535)), GOOD),
        (refusing("192.0.2.77", PeerVerdict.ENDPOINT_LOCAL), GOOD),
        (STATIC, peer("node-a", overlay_addr=GOOD.overlay_addr + 1)),
        (STATIC, peer("node-a", overlay_addr=ip_address("10.255.255.255"))),  # the net's last address is allowed
        (STATIC, peer("node-a", overlay_addr=derive(NET, b"node-b", 0))),
        (STATIC, GOOD),
        (replace(POLICY, own_address=None), peer("node-a", overlay_addr=derive(NET, b"node-a", 1))),
        (
            changed(POLICY, overlay_net=NET6, own_address=derive(NET6, b"self", 0)),
            peer("node-a", overlay_addr=derive(NET6, b"node-a", 3)),
        ),
        (OWNED, SIGNED),
        (OWNED, signed(peer("node-a", endpoint=ip_address("2001:db8::1")))),  # an owner does not sign the endpoint
        (OWNED, signed(peer("node-a", overlay_addr=derive(NET, b"node-a", 15)))),
        (changed(POLICY, owners=(OTHER_OWNER.public_key, OWNER.public_key)), SIGNED),
        (
            changed(OWNED, static_addresses=True),
            signed(peer("node-a", overlay_addr=ip_address("10.0.0.9")), address="10.0.0.9"),
        ),
        (changed(OWNED, unsigned=("node-b", "node-a")), GOOD),
        (changed(OWNED, unsigned=("",)), GOOD),
        (replace(OWNED, revoked=frozenset((key(2),))), SIGNED),
    ],
    PeerVerdict.NOT_SIGNED: [
        (OWNED, GOOD),
        (OWNED, replace(GOOD, certificate=bytes(64))),
        (OWNED, replace(GOOD, certificate=b"\xff" * 64)),
        (OWNED, signed(GOOD, OTHER_OWNER)),
        (OWNED, signed(GOOD, Owner(net=ip_network("10.0.0.0/9")))),  # of another mesh
        (OWNED, signed(GOOD, name="node-b")),
        (OWNED, replace(SIGNED, public_key=key(2))),  # the certificate of another node
        (OWNED, replace(SIGNED, name="Node-a")),
        (OWNED, replace(GOOD, certificate=bytes(32) + OWNER.revoke(GOOD.public_key).signature)),
        (OWNED, replace(SIGNED, overlay_addr=derive(NET, b"node-a", 1))),  # a certificate is for one address
        (changed(OWNED, static_addresses=True), replace(SIGNED, overlay_addr=ip_address("10.0.0.9"))),
        (
            changed(OWNED, static_addresses=True),
            signed(peer("node-a", overlay_addr=ip_address("10.0.0.9")), address="10.0.0.8"),
        ),
        (changed(OWNED, unsigned=("node-b",)), GOOD),
        (changed(OWNED, unsigned=("NODE-A",)), GOOD),
        (OWNED, peer("node-a", endpoint=ip_address("127.0.0.1"))),  # this verdict comes before all others
    ],
    PeerVerdict.REVOKED: [
        (replace(OWNED, revoked=frozenset((GOOD.public_key,))), SIGNED),
        (replace(OWNED, revoked=frozenset((GOOD.public_key,))), GOOD),
        (replace(changed(OWNED, unsigned=("",)), revoked=frozenset((GOOD.public_key,))), GOOD),
    ],
    PeerVerdict.OUTSIDE_NET: [
        (POLICY, peer("node-a", overlay_addr=ip_address("11.224.124.195"))),
        (POLICY, peer("node-a", overlay_addr=ip_address("192.168.0.1"))),
        (STATIC, peer("node-a", overlay_addr=ip_address("11.224.124.195"))),
        (POLICY, peer("node-a", overlay_addr=ip_address("::10.224.124.195"))),
    ],
    PeerVerdict.OWN_ADDRESS: [
        (STATIC, peer("node-a", overlay_addr=OWN_ADDRESS)),
        (POLICY, peer("self")),
        (POLICY, peer("node-a", overlay_addr=OWN_ADDRESS)),
    ],
    PeerVerdict.NOT_DERIVED: [
        (POLICY, peer("node-a", overlay_addr=GOOD.overlay_addr + 1)),
        (POLICY, peer("node-a", overlay_addr=derive(NET, b"node-b", 0))),
        (POLICY, peer("node-a", overlay_addr=derive(NET, b"node-a", 16))),
        (POLICY, peer("node-a", overlay_addr=derive(NET, b"Node-A", 0))),
    ],
    PeerVerdict.LOCAL_NETWORK: [
        (
            replace(STATIC, surroundings=Surroundings(nets("10.1.2.0/24"))),
            peer("node-a", overlay_addr=ip_address("10.1.2.3")),
        ),
        (replace(POLICY, surroundings=Surroundings(taken=frozenset((GOOD.overlay_addr,)))), GOOD),
        (surrounded_by(f"{GOOD.overlay_addr}/32"), GOOD),
        (surrounded_by("192.168.0.0/16", f"{ip_network((GOOD.overlay_addr, 24), strict=False)}"), GOOD),
        (surrounded_by("10.0.0.0/8"), GOOD),
        (surrounded_by(lans=nets("10.0.0.0/8")), GOOD),
        *(
            (replace(surrounded_by(**{kind: having}), blocked=frozenset((GOOD.overlay_addr,))), GOOD)
            for kind, having in (
                ("needed", frozenset((GOOD.overlay_addr,))),
                ("addresses", frozenset((GOOD.overlay_addr,))),
            )
        ),
    ],
    PeerVerdict.ENDPOINT_CLASS: [
        (POLICY, peer("node-a", endpoint=ip_address("127.0.0.1"))),
        (POLICY, peer("node-a", endpoint=ip_address("ff02::1"))),
        (POLICY, peer("node-a", endpoint=ip_address("ffff::1"))),
        (POLICY, peer("node-a", endpoint=ip_address("192.168.1.1"), nat_port=40000)),
    ],
    PeerVerdict.ENDPOINT_LOCAL: [
        (refusing("192.0.2.2", PeerVerdict.ENDPOINT_LOCAL), GOOD),
    ],
    PeerVerdict.ENDPOINT_OVERLAY: [(POLICY, peer("node-a", endpoint=OWN_ADDRESS))],
    PeerVerdict.ENDPOINT_TUNNELLED: [
        (refusing("192.0.2.2", PeerVerdict.ENDPOINT_TUNNELLED), GOOD),
    ],
    PeerVerdict.OWN_KEY: [(POLICY, peer("node-a", public_key=OWN_KEY))],
    PeerVerdict.WEAK_KEY: [
        (POLICY, peer("node-a", public_key=bytes(32))),
        (POLICY, peer("node-a", public_key=POLICY.own_key[:31] + bytes((POLICY.own_key[31] | 0x80,)))),  # our own key
    ],
    PeerVerdict.TOO_MANY: [
        (changed(POLICY, max_peers=0), GOOD),
        (replace(POLICY, blocked=range(65_536)), GOOD),
    ],
}


@pytest.mark.parametrize(
    ("verdict", "policy", "wanted"), [(v, *case) for v, cases in REFUSED.items() for case in cases]
)
def test_each_peer_verdict_has_its_reason(verdict: PeerVerdict, policy: Policy, wanted: Peer) -> None:
    """Each example has at most one fault. A refused peer gets no hosts line."""
    ((found, name),) = judge(policy, [wanted], {}, frozenset())
    assert verdict == found
    assert found is PeerVerdict.ACCEPTED or name is HostsVerdict.NO_PEER


def test_no_further_address_is_blocked_if_there_are_too_many_already() -> None:
    """The previous helper may have left them."""
    policy, wanted = replace(POLICY, blocked=range(65_537)), [peer("node-a", 1), peer("node-b", 2)]
    assert [PeerVerdict.TOO_MANY] * 2 == [verdict for verdict, _ in judge(policy, wanted, {}, frozenset())]


def test_the_numbers_of_the_verdicts_never_change() -> None:
    """An agent of another version has the same reasons for them. A new verdict gets the next number."""
    assert [verdict.name for verdict in PeerVerdict] == (
        "ACCEPTED OUTSIDE_NET OWN_ADDRESS NOT_DERIVED LOCAL_NETWORK ENDPOINT_CLASS ENDPOINT_LOCAL ENDPOINT_OVERLAY"
        " OWN_KEY WEAK_KEY TOO_MANY ENDPOINT_TUNNELLED NOT_SIGNED REVOKED"
    ).split()
    assert [verdict.name for verdict in HostsVerdict] == (
        "ACCEPTED NO_PEER NOT_A_HOST_NAME ADDRESS_LITERAL RESERVED OWN_NAME TAKEN DISABLED UNREADABLE OTHER_DOMAIN"
        " DOUBLE"
    ).split()
    assert [*map(int, PeerVerdict)] == [*range(14)]
    assert [*map(int, HostsVerdict)] == [*range(11)]


def test_every_verdict_has_a_text_for_the_user() -> None:
    """Every peer verdict also has an example above."""
    assert set(PeerVerdict) == set(REFUSED)
    kinds = (("PEER", PeerVerdict), ("HOSTS", HostsVerdict))
    assert {f"{part}_{verdict.name}" for part, kind in kinds for verdict in kind if verdict} <= {*Fault.__members__}


@pytest.mark.parametrize(
    ("address", "foreign"),
    [
        ("0.0.0.0", False),
        ("0.1.2.3", False),
        ("0.255.255.255", False),
        ("1.0.0.0", True),
        ("8.8.8.8", True),
        ("10.0.0.1", True),
        ("100.64.0.1", True),
        ("126.255.255.255", True),
        ("127.0.0.1", False),
        ("127.255.255.254", False),
        ("128.0.0.1", True),
        ("169.253.255.255", True),
        ("169.254.7.7", True),
        ("169.254.169.254", True),
        ("172.16.0.1", True),
        ("192.168.1.1", True),
        ("223.255.255.255", True),
        ("224.0.0.1", False),
        ("239.255.255.255", False),
        ("240.0.0.1", False),
        ("255.255.255.255", False),
        ("::", False),
        ("::1", False),
        ("::2", False),
        ("::7f00:1", False),
        ("::8000:0", False),
        ("::1:0:0", True),
        ("::ffff:127.0.0.1", False),
        ("::ffff:192.0.2.1", False),
        ("2000::1", True),
        ("2001:db8::1", True),
        ("64:ff9b::c000:201", True),
        ("fc00::1", True),
        ("fd00::1", True),
        ("fe80::1", False),
        ("febf::1", False),
        ("fec0::1", True),
        ("ff00::1", False),
        ("ff02::1", False),
        ("ff0e::1", False),
    ],
)
def test_an_endpoint_must_be_able_to_be_one_other_host(address: str, foreign: bool) -> None:
    """For example, a loopback or multicast address cannot."""
    assert foreign == is_foreign_unicast(ip_address(address))


LOW_ORDER = (
    "0000000000000000000000000000000000000000000000000000000000000000",  # 0
    "0100000000000000000000000000000000000000000000000000000000000000",  # 1
    "e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",  # order 8
    "5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157",  # order 8
    "ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",  # p - 1
    "edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",  # p
    "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",  # p + 1
)
TWINS = [text[:62] + format(int(text[62:], 16) | 0x80, "02x") for text in LOW_ORDER]


@pytest.mark.parametrize("text", [*LOW_ORDER, *TWINS])
def test_a_low_order_key_is_weak(text: str) -> None:
    """With such a key, X25519 gives zero for every private key, so libsodium refuses it. The top bit does not
    matter."""
    with pytest.raises(SodiumError):
        crypto_scalarmult(b"\x42" * 32, bytes.fromhex(text))
    assert is_low_order(bytes.fromhex(text))
    assert PeerVerdict.WEAK_KEY is POLICY.peer_verdict(peer("node-a", public_key=bytes.fromhex(text)))


@given(st.binary(min_size=32, max_size=32), keys)
def test_a_real_key_is_not_weak(private: bytes, raw: bytes) -> None:
    """This holds for generated keys, and for all bytes that X25519 accepts."""
    assert not is_low_order(bytes(PrivateKey(private).public_key))
    try:
        crypto_scalarmult(private, raw)
    except SodiumError:
        assume(False)
    assert not is_low_order(raw)


# --- rules between peers -----------------------------------------------------------------------------------------


def test_fake_members_take_no_place_from_active_peers() -> None:
    """The position in the set does not matter."""
    active = [peer(f"old-{i}", i) for i in range(10)]
    fakes = [peer(f"fake-{i}", 100 + i) for i in range(10)]
    verdicts = judge(POLICY, [*fakes, *active], {p.public_key for p in active}, frozenset())
    assert [PeerVerdict.TOO_MANY] * 10 + [PeerVerdict.ACCEPTED] * 10 == [v for v, _ in verdicts]
    assert [HostsVerdict.NO_PEER] * 10 + [HostsVerdict.ACCEPTED] * 10 == [v for _, v in verdicts]


def test_free_places_are_given_in_the_order_of_the_agent() -> None:
    """There are nine active peers, one free place, and two new members."""
    active = [peer(f"old-{i}", i) for i in range(9)]
    wanted = [peer("new-b", 50), *active, peer("new-a", 51)]
    verdicts = [v for v, _ in judge(POLICY, wanted, {p.public_key for p in active}, frozenset())]
    assert [PeerVerdict.ACCEPTED] * 10 + [PeerVerdict.TOO_MANY] == verdicts


def test_refused_peers_take_no_place() -> None:
    """Ten refused peers stand before ten good ones."""
    weak = [peer(f"weak-{i}", i, endpoint=ip_address("127.0.0.1")) for i in range(10)]
    good = [peer(f"good-{i}", 100 + i) for i in range(10)]
    verdicts = [v for v, _ in judge(POLICY, [*weak, *good], {}, frozenset())]
    assert [PeerVerdict.ENDPOINT_CLASS] * 10 + [PeerVerdict.ACCEPTED] * 10 == verdicts


def test_a_restarted_node_replaces_its_old_key() -> None:
    """The node's name and address are active under the old key. This is no reason against the new one."""
    old = peer("node-a", 1)
    assert [(0, 0)] == judge(POLICY, [replace(old, public_key=key(2))], {old.public_key}, frozenset())


def test_a_peer_whose_endpoint_is_anothers_overlay_address_is_refused() -> None:
    """Packets to this endpoint would go into the tunnel that carries them. The other peer stays."""
    victim = peer("node-a", 1)
    looped = peer("node-b", 2, endpoint=victim.overlay_addr)
    expected = {victim.name: PeerVerdict.ACCEPTED, looped.name: PeerVerdict.ENDPOINT_OVERLAY}
    for wanted in ([victim, looped], [looped, victim]):
        verdicts = judge(POLICY, wanted, {looped.public_key}, frozenset())
        assert expected == {p.name: v for p, (v, _) in zip(wanted, verdicts, strict=True)}


def test_a_peer_beyond_the_limit_is_refused_only_for_this_reason() -> None:
    """The peer's endpoint is another peer's overlay address, but this is not examined."""
    active = [peer(f"old-{i}", i) for i in range(10)]
    late = peer("late", 99, endpoint=active[0].overlay_addr)
    verdicts = judge(POLICY, [late, *active], {p.public_key for p in active}, frozenset())
    assert [PeerVerdict.TOO_MANY] + [PeerVerdict.ACCEPTED] * 10 == [verdict for verdict, _ in verdicts]


def test_a_peer_whose_endpoint_is_its_own_overlay_address_is_refused() -> None:
    """This is the shortest loop."""
    alone = peer("node-a", endpoint=GOOD.overlay_addr)
    assert [PeerVerdict.ENDPOINT_OVERLAY] == [v for v, _ in judge(POLICY, [alone], {}, frozenset())]


def test_the_overlay_address_of_a_refused_peer_can_be_an_endpoint() -> None:
    """A refused peer gets no route, so there is no loop. It may have a weak key, or be beyond the limit."""
    address = peer("fake").overlay_addr
    active = [peer(f"old-{i}", i) for i in range(9)] + [peer("node-a", 10, endpoint=address)]
    for fake in (peer("fake", 99), peer("fake", 99, public_key=bytes(32))):
        verdicts = judge(POLICY, [fake, *active], {p.public_key for p in active}, frozenset())
        assert [PeerVerdict.ACCEPTED] * 10 == [v for v, _ in verdicts[1:]]
        assert verdicts[0][0] is not PeerVerdict.ACCEPTED


# --- relays ------------------------------------------------------------------------------------------------------

RELAY, OTHER = peer("relay", 1), peer("other", 2)
OVERLAY = PeerVerdict.ENDPOINT_OVERLAY
RELAYED = peer("node-a", 3, endpoint=RELAY.overlay_addr, relay_port=7946)
RELAY6 = replace(RELAY, overlay_addr=derive(NET6, b"relay", 0))
ENDPOINTS: Mapping[str, tuple[Policy, list[Peer], PeerVerdict]] = {
    "a relay and its port": (POLICY, [RELAY, RELAYED], PeerVerdict.ACCEPTED),
    "a relay of an IPv6 overlay": (
        changed(POLICY, overlay_net=NET6),
        [RELAY6, replace(RELAYED, overlay_addr=derive(NET6, b"node-a", 0), endpoint=RELAY6.overlay_addr)],
        PeerVerdict.ACCEPTED,
    ),
    "a learned one": (POLICY, [RELAY, replace(RELAYED, endpoint=LEARNED, relay_port=0)], PeerVerdict.ACCEPTED),
    "a relay without a port": (POLICY, [RELAY, replace(RELAYED, relay_port=0)], OVERLAY),
    "a port without a relay": (POLICY, [RELAY, replace(RELAYED, endpoint=OTHER.endpoint)], OVERLAY),
    "a port of a learned one": (POLICY, [RELAY, replace(RELAYED, endpoint=LEARNED)], OVERLAY),
    "a port of an address without a peer": (POLICY, [OTHER, RELAYED], OVERLAY),
    "the peer itself": (POLICY, [replace(RELAYED, endpoint=RELAYED.overlay_addr)], OVERLAY),
    "this node": (POLICY, [replace(RELAYED, endpoint=OWN_ADDRESS)], OVERLAY),
    "a relay whose endpoint is learned": (POLICY, [replace(RELAY, endpoint=LEARNED), RELAYED], OVERLAY),
    "a relay behind a relay": (
        POLICY,
        [OTHER, replace(RELAY, endpoint=OTHER.overlay_addr, relay_port=7946), RELAYED],
        OVERLAY,
    ),
    "a relay that is refused for its port": (POLICY, [replace(RELAY, relay_port=1), RELAYED], OVERLAY),
    "a relay that is refused for its endpoint": (
        POLICY,
        [OTHER, replace(RELAY, endpoint=OTHER.overlay_addr), RELAYED],
        OVERLAY,
    ),
    "a relay that is refused for its key": (POLICY, [replace(RELAY, public_key=bytes(32)), RELAYED], OVERLAY),
    "a relay beyond the limit": (changed(POLICY, max_peers=2), [RELAYED, OTHER, RELAY], OVERLAY),
}
"""The endpoint of node-a, with a set of peers and the verdict on node-a."""


@pytest.mark.guards("F-90")
@pytest.mark.parametrize(("policy", "wanted", "expected"), ENDPOINTS.values(), ids=ENDPOINTS)
def test_only_a_public_peer_can_be_a_relay(policy: Policy, wanted: list[Peer], expected: PeerVerdict) -> None:
    """Otherwise WireGuard's packets could go round in a loop, or leave to a port that the agent chooses."""
    for order in (wanted, wanted[::-1]) if len(wanted) <= policy.pinned.max_peers else (wanted,):
        verdicts = judge(policy, order, {}, frozenset())
        assert [expected] == [v for p, (v, _) in zip(order, verdicts, strict=True) if p.name == "node-a"]


def test_two_peers_cannot_be_the_relays_of_each_other() -> None:
    """Their packets would never leave this host."""
    wanted = [
        replace(RELAYED, endpoint=OTHER.overlay_addr),
        replace(OTHER, endpoint=RELAYED.overlay_addr, relay_port=1),
    ]
    assert [OVERLAY] * 2 == [v for v, _ in judge(POLICY, wanted, {}, frozenset())]


# --- the hosts verdict -------------------------------------------------------------------------------------------

NAMES: Mapping[HostsVerdict, list[str]] = {
    HostsVerdict.ACCEPTED: [
        "node-a", "a", "0a", "node-a.example.org", "x" * 63, "x" * 63 + ".y", "xn--hte-ula", "ip6", "mywpad",
        "localhost2", "1.2.3.4.5", "0x7g", "a.10", "ip", "NODE-A", ".".join(["x" * 63] * 3 + ["x" * 61]),
        "a_b", "web_1.a_b.example", "a_",
    ],
    HostsVerdict.NOT_A_HOST_NAME: [
        "", "-a", "a-", "a.-b", "a..b", ".a", "node-a.", "a b", "a\tb", "a\n", "\na", "a\nb",
        "a\r", "a\0", "a#b", "*", "::1", "fd00::1", "a:b", "x" * 64, "hôte", "\u212aelvin", "a\u0131", "a\u2028", "१२",
        ".".join(["x" * 62] * 5), ".".join(["x" * 63] * 3 + ["x" * 62]), "1.2.3.4/8", "%s", "../etc", "!",
    ],
    HostsVerdict.ADDRESS_LITERAL: [
        "10", "0", "0x7f.1", "0X7F.1", "0x", "127.1", "127.0.0.1", "010.1.2.3", "1.2.3", "3232235777", "0xdeadbeef",
        "999.999.999.999", "1.2.3.0x",
    ],
    HostsVerdict.RESERVED: [
        "localhost", "LocalHost", "localdomain", "ip6-localhost", "ip6-loopback", "IP6-allnodes", "ip4-x", "loopback",
        "broadcasthost", "wpad", "WPAD", "isatap", "foo.localhost", "localhost.localdomain", "x.y.localdomain",
        "localhost4", "LOCALHOST6", "localhost4.localdomain4", "localhost6.localdomain6", "ipv4only.arpa",
        "1.0.0.127.in-addr.ARPA", "nas.home.arpa.arpa", "x.onion", "x.invalid",
        "_gateway", "_Outbound", "_localdnsstub", "_",
    ],
    HostsVerdict.OWN_NAME: ["self.example.org", "SELF.example.ORG", "self", "Self"],
    HostsVerdict.TAKEN: ["git", "GIT", "git.corp.example"],
}  # fmt: skip


@pytest.mark.guards("F-41")
@pytest.mark.parametrize(("verdict", "name"), [(v, name) for v, names in NAMES.items() for name in names])
def test_each_name_gets_its_hosts_verdict(verdict: HostsVerdict, name: str) -> None:
    """The host is called Self.Example.org. Its administrator uses two other names."""
    assert verdict is name_verdict(name, "Self.Example.org", frozenset(("git", "git.corp.example")))


def test_a_short_own_name_reserves_no_longer_name() -> None:
    """`self.other.org` is another machine."""
    assert HostsVerdict.ACCEPTED is name_verdict("self.other.org", "self", frozenset())
    assert HostsVerdict.ACCEPTED is name_verdict("selfish", "self", frozenset())


@pytest.mark.parametrize(
    "name", ["nas.home.arpa", "NAS.Home.ARPA", "arpa", "onion.example", "nas.localdomain4.example"]
)
def test_a_domain_that_only_looks_reserved_is_accepted(name: str) -> None:
    """For example, home.arpa is made for home networks (RFC 8375), and an operator may use it as a suffix."""
    assert HostsVerdict.ACCEPTED is name_verdict(name, "self", frozenset())


def test_a_name_needs_a_peer_and_a_managed_and_readable_file() -> None:
    """If several reasons apply, the first is an unmanaged file, then a refused peer, then an unreadable file."""
    refused = replace(GOOD, public_key=bytes(32))
    unmanaged = changed(POLICY, etc_hosts=False)
    assert HostsVerdict.NO_PEER is judge(POLICY, [refused], {}, frozenset())[0][1]
    assert HostsVerdict.DISABLED is judge(unmanaged, [refused], {}, frozenset())[0][1]
    assert HostsVerdict.DISABLED is judge(unmanaged, [GOOD], {}, None)[0][1]
    assert HostsVerdict.UNREADABLE is judge(POLICY, [GOOD], {}, None)[0][1]
    assert HostsVerdict.NO_PEER is judge(POLICY, [refused], {}, None)[0][1]


@pytest.mark.guards("C-93")
def test_a_member_with_a_refused_name_keeps_its_tunnel() -> None:
    """The member `wpad` can be reached by its address."""
    assert [(PeerVerdict.ACCEPTED, HostsVerdict.RESERVED)] == judge(POLICY, [peer("wpad")], {}, frozenset())


SUFFIXED = changed(POLICY, hosts_suffix="Mesh.example")


@pytest.mark.parametrize(
    ("name", "suffix", "line"),
    [
        ("node-a", "", "node-a"),
        ("node-a.other.org", "", None),
        ("node-a", "mesh.example", "node-a.mesh.example"),
        ("node-a.mesh.example", "mesh.example", "node-a.mesh.example"),
        ("Node-A.MESH.Example", "mesh.example", "Node-A.MESH.Example"),
        ("a.b.mesh.example", "mesh.example", "a.b.mesh.example"),
        ("node-a.other.org", "mesh.example", None),
        ("node-a.mesh.example.org", "mesh.example", None),
        ("node-amesh.example", "mesh.example", None),
        ("mesh.example", "mesh.example", None),
        ("mesh", "mesh", "mesh.mesh"),
    ],
)
def test_the_suffix_changes_the_name_in_the_line(name: str, suffix: str, line: str | None) -> None:
    """A name without a dot gets the suffix. A name that ends with the suffix stays. Every other name gets no line."""
    assert line == hosts_name(name, replace(POLICY.pinned, hosts_suffix=suffix))


@pytest.mark.guards("F-88")
@pytest.mark.parametrize(
    ("node", "name", "has_line"),
    [
        ("self", "deb.debian.org", False),
        ("self", "metadata.google.internal", False),
        ("self", "node-a.lan", False),
        ("self.lan", "node-a.lan", True),
        ("self.lan", "node-a", True),
        ("Self.Corp.example", "node-a.corp.EXAMPLE", True),
        ("self.corp.example", "node-a.example", False),
        ("self.corp.example", "node-a.b.corp.example", False),
        ("self.corp.example", "corp.example", False),
        ("self.corp.example", "node-a.evilcorp.example", False),
        ("self.corp.example", "deb.debian.org", False),
    ],
)
def test_without_a_suffix_only_names_of_the_nodes_own_domain_get_a_line(node: str, name: str, has_line: bool) -> None:
    """The hosts file comes before DNS. So a member with the name of a server would get what this host sends there."""
    policy = changed(POLICY, node_name=node)
    expected = HostsVerdict.ACCEPTED if has_line else HostsVerdict.OTHER_DOMAIN
    assert [expected] == hosts_verdicts(policy, [peer(name)])


def test_if_too_many_addresses_are_closed_only_their_members_are_accepted() -> None:
    """An earlier run may have left more closed addresses than allowed."""
    known, *new = peer("node-a", 1), peer("node-b", 2), peer("node-c", 3)
    policy = replace(POLICY, blocked=[known.overlay_addr, *range(65_538)])
    verdicts = [verdict for verdict, _ in judge(policy, [known, *new], {}, frozenset())]
    assert [PeerVerdict.ACCEPTED, PeerVerdict.TOO_MANY, PeerVerdict.TOO_MANY] == verdicts


def test_an_invalid_name_has_its_own_reason_in_every_domain() -> None:
    """The user must rename that host, and no domain helps."""
    assert [HostsVerdict.RESERVED] == hosts_verdicts(POLICY, [peer("www.localhost")])


def hosts_verdicts(policy: Policy, wanted: list[Peer], *taken: str) -> list[HostsVerdict]:
    """Return only the hosts verdicts."""
    return [verdict for _, verdict in judge(policy, wanted, {}, frozenset(taken))]


def test_a_member_with_a_name_outside_the_suffix_keeps_its_tunnel() -> None:
    """A member may call itself git.corp.example. Programs on this host must not reach it under this name."""
    expected = [(PeerVerdict.ACCEPTED, HostsVerdict.OTHER_DOMAIN), (PeerVerdict.ACCEPTED, HostsVerdict.ACCEPTED)]
    assert expected == judge(SUFFIXED, [peer("git.corp.example", 1), peer("git", 2)], {}, frozenset())


@pytest.mark.parametrize(
    ("name", "taken", "verdict"),
    [
        ("git", "git", HostsVerdict.ACCEPTED),  # the operator uses `git`, but `git.mesh.example` is free
        ("git", "git.mesh.example", HostsVerdict.TAKEN),
        ("localhost", "", HostsVerdict.ACCEPTED),  # with a suffix it does not mean this host
        ("ip6-x", "", HostsVerdict.RESERVED),
        ("a!b", "", HostsVerdict.NOT_A_HOST_NAME),
        ("Self.mesh.example", "", HostsVerdict.OWN_NAME),
        ("SELF", "", HostsVerdict.OWN_NAME),
    ],
)
def test_with_a_suffix_the_whole_name_in_the_line_is_judged(name: str, taken: str, verdict: HostsVerdict) -> None:
    """The own name of this host is the one that the other members write for it."""
    wanted = peer(name, overlay_addr=derive(NET, name.encode(), 1))
    assert [verdict] == hosts_verdicts(SUFFIXED, [wanted], taken)


def test_a_member_whose_own_name_has_the_suffix_keeps_its_line() -> None:
    """`node-a` would get the same name in the file. Order and letter case do not matter."""
    label, whole = peer("node-a", 1), peer("Node-A.mesh.EXAMPLE", 2)
    expected = {label.name: HostsVerdict.DOUBLE, whole.name: HostsVerdict.ACCEPTED}
    for wanted in ([label, whole], [whole, label]):
        assert expected == dict(zip([p.name for p in wanted], hosts_verdicts(SUFFIXED, wanted), strict=True))
    assert [HostsVerdict.ACCEPTED] * 2 == hosts_verdicts(changed(POLICY, node_name="b.mesh.example"), [label, whole])


def test_a_name_that_has_the_suffix_does_not_get_it_again() -> None:
    wanted = [peer("node-a.mesh.example", 1), peer("node-a.mesh.example.mesh.example", 2)]
    assert [HostsVerdict.ACCEPTED] * 2 == hosts_verdicts(SUFFIXED, wanted)


def test_a_refused_peer_gets_no_verdict_on_a_double_name() -> None:
    """A refused peer has no line to lose. The peer verdict gives the reason."""
    label, whole = peer("node-a", 1, public_key=bytes(32)), peer("node-a.mesh.example", 2)
    assert [HostsVerdict.NO_PEER, HostsVerdict.ACCEPTED] == hosts_verdicts(SUFFIXED, [label, whole])


def test_the_own_name_of_this_host_is_reserved_even_outside_the_suffix() -> None:
    """The other members write no line for it, but here no member may have this name."""
    elsewhere = changed(SUFFIXED, node_name="self.corp.example")
    assert [HostsVerdict.ACCEPTED] == hosts_verdicts(elsewhere, [peer("node-a")])
    within = changed(elsewhere, hosts_suffix="example")
    assert [HostsVerdict.OWN_NAME] == hosts_verdicts(within, [peer("Self.Corp.example")])


def test_a_refused_peer_takes_no_line_from_another_member() -> None:
    """Otherwise an attacker could remove the lines of others."""
    label, fake = peer("node-a", 1), peer("node-a.mesh.example", 2, public_key=bytes(32))
    assert [HostsVerdict.ACCEPTED, HostsVerdict.NO_PEER] == hosts_verdicts(SUFFIXED, [label, fake])


# --- random sets -------------------------------------------------------------------------------------------------

SMALL = IPv4Network("10.0.0.0/28")  # so small that random addresses often collide
SURROUNDED = Policy(
    Pinned("self", SMALL, "wgoverlay", 51820, 1420, 3, 0, True),
    own_address=derive(SMALL, b"self", 0),
    own_key=OWN_KEY,
    surroundings=Surroundings((IPv4Network("10.0.0.4/30"),)),
    refused_endpoints={ip_address("192.0.2.1"): PeerVerdict.ENDPOINT_LOCAL},
)
near = st.integers(0, 15).map(lambda host: SMALL.network_address + host)
member_keys = st.sampled_from([OWN_KEY, bytes(32), *map(key, range(8))]) | keys
member_names = st.sampled_from(["self", "localhost", "git", "10", "node-a", "node-b", "A_B"]) | printable(64)


@st.composite
def wanted_sets(draw: st.DrawFn) -> list[Peer]:
    """Draw peers without duplicates of keys, addresses and lower-case names. Most addresses follow from the names."""
    records = []
    for name in draw(st.lists(member_names, max_size=8, unique_by=str.lower)):
        derived = derive(SMALL, name.encode(), draw(st.integers(0, 16)))
        overlay = draw(st.sampled_from([derived] * 6 + [ip_address("192.0.2.9")]) | near)
        others = [record.overlay_addr for record in records]
        special = st.sampled_from([ip_address("192.0.2.1"), ip_address("192.0.2.2"), LEARNED, *others])
        endpoint, port = draw(near | st.ip_addresses() | special), draw(st.sampled_from([0, 0, 7946]))
        records.append(Peer(draw(member_keys), endpoint, overlay, name, relay_port=port))
    return list({p.public_key: p for p in {p.overlay_addr: p for p in records}.values()}.values())


def _shared_secret_is_secret(public_key: bytes) -> bool:
    try:
        crypto_scalarmult(b"\x42" * 32, public_key)
    except SodiumError:
        return False
    return True


@given(wanted_sets(), st.sets(st.sampled_from(list(map(key, range(8))))))
def test_accepted_peers_satisfy_every_rule_of_the_threat_model(wanted: list[Peer], active_keys: set[bytes]) -> None:
    """The rules are written here again, without the functions of the policy."""
    verdicts = judge(SURROUNDED, wanted, active_keys, frozenset(("git",)))
    assert len(wanted) == len(verdicts)
    accepted = [p for p, (v, _) in zip(wanted, verdicts, strict=True) if v is PeerVerdict.ACCEPTED]
    by_address = {p.overlay_addr: p for p in accepted}
    assert len(accepted) <= 3
    for p in accepted:
        assert p.overlay_addr in SMALL
        assert p.overlay_addr not in IPv4Network("10.0.0.4/30")
        assert p.overlay_addr != SURROUNDED.own_address
        assert p.overlay_addr in {derive(SMALL, p.name.encode(), attempt) for attempt in range(16)}
        assert p.endpoint not in {SURROUNDED.own_address, ip_address("192.0.2.1")}
        if p.relay_port:
            relay = by_address[p.endpoint]
            assert relay.relay_port == 0
            assert relay.endpoint not in {LEARNED, *by_address}
        else:
            assert p.endpoint not in by_address
        if p.endpoint != LEARNED:
            assert {False} == {p.endpoint.is_multicast, p.endpoint.is_loopback, p.endpoint.is_unspecified}
        assert p.public_key != OWN_KEY
        assert _shared_secret_is_secret(p.public_key)
    for p, (peer_verdict, hosts) in zip(wanted, verdicts, strict=True):
        if hosts is HostsVerdict.ACCEPTED:
            assert peer_verdict is PeerVerdict.ACCEPTED
            assert re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", p.name)
            assert p.name.lower() not in ("localhost", "git", "self", "10")


@given(wanted_sets(), st.sets(st.sampled_from(list(map(key, range(8)))), max_size=3))
def test_a_new_member_never_takes_the_place_of_an_active_peer(wanted: list[Peer], active_keys: set[bytes]) -> None:
    """At most `max_peers` are active, so there is a place for each of them."""
    verdicts = judge(SURROUNDED, wanted, active_keys, frozenset())
    over = {p.public_key for p, (v, _) in zip(wanted, verdicts, strict=True) if v is PeerVerdict.TOO_MANY}
    assert not over & active_keys


@given(wanted_sets(), st.sets(st.sampled_from(list(map(key, range(8))))), st.randoms(use_true_random=False))
def test_without_a_limit_the_order_does_not_matter(wanted: list[Peer], active_keys: set[bytes], rng: Any) -> None:
    """A verdict depends neither on the position in the set nor on the active peers."""
    policy = changed(SURROUNDED, max_peers=100)
    shuffled = rng.sample(wanted, len(wanted))
    expected = dict(zip(wanted, judge(policy, wanted, set(), frozenset()), strict=True))
    assert expected == dict(zip(shuffled, judge(policy, shuffled, active_keys, frozenset()), strict=True))


def _is_address(text: str) -> bool:
    try:
        socket.inet_aton(text)
    except OSError:
        return False
    return True


@given(st.text(max_size=80) | st.text("0123456789abcdefx.", max_size=16), st.text(max_size=20))
def test_an_accepted_name_is_one_word_and_no_address(name: str, own: str) -> None:
    """So no name can add another name or address to the hosts file."""
    if name_verdict(name, own, frozenset()) is HostsVerdict.ACCEPTED:
        assert re.fullmatch(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9_])?", name, re.ASCII)
        assert not _is_address(name)


# --- networks that appear by themselves ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("learned", "believed"),
    [
        ([], []),
        (["10.0.0.0/11"], ["10.0.0.0/11"]),
        (["10.0.0.0/11", "10.32.0.0/32"], ["10.32.0.0/32"]),
        (["10.0.0.0/10"], []),
        (["10.0.0.0/8"], []),
        (["10.0.0.0/9", "10.128.0.0/9"], []),
        (["10.64.0.0/12", "10.0.0.0/12", "10.32.0.0/12"], ["10.0.0.0/12", "10.32.0.0/12"]),
        (["10.0.0.0/11", "10.9.0.0/16", "10.9.9.9/32"], ["10.9.9.9/32", "10.9.0.0/16"]),
    ],
)
def test_wide_networks_that_appear_by_themselves_are_not_believed(learned: list[str], believed: list[str]) -> None:
    """A stranger can announce the whole overlay net, or all its parts. The narrowest networks are believed first."""
    assert select_plausible_lans(nets(*learned), NET) == list(nets(*believed))


def test_a_network_covers_its_first_and_its_last_address() -> None:
    """The function returns the networks with at least one of the addresses."""
    inside = [ip_address(text) for text in ("10.1.2.0", "10.5.6.255", "10.7.7.7")]
    having = nets("10.1.2.0/24", "10.5.6.0/24", "10.7.7.7/32", "10.0.0.0/8")
    assert covering([*having, *nets("10.1.3.0/24", "10.5.5.0/24", "10.7.7.6/32")], inside) == list(having)
    assert covering(having, []) == []
