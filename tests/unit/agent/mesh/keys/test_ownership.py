"""The statements of owners: how they merge, which nodes they admit, and how this node gets its certificate."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.owned_nodes import OWNER, Keys, make_keys, make_ownership
from tests.lab.owner import NET, Owner
from wesher.agent.mesh.keys import ownership as module
from wesher.agent.mesh.keys.ownership import MAX_PUSHED_APPROVALS, Ownership
from wesher.common.admission.own_certificate import find_approved_name, has_token_certificate
from wesher.common.admission.statements import (
    MAX_WRONG_SIGNATURES,
    read_advertised_certificate,
    read_chain,
    read_statement,
)
from wesher.common.wire.extensions import CertificateDigest, SignedStatement, StatementList
from wesher.common.wire.knock import Knock
from wesher.warden.owner import is_signed

SECOND, STRANGER, TOKEN = Owner(b"\2" * 32), Owner(b"\3" * 32), Owner(b"\4" * 32)
A, B, C = map(make_keys, "abc")
WAITING = make_keys("a", None)
WEB = make_keys("web-1", TOKEN, "web-")
FIXED = "10.9.9.9"  # an address that does not follow from a name

BROKEN = (
    b"\3" + A.public_key,  # of a later version
    b"\3" + A.public_key + b"web-",
    b"\3" + A.chain[0].statement[1:],
    b"\0" + A.public_key,
    b"\2" + A.public_key[:-1],
    b"\2" + A.public_key + b"\0",
    b"\4" + A.public_key,  # a token for all names
    b"\4" + A.public_key + b"web *",
    b"\1",
    b"\1\0" + bytes(68),
    b"\1\1\xff" + bytes(68),
    b"\1\1 " + bytes(68),
    b"\1\1\n" + bytes(68),
    OWNER.grant(TOKEN, "web-", NET).statement[:-5],  # without its range
    b"\1\1a" + bytes(64),
    b"\1\1a" + bytes(67),
    b"\1\2a" + bytes(68),
)


def start(*received: SignedStatement, keys: Keys = C, unsigned: tuple[str, ...] = ()) -> Ownership:
    """Return what a node with two owners knows after it has received these statements."""
    ownership = make_ownership(keys, owners=(OWNER, SECOND), unsigned=unsigned)
    ownership.merge(received)
    return ownership


def restart(ownership: Ownership, keys: Keys = C, owners: tuple[Owner, ...] = (OWNER, SECOND)) -> Ownership:
    return make_ownership(replace(keys, chain=()), *ownership.saved_statements, owners=owners)


def approve(signer: Owner, keys: Keys, address: str | None = None) -> SignedStatement:
    return signer.approve(keys.name, keys.public_key, keys.gossip.public_key, address)


def is_admitted(ownership: Ownership, keys: Keys) -> bool:
    return ownership.is_admitted(keys.name, keys.meta)


signers = st.sampled_from([OWNER, SECOND, STRANGER])
some_statements = st.lists(
    st.builds(approve, signers, st.sampled_from([A, B]), st.sampled_from([None, FIXED]))
    | st.builds(Owner.grant, signers, st.just(TOKEN), st.sampled_from(["web-", "db-"]))
    | st.builds(Owner.revoke, signers, st.sampled_from([A.public_key, B.public_key, TOKEN.public_key]))
    | st.builds(OWNER.sign, st.sampled_from(BROKEN)),
    max_size=12,
)


# --- how statements merge


@given(some_statements, st.data())
def test_the_set_and_its_digest_do_not_depend_on_the_order_of_arrival(statements, data):
    one, other = start(*statements), start()
    for signed in data.draw(st.permutations(statements * 2)):
        other.merge([signed])
        assert other.statements.digest  # a digest that was once computed must not go stale
    assert set(one.statements) == set(other.statements)
    assert one.statements.digest == other.statements.digest
    assert not one.merge(statements)


@given(some_statements, some_statements)
def test_digests_are_equal_exactly_if_the_approvals_are(ours, theirs):
    one, other = start(*ours).statements, start(*theirs).statements
    assert (one.digest == other.digest) is (one.approvals.keys() == other.approvals.keys())


@given(some_statements, some_statements)
def test_a_revoked_key_stays_revoked(before, after):
    """No certificate brings it back, whoever has signed it and whenever it comes."""
    ownership = start(*before, OWNER.revoke(A.public_key), *after, *A.chain)
    assert A.public_key not in {one.public_key for one in ownership.statements.certificates}
    assert not is_admitted(ownership, A)
    assert ownership.authenticate(A.chain) is None


@given(some_statements)
def test_a_restart_forgets_no_statement(statements):
    before = start(*statements)
    assert set(restart(before).statements) == set(before.statements)


def test_what_two_owners_have_signed_outlasts_either_of_them():
    both = start(*(signed for one in (OWNER, SECOND) for signed in (approve(one, A), one.revoke(B.public_key))))
    for owner in (OWNER, SECOND):
        left = restart(both, owners=(owner,))
        assert approve(owner, A) in left.statements
        assert left.revoked == {B.public_key}


@pytest.mark.parametrize("statement", BROKEN, ids=range(len(BROKEN)))
def test_an_invalid_statement_and_one_of_a_later_version_change_nothing(statement):
    assert read_statement(OWNER.sign(statement)) is None
    assert not start().merge([OWNER.sign(statement)])


@pytest.mark.parametrize(
    "make",
    [
        lambda signer: approve(signer, A),
        lambda signer: signer.revoke(A.public_key),
        lambda signer: signer.grant(TOKEN, "web-", OWNER.net),
    ],
)
def test_a_statement_counts_only_with_an_owners_signature_for_this_mesh(make):
    """A token signs nothing for the set, even once an owner has granted it."""
    right = make(OWNER)
    flipped = replace(right, signature=bytes([right.signature[0] ^ 1]) + right.signature[1:])
    wrong = make(STRANGER), make(TOKEN), flipped, make(replace(OWNER, net=NET.supernet()))
    assert not start(OWNER.grant(TOKEN, "a", OWNER.net)).merge(wrong)
    assert start().merge([right])
    assert start().merge([make(SECOND)])


@pytest.mark.covers("T-63")
def test_a_flood_of_wrong_signatures_costs_only_a_hundred_checks():
    ownership, revocation = start(), OWNER.revoke(A.public_key)
    flood = [STRANGER.revoke(number.to_bytes(32)) for number in range(150)]
    checks = is_signed.cache_info().misses
    assert not ownership.merge([*flood, revocation])
    assert is_signed.cache_info().misses - checks <= MAX_WRONG_SIGNATURES == 100
    assert ownership.merge([*flood[1:100], revocation])


@pytest.mark.parametrize("owners", [(), (STRANGER,)], ids=["no owner", "a wrong owner"])
@pytest.mark.parametrize("keys", [A, WEB], ids=["signed by an owner", "by a token"])
def test_a_run_with_a_wrong_owner_loses_nothing(owners, keys):
    before = start(OWNER.revoke(B.public_key), keys=keys)
    wrong = restart(before, keys, owners)
    assert (list(wrong.statements), wrong.chain) == ([], ())
    after = restart(wrong, keys)
    assert (after.chain, after.revoked) == (keys.chain, {B.public_key})


# --- this node's own certificate


def test_a_node_takes_its_certificate_from_the_statements():
    node = start(*B.chain, keys=WAITING)
    assert (node.certificate, node.chain, node.needs_approval) == (A.gossip.public_key, (), True)
    assert node.is_refused
    assert node.merge(A.chain)
    assert (node.certificate, node.chain) == (A.gossip.public_key + A.chain[0].signature, A.chain)
    assert not node.is_refused


def test_a_node_shows_the_certificate_of_the_owner_that_is_listed_first():
    first, second = approve(OWNER, A), approve(SECOND, A)
    assert start(first, second, keys=WAITING).chain == start(second, first, keys=WAITING).chain == (first,)


@pytest.mark.parametrize("change", [{"name": "b"}, {"public_key": B.public_key}, {"gossip": B.gossip}], ids=list)
def test_a_certificate_for_another_node_is_not_taken(change):
    assert start(approve(OWNER, replace(A, **change)), keys=WAITING).signed_addresses == set()


def test_a_certificate_counts_only_at_its_address():
    node = start(approve(OWNER, A, FIXED), keys=WAITING)
    assert (node.chain, node.signed_addresses) == ((), {ip_address(FIXED)})
    node.set_address(ip_address(FIXED))
    assert node.chain == (approve(OWNER, A, FIXED),)


def test_a_tokens_certificate_for_this_node_is_taken_only_from_this_host():
    """Whoever holds the token could otherwise bind a waiting node to it."""
    node = start(*WEB.chain, keys=replace(WEB, chain=()))
    assert node.chain == ()
    assert node.merge_local(WEB.chain)
    assert node.chain == WEB.chain
    assert WEB.chain[0] not in node.statements


@pytest.mark.parametrize(("unsigned", "needs_approval"), [(("a",), False), (("",), False), (("b",), True)])
def test_a_name_that_needs_no_certificate_does_not_ask_for_one(unsigned, needs_approval):
    assert start(keys=WAITING, unsigned=unsigned).needs_approval is needs_approval


@pytest.mark.parametrize(("keys", "revoked"), [(A, A.public_key), (WEB, WEB.public_key), (WEB, TOKEN.public_key)])
@pytest.mark.parametrize("unsigned", [(), ("",)])
def test_a_revoked_node_shows_no_certificate_and_admits_nobody(keys, revoked, unsigned):
    node = start(keys=keys, unsigned=unsigned)
    assert is_admitted(node, B)
    node.merge([OWNER.revoke(revoked)])
    assert node.is_refused
    for one in (node, restart(node, keys)):
        assert (one.is_revoked, one.chain, is_admitted(one, B)) == (True, (), False)


def test_a_waiting_node_stops_asking_for_approval_once_it_is_revoked():
    assert start(keys=WAITING).approval_request is not None
    assert start(OWNER.revoke(A.public_key), keys=WAITING).approval_request is None


@pytest.mark.parametrize(("approved", "name"), [(replace(A, name="old"), "old"), (A, ""), (B, "")])
def test_a_node_detects_that_its_key_was_approved_under_another_name(approved, name):
    assert start(approve(OWNER, approved), keys=WAITING).find_other_name() == name


# --- who is a member


@pytest.mark.parametrize("unsigned", [(), ("b",), ("a",), ("",)], ids=["nobody", "another", "this name", "all"])
@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize(
    "meta", [A.meta, make_keys("a", STRANGER).meta, WAITING.meta, A.encode_meta(None)], ids=range(4)
)
def test_a_node_is_admitted_if_it_is_signed_or_exempt_and_its_key_is_not_revoked(unsigned, is_revoked, meta):
    revocations = [OWNER.revoke(A.public_key)] if is_revoked else []
    ownership = start(*revocations, unsigned=unsigned)
    is_signed = meta == A.meta
    is_exempt = unsigned in (("a",), ("",))
    assert ownership.is_admitted("a", meta) is (not is_revoked and (is_signed or is_exempt))
    assert ownership.find_gossip_key("a", meta) == (A.gossip.public_key if is_signed and not is_revoked else None)


def test_a_certificate_binds_name_keys_and_address():
    """Anybody with the cluster key can collect certificates. Having the real one in the set doesn't help a forgery."""
    ownership, signature = start(*A.chain), A.chain[0].signature
    assert is_admitted(ownership, A)
    assert not ownership.is_admitted("b", A.meta)
    assert not is_admitted(ownership, replace(A, public_key=B.public_key))
    assert not ownership.is_admitted("a", A.encode_meta(B.gossip.public_key + signature))
    assert not ownership.is_admitted("a", A.meta.replace(A.address.packed, B.address.packed))


@pytest.mark.parametrize(
    ("name", "meta"), [("a", b""), ("a", b"x" * 40), ("\udcff", A.meta), ("a b", b"")], ids=range(4)
)
def test_a_node_without_a_readable_certificate_is_admitted_only_if_its_name_is_exempt(name, meta):
    """A Go node announces itself without metadata at first, and a name may have any bytes."""
    assert not start().is_admitted(name, meta)
    assert start(unsigned=(name,)).is_admitted(name, meta)


@pytest.mark.parametrize(
    "chain",
    [
        pytest.param(WEB.chain[:1], id="no grant"),
        pytest.param(WEB.chain[::-1], id="the wrong order"),
        pytest.param((*WEB.chain, WEB.chain[1]), id="three statements"),
        pytest.param((WEB.chain[0], STRANGER.grant(TOKEN, "web-", OWNER.net)), id="a stranger's grant"),
        pytest.param((WEB.chain[0], TOKEN.grant(TOKEN, "web-", OWNER.net)), id="its own grant"),
        pytest.param((WEB.chain[0], OWNER.grant(STRANGER, "web-", OWNER.net)), id="another token's grant"),
        pytest.param((approve(TOKEN, A), WEB.chain[1]), id="another prefix"),
        pytest.param((approve(TOKEN, WEB, FIXED), WEB.chain[1]), id="a static address"),
    ],
)
def test_a_token_certifies_only_what_it_was_granted(chain):
    ownership = start(WEB.chain[1])
    assert ownership.authenticate(WEB.chain) == WEB.gossip.public_key
    assert ownership.authenticate(chain) is None


@pytest.mark.parametrize(("name", "address"), [("db-1", FIXED), ("web-1", "192.0.2.1")])
def test_a_certificate_outside_its_tokens_prefix_or_range_makes_no_chain(name, address):
    grant = OWNER.grant(TOKEN, "web-", NET)
    assert read_chain((approve(TOKEN, WEB, FIXED), grant)) is not None
    assert read_chain((approve(TOKEN, replace(WEB, name=name), address), grant)) is None


def test_revoking_a_token_ends_its_nodes_and_no_others():
    ownership = start(OWNER.revoke(A.public_key), OWNER.revoke(bytes(32)))
    assert is_admitted(ownership, WEB)
    ownership.merge([OWNER.revoke(TOKEN.public_key)])
    assert (is_admitted(ownership, WEB), ownership.authenticate(WEB.chain)) == (False, None)
    assert is_admitted(ownership, B)


@pytest.mark.parametrize(
    "rival",
    [
        pytest.param(approve(OWNER, replace(A, name="WEB-1")), id="name"),
        pytest.param(approve(OWNER, replace(A, public_key=WEB.public_key)), id="key"),
        pytest.param(approve(OWNER, A, str(WEB.address)), id="address"),
    ],
)
def test_a_tokens_node_yields_to_what_an_owner_has_signed(rival):
    ownership = start()
    assert is_admitted(ownership, WEB)
    ownership.merge([rival])
    assert not is_admitted(ownership, WEB)


def test_without_an_owner_all_nodes_are_admitted_and_no_statement_counts():
    ownership = make_ownership(WAITING, owners=())
    assert not ownership.merge([*A.chain, OWNER.revoke(B.public_key)])
    assert (ownership.certificate, ownership.needs_approval, ownership.saved_statements) == (None, False, ())
    assert ownership.is_admitted("b", b"")


def test_a_revoked_node_is_evicted_even_if_it_was_never_approved():
    assert not start(keys=WAITING).is_revoked
    assert start(OWNER.revoke(WAITING.public_key), keys=WAITING).is_revoked


def test_a_certificate_can_name_an_ipv6_address():
    assert start(approve(OWNER, A, "fd00::1"), keys=WAITING).signed_addresses == {ip_address("fd00::1")}


def test_a_certificate_with_a_weak_gossip_key_authenticates_nobody():
    """Anybody could compute the secret that such a key shares with another."""
    assert start().authenticate((OWNER.approve(A.name, A.public_key, bytes(32)),)) is None


# --- a node that a token has admitted

NEXT_TOKEN = Owner(b"\5" * 32)
NEXT_WEB = make_keys("web-1", NEXT_TOKEN, "web-")


@pytest.mark.parametrize(
    ("keys", "received", "has_token"),
    [(WEB, (), True), (WEB, (OWNER.revoke(TOKEN.public_key),), False), (A, (), False), (WAITING, (), False)],
    ids=["a token's node", "after the token's revocation", "an owner's node", "a waiting node"],
)
def test_a_node_and_its_state_file_agree_on_whether_it_has_a_token(keys, received, has_token):
    node = start(*B.chain, *received, keys=keys)
    assert node.has_token is has_token
    assert has_token_certificate(node.saved_statements, NET) is has_token


@pytest.mark.parametrize("name", ["web-1", "Web-1"])
def test_a_tokens_prefix_may_be_the_whole_name(name):
    keys = make_keys(name, TOKEN, name)
    assert is_admitted(start(), keys)
    assert not is_admitted(start(*make_keys("WEB-1").chain), keys)


def test_only_a_tokens_node_is_ever_displaced():
    short = make_keys("web-1", TOKEN, "w")
    node = start(*A.chain, approve(OWNER, B, str(short.address)))
    assert [node.is_displaced(read_chain(keys.chain).as_peer()) for keys in (A, short)] == [False, True]


@pytest.mark.parametrize(("keys", "holder"), [(WEB, "b"), (A, None), (WAITING, None)])
def test_a_tokens_node_finds_out_for_whom_an_owner_has_signed_its_address(keys, holder):
    node = start(*C.chain, keys=keys)
    assert node.find_address_holder() is None
    node.merge([approve(OWNER, B, str(keys.address))])
    assert node.find_address_holder() == holder


def test_a_node_prefers_an_owners_certificate_to_a_tokens():
    assert start(approve(SECOND, WEB), keys=WEB).chain == (approve(SECOND, WEB),)


def test_a_node_shows_the_token_of_the_owner_that_is_listed_first():
    second = WEB.chain[0], SECOND.grant(TOKEN, "web-", OWNER.net)
    node = start(keys=replace(WEB, chain=second))
    node.merge_local(WEB.chain)
    assert node.chain == WEB.chain


def test_a_new_token_replaces_the_last_one_but_not_an_owners_certificate():
    node = start(approve(OWNER, WEB, FIXED), keys=WEB)
    assert node.merge_local(NEXT_WEB.chain)
    assert (node.chain, node.signed_addresses) == (NEXT_WEB.chain, {WEB.address, ip_address(FIXED)})
    assert WEB.chain[0] not in node.saved_statements


def test_neither_a_revoked_token_nor_an_owners_certificate_replaces_a_token():
    node = start(OWNER.revoke(NEXT_TOKEN.public_key), keys=WEB)
    node.merge_local(NEXT_WEB.chain)
    node.merge_local([approve(OWNER, WEB, FIXED)])
    assert node.chain == WEB.chain


def test_a_new_token_replaces_the_last_one_even_if_it_comes_behind_an_owners_certificate():
    node = start(keys=WEB)
    node.merge_local([approve(OWNER, WEB, FIXED), *NEXT_WEB.chain])
    assert WEB.chain[0] not in node.saved_statements


def test_a_node_that_waits_for_approval_advertises_no_certificate():
    assert read_advertised_certificate(WAITING.name, WAITING.encode_meta(WAITING.gossip.public_key)) is None


def test_a_tokens_certificate_may_arrive_after_the_token():
    node = start(WEB.chain[1], keys=replace(WEB, chain=()))
    assert node.merge_local(WEB.chain[:1])
    assert node.chain == WEB.chain


@pytest.mark.parametrize(
    ("batch", "is_valid", "includes_token"),
    [
        (WEB.chain, True, True),
        ((*WEB.chain, approve(OWNER, WEB)), True, True),
        ((approve(OWNER, WEB), *B.chain), True, False),
        ((*B.chain, approve(STRANGER, A)), False, False),
        ((WEB.chain[0], STRANGER.grant(TOKEN, "web-", OWNER.net)), False, False),
        (make_keys("web-2", TOKEN, "web-").chain, False, False),
    ],
)
def test_a_command_may_bring_what_an_owner_has_signed_and_this_nodes_own_certificates(batch, is_valid, includes_token):
    node = start(keys=replace(WEB, chain=()))
    assert (node.is_valid_batch(batch), node.includes_token_certificate(batch)) == (is_valid, includes_token)


def test_a_command_reports_whether_it_has_brought_anything_new():
    node = start()
    assert [node.merge_local(A.chain), node.merge_local(A.chain)] == [True, False]


def test_a_state_file_forgets_a_saved_certificate_once_it_is_revoked_or_replaced():
    node = restart(start(*B.chain, keys=WEB), WEB)
    node.merge([OWNER.revoke(B.public_key)])
    node.merge_local(NEXT_WEB.chain)
    assert {B.chain[0], WEB.chain[0]}.isdisjoint(node.saved_statements)


# --- what is checked, sent and saved, and how much of it


def test_a_chain_needs_no_signature_check_if_it_is_invalid_revoked_or_known():
    node = start(*A.chain, OWNER.revoke(B.public_key))
    assert [node.is_verified(chain) for chain in ((), A.chain, B.chain, WEB.chain)] == [True, True, True, False]


def test_only_the_latest_checked_certificates_are_remembered(monkeypatch):
    monkeypatch.setattr(module, "MAX_VERIFIED", 2)
    node, chains = start(), [make_keys(f"web-{number}", TOKEN, "web-").chain for number in range(3)]
    assert all(map(node.authenticate, chains))
    assert list(map(node.is_verified, chains)) == [False, True, True]


def test_the_checked_certificates_of_former_members_are_forgotten():
    node, chains = start(), [WEB.chain, make_keys("web-2", TOKEN, "web-").chain]
    assert all(map(node.authenticate, chains))
    node.keep_verified({WEB.name: WEB.meta})
    assert list(map(node.is_verified, chains)) == [True, False]


def list_pushed(node: Ownership, their_digest: bytes | None) -> list[SignedStatement]:
    _, *lists = node.list_for_answer(their_digest, None)
    return [signed for one in lists for signed in one.statements]


def test_approvals_are_sent_only_in_answer_to_another_digest():
    revocation = OWNER.revoke(B.public_key)
    node = start(revocation)
    assert list_pushed(node, None) == list_pushed(node, node.digest) == [revocation]
    assert list_pushed(node, start(*A.chain).digest) == [revocation, *C.chain]


def test_a_member_is_sent_the_latest_approvals_that_its_answer_lacks():
    approvals = [make_keys(f"n{number}").chain[0] for number in range(MAX_PUSHED_APPROVALS + 2)]
    node, other = start(*approvals), start(approvals[-1])
    assert node.list_missing(other.list_for_answer(node.digest, None)) == approvals[1:-1]


def test_no_approvals_are_sent_to_a_member_with_the_same_digest_or_none():
    node = start(*A.chain)
    assert node.list_missing(node.list_for_answer(node.digest, None)) == node.list_missing([]) == []


def test_what_matters_most_is_sent_and_saved_if_there_are_too_many_statements(monkeypatch):
    monkeypatch.setattr(module, "MAX_SENT_STATEMENTS", 2)
    monkeypatch.setattr(module, "MAX_NODES", 2)
    oldest, older, newest = (OWNER.revoke(bytes([number]) * 32) for number in range(3))
    node = start(*A.chain, oldest, older, newest)
    assert node.list_for_knock(Knock(A.public_key)) == [*A.chain, newest]
    assert list_pushed(node, start().digest) == [newest, older]
    assert node.saved_statements == (*C.chain, oldest)


def test_a_request_with_revocations_has_the_newest_if_there_are_too_many(monkeypatch):
    monkeypatch.setattr(module, "MAX_SENT_STATEMENTS", 2)
    oldest, older, newest = (OWNER.revoke(bytes([number]) * 32) for number in range(3))
    node = start(oldest, older, newest)
    messages = node.list_for_request(with_revocations=True)
    assert messages == [CertificateDigest(node.digest), StatementList((newest, older))]


@pytest.mark.parametrize(("token_names", "name"), [(None, "web-1"), (["web-1"], "web-1"), (["web-2"], "")])
def test_a_token_approves_only_a_name_that_the_caller_expects(token_names, name):
    assert find_approved_name(WEB.chain, WEB.public_key, (OWNER.public_key,), NET, token_names) == name


def test_a_token_is_found_by_its_whole_prefix_in_any_case():
    token = read_statement(OWNER.grant(TOKEN, "Web-", NET))
    assert (token.has_prefix("wEB-"), token.has_prefix("Web")) == (True, False)


def test_a_revocation_is_not_mistaken_for_an_approved_name():
    saved = [OWNER.revoke(WEB.public_key)]
    assert find_approved_name(saved, WEB.public_key, (OWNER.public_key,), NET, ["web-1"]) == ""
