"""The sets of the access rules. test_against_a_model.py shows that no peer ever sends with another peer's rights."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest

from privhelper.bounds import Address
from tests.unit.warden.helper_with_fakes import LINGER_S, OWNED, A, B, Helper, by_token, peer, signed
from wesher.agent.helper.client import PinnedPolicy
from wesher.common.config.options import MAX_ACCESS_RULES, parse_access_rules
from wesher.warden.protocol import Op, Topic
from wesher.warden.rules import list_access_patterns

RULED = replace(OWNED, static_addresses=True, allow=parse_access_rules("web*:5432,admin*:22,web*:80"))
HERE, THERE = A.overlay_addr, B.overlay_addr
WEB, ADMIN = (signed(replace(peer(name, number), overlay_addr=HERE)) for number, name in enumerate(("web1", "admin1")))


def get_rights(helper: Helper, address: Address) -> set[str]:
    return {pattern for pattern, addresses in helper.machine.access.sets.items() if address in addresses}


@pytest.mark.covers("T-66")
@pytest.mark.parametrize("works", range(9))
@pytest.mark.parametrize("is_inherited", [False, True])
def test_an_address_only_ever_has_the_rights_of_the_peer_that_holds_it(works: int, is_inherited: bool) -> None:
    helper = Helper(RULED).configured(ADMIN)
    if is_inherited:
        helper.restarted().addressed()
    helper.kernel.fail_in(works)
    with suppress(OSError):
        helper.set(WEB)
    helper.kernel.recover()
    allowed = {WEB.public_key: {"web*"}, ADMIN.public_key: {"admin*"}}
    assert HERE not in helper.device.allowed or get_rights(helper, HERE) <= allowed[helper.device.allowed[HERE]]
    assert get_rights(helper.configured(WEB), HERE) == {"web*"}


def test_rights_move_with_a_peer_and_end_with_it() -> None:
    helper = Helper(RULED).configured(WEB, signed(replace(WEB, overlay_addr=THERE)))
    assert (get_rights(helper, HERE), get_rights(helper, THERE)) == (set(), {"web*"})
    helper.drop(WEB)
    assert get_rights(helper, THERE) == set()


def test_an_inherited_peer_that_is_not_set_again_loses_its_rights() -> None:
    helper = Helper(RULED).configured(WEB).restarted()
    assert get_rights(helper, HERE) == {"web*"}
    helper.wait(LINGER_S + 30)
    assert get_rights(helper, HERE) == set()


@pytest.mark.parametrize("works", range(6))
def test_a_peer_keeps_its_rights_at_every_step_of_a_reset(works: int) -> None:
    helper = Helper(RULED).configured(WEB)
    helper.kernel.fail_in(works)
    with suppress(OSError):
        helper.set(replace(WEB, is_reset=True))
    assert get_rights(helper, HERE) == {"web*"}


@pytest.mark.parametrize("works", range(3))
def test_the_rules_stay_unless_the_tunnels_are_gone(works: int) -> None:
    helper = Helper(RULED).configured(WEB)
    helper.kernel.fail_in(works)
    with suppress(OSError):
        helper.send(Op.BYE)
    assert helper.machine.access.is_deleted is helper.is_down() is (works == 2)


def test_a_tokens_node_has_the_rights_of_its_name() -> None:
    pinned = replace(OWNED, allow=parse_access_rules("WEB*,web-*:80,db*"))
    assert list_access_patterns(pinned, by_token(peer("web-admin"), "web-")) == {"web*", "web-*"}


def test_the_agent_learns_even_the_longest_rules() -> None:
    ranges = "+".join(["10000-20000"] * 32)
    rules = parse_access_rules(
        ",".join(f"{chr(92) * 61}{number}:{ranges}+{number + 1}" for number in range(MAX_ACCESS_RULES))
    )
    helper = Helper(replace(OWNED, allow=rules))
    greeting = b""
    while chunk := helper.send(Op.READ, Topic.GREETING, len(greeting)):
        greeting += chunk
    assert (len(rules), PinnedPolicy.from_json(greeting).allow) == (MAX_ACCESS_RULES, rules)


@pytest.mark.parametrize("has_rules", [False, True])
def test_changes_to_wireguard_are_batched_only_if_no_rights_have_to_follow_them(has_rules: bool) -> None:
    helper = Helper(RULED if has_rules else OWNED)
    with mock.patch.object(helper.device, "batch", wraps=helper.device.batch) as batch:
        helper.configured(WEB)
    assert batch.called is not has_rules
