"""Certificates as a hostile agent presents them. It may also hold a token's private key, and sign whatever it likes."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.owner import Owner
from tests.unit.warden.helper_with_fakes import NET, OWN_KEY, OWNED, OWNER, Helper, lines_of, peer
from wesher.warden.addressing import derive
from wesher.warden.owner import PROOF, Proof, get_token_prefix_length
from wesher.warden.protocol import Peer
from wesher.warden.rules import PeerVerdict, judge_peer

TOKEN, OTHER_TOKEN, STRANGER = (Owner(bytes([number]) * 32) for number in (1, 2, 3))
WEB1, WEB2, DB1, DB2 = (peer(name, number, number) for number, name in enumerate(("web-1", "web-2", "db1", "db2"), 1))
STATIC = replace(WEB1, overlay_addr=ip_address("10.0.0.9"))
BY_OWNER, BY_TOKEN = OWNER.certify(WEB1), OWNER.certify(WEB1, TOKEN, "web-")
RANGE = ip_network("10.7.0.0/18")
IN_RANGE = OWNER.certify(replace(WEB1, overlay_addr=derive(RANGE, b"web-1", 0)), TOKEN, "web-", RANGE)


def forge(of: Peer, **fields: Any) -> Peer:
    return replace(of, certificate=PROOF.pack(*Proof.unpack(of.certificate)._replace(**fields)))


def judge(wanted: Peer, *revoked: bytes) -> PeerVerdict:
    return judge_peer(replace(OWNED, static_addresses=True), wanted, own_key=OWN_KEY, own_address=None, revoked=revoked)


EXPIRING_STATEMENT = b"\x06" + OWNER.grant(TOKEN, "web-", NET).statement[1:] + bytes([1, 2, 3, 4])
EXPIRING = forge(BY_TOKEN, token_signature=OWNER.sign(EXPIRING_STATEMENT).signature, expires_at=0x01020304)

VALID = {
    "an owner's": BY_OWNER,
    "an expiring token's": EXPIRING,
    "an owner's, for a static address": OWNER.certify(STATIC),
    "a token's": BY_TOKEN,
    "a token's, in a narrow range": IN_RANGE,
    "a token's, with a prefix of one letter": OWNER.certify(WEB1, TOKEN, "w"),
    "a token's, with the whole name as its prefix": OWNER.certify(WEB1, TOKEN, "web-1"),
    "a token's, for a later derived address": OWNER.certify(
        replace(WEB1, overlay_addr=derive(NET, b"web-1", 15)), TOKEN, "web-"
    ),
}
INVALID = {
    "a name outside the prefix": OWNER.certify(DB1, TOKEN, "web-"),
    "a prefix in another case": OWNER.certify(WEB1, TOKEN, "WEB-"),
    "a shortened prefix": forge(OWNER.certify(peer("webmail"), TOKEN, "web-"), prefix_length=3),
    "a longer prefix": forge(BY_TOKEN, prefix_length=5),
    "a prefix longer than the name": forge(OWNER.certify(WEB1, TOKEN, "web-1"), prefix_length=6),
    "an empty prefix": OWNER.certify(WEB1, TOKEN, ""),
    "a static address under a token": OWNER.certify(STATIC, TOKEN, "web-"),
    "another name's address under a token": OWNER.certify(replace(WEB1, overlay_addr=DB1.overlay_addr), TOKEN, "web-"),
    "an address outside the range": OWNER.certify(WEB1, TOKEN, "web-", RANGE),
    "its place in the next range": OWNER.certify(
        replace(WEB1, overlay_addr=IN_RANGE.overlay_addr + RANGE.num_addresses), TOKEN, "web-", RANGE
    ),
    "a widened range": forge(OWNER.certify(WEB1, TOKEN, "web-", RANGE), netmask_length=NET.prefixlen),
    "a netmask longer than the address": forge(IN_RANGE, netmask_length=33),
    "a later expiry": forge(EXPIRING, expires_at=0x02020304),
    "a removed expiry": forge(EXPIRING, expires_at=0),
    "a stranger's token": STRANGER.certify(WEB1, TOKEN, "web-"),
    "a token that another token has signed": TOKEN.certify(WEB1, OTHER_TOKEN, "web-"),
    "a token of another mesh": Owner(net=next(NET.subnets())).certify(WEB1, TOKEN, "web-"),
    "a token's key in place of another's": forge(BY_TOKEN, token_key=OTHER_TOKEN.public_key),
    "a token that signs as an owner": TOKEN.certify(WEB1),
    "an owner's signature under a token": forge(BY_TOKEN, signature=Proof.unpack(BY_OWNER.certificate).signature),
    "another gossip key": forge(BY_OWNER, gossip_key=b"\x09" * 32),
}


@pytest.mark.parametrize("name", VALID)
def test_a_valid_certificate_admits_its_node(name: str) -> None:
    assert judge(VALID[name]) is PeerVerdict.ACCEPTED


@pytest.mark.parametrize("name", INVALID)
def test_a_forged_certificate_admits_nobody(name: str) -> None:
    assert judge(INVALID[name]) is PeerVerdict.NOT_SIGNED


@pytest.mark.parametrize("unsigned", [(), ("",)])
def test_an_address_from_a_range_needs_no_static_addresses(unsigned: tuple[str, ...]) -> None:
    pinned = replace(OWNED, unsigned=unsigned)
    assert judge_peer(pinned, IN_RANGE, own_key=OWN_KEY, own_address=None, revoked=()) is PeerVerdict.ACCEPTED


@given(st.integers(0, 8 * PROOF.size - 1))
def test_no_flipped_bit_gets_a_certificate_past_the_revocation_of_its_token(bit: int) -> None:
    changed = (int.from_bytes(BY_TOKEN.certificate) ^ 1 << bit).to_bytes(PROOF.size)
    assert judge(replace(BY_TOKEN, certificate=changed), TOKEN.public_key) is not PeerVerdict.ACCEPTED


def test_a_node_of_a_token_can_be_revoked_by_its_own_key() -> None:
    assert judge(BY_TOKEN, WEB1.public_key) is PeerVerdict.REVOKED
    assert judge(BY_TOKEN, WEB2.public_key, OTHER_TOKEN.public_key) is PeerVerdict.ACCEPTED


def test_a_revoked_key_of_zeros_evicts_nobody() -> None:
    """That is the token key in the record of every peer that has no token."""
    helper = Helper(replace(OWNED, unsigned=("db1",)))
    helper.configured(BY_OWNER, replace(DB1, certificate=bytes(PROOF.size)))
    helper.revoke(bytes(32))
    assert helper.has(WEB1, DB1)


def test_revoking_a_token_removes_all_of_its_peers_at_once_and_after_a_restart() -> None:
    wanted = BY_TOKEN, OWNER.certify(WEB2, TOKEN, "web-"), OWNER.certify(DB1), OWNER.certify(DB2, OTHER_TOKEN, "db")
    helper = Helper(OWNED).configured(*wanted)
    helper.revoke(TOKEN.public_key)
    assert helper.has(DB1, DB2)
    assert helper.lines == lines_of(DB1, DB2)

    helper.restarted().addressed()
    assert [helper.set(one) for one in wanted] == [PeerVerdict.REVOKED] * 2 + [PeerVerdict.ACCEPTED] * 2
    assert helper.has(DB1, DB2)


def test_only_a_tokens_node_has_a_prefix() -> None:
    assert list(map(get_token_prefix_length, (WEB1, BY_OWNER, BY_TOKEN))) == [0, 0, len("web-")]
