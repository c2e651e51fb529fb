"""What a running agent does with the owner's statements, whether they come from a command or from another node."""

from __future__ import annotations

import base64
import errno
from typing import Any

import pytest

from tests.lab.owner import Owner, as_argument
from tests.unit.agent.owned_node import ME, TOKEN, Other, OwnedNode, approve_me, in_event_loop, running, wait_until
from tests.unit.real_helper import OWN_KEY, OWNER, PINNED
from wesher.agent.keys import statements as module
from wesher.agent.swim.event import PushPullFinished, StatementsReceived, TurnedAway, UnsignedNodeIgnored
from wesher.common.admission.statements import read_advertised_certificate
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.faults import CommandRefused

DB, THIEF, WEB = Other("db", 2), Other("thief", 3), Other("web", 4, has_token=True)
STRANGER = Owner(b"\x07" * 32)


async def post(node: OwnedNode, *statements: SignedStatement) -> None:
    await node.keys.statements.add_statements({"statements": [*map(as_argument, statements)]})


def list_events(node: OwnedNode) -> list[tuple[object, object]]:
    return [(one["kind"], one["member"]) for one in node.history.refresh_and_read(new=False) if one]


@in_event_loop
async def test_a_command_returns_once_its_revocation_has_reached_gossip_the_helper_and_the_disk() -> None:
    node, revocation = OwnedNode(approve_me()), OWNER.revoke(THIEF.public_key)
    node.meet(DB, THIEF)
    node.helper.give_tunnels(DB.peer, THIEF.peer)
    await post(node, revocation)
    assert node.others == ["db"]
    assert node.helper.has([DB.peer])
    assert revocation in node.disk.saved.statements
    assert list_events(node) == [("revoked", "thief")]


@in_event_loop
async def test_a_revoked_token_takes_its_members_with_it_before_any_task_runs() -> None:
    node = OwnedNode(approve_me())
    node.meet(DB, WEB)
    node.keys.on_event(StatementsReceived((OWNER.revoke(TOKEN.public_key),)))
    assert node.others == ["db"]
    assert list_events(node) == [("revoked", "web")]


@in_event_loop
async def test_a_full_disk_delays_no_revocation_and_the_helper_stores_it_later(monkeypatch, caplog) -> None:
    def refuse() -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(module, "RETRY_INTERVAL_S", 0.01)
    node = OwnedNode(approve_me())
    revoked, written = node.helper.mesh.revoked, node.helper.machine.revocations
    node.helper.give_tunnels(DB.peer, THIEF.peer)
    node.disk.is_full, revoked.save = True, refuse
    async with running(node.keys.statements.run()):
        node.keys.on_event(StatementsReceived((OWNER.revoke(THIEF.public_key),)))
        await wait_until(lambda: node.helper.has([DB.peer]))
        del revoked.save
        await wait_until(lambda: written)
    assert written.decode().split()[::2] == [THIEF.public_key.hex()]
    assert caplog.text.count("the helper cannot store a revocation") == 1


@in_event_loop
async def test_a_new_helper_gets_the_revocations_in_the_state_file() -> None:
    node = OwnedNode(approve_me(), OWNER.revoke(THIEF.public_key))
    async with running(node.keys.statements.run()):
        await wait_until(lambda: node.helper.mesh.revoked.keys == {THIEF.public_key})


@pytest.mark.parametrize(
    "forged", [STRANGER.revoke(DB.public_key), WEB.certificate.chain[0]], ids=["a stranger's", "a token's"]
)
@in_event_loop
async def test_a_command_with_one_forged_statement_adds_none(forged: SignedStatement) -> None:
    node = OwnedNode()
    with pytest.raises(CommandRefused, match="WRONG_SIGNATURE"):
        await post(node, OWNER.revoke(THIEF.public_key), WEB.certificate.chain[1], forged)
    assert await node.keys.statements.list_statements() == {"statements": []}


@pytest.mark.parametrize("arguments", [{}, *({"statements": one} for one in (7, [7], ["é"], ["!"], ["AAAA"]))], ids=str)
@in_event_loop
async def test_a_malformed_command_is_refused(arguments: dict[str, Any]) -> None:
    with pytest.raises(CommandRefused, match="BAD_REQUEST"):
        await OwnedNode().keys.statements.add_statements(arguments)


@in_event_loop
async def test_only_the_owners_statements_from_another_node_are_kept_and_listed() -> None:
    node, (approval,) = OwnedNode(), DB.certificate.chain
    node.keys.on_event(StatementsReceived((STRANGER.revoke(DB.public_key), approval, *WEB.certificate.chain[:1])))
    listed = await node.keys.statements.list_statements()
    assert [*map(base64.b64decode, listed["statements"])] == [bytes(approval)]


@pytest.mark.parametrize(("count", "is_news"), [(module.MAX_NEWS, True), (module.MAX_NEWS + 1, False)])
@in_event_loop
async def test_news_is_gossiped_once_but_catching_up_is_not(monkeypatch, *, count: int, is_news: bool) -> None:
    node, sent = OwnedNode(approve_me()), list[SignedStatement]()
    monkeypatch.setattr(type(node.node), "broadcast_statements", lambda _, statements: sent.extend(statements))
    approvals = tuple(Other(f"n{number}").certificate.chain[0] for number in range(count))
    for _ in range(2):
        node.keys.on_event(StatementsReceived(approvals))
    assert all(map(node.ownership.has_statement, approvals))
    assert len(sent) == len(list_events(node)) == (count if is_news else 0)


@in_event_loop
async def test_a_node_advertises_its_certificate_once_it_is_approved_and_knows_when_it_is_revoked() -> None:
    node = OwnedNode()
    assert node.keys.statements.problems == ["NOT_SIGNED_HERE"]
    async with running(node.keys.statements.run()):
        await wait_until(lambda: node.disk.saved)  # the task is past its first round, and has to be woken
        node.keys.on_event(StatementsReceived((approve_me(),)))
        await wait_until(lambda: read_advertised_certificate(ME.name, node.node.me.meta))
        assert node.keys.statements.problems == []
        node.meet(DB)
        node.keys.on_event(StatementsReceived((OWNER.revoke(OWN_KEY),)))
        assert (node.keys.statements.problems, node.others) == (["KEY_REVOKED_HERE"], [])


@in_event_loop
async def test_only_a_command_can_give_this_node_a_tokens_certificate() -> None:
    """Anybody who holds the token could otherwise sign another address for it."""
    node, chain = OwnedNode(), (approve_me(signer=TOKEN), OWNER.grant(TOKEN, "se", OWNER.net))
    node.keys.on_event(StatementsReceived(chain))
    assert node.ownership.needs_approval
    await post(node, *chain)
    assert OwnedNode(*node.disk.saved.statements).ownership.chain == node.ownership.chain == chain


@in_event_loop
async def test_few_ignored_nodes_are_named_and_only_until_the_owner_decides_or_they_fall_silent(monkeypatch) -> None:
    node, others = OwnedNode(approve_me()), [Other(name) for name in "abcd"]
    exchange = node.keys.statements
    for other in others:
        node.keys.on_event(UnsignedNodeIgnored(other.name, other.meta))
    assert exchange.ignored_names == ["a", "b", "c"]
    await post(node, *others[0].certificate.chain, OWNER.revoke(others[1].public_key))
    assert (exchange.ignored_names, exchange.explain_absence("c")) == (["c"], "PEER_NOT_SIGNED")
    later = module.monotonic() + module.IGNORED_EXPIRY_S
    monkeypatch.setattr(module, "monotonic", lambda: later)
    assert exchange.problems == []


@in_event_loop
async def test_a_contact_with_another_owner_is_a_problem_only_for_a_lone_node() -> None:
    node = OwnedNode(approve_me())
    node.keys.on_event(PushPullFinished(THIEF.endpoint, join=True, failure=TurnedAway.NOT_APPROVED))
    (problem,) = node.keys.statements.problems
    assert problem.startswith("UNSIGNED_IGNORED")
    node.meet(DB)
    assert node.keys.statements.problems == []


@in_event_loop
async def test_a_remembered_node_that_has_another_owner_now_is_named_although_others_are_alive() -> None:
    """It was left out when the owner was replaced, and would otherwise look like a problem of the network."""
    node = OwnedNode(approve_me())
    node.meet(DB, THIEF)
    await node.local_node.save()
    node.node._members.remove("thief")
    node.keys.on_event(PushPullFinished(THIEF.endpoint, join=True, failure=TurnedAway.NOT_APPROVED))
    assert node.keys.statements.problems == ["UNSIGNED_IGNORED thief"]
    node.meet(THIEF)
    assert node.keys.statements.problems == []


@in_event_loop
async def test_being_turned_away_is_no_lasting_problem_and_none_at_all_by_a_revoked_node(monkeypatch) -> None:
    """Revoking a token can leave this node alone, with an exchange still in flight."""
    node = OwnedNode(approve_me())
    node.meet(WEB)
    await post(node, *WEB.certificate.chain[1:])
    await post(node, OWNER.revoke(TOKEN.public_key))
    node.keys.on_event(PushPullFinished(WEB.endpoint, join=True, failure=TurnedAway.NOT_APPROVED))
    assert node.keys.statements.problems == []
    node.keys.on_event(PushPullFinished(DB.endpoint, join=True, failure=TurnedAway.NOT_APPROVED))
    assert node.keys.statements.problems != []
    monkeypatch.setattr(module, "IGNORED_EXPIRY_S", 0.0)
    assert node.keys.statements.problems == []


@in_event_loop
async def test_a_revocation_does_not_revive_the_complaint_from_before_the_approval() -> None:
    node = OwnedNode(approve_me())
    node.keys.on_event(PushPullFinished(THIEF.endpoint, join=True, failure=TurnedAway.NOT_APPROVED))
    node.meet(THIEF)
    await post(node, OWNER.revoke(THIEF.public_key))
    assert node.keys.statements.problems == []


@in_event_loop
async def test_a_node_without_an_owner_learns_at_the_door_that_it_needs_one() -> None:
    node = OwnedNode(pinned=PINNED)
    node.keys.on_event(PushPullFinished(DB.endpoint, join=True, failure=TurnedAway.HAS_OWNER))
    assert node.keys.statements.problems == ["OWNER_MISSING"]


@in_event_loop
async def test_all_that_a_command_has_signed_is_gossiped_however_much_it_is() -> None:
    node = OwnedNode(approve_me())
    before, signed = node.node.queued_broadcasts, [OWNER.revoke(bytes([number]) * 32) for number in range(100, 140)]
    await post(node, *signed)
    assert node.node.queued_broadcasts - before >= len(signed)


@in_event_loop
async def test_the_certificate_of_a_node_that_is_already_a_member_is_not_reported_as_an_approval() -> None:
    node = OwnedNode(approve_me())
    node.meet(DB)
    node.keys.on_event(StatementsReceived((*DB.certificate.chain, *THIEF.certificate.chain)))
    assert list_events(node) == [("approved", "thief")]


@in_event_loop
async def test_a_flood_of_signed_statements_does_not_push_this_nodes_certificate_out_of_the_state(monkeypatch) -> None:
    monkeypatch.setattr("wesher.agent.mesh.keys.ownership.MAX_NODES", 3)
    node = OwnedNode()
    await post(node, *(OWNER.revoke(bytes([number]) * 32) for number in range(100, 105)), approve_me())
    assert len(node.disk.saved.statements) == 3
    assert approve_me() in node.disk.saved.statements
