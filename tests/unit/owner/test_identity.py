"""`rename` and `address` (defence 19)."""

from __future__ import annotations

from base64 import b64decode
from dataclasses import replace
from ipaddress import ip_address

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import Identity, Losses, NewKeys, Trying
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.warden.owner import revocation_statement


def answer_with(answer: object) -> Outcome:
    return Outcome(0, protocol.encode(answer), "")


def log_in_through_mesh(host: FakeHost) -> None:
    host.ssh_connection = f"10.70.0.1 4000 {host.address} 22"


def test_a_rename_keeps_the_address_and_the_other_nodes_get_the_revocation(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    key, address = web1.key, web1.address
    done = desk.succeed("rename web1 shop1")
    assert (web1.name, web1.address, desk.is_revoked(key, db1), desk.is_revoked(web1.key, db1)) == (
        "shop1",
        address,
        True,
        False,
    )
    assert (desk.read_record().endswith(f"revoked {encode_key(key)}\n"), "WARNING" in done.screen) == (True, False)
    assert desk.file.read_text().endswith(f'[shop1]\nssh = "web1"\naddress = "{address}"\n')


def test_after_a_rollback_the_new_key_is_revoked_and_the_file_stays(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    web1.faults["ChangeIdentity"], text = lambda: answer_with(Trying()), desk.file.read_text()
    assert (desk.run("address web1 10.70.0.5").status, desk.file.read_text()) == (1, text)
    assert [desk.is_revoked(key, db1) for key in (web1.key, bytes(web1.next_key.public_key))] == [False, True]


@pytest.mark.parametrize("trick", ["old key", "name", "taken name", "taken address"])
def test_a_host_cannot_have_another_node_changed_in_its_place(desk: Desk, trick: str) -> None:
    db1, web1 = desk.own("db1", "web1")
    lies = {"old key": {"public_key": db1.key}, "name": {"name": Name("db1")}}.get(trick, {})
    web1.lie = lambda answer: replace(answer, **lies) if isinstance(answer, Identity) else answer
    words = {"taken name": "rename web1 DB1", "taken address": f"address web1 {db1.address}"}.get(
        trick, "rename web1 shop1"
    )
    assert desk.run(words)[::3] == (1, [])


def test_a_rename_that_would_cut_off_a_connection_is_refused(desk: Desk) -> None:
    desk.own("db1", "web1")[0].faults["CheckRename"] = lambda: answer_with(Losses(cuts_connection=True))
    assert desk.run("rename web1 shop1")[::3] == (1, [])


def test_the_question_has_what_the_new_name_loses_and_reaches_and_whom_it_could_not_ask(desk: Desk) -> None:
    db1, db2, _ = desk.own("db1", "db2", "web1")
    db1.settings["WESHER_ALLOW"], db2.faults["probe"] = "web*:5432,shop*:22,*:80", lambda: TIMED_OUT
    (question,) = desk.succeed("rename web1 shop1").asked
    for text in ("loses port 5432", "opens port 22", "opens port 80", "not ask db2"):
        assert text in question
    assert "loses port 80" not in question


def test_a_jump_host_keeps_its_name_while_the_rules_behind_it_cannot_be_checked(desk: Desk) -> None:
    _, db2 = desk.own("db1", "db2")
    desk.append('["*"]\nallow = ["db1:22"]')
    desk.network.configurations["db2"], db2.faults["probe"] = "proxyjump admin@db1:22\n", lambda: TIMED_OUT
    assert desk.run("rename db1 gate1")[::3] == (1, [])


def test_a_login_through_the_mesh_follows_the_node_with_the_same_host_key(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    log_in_through_mesh(web1)
    desk.succeed("address web1 10.70.0.5")
    assert any({"-oHostName=10.70.0.5", "-oHostKeyAlias=web1"} <= {*words} for words, _ in desk.network.calls)
    log_in_through_mesh(web1)  # at its new address
    desk.succeed("rename web1 shop1")
    assert '[shop1]\nssh = "shop1"' in desk.file.read_text()


def test_without_an_owner_a_node_cannot_choose_where_its_login_leads(desk: Desk) -> None:
    web1 = desk.add_host("10.70.0.7", hostname="web1")

    def lie(answer: object) -> object:
        if not isinstance(answer, Identity):
            return answer
        address = "10.70.0.7" if web1.name == "web1" else "10.70.0.66"
        return replace(answer, address=ip_address(address))

    web1.lie = lie
    web1.ssh_connection = "10.70.0.1 4000 10.70.0.7 22"
    desk.file.write_text('[web1]\nssh = "10.70.0.7"\n')
    desk.succeed("trust")
    desk.succeed("rename web1 shop1")
    assert desk.file.read_text() == '[shop1]\nssh = "10.70.0.7"\n'


@pytest.mark.parametrize("is_address_fixed", [False, True])
def test_a_rename_only_warns_of_a_login_by_address_if_the_address_changes(desk: Desk, is_address_fixed: bool) -> None:
    web1 = desk.add_host("web1")
    old_address = str(web1.address)
    desk.network.configurations["web1"] = f"hostname {old_address}\n"
    log_in_through_mesh(web1)
    if is_address_fixed:
        web1.settings |= {"WESHER_ADDRESS": old_address, "WESHER_STATIC_ADDRESSES": "true"}
    desk.file.write_text('[web1]\nssh = "web1"\n')
    desk.succeed("trust")

    done = desk.succeed("rename web1 shop1")

    assert (str(web1.address) == old_address) == is_address_fixed
    assert ("ssh configuration" in done.screen) != is_address_fixed


def test_a_node_that_disowns_both_keys_gets_the_owner_warned(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    keys = f"revoke {encode_key(web1.key)} {encode_key(bytes(web1.next_key.public_key))}"
    web1.lie = lambda answer: (
        replace(answer, public_key=make_key()) if isinstance(answer, Identity) and web1.name != "web1" else answer
    )
    done = desk.run("rename web1 shop1")
    assert (done.status, keys in done.screen) == (1, True)


def test_a_later_run_completes_an_interrupted_one_and_points_out_the_revocation(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    old = encode_key(web1.key)
    web1.faults["GetIdentity"] = lambda: TIMED_OUT if web1.name == "shop1" else None
    assert desk.run("rename web1 shop1").status == 1
    web1.faults.clear()
    web1.statements = {one for one in web1.statements if one.statement != revocation_statement(b64decode(old))}
    done = desk.succeed("rename web1 shop1")
    assert (done.asked, f"revoke {old}" in done.screen, f"revoked {old}" in desk.read_record()) == ([], True, True)
    assert "[shop1]" in desk.file.read_text()


@pytest.mark.parametrize("key", [bytes(range(32)), bytes(32)], ids=["a stranger's", "of low order"])
def test_a_node_must_hold_the_new_key_that_it_offers(desk: Desk, key: bytes) -> None:
    _, web1 = desk.own("db1", "web1")
    web1.lie = lambda answer: replace(answer, public_key=key) if isinstance(answer, NewKeys) else answer
    assert desk.run("rename web1 shop1")[::3] == (1, [])


def test_a_node_that_stalls_a_rename_loses_both_keys_when_it_is_revoked(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    web1.faults["ChangeIdentity"] = lambda: answer_with(protocol.Refusal(text="the disk is full"))
    assert desk.run("rename web1 shop1").status == 1
    desk.succeed("revoke web1")
    assert all(desk.is_revoked(key, db1) for key in (web1.key, bytes(web1.next_key.public_key)))


@pytest.mark.parametrize("claimed_name", ["shop1", "web1"])
def test_a_node_that_only_claims_to_have_given_up_a_key_loses_both(desk: Desk, claimed_name: str) -> None:
    db1, web1 = desk.own("db1", "web1")
    keys = web1.key, bytes(web1.next_key.public_key)
    web1.faults["GetIdentity"] = lambda: TIMED_OUT if web1.name == "shop1" else None
    assert desk.run("rename web1 shop1").status == 1
    web1.faults.clear()
    web1.statements = {one for one in web1.statements if one.statement != revocation_statement(keys[0])}
    web1.settings["WESHER_NODE_NAME"] = claimed_name
    desk.run("rename web1 shop1")
    desk.succeed(f"revoke {claimed_name}")
    assert [desk.is_revoked(key, db1) for key in keys] == [True, True]


def test_a_repeated_rename_passes_on_the_revocation_that_only_some_nodes_have(desk: Desk) -> None:
    db1, db2, web1 = desk.own("db1", "db2", "web1")
    old = web1.key
    web1.faults["GetIdentity"] = lambda: TIMED_OUT if web1.name == "shop1" else None
    assert desk.run("rename web1 shop1").status == 1
    web1.faults.clear()
    db2.statements |= web1.statements
    desk.succeed("rename web1 shop1")
    assert desk.is_revoked(old, db1)


def test_revoking_a_reused_name_spares_the_node_that_had_it_before(desk: Desk) -> None:
    db1, shop1 = desk.own("db1", "web1")
    desk.succeed("rename web1 shop1")
    web1 = desk.add_new_host("spare")
    desk.succeed("add web1=spare")
    desk.succeed("revoke web1")
    assert [desk.is_revoked(one.key, db1) for one in (web1, shop1)] == [True, False]
    assert desk.succeed("revoke shop1").asked[0].count("revoke ") == 1


@pytest.mark.parametrize("words", ["rename web1 shop1", "address web1 10.70.0.5"])
def test_the_question_tells_the_two_revocations_apart_and_gives_the_reason(desk: Desk, words: str) -> None:
    desk.own("db1", "web1")
    (question,) = desk.succeed(words).asked
    actions = {line.partition("  ")[0] for line in question.splitlines() if line.startswith("revoke")}
    assert (len(actions), "new key" in question) == (2, True)
