"""Bob leaves, and stays out, whatever he has planted and whoever has an old copy of the file."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import OK, TIMED_OUT, make_key
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.rpc.protocol import Member
from wesher.common.wording.text import Name
from wesher.warden.owner import certificate_statement, revocation_statement

DAVE = OwnerEntry(bytes(32), "dave")
ELSEWHERE = ip_address("10.70.0.2")


@pytest.fixture(autouse=True)
def bob(desk: Desk) -> OwnerEntry:
    desk.own("db1", "db2")
    return desk.add_owner("bob")


def plant(desk: Desk, *statements: bytes) -> None:
    desk.user = "bob"
    signed, desk.user = desk.sign(*statements), "anna"
    for host in desk.network.hosts.values():
        host.merge(signed)


@pytest.mark.parametrize(
    ("command", "status"),
    [
        *((words, 1) for words in ("add web3", "init web3", "invite", "invite --for 'ci-*'", "apply")),
        *((words, 0) for words in ("owners add {}/dave.pub", "owners remove anna", "revoke db2")),
        ("status", 4),
    ],
)
def test_an_old_file_brings_no_owner_back(desk: Desk, bob: OwnerEntry, command: str, status: int) -> None:
    (desk.directory / "dave.pub").write_text(DAVE.line)
    desk.add_owner("carol")
    desk.become("carol")
    old, desk.user = desk.file.read_text(), "anna"
    desk.succeed("owners remove bob")
    desk.file.write_text(old)
    desk.user = "carol"
    desk.add_new_host("web3")
    done = desk.run(command.format(desk.directory))
    assert [name for name, host in desk.network.hosts.items() if bob.key in host.owners] == []
    assert (done.status, describe_value((bob.key,)) in done.screen, "wesher1_" in done.screen) == (status, False, False)


def test_a_command_changes_only_the_owner_that_it_names(desk: Desk, bob: OwnerEntry) -> None:
    """The file has yet to hear of Carol."""
    db1, old = desk.network.hosts["db1"], desk.file.read_text()
    carol = desk.add_owner("carol")
    desk.file.write_text(old)
    desk.succeed("trust")
    assert carol.fingerprint in desk.succeed("owners remove bob").screen
    assert (db1.owners[1:], desk.run("invite").status) == ((carol.key,), 1)
    assert desk.run(f"owners remove {bob.fingerprint}").status == 1


def test_a_name_cannot_pose_as_another_owner(desk: Desk, bob: OwnerEntry) -> None:
    others = OwnerEntry(make_key(), bob.fingerprint), OwnerEntry(make_key(), "bob@work")
    for other in others:
        desk.succeed(f"owners add '{other.line}'")
    assert [desk.run(f"owners remove {word}").status for word in ("bob", bob.fingerprint)] == [1, 0]
    assert desk.network.hosts["db1"].owners[1:] == tuple(one.key for one in others)


@pytest.mark.parametrize("fault", ["offline", "not restarted"])
def test_a_change_of_owners_only_succeeds_once_every_login_has_shown_it(
    desk: Desk, bob: OwnerEntry, fault: str
) -> None:
    db2 = desk.network.hosts["db2"]
    for words in (f"owners remove {bob.fingerprint}", f"owners add '{DAVE.line}'"):
        if fault == "offline":
            db2.faults = {"probe": lambda: TIMED_OUT}
        else:
            db2.faults = {"wesher set": lambda: OK}
        assert desk.run(words).status == 1
        db2.faults = {}
        desk.succeed(words)
    assert db2.owners[1:] == (DAVE.key,)


@pytest.mark.parametrize("victim", ["ops-2", "db2"])
def test_a_planted_key_is_not_signed_again(desk: Desk, victim: str) -> None:
    """Neither victim can be asked, and the revocation erases its genuine certificate."""
    desk.add_member("ops-2")
    db1, genuine, his = desk.network.hosts["db1"], desk.network.hosts.pop(victim), make_key()
    plant(desk, revocation_statement(genuine.key), certificate_statement(victim, his, his, genuine.address))
    done = desk.run("owners remove bob")
    assert (len(db1.owners), victim in done.asked[0]) == (1, True)
    assert his not in [one.public_key for one in db1.verify(db1.owners).certificates]


def test_a_node_is_signed_again_only_as_it_reports_itself(desk: Desk) -> None:
    web1 = desk.add_new_host("web1")
    desk.become("bob")
    desk.succeed("add web1")
    web1.settings["WESHER_ADDRESS"] = str(web1.address)
    forgeries = (make_key(), web1.address), (web1.gossip_key, ELSEWHERE)
    plant(desk, *(certificate_statement("web1", web1.key, *rest) for rest in forgeries))
    desk.become("anna")
    desk.succeed("owners remove bob --yes")
    signed = [(one.gossip_key, one.address) for one in web1.verify(web1.owners).certificates if one.name == "web1"]
    assert signed == [(web1.gossip_key, web1.address)]


def test_a_laptop_is_named_before_the_change_and_stays_if_it_is_approved_first(desk: Desk) -> None:
    desk.become("bob")
    kept, dropped = desk.add_member("kept"), desk.add_member("dropped")
    desk.become("anna")
    refused = desk.run("owners remove bob --yes")
    assert (refused.status, "dropped, kept" in refused.screen, desk.network.list_hosts_that_ran("Deliver")) == (
        1,
        True,
        [],
    )
    desk.approve(kept)
    desk.succeed("owners remove bob")
    assert [bool(one.find_certificate([desk.key.read_public().key])) for one in (kept, dropped)] == [True, False]
    planned = desk.run("plan")
    planned.paste_fix(kept)
    assert (planned.status, desk.run("plan").status) == (6, 0)


def test_a_leavers_revocations_are_listed_and_outlast_him(desk: Desk) -> None:
    stolen = desk.add_member("stolen")
    desk.succeed("invite --for 'ci-*'")
    approvals, db1 = [*stolen.statements], desk.network.hosts["db1"]
    desk.become("bob")
    desk.succeed("revoke stolen 'ci-*'")
    desk.become("anna")
    rows = [line.split()[:2] for line in desk.succeed("owners remove bob --yes").screen.splitlines()]
    assert {row[1] for row in rows if row[:1] == ["revoke"]} == {"stolen", "ci-*"}
    db1.merge(approvals)
    assert (len(approvals), db1.statements.intersection(approvals)) == (2, set())


def test_a_node_that_missed_the_removal_neither_passes_on_his_revocations_nor_holds_up_others(
    desk: Desk, bob: OwnerEntry
) -> None:
    db1, db2 = desk.network.hosts.values()
    stolen, old = desk.add_member("stolen"), desk.file.read_text()
    db2.faults["probe"] = lambda: TIMED_OUT
    desk.run("owners remove bob")
    db2.faults.clear()
    plant(desk, revocation_statement(db1.key))
    desk.file.write_text(old)
    desk.succeed("trust")
    desk.has_terminal = False
    assert desk.run(f"owners remove {bob.fingerprint} --yes --cut-off").status == 1
    desk.succeed("revoke stolen --yes")
    assert [desk.is_revoked(one.key, db1) for one in (db1, stolen)] == [False, True]


@pytest.mark.parametrize("has_terminal", [True, False])
@pytest.mark.parametrize(
    "command", ["owners replace", "add db2=spare", "address db1 10.70.0.9", "invite --for 'ci-*' --range 10.70.0.0/17"]
)
def test_yes_accepts_no_warning_about_a_signature(desk: Desk, command: str, has_terminal: bool) -> None:
    db2 = desk.network.hosts["db2"]
    db2.others = [Member(name=Name("away"), state="left", address=ip_address("10.70.0.9"))]  # db1 would refuse it
    db2.lie_about_itself(address=ELSEWHERE)
    plant(desk, certificate_statement("db2", db2.key, db2.gossip_key, ELSEWHERE))
    desk.add_new_host("spare")
    desk.has_terminal, desk.refused = has_terminal, "Sign"
    done = desk.run(f"{command} --yes")
    assert (done.status, "WARNING" in done.screen, desk.network.list_hosts_that_ran("Deliver")) == (1, True, [])


@pytest.mark.parametrize("is_joined", [True, False])
@pytest.mark.parametrize("command", ["init", "init db1", "owners replace"])
def test_an_old_file_gets_a_stolen_nodes_new_key_no_approval(desk: Desk, command: str, is_joined: bool) -> None:
    stolen, old = desk.network.hosts["db2"], desk.file.read_text()
    desk.succeed("revoke db2")
    desk.file.write_text(old)
    desk.succeed("trust")
    stolen.key = make_key()
    assert desk.run("apply").status == 1
    stolen.is_joined, desk.refused = is_joined, "Sign"
    stolen.lie_about_itself(is_approved=True)
    assert (desk.run(f"{command} --yes").status, desk.network.list_hosts_that_ran("Deliver")) == (1, [])


def test_names_that_need_no_approval_are_pointed_out(desk: Desk) -> None:
    db1 = desk.network.hosts["db1"]
    db1.settings["WESHER_UNSIGNED"] = "adm9"
    desk.has_terminal = False
    assert [desk.run(f"owners {words} --yes").status for words in ("remove bob", "replace")] == [1, 1]
    assert "adm9 (not approved)" in desk.succeed("access db1").out
    desk.has_terminal = True
    assert all("adm9" in desk.run(words).screen for words in ("plan", "status", "access"))
    assert "adm9" in desk.succeed("owners remove bob").screen
    db1.settings["WESHER_UNSIGNED"] = "all"
    assert [desk.run(words).status for words in ("plan", "init", "plan")] == [4, 0, 0]


def test_revoking_a_planted_alias_does_not_quietly_lock_out_a_server(desk: Desk) -> None:
    db1, db2 = desk.network.hosts.values()
    plant(desk, certificate_statement("ops8", db2.key, db2.gossip_key, ELSEWHERE))
    desk.has_terminal = False
    assert (desk.run("revoke ops8 --yes").status, desk.is_revoked(db2.key, db1)) == (1, False)
