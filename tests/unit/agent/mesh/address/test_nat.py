"""Which address a node advertises, given how the members reach it."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from itertools import permutations

import pytest

from privhelper.bounds import Address
from wesher.agent.mesh.address.nat import (
    Advertisement,
    Decision,
    Facts,
    Findings,
    is_conclusive,
    is_final,
    judge_answers,
    judge_neighbours,
    judge_request,
    outranks_all,
    recall_advertisement,
)
from wesher.agent.swim.member import Identity
from wesher.common.address.answers import AddressAnswer, Distance
from wesher.common.state.saved_state import SavedLocalNode
from wesher.common.wire.extensions import AddressReport, AddressRequest

# This host's addresses, and what NAT makes of them
OWN, SECOND, OVERLAY = map(ip_address, ("192.168.77.2", "192.168.78.2", "10.0.0.7"))
OWN_PUBLIC, OWN_IPV6, OWN_ULA = map(ip_address, ("5.9.0.2", "2a01:4f8:1:2::2", "fd00::2"))
ROUTER, OTHER_ROUTER, HYPERVISOR = map(ip_address, ("84.1.0.1", "84.2.0.1", "172.16.0.1"))

# The members
NEIGHBOUR, ROUTED, OTHER_ROUTED = map(ip_address, ("192.168.77.1", "172.16.0.3", "172.16.0.4"))
PUBLIC_NEIGHBOUR, FAR, OTHER_FAR, FAR_IPV6 = map(ip_address, ("5.9.0.3", "95.0.0.1", "95.0.0.2", "2a01:4f8:9::1"))

PLAIN, SERVER = Advertisement(OWN), Advertisement(OWN_PUBLIC)
TRANSLATED, HIDDEN = Advertisement(ROUTER, OWN), Advertisement(OVERLAY, OWN, is_hidden=True)

FACTS = Facts(
    OVERLAY,
    is_of_this_host={OWN, SECOND, OWN_PUBLIC, OWN_IPV6, OWN_ULA}.__contains__,
    is_advertised_by_member=lambda _: True,
    is_reached_privately=lambda _: False,
    knows_member_on_internet=lambda: True,
)


def advertising(present: Advertisement) -> Identity:
    return Identity("node", present.address.packed, 7946, local_ip=present.local_ip, is_hidden=present.is_hidden)


def reached(by: Address, at: Address) -> AddressAnswer:
    return AddressAnswer(by, AddressReport(at, is_reached=True))


def missed(by: Address, at: Address, *, is_refused: bool = False) -> AddressAnswer:
    return AddressAnswer(by, AddressReport(at, is_reached=False, is_refused=is_refused))


ANSWERS = {  # what is advertised, the answers, the member that counts, and what to advertise instead
    "no answer": (TRANSLATED, [], None, None),
    "a public server": (SERVER, [reached(FAR, OWN_PUBLIC)], FAR, SERVER),
    "a private network": (PLAIN, [reached(NEIGHBOUR, OWN)], NEIGHBOUR, PLAIN),
    "another address of this host": (PLAIN, [reached(ROUTED, SECOND)], ROUTED, PLAIN),
    "a cloud's NAT": (PLAIN, [reached(FAR, ROUTER)], FAR, TRANSLATED),
    "a new public address": (TRANSLATED, [reached(FAR, OTHER_ROUTER)], FAR, Advertisement(OTHER_ROUTER, OWN)),
    "a home router": (PLAIN, [missed(FAR, ROUTER)], FAR, HIDDEN),
    "a firewall on this host": (PLAIN, [missed(NEIGHBOUR, OWN)], NEIGHBOUR, HIDDEN),
    "a port that was closed": (TRANSLATED, [missed(FAR, ROUTER)], FAR, HIDDEN),
    "a port that was opened": (HIDDEN, [reached(FAR, ROUTER)], FAR, TRANSLATED),
    "the Internet beats a private network": (PLAIN, [reached(ROUTED, HYPERVISOR), missed(FAR, ROUTER)], FAR, HIDDEN),
    "another link beats this one": (PLAIN, [reached(NEIGHBOUR, OWN), missed(ROUTED, OWN)], ROUTED, HIDDEN),
    "the Internet beats a public link": (
        SERVER,
        [reached(PUBLIC_NEIGHBOUR, OWN_PUBLIC), missed(FAR, OWN_PUBLIC)],
        FAR,
        HIDDEN._replace(local_ip=OWN_PUBLIC),
    ),
    "a translation beats the hypervisor's view": (
        PLAIN,
        [reached(OTHER_ROUTED, OWN), missed(ROUTED, HYPERVISOR)],
        ROUTED,
        HIDDEN,
    ),
    "at the same distance, success wins": (PLAIN, [missed(OTHER_FAR, ROUTER), reached(FAR, ROUTER)], FAR, TRANSLATED),
    "a neighbour can't undo a translation": (TRANSLATED, [reached(NEIGHBOUR, OWN)], NEIGHBOUR, None),
    "a neighbour can't make a hidden node public": (HIDDEN, [reached(NEIGHBOUR, OWN)], NEIGHBOUR, None),
    "this IP version beats the other": (PLAIN, [reached(NEIGHBOUR, OWN), missed(FAR_IPV6, OWN_IPV6)], NEIGHBOUR, PLAIN),
    "reached only in the other version": (PLAIN, [reached(FAR_IPV6, OWN_IPV6)], FAR_IPV6, None),
    "not even reached in the other version": (PLAIN, [missed(FAR_IPV6, OWN_IPV6)], FAR_IPV6, HIDDEN),
    "the other version can't undo a translation": (TRANSLATED, [missed(FAR_IPV6, OWN_IPV6)], FAR_IPV6, None),
}


@pytest.mark.parametrize(("present", "answers", "witness", "expected"), ANSWERS.values(), ids=ANSWERS)
def test_the_answers_decide_what_is_advertised_in_any_order(present, answers, witness, expected) -> None:
    for ordered in permutations(answers):
        decision = judge_answers(advertising(present), Findings(), ordered, FACTS)
        assert (decision.findings.witness, decision.advertisement) == (witness, expected)


def test_a_neighbour_makes_a_hidden_node_public_in_a_mesh_that_is_all_private() -> None:
    facts = replace(FACTS, knows_member_on_internet=lambda: False)
    assert judge_answers(advertising(HIDDEN), Findings(), [reached(NEIGHBOUR, OWN)], facts).advertisement == PLAIN


@pytest.mark.parametrize(
    ("answers", "alternate_ip"),
    [
        ([reached(FAR_IPV6, OWN_IPV6)], OWN_IPV6),
        ([reached(FAR_IPV6, OWN_IPV6), reached(FAR, ROUTER)], OWN_IPV6),
        ([reached(FAR_IPV6, OWN_IPV6), reached(NEIGHBOUR, OWN)], OWN_IPV6),
        ([missed(FAR_IPV6, OWN_IPV6)], None),
        ([reached(FAR_IPV6, OWN_ULA)], None),
        ([reached(FAR, ROUTER)], None),
    ],
)
def test_a_public_address_that_works_in_the_other_ip_version_is_the_alternate(answers, alternate_ip) -> None:
    assert judge_answers(advertising(TRANSLATED), Findings(), answers, FACTS).alternate_ip == alternate_ip


DIALLED = Findings(FAR, is_dialled=True)
REFUSED = Findings(FAR, has_refusing_router=True)


@pytest.mark.parametrize(
    ("before", "answer", "expected"),
    [
        (DIALLED, missed(FAR_IPV6, OWN_IPV6), Decision(DIALLED)),
        (DIALLED, missed(FAR, ROUTER), Decision(Findings(FAR), HIDDEN)),
        (Findings(), missed(FAR, ROUTER, is_refused=True), Decision(REFUSED, HIDDEN)),
        (REFUSED, missed(FAR, ROUTER), Decision(Findings(FAR), HIDDEN)),
        (REFUSED, missed(NEIGHBOUR, OWN), Decision(replace(REFUSED, witness=NEIGHBOUR), HIDDEN)),
    ],
)
def test_findings_about_the_internet_stand_until_a_better_answer_replaces_them(before, answer, expected) -> None:
    assert judge_answers(advertising(PLAIN), before, [answer], FACTS) == expected


@pytest.mark.parametrize(
    ("present", "asked", "expected"),
    [(PLAIN, FAR, HIDDEN), (PLAIN, OTHER_FAR, None), (PLAIN, NEIGHBOUR, None), (TRANSLATED, FAR, None)],
)
def test_a_private_address_is_hidden_next_to_a_member_that_advertises_a_public_one(present, asked, expected) -> None:
    facts = replace(FACTS, is_reached_privately={FAR, NEIGHBOUR}.__contains__)
    assert judge_neighbours(advertising(present), Findings(), [asked], facts).advertisement == expected


NOTHING, ONLY_DIALLED = Findings(), Findings(is_dialled=True)

REQUESTS = {  # what is advertised, the witness, the dialled address, the request's source, and the decision
    "the advertised address": (TRANSLATED, FAR, ROUTER, FAR, Decision(DIALLED)),
    "a cloud's NAT": (PLAIN, None, ROUTER, FAR, Decision(ONLY_DIALLED, TRANSLATED)),
    "a forwarded port": (HIDDEN, None, ROUTER, FAR, Decision(ONLY_DIALLED, TRANSLATED)),
    "an opened firewall": (HIDDEN._replace(local_ip=OWN_PUBLIC), None, OWN_PUBLIC, FAR, Decision(ONLY_DIALLED, SERVER)),
    "a private NAT": (PLAIN, None, HYPERVISOR, ROUTED, Decision(NOTHING, Advertisement(HYPERVISOR, OWN))),
    "a private NAT in front of a hidden node": (HIDDEN, None, HYPERVISOR, ROUTED, Decision(NOTHING)),
    "a neighbour that dials the router": (HIDDEN, None, ROUTER, NEIGHBOUR, Decision(NOTHING)),
    "a neighbour that dials the host": (TRANSLATED, None, OWN, NEIGHBOUR, Decision(NOTHING)),
    "a public host isn't translated": (SERVER, None, ROUTER, FAR, Decision(ONLY_DIALLED)),
    "it overrules a private witness": (PLAIN, NEIGHBOUR, ROUTER, FAR, Decision(ONLY_DIALLED, TRANSLATED)),
    "it overrules the other version": (PLAIN, FAR_IPV6, ROUTER, FAR, Decision(ONLY_DIALLED, TRANSLATED)),
    "it overrules a witness that is gone": (PLAIN, OTHER_FAR, ROUTER, FAR, Decision(ONLY_DIALLED, TRANSLATED)),
    "a public witness is asked again": (HIDDEN, FAR, ROUTER, OTHER_FAR, Decision(DIALLED, needs_query=True)),
    "but not for a private address": (TRANSLATED, FAR, HYPERVISOR, ROUTED, Decision(Findings(FAR))),
    "the other version": (PLAIN, None, OWN_IPV6, FAR_IPV6, Decision(NOTHING, alternate_ip=OWN_IPV6)),
    "the other version, but private": (PLAIN, None, OWN_ULA, FAR_IPV6, Decision(NOTHING)),
    "the other version, but hidden": (HIDDEN, None, OWN_IPV6, FAR_IPV6, Decision(NOTHING)),
}


@pytest.mark.parametrize(("present", "witness", "dialled", "source", "expected"), REQUESTS.values(), ids=REQUESTS)
def test_a_request_counts_if_it_is_plausible_and_nobody_knows_better(
    present, witness, dialled, source, expected
) -> None:
    facts = replace(FACTS, is_advertised_by_member=lambda ip: ip != OTHER_FAR)
    request = AddressRequest(dialled, "member", source=source)
    assert judge_request(advertising(present), Findings(witness), request, facts) == expected


def test_a_request_does_not_replace_the_alternate_address() -> None:
    identity = replace(advertising(PLAIN), alternate_ip=OWN_IPV6)
    assert judge_request(identity, NOTHING, AddressRequest(FAR_IPV6, "liar"), FACTS) == Decision(NOTHING)


@pytest.mark.parametrize(
    ("translated", "is_hidden", "own", "expected"),
    [
        ("", False, OWN, None),
        ("", True, OWN, HIDDEN),
        (str(ROUTER), False, OWN, TRANSLATED),
        (str(ROUTER), False, OWN_PUBLIC, None),
        (str(ROUTER), False, OWN_ULA, None),
    ],
)
def test_the_last_result_is_advertised_again_if_it_fits_the_host(translated, is_hidden, own, expected) -> None:
    saved = SavedLocalNode("node", 1, 0, 0, "", translated, is_hidden)
    assert recall_advertisement(saved, own, OVERLAY) == expected


@pytest.mark.parametrize(
    ("own", "answer", "farthest", "expected"),
    [
        (OWN, reached(FAR, ROUTER), Distance.INTERNET, True),
        (OWN, missed(FAR, ROUTER), Distance.INTERNET, False),
        (OWN, reached(NEIGHBOUR, OWN), Distance.INTERNET, False),
        (OWN, reached(NEIGHBOUR, OWN), Distance.PRIVATE_LINK, True),
        (OWN, reached(ROUTED, HYPERVISOR), Distance.ROUTED, True),
        (OWN, reached(ROUTED, OWN), Distance.ROUTED, False),
        (OWN, reached(FAR_IPV6, OWN_IPV6), Distance.INTERNET, False),
        (OWN_IPV6, reached(FAR_IPV6, OWN_IPV6), Distance.INTERNET, False),
    ],
)
def test_a_query_ends_early_only_if_no_other_answer_can_matter(own, answer, farthest, expected) -> None:
    assert is_final(answer, farthest, own, FACTS.is_of_this_host) is expected


@pytest.mark.parametrize(
    ("asked", "source", "is_reached", "counts"),
    [
        (FAR_IPV6, OWN_IPV6, False, False),
        (FAR_IPV6, OWN_IPV6, True, True),
        (NEIGHBOUR, OWN, False, True),
        (NEIGHBOUR, OWN, True, True),
        (FAR_IPV6, OWN, False, False),
    ],
)
def test_a_node_is_not_hidden_because_it_refuses_an_answer_at_its_former_address(
    asked: Address, source: Address, is_reached: bool, counts: bool
) -> None:
    """The node had only an IPv6 address, and then gets an IPv4 address, too. Its contact still has an IPv6 address."""
    identity = Identity("node2", OWN_IPV6.packed, 7946)
    identity.change_address(OWN.packed)
    assert is_conclusive(asked, AddressReport(source, is_reached=is_reached), identity) is counts


@pytest.mark.parametrize("proxy", [ip_address("127.0.0.1"), ip_address("::1"), ip_address("172.17.0.2")])
@pytest.mark.parametrize(
    ("present", "was_reached", "counts"),
    [
        (PLAIN, False, True),
        (PLAIN, True, True),
        (SERVER, False, True),
        (SERVER, True, False),
        (TRANSLATED, True, False),
    ],
)
def test_an_answer_through_a_proxy_counts_unless_the_node_is_known_to_be_public(
    proxy: Address, present: Advertisement, was_reached: bool, counts: bool
) -> None:
    identity = advertising(present)
    identity.is_reached = was_reached
    assert is_conclusive(*missed(FAR, proxy), identity, has_other_port=True) is counts
    assert not is_conclusive(*missed(FAR, proxy), identity)


def test_a_neighbour_that_sees_the_nodes_own_address_has_no_proxy() -> None:
    assert not is_conclusive(*missed(FAR, OWN), advertising(PLAIN), has_other_port=True)


@pytest.mark.parametrize(("pending", "expected"), [(ROUTED, True), (FAR + 1, False), (FAR_IPV6, False)])
def test_a_failed_callback_is_final_if_only_nearer_members_are_silent(pending, expected) -> None:
    assert outranks_all(missed(FAR, ROUTER), [NEIGHBOUR, pending], OWN) is expected
