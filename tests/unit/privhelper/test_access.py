"""Whatever the agent asks for, and wherever the kernel refuses, no peer ever sends with another peer's rights."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.protocol import Peer
from privhelper.rules import select_access_rules
from tests.contract.fakes import FakeAccess
from tests.lab.helper_protocol import Bye, Hello, SetPeers
from tests.lab.owner import Owner
from tests.unit.privhelper.helper_with_fakes import OWNED, OWNER, A, B, Helper, peer, signed
from wesher.agent.tunnels.helper_client import PinnedPolicy
from wesher.options import MAX_ACCESS_RULES, MAX_PORT_RANGES, parse_access_rules

RULED = replace(OWNED, static_addresses=True, allow=parse_access_rules("web*:5432,admin*:22,web*:80"))

CLAIMS = [
    signed(replace(peer(name, number), overlay_addr=address))
    for number, name in enumerate(("web1", "admin1", "other1"), start=1)
    for address in (A.overlay_addr, B.overlay_addr)
]
"""The owner has approved each node at both addresses, so the agent can move these freely."""

SETS = st.lists(st.sampled_from(CLAIMS), unique_by=(lambda one: one.name, lambda one: one.overlay_addr), max_size=2)


def get_access(helper: Helper) -> FakeAccess:
    assert isinstance(helper.tunnels.access, FakeAccess)
    return helper.tunnels.access


@pytest.mark.guards("T-66")
@given(st.lists(st.tuples(SETS, st.none() | st.integers(0, 12), st.booleans()), max_size=6))
def test_an_address_only_ever_has_the_rights_of_the_peer_that_holds_it(
    steps: list[tuple[list[Peer], int | None, bool]],
) -> None:
    helper = Helper(RULED).addressed()
    names = {claim.public_key: claim.name for claim in CLAIMS}
    step = helper.kernel.step

    def check_and_step(verb: str, what: object) -> None:
        for pattern, addresses in get_access(helper).sets.items():
            holders = [names[key] for address, key in helper.device.allowed.items() if address in addresses]
            assert all(name.startswith(pattern[:-1]) for name in holders)
        step(verb, what)

    helper.kernel.step = check_and_step  # type: ignore[method-assign]
    for wanted, fails_after, restarts in steps:
        if fails_after is not None:
            helper.kernel.fail_in(fails_after)
        helper.send(SetPeers(tuple(wanted)))
        helper.kernel.recover()
        check_and_step("look", None)
        if restarts:
            helper.restarted().addressed()
        else:
            helper.tunnels.check()
            for pattern, addresses in get_access(helper).sets.items():
                assert addresses == {one.overlay_addr for one in wanted if one.name.startswith(pattern[:-1])}


def test_a_peer_keeps_its_rights_while_others_change_and_while_its_session_is_reset() -> None:
    web, other = CLAIMS[0], CLAIMS[-1]
    helper = Helper(RULED).configured(web)
    helper.kernel.forget()
    helper.send(SetPeers((replace(web, is_reset=True), other)))
    assert [what for verb, what in helper.kernel.done if verb == "admit"] == []


def test_the_rules_stay_unless_the_tunnels_are_gone() -> None:
    for has_failed in (False, True):
        helper = Helper(RULED).configured(CLAIMS[0])
        if has_failed:
            helper.kernel.fail_in(1)
        helper.send(Bye())
        assert get_access(helper).is_deleted is not has_failed


def test_a_token_vouches_only_for_its_prefix() -> None:
    instance = OWNER.certify(peer("web-admin"), Owner(b"t" * 32), "web-")
    rules = parse_access_rules("*-admin,WEB*,web-*:80,db*")
    assert [rule.pattern for rule in select_access_rules(rules, instance)] == ["web*", "web-*"]


def test_the_agent_learns_even_the_longest_rules() -> None:
    ranges = "+".join(["10000-20000"] * MAX_PORT_RANGES)
    rules = parse_access_rules(",".join(f"{chr(92) * 62}{number}:{ranges}" for number in range(MAX_ACCESS_RULES)))
    reply = Helper(replace(OWNED, allow=rules)).send(Hello("test"))
    assert isinstance(reply, PinnedPolicy)
    assert reply.allow == rules
