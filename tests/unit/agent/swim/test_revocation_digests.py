"""Nodes compare digests of their revocations, and send the revocations themselves only if these differ."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.owned_nodes import OUTSIDE, OWNER, GossipNode, Network, make_keys, make_ownership
from tests.lab.owner import Owner
from wesher.agent.swim.io import Correspondent
from wesher.common.wire.codec import encode
from wesher.common.wire.envelope import Envelope
from wesher.common.wire.extensions import SignedStatement, encode_extensions
from wesher.common.wire.knock import DoorAnswer, encode_knock
from wesher.common.wire.messages import PushPull

A, B, THIEF = map(make_keys, ("alpha", "bravo", "thief"))
COLLEAGUES = Owner(b"1" * 32), Owner(b"2" * 32)

SIGNERS = {owner.revoke(bytes([key]) * 32): owner for owner, key in product((OWNER, *COLLEAGUES), range(3))}
"""Every owner has revoked the same three keys."""

REVOCATIONS = st.lists(st.sampled_from(list(SIGNERS)), unique=True)
OWNERS = st.lists(st.sampled_from(COLLEAGUES), unique=True).flatmap(lambda others: st.permutations([OWNER, *others]))


def select(revocations: Collection[SignedStatement], owners: Sequence[Owner]) -> set[SignedStatement]:
    return {signed for signed in revocations if SIGNERS[signed] in owners}


def get_revocations(machine: GossipNode) -> set[SignedStatement]:
    return set(machine.ownership.statements.revocations)


def start_pair(
    network: Network, owners: Sequence[Sequence[Owner]] = ([OWNER], [OWNER])
) -> tuple[GossipNode, GossipNode]:
    alpha = network.start(A, *B.chain, owners=owners[0])
    bravo = network.start(B, *A.chain, owners=owners[1])
    network.join(alpha, bravo.at)
    return alpha, bravo


def push_pull(network: Network, caller: GossipNode, to: Correspondent, *, is_brief: bool = False) -> list[int]:
    """Carry out one regular push/pull, and return the sizes of all messages that it took."""
    network.sent.clear()
    caller.node._streams.start_push_pull(to, network.now, join=False, is_brief=is_brief)
    network.settle()
    return [len(sent.plain) for sent in network.sent]


def address(machine: GossipNode) -> Correspondent:
    return Correspondent(machine.at, machine.keys.gossip.public_key)


@given(OWNERS, REVOCATIONS, OWNERS, REVOCATIONS, st.booleans())
def test_one_push_pull_gives_each_node_all_of_the_others_revocations_that_it_accepts(
    alphas_owners, alphas, bravos_owners, bravos, is_brief
):
    network = Network()
    alpha, bravo = start_pair(network, (alphas_owners, bravos_owners))
    alpha.merge(alphas, network.now)
    bravo.merge(bravos, network.now)
    known = get_revocations(alpha) | get_revocations(bravo)

    push_pull(network, alpha, address(bravo), is_brief=is_brief)

    assert get_revocations(alpha) == select(known, alphas_owners)
    assert get_revocations(bravo) == select(known, bravos_owners)


@given(OWNERS, REVOCATIONS, OWNERS, REVOCATIONS)
def test_one_poll_brings_all_revocations_that_the_caller_accepts(alphas_owners, alphas, bravos_owners, bravos):
    network = Network()
    alpha, bravo = start_pair(network, (alphas_owners, bravos_owners))
    alpha.merge(alphas, network.now)
    bravo.merge(bravos, network.now)
    known = get_revocations(alpha) | get_revocations(bravo)

    alpha.node.visit(bravo.at, network.now)
    network.settle()

    assert get_revocations(alpha) == select(known, alphas_owners)


@pytest.mark.parametrize("is_brief", [False, True])
@pytest.mark.parametrize(
    "owners",
    [([OWNER], [OWNER]), ([OWNER, COLLEAGUES[0]], [OWNER]), ([OWNER, COLLEAGUES[0]], [COLLEAGUES[1], OWNER])],
    ids=["the same owners", "one has another owner", "each has another owner"],
)
def test_more_revocations_cost_nothing_once_they_have_spread(network, owners, is_brief):
    """With different owners, the two sets differ for good."""
    alpha, bravo = start_pair(network, owners)
    costs = []
    for count in (1, 20):
        revocations = [owner.revoke(bytes([key]) * 32) for owner in (OWNER, *COLLEAGUES) for key in range(count)]
        for machine in (alpha, bravo):
            machine.ownership.merge_local(revocations)
        for caller, called in ((alpha, bravo), (bravo, alpha)):
            costs.append(push_pull(network, caller, address(called), is_brief=is_brief))
            caller.node.visit(called.at, network.now)
            network.settle()
            costs.append([len(sent.plain) for sent in network.sent])

    assert costs[:4] == costs[4:]
    assert len(costs[0]) == 2, "one request and its answer"


def test_a_revocation_arrives_although_a_thief_has_claimed_the_same_digests_without_it(network):
    """He can learn the digests of the honest nodes, and show them to a node that was away."""
    older, his = OWNER.revoke(bytes(32)), OWNER.revoke(THIEF.public_key)
    alpha, bravo = start_pair(network)
    alpha.merge([older], network.now)
    bravo.merge([older, his], network.now)
    claim = encode(PushPull(False, (), encode_extensions([bravo.ownership.revocation_digests])))

    network.outsider = lambda request: THIEF.seal(claim, A, Envelope.from_bytes(request).nonce)
    push_pull(network, alpha, Correspondent(OUTSIDE, THIEF.gossip.public_key))
    network.ask(alpha, THIEF.seal(claim, A))
    network.ask(bravo, encode_knock(A.public_key, bravo.ownership.revocation_digests))
    assert his not in get_revocations(alpha)

    alpha.node.visit(bravo.at, network.now)
    network.settle()
    assert his in get_revocations(alpha)


def test_a_member_that_keeps_asking_for_the_revocations_gets_them_once(network):
    alpha = network.start(A, OWNER.revoke(bytes(32)))
    other_digests = make_ownership(THIEF, OWNER.revoke(b"x" * 32)).revocation_digests
    demand = encode(PushPull(False, (), encode_extensions([other_digests])))
    requests = []

    def answer(request: bytes) -> bytes | None:
        requests.append(request)
        if len(requests) > 5:
            return None
        return THIEF.seal(demand, A, Envelope.from_bytes(request).nonce)

    network.outsider = answer
    push_pull(network, alpha, Correspondent(OUTSIDE, THIEF.gossip.public_key))
    assert len(requests) == 2


def test_a_member_cannot_ask_for_the_revocations_again_by_having_the_request_repeated(network):
    alpha = network.start(A, OWNER.revoke(bytes(32)))
    other_digests = make_ownership(THIEF, OWNER.revoke(b"x" * 32)).revocation_digests
    demand = encode(PushPull(False, (), encode_extensions([other_digests])))
    requests = []

    def answer(request: bytes) -> bytes | None:
        requests.append(request)
        nonce = Envelope.from_bytes(request).nonce
        answers = [THIEF.seal(demand, A, nonce), bytes(DoorAnswer(B.chain)), B.seal(demand, A, nonce), None]
        return answers[len(requests) - 1]

    network.outsider = answer
    push_pull(network, alpha, Correspondent(OUTSIDE, THIEF.gossip.public_key))
    assert len(requests) == 3


def test_a_revoked_node_that_has_the_other_revocations_hears_of_its_own(network):
    older, own = OWNER.revoke(bytes(32)), OWNER.revoke(B.public_key)
    alpha = network.start(A, older, own)
    knock = encode_knock(B.public_key, make_ownership(B, older).revocation_digests)
    assert own in DoorAnswer.from_bytes(network.ask(alpha, knock)).statements
