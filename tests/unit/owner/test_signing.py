"""What gets signed (defences 9 to 13), whatever the nodes say."""

from __future__ import annotations

import base64
import os
import re
from dataclasses import replace
from ipaddress import ip_address

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import NET, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.admission.token import decode_token, encode_token
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.rpc.protocol import Facts, GetFacts, Member, Token, decode, encode
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.owner.signing.token_ranges import choose_range
from wesher.warden.addressing import derive
from wesher.warden.owner import certificate_statement, revocation_statement


def get_fingerprint(host: FakeHost) -> str:
    return make_fingerprint(host.name, host.key, host.gossip_key, host.address)


def add_applicant(desk: Desk, name: str) -> FakeHost:
    return desk.add_host(name, settings={**desk.network.hosts["db1"].settings})


def test_what_is_shown_is_signed_and_recorded_and_a_node_chooses_only_its_keys(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    web3, before = desk.add_new_host("web3", hostname="db1"), {*db1.statements}
    web3.lie_about_itself(address=db1.address)
    (question,) = desk.succeed("add web3").asked
    address = derive(NET, b"web3", 0)
    assert [one.statement for one in db1.statements - before] == [
        certificate_statement("web3", web3.key, web3.gossip_key, address)
    ]
    assert re.search(rf"approve +web3 +{address} +{get_fingerprint(web3)}\n", question)
    assert desk.read_record().endswith(f"signed web3 {address} {encode_key(web3.key)}\n")


def test_no_signs_nothing(desk: Desk) -> None:
    db1, _ = desk.own("db1", "web1")
    desk.refused, before = "Sign", (desk.read_record(), desk.file.read_text(), {*db1.statements})
    desk.add_new_host("web2")
    for words in ("revoke web1", "remove web1", "add web2", "invite --for 'ci-*'", "rename web1 shop1"):
        assert (desk.run(words).status, (desk.read_record(), desk.file.read_text(), db1.statements)) == (1, before)


def test_nothing_is_sent_unless_it_is_recorded(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_fd: int) -> None:
        raise OSError(28, "No space left on device")

    desk.own("db1", "web1")
    monkeypatch.setattr(os, "fsync", fail)
    assert (desk.run("revoke web1").status, desk.network.list_hosts_that_ran("Deliver")) == (1, [])


def test_only_the_node_with_the_typed_fingerprint_is_approved(desk: Desk) -> None:
    desk.own("db1")
    anna = add_applicant(desk, "anna")
    fingerprint, genuine = get_fingerprint(anna), anna.gossip_key
    anna.gossip_key = make_key()
    assert (desk.run(f"approve anna {fingerprint}")[::3], desk.run(f"approve bob {fingerprint}")[::3]) == (
        (1, []),
        (1, []),
    )
    anna.gossip_key = genuine
    assert desk.run(f"approve anna {fingerprint} 10.70.0.9")[::3] == (1, [])
    desk.append('["*"]\nallow = []')
    assert "sudo wesher set allow=none" in desk.succeed(f"approve anna {fingerprint}").asked[0]
    assert "[anna]\nssh = false" in desk.file.read_text()


def test_a_new_node_cannot_offer_a_key_that_is_revoked_or_anothers(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    desk.succeed("revoke web1")
    del desk.network.hosts["web1"]
    db1.statements.clear()  # it hides all of them, except for its own approval
    db1.statements |= {*desk.sign(certificate_statement("db1", db1.key, db1.gossip_key, db1.address))}
    for key in (db1.key, web1.key):
        desk.add_new_host("web2", key=key)
        assert desk.run("add web2")[::3] == (1, [])


def test_a_key_cannot_get_a_second_gossip_key(desk: Desk) -> None:
    _, web1 = desk.own("db1", "web1")
    assert desk.run(f"approve web1 {encode_key(web1.key)}{encode_key(make_key())}")[::3] == (1, [])


def test_the_address_of_an_offline_node_is_not_given_away_by_a_second_owner(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.statements |= {*desk.sign(certificate_statement("away", make_key(), make_key(), derive(NET, b"web1", 0)))}
    web1 = desk.add_new_host("web1")
    desk.succeed("add web1")
    assert web1.address == derive(NET, b"web1", 1)
    desk.add_new_host("web2")
    desk.append(f'[web2]\naddress = "{derive(NET, b"web1", 0)}"')
    assert desk.run("add web2")[::3] == (1, [])


def test_a_name_is_replaced_whatever_its_case_and_with_a_warning_while_it_is_in_use(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    desk.add_new_host("spare")
    assert "WARNING" in desk.succeed("add WEB1=spare").asked[-1]
    assert desk.is_revoked(web1.key, db1)


@pytest.mark.covers("T-64")
def test_a_statement_that_no_owner_has_signed_counts_for_nothing(desk: Desk) -> None:
    db1, db2, web1 = desk.own("db1", "db2", "web1")
    desk.user = "thief"
    db1.statements = {*desk.sign(certificate_statement("web1", db2.key, db2.gossip_key, web1.address))}
    db1.settings["WESHER_OWNER"] = describe_value((desk.key.read_public().key,))
    desk.user = "anna"
    assert desk.run("revoke web1").status == 1  # db1 doesn't take it
    assert [desk.is_revoked(one.key, db2) for one in (web1, db2)] == [True, False]


def test_a_revocation_is_repeated_if_the_only_node_that_got_it_has_kept_it(desk: Desk) -> None:
    db1, db2, web1 = desk.own("db1", "db2", "web1")
    db1.statements |= {*desk.sign(revocation_statement(web1.key))}
    os.unlink(f"{desk.key.path}.signed")
    desk.succeed("revoke web1")
    assert desk.is_revoked(web1.key, db2)


def test_a_revocation_mentions_guests_only_if_there_are_any(desk: Desk) -> None:
    db1, *_ = desk.own("db1", "web1", "web2")
    assert "guest" not in desk.succeed("revoke web1").screen
    db1.add_guest_by_hand("phone")
    assert "phone" in desk.succeed("revoke web2").screen


def test_a_token_has_the_files_owners_and_a_secret_that_no_node_has_seen(desk: Desk) -> None:
    db1, _ = desk.own("db1", "db2")
    db1.settings["WESHER_OWNER"] += f",{describe_value((make_key(),))}"
    done = desk.succeed("invite --for 'web-*' --expires 90d")
    token = decode_token(done.out)
    assert token.grant is not None
    assert (token.owners, token.grant.signed in db1.statements) == ((desk.key.read_public().key,), True)
    assert re.search(r"admit until 20\d\d-.* any web-\*", done.asked[0])
    assert base64.b64encode(token.grant.seed)[:40] not in b"".join(db1.received)
    assert encode_key(token.grant.public_key) in desk.succeed("invite --list").out


def test_a_name_belongs_either_to_the_owner_or_to_a_token(desk: Desk) -> None:
    desk.own("db1")
    desk.succeed("invite --for 'web-*'")
    desk.add_new_host("WEB-1")
    for words in ("invite --for 'DB*'", "add WEB-1", "rename db1 web-2", "revoke web-3", f"approve {'A' * 43}= x"):
        assert desk.run(words)[::3] == (1, []), words


def test_a_range_that_reaches_beyond_its_prefix_is_refused_or_gets_a_warning(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    assert "WARNING" not in desk.succeed("invite --for 'web-*' --range 10.70.1.0/24").asked[0]
    db1.statements.difference_update([one for one in db1.statements if b"web-" in one.statement])
    for words in ("'ci-*' --range 10.70.1.0/25", "'web-*' --range 10.70.2.0/24", "'ci-*' --range 10.71.0.0/24"):
        assert desk.run(f"invite --for {words}")[::3] == (1, []), words
    desk.succeed("revoke 'web-*'")
    desk.refused = "Sign"
    for addresses in ("10.70.1.0/25", "10.70.0.0/17", f"{db1.address}/32"):
        assert "WARNING" in desk.run(f"invite --for 'ci-*' --range {addresses}").asked[0], addresses


def test_a_host_cannot_quietly_take_an_address_when_the_mesh_gets_its_owner(desk: Desk) -> None:
    db1, web1 = desk.add_host("db1"), desk.add_host("web1")
    web1.settings["WESHER_ADDRESS"] = str(db1.address)
    assert (desk.run("init db1 web1").status, db1.statements) == (1, set())
    web1.settings["WESHER_ADDRESS"] = "10.70.0.9"
    db1.others = [Member(name=Name("away"), state="left", address=ip_address("10.70.0.9"))]
    assert desk.succeed("init db1 web1").asked[-1].count("WARNING") == 2


def test_another_owner_needs_a_yes_that_the_option_does_not_give(desk: Desk) -> None:
    other = OwnerEntry(make_key())
    desk.add_host("db1").settings["WESHER_OWNER"] = describe_value((desk.key.read_public().key, other.key))
    desk.refused = "Trust these"
    done = desk.run("init db1 --yes")
    assert (done.status, other.fingerprint in done.asked[0], desk.file.exists()) == (1, True, False)


def test_a_key_from_another_mesh_with_this_net_needs_a_yes(desk: Desk) -> None:
    desk.own("db1")
    desk.file.unlink()
    desk.network.hosts = {}
    desk.add_new_host("db1")
    desk.refused = "these hosts"
    assert desk.run(f"init db1 --overlay-net {NET}").status == 1
    assert "revoke" not in desk.succeed("init db1 --overlay-net 10.71.0.0/16").asked[0]


@pytest.mark.parametrize("has_signed", [True, False])
def test_a_host_cannot_get_an_approval_for_another_mesh_by_claiming_to_be_in_it(desk: Desk, has_signed: bool) -> None:
    (db1,) = desk.own("db1")
    if not has_signed:  # like a second owner, who has only trusted the file
        os.unlink(f"{desk.key.path}.signed")
    desk.network.hosts = {}
    lab = desk.add_host("lab", settings={**db1.settings})
    lab.lie_about_itself(is_approved=True)
    desk.refused = "these hosts"
    assert (desk.run(f"--file {desk.directory}/lab.toml init lab --yes").status, lab.statements) == (1, set())


def test_an_answer_with_a_key_of_the_wrong_size_is_garbage(desk: Desk) -> None:
    desk.own("db1")
    desk.add_new_host("web1").lie = lambda answer: (
        replace(answer, running=replace(answer.running, public_key=b"x"))
        if getattr(answer, "running", None)
        else answer
    )
    assert desk.run("add web1")[::3] == (1, [])


@pytest.mark.parametrize("state", ["alive", "left"])
def test_a_new_node_cannot_offer_the_key_of_one_that_a_token_has_admitted(desk: Desk, state: str) -> None:
    victim = Member(name=Name("ci-1"), state=state, token=Name("ci-*"), public_key=make_key())
    desk.own("db1")[0].others = [victim]
    desk.add_new_host("web1", key=victim.public_key)
    assert desk.run("add web1")[::3] == (1, [])


def test_a_member_cannot_choose_the_ports_that_a_new_node_leaves_unfiltered(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    token = replace(decode_token(desk.succeed("invite").out), cluster_port=5432)
    db1.faults["Invite"] = lambda: Outcome(0, encode(Token(text=encode_token(token))), "")
    web1 = desk.add_new_host("web1")
    assert (desk.run("add web1").status, web1.is_joined) == (1, False)
    desk.append('["*"]\ncluster-port = 5432')
    desk.succeed("add web1")


def test_the_fix_for_a_taken_address_keeps_the_fingerprint(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    anna = add_applicant(desk, "anna")
    db1.statements |= {*desk.sign(certificate_statement("away", make_key(), make_key(), anna.address))}
    fingerprint = get_fingerprint(anna)
    fix = desk.run(f"approve anna {fingerprint.upper().replace('-', '')}").screen.partition("run: wesher-owner ")[2]
    assert fingerprint.startswith(fix.split()[2])
    desk.succeed(fix)
    assert f"signed anna {derive(NET, b'anna', 1)} " in desk.read_record()


@pytest.mark.parametrize("words", ["web3 AAAA", "'we b3' {0}{0}", "{0} {0}{0}", "web-* {0}{0}", "web3 {0}{0} 11.1.1.1"])
def test_a_wrong_argument_is_refused_before_any_question(desk: Desk, words: str) -> None:
    desk.own("db1")
    assert desk.run(f"approve {words.format(encode_key(make_key()))}")[::3] == (1, [])


def test_a_revocation_that_is_only_in_the_record_does_not_count(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    grant = decode_token(desk.succeed("invite --for 'ci-*'").out).grant
    assert grant is not None
    keys, approval = (web1.key, grant.public_key), f"approve ci-1 {encode_key(make_key()) * 2}"
    desk.key.add_to_record(NET, [f"revoked {encode_key(key)}" for key in keys])
    assert desk.run(approval)[::3] == (1, [])
    desk.succeed("revoke web1 'ci-*'")
    assert all(desk.is_revoked(key, db1) for key in keys)
    desk.succeed(approval)


@pytest.mark.parametrize(("prefix", "status"), [("db1.", 1), ("DB1.me", 1), ("db10.", 0), ("db1-", 0)])
def test_a_token_covers_a_name_with_any_hosts_suffix(desk: Desk, prefix: str, status: int) -> None:
    desk.own("db1")
    assert desk.run(f"invite --for '{prefix}*'").status == status


@pytest.mark.parametrize("is_routed", [False, True])
def test_a_range_stays_clear_of_the_networks_that_nodes_are_in_or_route_to(desk: Desk, is_routed: bool) -> None:
    (db1,) = desk.own("db1")
    usual = choose_range(NET, "web-", None, (), (), ())
    if is_routed:
        db1.lie_about_itself(members=(Member(name=Name("gateway"), state="alive", subnets=(usual,)),))
    else:
        db1.lie = lambda answer: replace(answer, networks=(usual,)) if isinstance(answer, Facts) else answer
    grant = decode_token(desk.succeed("invite --for 'web-*'").out).grant
    assert grant is not None
    assert not grant.addresses.overlaps(usual)


def test_a_revocation_does_not_depend_on_the_member_list(desk: Desk) -> None:
    """The holder of a token can inflate it until a node refuses to read it."""
    db1, web1 = desk.own("db1", "web1")
    db1.faults["GetFacts"] = lambda: Outcome(1, b"", "") if decode(db1.received[-1], GetFacts).with_members else None
    desk.succeed("revoke web1")
    assert desk.is_revoked(web1.key, db1)
