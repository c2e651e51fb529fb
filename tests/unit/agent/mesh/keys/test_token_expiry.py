"""Tokens that expire, as one node judges them. tests/sim/test_expiring_tokens.py has whole meshes."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

import pytest

from tests.lab.owned_nodes import OWNER, TODAY, Keys, make_keys, make_ownership
from tests.lab.owner import NET, Owner
from wesher.common.admission.statements import Token, read_statement

TOKEN = Owner(b"\4" * 32)
DB = make_keys("db")


def make_expiring(name: str, expires_at: int = TODAY) -> Keys:
    keys = make_keys(name, TOKEN, "web-")
    return replace(keys, chain=(keys.chain[0], OWNER.grant(TOKEN, "web-", NET, expires_at)))


def test_an_expiring_token_needs_a_range_and_a_time() -> None:
    addresses = ip_network("10.7.1.64/26")
    signed = OWNER.grant(TOKEN, "web-", addresses, TODAY)
    assert read_statement(signed) == Token(TOKEN.public_key, "web-", addresses, TODAY)
    for statement in (signed.statement[:-4] + bytes(4), *(signed.statement[:-cut] for cut in range(1, 10))):
        assert read_statement(OWNER.sign(statement)) is None


@pytest.mark.parametrize("expiry", [1, TODAY])
def test_a_node_is_refused_for_exactly_as_long_as_the_clock_is_past_its_tokens_expiry(expiry: int) -> None:
    ownership, web, was_admitted = make_ownership(DB), make_expiring("web-1", expiry), True
    assert ownership.is_admitted(DB.name, DB.meta)
    assert ownership.is_admitted(web.name, web.meta)
    for now in (expiry - 1, expiry, expiry + 1, expiry - 1):
        is_admitted = now < expiry
        assert ownership.set_wall_clock(now) is (is_admitted != was_admitted)
        assert ownership.is_admitted(web.name, web.meta) is is_admitted
        assert (ownership.authenticate(web.chain) is not None) is is_admitted
        was_admitted = is_admitted


def test_only_a_node_with_an_expiring_token_has_an_expiry() -> None:
    nodes = make_expiring("web-1"), make_expiring("web-1", 0), DB, make_keys("waiting", None)
    assert [make_ownership(keys).expires_at for keys in nodes] == [TODAY, 0, 0, 0]


@pytest.mark.parametrize(("after_s", "is_listed"), [(-1, False), (0, True), (59, True), (60, False)])
def test_the_last_three_nodes_that_were_turned_away_are_listed_for_a_while(after_s: int, is_listed: bool) -> None:
    ownership = make_ownership(DB)
    ownership.set_wall_clock(TODAY)
    for number in (0, 1, 2, 3, 2, 4):
        ownership.authenticate(make_expiring(f"web-{number}").chain)
    ownership.set_wall_clock(TODAY + after_s)
    assert [*ownership.list_expired_callers(60).items()] == [(f"web-{n}", TODAY) for n in (3, 2, 4)] * is_listed


def test_a_node_does_not_list_itself_as_turned_away() -> None:
    ownership = make_ownership(web := make_expiring("web-1"))
    ownership.set_wall_clock(TODAY)
    assert (ownership.authenticate(web.chain), ownership.list_expired_callers(60)) == (None, {})
