"""The verdicts on a peer and on its name, with examples of each reason to refuse one."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv6Network, ip_address, ip_network
from typing import Any

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from nacl.bindings import crypto_scalarmult
from nacl.exceptions import RuntimeError as SodiumError
from nacl.public import PrivateKey

from privhelper.bounds import Address, Network, is_foreign_unicast, is_nat_endpoint
from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import NET, OWN_ADDRESS, OWN_KEY, PINNED, Helper
from tests.unit.warden.strategies import keys
from wesher.common.wording.faults import Fault
from wesher.warden.addressing import derive
from wesher.warden.host_networks import select_plausible_lans
from wesher.warden.options import Pinned
from wesher.warden.owner import Proof, read_token_scope
from wesher.warden.protocol import LEARNED, Peer
from wesher.warden.rules import (
    HostsVerdict,
    PeerVerdict,
    Surroundings,
    add_suffix,
    is_low_order,
    judge_host_name,
    judge_name,
)

NET6 = IPv6Network("fd00::/8")


@dataclass(frozen=True)
class Setting:
    """What a verdict depends on, apart from the peer."""

    pinned: Pinned = PINNED
    surroundings: Surroundings = Surroundings()  # noqa: RUF009 - it is frozen
    refused_endpoints: tuple[tuple[Address, PeerVerdict], ...] = ()
    blocked: frozenset[Address] = frozenset()
    revoked: frozenset[bytes] = frozenset()

    def judge(self, wanted: Peer) -> PeerVerdict:
        helper = Helper(self.pinned)
        helper.link.blocked |= self.blocked
        helper.restarted().addressed()
        for revoked in self.revoked:
            helper.revoke(revoked)
        helper.link.around = self.surroundings
        helper.link.refused = dict(self.refused_endpoints)

        verdict = helper.set(wanted)
        expected_peers = [wanted] if verdict is PeerVerdict.ACCEPTED else []
        assert helper.has(*expected_peers)
        return verdict


PLAIN = Setting()


def changed(setting: Setting, **options: Any) -> Setting:
    return replace(setting, pinned=replace(setting.pinned, **options))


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


def surrounded_by(*networks: str, **others: Any) -> Setting:
    """Return the setting of a host with these networks."""
    return replace(PLAIN, surroundings=Surroundings(nets(*networks), **others))


def refusing(endpoint: str, verdict: PeerVerdict) -> Setting:
    """Return the setting of a host that sends no packet to `endpoint`."""
    return replace(PLAIN, refused_endpoints=((ip_address(endpoint), verdict),))


# --- the peer verdict --------------------------------------------------------------------------------------------

GOOD = peer("node-a")
STATIC = changed(PLAIN, static_addresses=True)

OWNER, OTHER_OWNER = Owner(), Owner(b"\x07" * 32)
OWNED = changed(PLAIN, owners=(OWNER.public_key,))


def signed(wanted: Peer, owner: Owner = OWNER, *, name: str | None = None, address: str | None = None) -> Peer:
    """Return the peer with a certificate of `owner`, for its own name and address unless others are given."""
    named = replace(wanted, name=name or wanted.name, overlay_addr=ip_address(address or wanted.overlay_addr))
    return replace(wanted, certificate=owner.certify(named).certificate)


SIGNED = signed(GOOD)
REFUSED: Mapping[PeerVerdict, list[tuple[Setting, Peer]]] = {
    PeerVerdict.ACCEPTED: [
        (PLAIN, GOOD),
        (PLAIN, peer("node-a", endpoint=LEARNED)),
        (PLAIN, peer("node-a", overlay_addr=derive(NET, b"node-a", 15))),
        (PLAIN, peer("node-a", endpoint=ip_address("10.9.9.9"))),  # an endpoint may lie in the overlay net
        (PLAIN, peer("node-a", endpoint=ip_address("2001:db8::1"))),
        (surrounded_by("10.1.2.0/24"), GOOD),
        (surrounded_by(doubtful=nets("10.0.0.0/8")), GOOD),
        (replace(surrounded_by(lans=nets("10.0.0.0/8")), blocked=frozenset((GOOD.overlay_addr,))), GOOD),
        (refusing("192.0.2.77", PeerVerdict.ENDPOINT_LOCAL), GOOD),
        (STATIC, peer("node-a", overlay_addr=GOOD.overlay_addr + 1)),
        (STATIC, peer("node-a", overlay_addr=ip_address("10.255.255.255"))),  # the net's last address is allowed
        (STATIC, peer("node-a", overlay_addr=derive(NET, b"node-b", 0))),
        (STATIC, GOOD),
        (
            changed(PLAIN, overlay_net=NET6),
            peer("node-a", overlay_addr=derive(NET6, b"node-a", 3)),
        ),
        (OWNED, SIGNED),
        (OWNED, signed(peer("node-a", endpoint=ip_address("2001:db8::1")))),  # an owner does not sign the endpoint
        (OWNED, signed(peer("node-a", overlay_addr=derive(NET, b"node-a", 15)))),
        (changed(PLAIN, owners=(OTHER_OWNER.public_key, OWNER.public_key)), SIGNED),
        (OWNED, signed(peer("node-a", overlay_addr=ip_address("10.0.0.9")))),  # the signature covers the address
        (changed(OWNED, unsigned=("",)), signed(peer("node-a", overlay_addr=ip_address("10.0.0.9")))),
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
        (PLAIN, peer("node-a", overlay_addr=ip_address("11.224.124.195"))),
        (PLAIN, peer("node-a", overlay_addr=ip_address("192.168.0.1"))),
        (STATIC, peer("node-a", overlay_addr=ip_address("11.224.124.195"))),
        (PLAIN, peer("node-a", overlay_addr=ip_address("::10.224.124.195"))),
    ],
    PeerVerdict.OWN_ADDRESS: [
        (STATIC, peer("node-a", overlay_addr=OWN_ADDRESS)),
        (PLAIN, peer("self")),
        (PLAIN, peer("node-a", overlay_addr=OWN_ADDRESS)),
    ],
    PeerVerdict.NOT_DERIVED: [
        (PLAIN, peer("node-a", overlay_addr=GOOD.overlay_addr + 1)),
        (PLAIN, peer("node-a", overlay_addr=derive(NET, b"node-b", 0))),
        (PLAIN, peer("node-a", overlay_addr=derive(NET, b"node-a", 16))),
        (PLAIN, peer("node-a", overlay_addr=derive(NET, b"Node-A", 0))),
    ],
    PeerVerdict.LOCAL_NETWORK: [
        (
            replace(STATIC, surroundings=Surroundings(nets("10.1.2.0/24"))),
            peer("node-a", overlay_addr=ip_address("10.1.2.3")),
        ),
        (replace(PLAIN, surroundings=Surroundings(used_by_other_instances=frozenset((GOOD.overlay_addr,)))), GOOD),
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
        (PLAIN, peer("node-a", endpoint=ip_address("127.0.0.1"))),
        (PLAIN, peer("node-a", endpoint=ip_address("ff02::1"))),
        (PLAIN, peer("node-a", endpoint=ip_address("ffff::1"))),
        (PLAIN, peer("node-a", endpoint=ip_address("192.168.1.1"), nat_port=40000)),
    ],
    PeerVerdict.ENDPOINT_LOCAL: [
        (refusing("192.0.2.2", PeerVerdict.ENDPOINT_LOCAL), GOOD),
    ],
    PeerVerdict.ENDPOINT_OVERLAY: [(PLAIN, peer("node-a", endpoint=ip)) for ip in (OWN_ADDRESS, GOOD.overlay_addr)],
    PeerVerdict.ENDPOINT_TUNNELLED: [
        (refusing("192.0.2.2", PeerVerdict.ENDPOINT_TUNNELLED), GOOD),
    ],
    PeerVerdict.OWN_KEY: [(PLAIN, peer("node-a", public_key=OWN_KEY))],
    PeerVerdict.WEAK_KEY: [
        (PLAIN, peer("node-a", public_key=bytes(32))),
        (PLAIN, peer("node-a", public_key=b"\x11" * 31 + b"\x91")),
        (PLAIN, peer("node-a", public_key=OWN_KEY[:31] + bytes((OWN_KEY[31] | 0x80,)))),  # our own key
    ],
    PeerVerdict.TOO_MANY: [
        (changed(PLAIN, max_peers=0), GOOD),
    ],
}


@pytest.mark.parametrize(
    ("verdict", "setting", "wanted"), [(v, *case) for v, cases in REFUSED.items() for case in cases]
)
def test_each_peer_verdict_has_its_reason(verdict: PeerVerdict, setting: Setting, wanted: Peer) -> None:
    assert setting.judge(wanted) is verdict


def test_the_numbers_of_the_verdicts_never_change() -> None:
    """An agent of another version has the same reasons for them. A new verdict gets the next number."""
    assert [verdict.name for verdict in PeerVerdict] == (
        "ACCEPTED OUTSIDE_NET OWN_ADDRESS NOT_DERIVED LOCAL_NETWORK ENDPOINT_CLASS ENDPOINT_LOCAL ENDPOINT_OVERLAY"
        " OWN_KEY WEAK_KEY TOO_MANY ENDPOINT_TUNNELLED NOT_SIGNED REVOKED ADDRESS_RESERVED"
    ).split()
    assert [verdict.name for verdict in HostsVerdict] == (
        "ACCEPTED HELD NOT_A_HOST_NAME ADDRESS_LITERAL RESERVED OWN_NAME TAKEN OTHER_DOMAIN"
    ).split()
    assert [*map(int, PeerVerdict)] == [*range(15)]
    assert [*map(int, HostsVerdict)] == [*range(8)]


def test_every_verdict_has_a_text_for_the_user() -> None:
    """Every peer verdict also has an example above."""
    assert set(PeerVerdict) == {*REFUSED, PeerVerdict.ADDRESS_RESERVED}  # test_names.py has that one
    kinds = (("PEER", PeerVerdict), ("HOSTS", HostsVerdict))
    assert {f"{part}_{verdict.name}" for part, kind in kinds for verdict in kind if verdict} - {"HOSTS_HELD"} <= {
        *Fault.__members__
    }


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
    assert PeerVerdict.WEAK_KEY is PLAIN.judge(peer("node-a", public_key=bytes.fromhex(text)))


@given(st.binary(min_size=32, max_size=32), keys)
def test_a_real_key_is_not_weak(private: bytes, raw: bytes) -> None:
    """This holds for generated keys, and for all bytes that X25519 accepts."""
    assert not is_low_order(bytes(PrivateKey(private).public_key))
    try:
        crypto_scalarmult(private, raw)
    except SodiumError:
        assume(False)
    assert not is_low_order(raw)


@pytest.mark.parametrize(
    ("address", "port", "is_accepted"),
    [
        ("44.0.0.7", 1024, True),
        ("2a01:4f8::7", 65535, True),
        ("44.0.0.7", 1023, False),
        *((address, 5000, False) for address in ("192.168.1.1", "172.16.0.1", "100.100.100.200", "169.254.169.254")),
        *((address, 5000, False) for address in ("127.0.0.2", "::1", "224.0.0.1", "255.255.255.255", "10.1.2.3")),
        ("127.0.0.1", 1024, True),  # a carrier
        ("127.0.0.1", 1023, False),
        *((address, 5000, False) for address in ("::", "fd00:ec2::254", "ff0e::1", "::ffff:44.0.0.7")),
        ("64:ff9b::a00:1", 5000, False),
        ("2002:c0a8:101::1", 5000, False),  # 6to4, which a sit interface would send to 192.168.1.1
    ],
)
def test_the_port_of_a_nat_is_accepted_only_on_the_internet_or_for_a_carrier(
    address: str, port: int, is_accepted: bool
) -> None:
    verdict = PLAIN.judge(peer("node-a", endpoint=ip_address(address), nat_port=port))
    assert verdict is (PeerVerdict.ACCEPTED if is_accepted else PeerVerdict.ENDPOINT_CLASS)


def test_an_overlay_net_of_public_addresses_has_no_nat_in_it() -> None:
    assert not is_nat_endpoint(ip_network("44.0.0.0/8"), ip_address("44.0.0.7"), 5000)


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
}  # fmt: skip


@pytest.mark.parametrize(("verdict", "name"), [(v, name) for v, names in NAMES.items() for name in names])
def test_each_name_gets_its_hosts_verdict(verdict: HostsVerdict, name: str) -> None:
    assert judge_host_name(name) is verdict


@pytest.mark.parametrize(
    "name", ["nas.home.arpa", "NAS.Home.ARPA", "arpa", "onion.example", "nas.localdomain4.example"]
)
def test_a_domain_that_only_looks_reserved_is_accepted(name: str) -> None:
    """For example, home.arpa is made for home networks (RFC 8375), and an operator may use it as a suffix."""
    assert HostsVerdict.ACCEPTED is judge_host_name(name)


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
    pinned = replace(PINNED, hosts_suffix=suffix)
    assert judge_name(pinned, name) is (HostsVerdict.ACCEPTED if line else HostsVerdict.OTHER_DOMAIN)
    assert line in (add_suffix(pinned, name), None)


@pytest.mark.covers("T-72")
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
    expected = HostsVerdict.ACCEPTED if has_line else HostsVerdict.OTHER_DOMAIN
    assert judge_name(replace(PINNED, node_name=node), name) is expected


@pytest.mark.parametrize(
    ("node", "suffix", "name", "verdict"),
    [
        *(("Self.Example.org", "", name, HostsVerdict.OWN_NAME) for name in ("SELF.example.ORG", "self", "Self")),
        ("self", "", "selfish", HostsVerdict.ACCEPTED),
        ("self", "", "www.localhost", HostsVerdict.RESERVED),  # no domain would help, so this reason comes first
        ("self", "Mesh.example", "localhost", HostsVerdict.ACCEPTED),  # with a suffix, it doesn't mean this host
        ("self", "Mesh.example", "ip6-x", HostsVerdict.RESERVED),
        ("self", "Mesh.example", "a!b", HostsVerdict.NOT_A_HOST_NAME),
        ("self", "Mesh.example", "Self.mesh.example", HostsVerdict.OWN_NAME),
        ("self", "Mesh.example", "SELF", HostsVerdict.OWN_NAME),
        ("self.corp.example", "mesh.example", "node-a", HostsVerdict.ACCEPTED),
        ("self.corp.example", "example", "Self.Corp.example", HostsVerdict.OWN_NAME),
    ],
)
def test_the_whole_name_in_the_line_is_judged(node: str, suffix: str, name: str, verdict: HostsVerdict) -> None:
    assert judge_name(replace(PINNED, node_name=node, hosts_suffix=suffix), name) is verdict


def _is_address(text: str) -> bool:
    try:
        socket.inet_aton(text)
    except OSError:
        return False
    return True


@given(st.text(max_size=80) | st.text("0123456789abcdefx.", max_size=16), st.text(max_size=20))
def test_an_accepted_name_is_one_word_and_no_address(name: str, own: str) -> None:
    """So no name can add another name or address to the hosts file."""
    if judge_name(replace(PINNED, node_name=own), name) is HostsVerdict.ACCEPTED:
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


@pytest.mark.parametrize(("is_blocked", "verdict"), [(False, PeerVerdict.LOCAL_NETWORK), (True, PeerVerdict.ACCEPTED)])
def test_an_address_that_another_instance_holds_goes_only_to_a_peer_if_it_has_had_a_tunnel_here(
    is_blocked: bool, verdict: PeerVerdict
) -> None:
    node = peer("node-a")
    held = frozenset([node.overlay_addr])
    assert (
        Setting(
            surroundings=Surroundings(blocked_by_other_instances=held), blocked=held if is_blocked else frozenset()
        ).judge(node)
        is verdict
    )


@pytest.mark.parametrize(("text", "is_public"), [("2002:ffff::1", False), ("2003::1", True), ("3000::1", True)])
def test_a_nat_may_be_anywhere_in_global_ipv6_space_except_in_6to4(text: str, is_public: bool) -> None:
    assert is_nat_endpoint(PINNED.overlay_net, ip_address(text), 5000) is is_public


def test_a_proof_without_a_prefix_has_no_token_scope() -> None:
    assert read_token_scope(Proof.unpack(b""), "node-a", OWN_ADDRESS) is None
