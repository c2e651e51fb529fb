"""`init`, `add`, `remove` and `owners` (defences 14 to 16)."""

from __future__ import annotations

import re
import subprocess
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import OK, TIMED_OUT, make_key
from wesher.common.config.options import describe_value
from wesher.common.rpc.protocol import Member, Refusal, encode
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.warden.owner import certificate_statement

RULES = '["@web"]\nmembers = ["web*"]\n["db*"]\nallow = ["@web:5432"]'
TOO_OLD = Outcome(2, b"", "wesher: error: this version does not understand the request; upgrade it\n")


def refuse(refusal: Refusal) -> Outcome:
    return Outcome(1, encode(refusal), "")


def write_release(desk: Desk, name: str = "wesher-1.0.1-1-amd64.run") -> Path:
    (path := desk.directory / name).write_text(f"the content of {name}")
    return path


def add_bob(desk: Desk) -> None:
    desk.add_owner("bob")
    desk.become("bob")


def test_one_command_makes_a_mesh_of_bare_hosts_in_a_narrow_net(desk: Desk) -> None:
    hosts = [desk.add_new_host(name, is_installed=False, hostname="localhost") for name in ("db1", "web1")]
    desk.file.write_text(f"# ours\n{RULES}\n[web1]\nallow = []\n")
    files = [write_release(desk, f"wesher-1.0.1-1-{one}.run") for one in ("amd64", "arm64")]
    desk.succeed(f"init db1 web1 --release {files[0]} {files[1]}")
    assert [(one.name, one.net.prefixlen, one.rules_at_approval) for one in hosts] == [
        ("db1", 16, "web*:5432"),
        ("web1", 16, "none"),
    ]
    assert ("# ours\n" in desk.file.read_text(), desk.succeed("init").asked, desk.run("plan").status) == (True, [], 0)


def test_init_finishes_each_step_everywhere_before_the_next(desk: Desk) -> None:
    desk.own("db1", "db2")
    steps = [line.rpartition(" ")[2] for _, line in desk.network.log if line.startswith(("wesher set", "Deliver"))]
    assert steps == ["unsigned=all"] * 2 + ["Deliver"] * 2 + ["unsigned="] * 2


@pytest.mark.parametrize("fault", ["left out", "foreign owner", "other net", "other name", "no contact"])
def test_init_changes_nothing_unless_it_has_one_whole_mesh(desk: Desk, fault: str) -> None:
    db1, db2 = desk.add_host("db1"), desk.add_host("db2")
    match fault:
        case "left out":
            db1.others = [Member(name=Name("db3"), state="failed")]
        case "foreign owner":
            db2.settings |= {"WESHER_OWNER": describe_value((make_key(),)), "WESHER_UNSIGNED": "all"}
        case "other net":
            db2.settings["WESHER_OVERLAY_NET"] = "10.71.0.0/16"
        case "other name":
            db2.hostname = "db3"
        case "no contact":
            db2.lie_about_itself(members=(Member(name=Name("db1"), state="failed"),))
    assert (desk.run("init db1 db2").status, desk.network.list_hosts_that_ran("wesher set"), desk.file.exists()) == (
        1,
        [],
        False,
    )


@pytest.mark.parametrize(("name", "is_kept"), [("go1", True), ("all", False), ("go1,db1", False), ("DB1", False)])
def test_the_name_of_a_go_node_admits_no_other_node(desk: Desk, name: str, is_kept: bool) -> None:
    db1 = desk.add_host("db1", others=[Member(name=Name(name), state="alive", version="go 0.3")])
    done = desk.run("init db1 --yes")
    assert (done.status, len(done.asked), db1.settings.get("WESHER_UNSIGNED")) == (
        (0, 1, "go1") if is_kept else (1, 0, None)
    )


def test_init_succeeds_only_once_every_host_runs_closed(desk: Desk) -> None:
    """`wesher set` also succeeds if it leaves the restart to the user."""
    desk.add_host("db1")
    desk.add_host("db2").faults["wesher set unsigned="] = lambda: OK
    assert desk.run("init db1 db2").status == 1


def test_init_waits_for_containers_before_it_signs(desk: Desk) -> None:
    desk.add_host("db1", is_container=True)
    db2 = desk.add_host("db2")
    done = desk.run("init db1 db2")
    assert (done.status, done.asked, bool(db2.owners), "recreate" in done.screen) == (1, [], True, True)


def test_a_rebuilt_node_has_its_rules_and_its_address_before_its_approval(desk: Desk) -> None:
    web1, old = desk.own("web1", "db1")
    desk.succeed("address db1 10.70.0.5")
    desk.append(RULES)
    new = desk.add_new_host("db1")
    desk.succeed("add db1")
    assert (new.rules_at_approval, new.address, desk.is_revoked(old.key, web1)) == (
        "web*:5432",
        ip_address("10.70.0.5"),
        True,
    )


def test_a_new_node_that_the_rules_overlook_needs_consent(desk: Desk) -> None:
    desk.own("web1")
    desk.append(RULES)
    typo = desk.add_new_host("bd1")
    assert (desk.run("add bd1 --yes").status, typo.settings) == (1, {})
    desk.succeed("add bd1 --yes --open bd1")


@pytest.mark.parametrize("lie", [{"allow": ""}, {"unsigned": "all"}, {"owners": (make_key(),)}, {"gossip_key": None}])
def test_a_node_that_does_not_run_as_it_must_is_not_approved(desk: Desk, lie: dict[str, object]) -> None:
    desk.own("web1")
    desk.append(RULES)
    desk.add_new_host("db1").lie_about_itself(**lie)
    assert (desk.run("add db1 --yes").status, desk.network.list_hosts_that_ran("Deliver")) == (1, [])


def test_add_succeeds_only_with_a_tunnel(desk: Desk) -> None:
    desk.own("db1")
    desk.add_new_host("web1", lost={"db1"})
    done = desk.run("add web1")
    assert (done.status, "is in the mesh" in done.screen) == (1, False)


def test_a_member_of_another_mesh_keeps_its_settings(desk: Desk) -> None:
    desk.own("db1")
    stranger = desk.add_host("web1")
    stranger.faults["Join"] = lambda: refuse(Refusal(text="it is in another mesh"))
    done = desk.run("add web1")
    assert (done.status, stranger.owners, "another mesh" in done.screen) == (1, (), True)


def test_a_host_that_does_not_know_the_request_for_joining_is_told_to_upgrade(desk: Desk) -> None:
    desk.own("db1")
    web1 = desk.add_new_host("web1", faults={"Join": lambda: TOO_OLD})
    done = desk.run("add web1")
    assert (done.status, web1.is_joined, "wesher-owner upgrade FILE" in done.screen) == (1, False, True)


def test_a_node_whose_token_was_revoked_only_needs_its_approval(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    web1 = desk.add_host("web1", settings=dict(db1.settings))
    web1.faults["Join"] = lambda: refuse(Refusal(text="no", fault=Fault.TOKEN_REVOKED_HERE.name))
    desk.succeed("add web1")
    assert web1.find_certificate(db1.owners)


def test_a_members_installer_only_runs_on_request_and_where_wesher_is_certainly_absent(desk: Desk) -> None:
    desk.own("db1")
    web1 = desk.add_new_host("web1", is_installed=False, faults={"sh -c command": lambda: TIMED_OUT})
    assert (desk.run("add web1 --installer-from db1").status, web1.is_installed) == (1, False)
    web1.faults.clear()
    assert (desk.run("add web1").status, web1.is_installed) == (1, False)
    desk.succeed("add web1 --installer-from db1")
    assert b"#!/bin/sh\ntoken= # the member's\n" in web1.received


@pytest.mark.parametrize("forgery", ["", "file", "sums", "signature"])
@pytest.mark.parametrize("command", ["add web1 --release", "upgrade"])
def test_only_what_the_publisher_has_signed_is_installed(desk: Desk, command: str, forgery: str) -> None:
    desk.own("db1")
    desk.add_new_host("web1", is_installed=False)
    desk.file.write_text(f'publisher = "{desk.key.read_public().line}"\n{desk.file.read_text()}')
    desk.succeed("trust")
    file, sums = write_release(desk), desk.directory / "SHA256SUMS"
    sums.write_text(f"{sha256(file.read_bytes()).hexdigest()}  {file.name}\n")
    subprocess.run(["ssh-keygen", "-qY", "sign", "-n", "wesher-release", "-f", desk.key.path, sums], check=True)
    if forgery == "signature":
        Path(f"{sums}.sig").unlink()
    elif forgery:
        file.write_text("forged")
    if forgery == "sums":
        sums.write_text(f"{sha256(b'forged').hexdigest()}  {file.name}\n")
    assert (desk.run(f"{command} {file}").status, bool(desk.network.log)) == ((1, False) if forgery else (0, True))
    assert desk.run("add web9 --installer-from db1").status == 1


@pytest.mark.parametrize("is_reachable", [True, False])
def test_remove_retires_a_node_whether_or_not_it_answers(desk: Desk, is_reachable: bool) -> None:
    db1, web1 = desk.own("db1", "web1")
    desk.append('["db*"]\nallow = ["web1:80"]')
    web1.faults["probe"] = lambda: None if is_reachable else TIMED_OUT
    done = desk.succeed("remove web1")
    assert (desk.is_revoked(web1.key, db1), web1.is_joined, "[web1]" in desk.file.read_text()) == (
        True,
        not is_reachable,
        False,
    )
    assert "still mentions web1" in done.screen


def test_a_second_owner_can_do_everything_and_outlasts_the_first(desk: Desk) -> None:
    db1, web1, stolen = desk.own("db1", "web1", "stolen")
    desk.succeed("revoke stolen")
    add_bob(desk)
    rebuilt = desk.add_new_host("web1")
    desk.succeed("add web1")
    desk.succeed("rename db1 db9")
    desk.succeed("owners remove anna")
    bob = (desk.key.read_public().key,)
    assert [(one.owners, bool(one.find_certificate(bob))) for one in (db1, rebuilt)] == [(bob, True)] * 2
    assert [desk.is_revoked(one.key, rebuilt) for one in (web1, stolen)] == [True, True]


def test_a_leaving_owners_tokens_and_strangers_are_cut_off_only_with_consent(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.succeed("invite --for 'web-*'")
    db1.statements |= {*desk.sign(certificate_statement("backdoor", make_key(), make_key(), ip_address("10.70.9.9")))}
    db1.others = [Member(name=Name("web-1"), state="alive", token=Name("web-*"))]
    add_bob(desk)
    done = desk.run("owners remove anna --yes")
    assert (done.status, len(db1.owners), [one in done.screen for one in ("web-*", "web-1", "backdoor")]) == (
        1,
        2,
        [True] * 3,
    )
    desk.succeed("owners remove anna --yes --cut-off")
    left = db1.verify(db1.owners)
    assert ([one.name for one in left.certificates], left.tokens) == (["db1"], [])


def test_replace_forces_its_changes_removes_the_old_owner_last_and_keeps_the_revocations(desk: Desk) -> None:
    db1, db2, web1, _ = desk.own("db1", "db2", "web1", "web2")
    former_keys, old = (web1.key, db2.key), desk.key.read_public().key
    desk.succeed("revoke web1")
    desk.succeed("rename db2 db9")
    done = desk.succeed("owners replace db1 db9")
    steps = [
        line.count(",") if "--force" in line else line
        for _, line in desk.network.log
        if line.startswith(("wesher set", "Deliver"))
    ]
    assert (steps, "again: web2\n" in done.asked[0], "WARNING" in done.screen) == (
        [1, 1, "Deliver", "Deliver", 0, 0],
        True,
        False,
    )
    assert db1.owners == (desk.key.read_public().key,) != (old,)
    assert ([desk.is_revoked(key, db1) for key in former_keys], "web2" in desk.file.read_text()) == (
        [True, True],
        False,
    )


def test_replace_refuses_an_open_host_and_says_how_to_lock_the_thief_out(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    db1.settings["WESHER_UNSIGNED"] = "all"
    done = desk.run("owners replace")
    assert (done.status, desk.network.list_hosts_that_ran("wesher set")) == (1, [])
    assert f"set --force owner={describe_value((desk.key.successor.read_public().key,))}" in done.screen


def test_an_unfinished_replace_is_pointed_out_and_its_key_is_questioned(desk: Desk) -> None:
    db1, *_ = desk.own("db1", "db2", "web1")
    desk.refused = "Sign"
    assert desk.run("owners replace").status == 1
    desk.refused = "Did you create"
    assert "did not finish" in desk.succeed("revoke web1").screen
    assert (desk.run("owners replace --yes").status, len(db1.owners)) == (1, 2)


def test_replace_warns_of_a_split_mesh_and_of_the_address_of_an_offline_node(desk: Desk) -> None:
    _, db2, away = desk.own("db1", "db2", "away")
    del desk.network.hosts["away"]
    db2.lie_about_itself(members=(), address=away.address)
    desk.refused = "Sign"
    first, second = desk.run("owners replace db1 db2").asked
    assert ("db2 cannot see db1" in first, "approved for away" in second) == (True, True)


def test_replace_does_not_approve_a_revoked_node(desk: Desk) -> None:
    desk.own("db1", "web1")
    before = desk.file.read_text()
    desk.succeed("revoke web1")
    desk.file.write_text(before)
    desk.succeed("trust")
    assert (desk.run("owners replace").status, desk.network.list_hosts_that_ran("Deliver")) == (1, [])


@pytest.mark.parametrize(
    "fault", [Fault.NO_CONTACT_ANSWERS, Fault.NO_PRIVATE_CONTACT_ANSWERS, Fault.NO_ROUTE_TO_CONTACTS]
)
def test_a_host_that_reaches_no_node_gets_one_fix_which_needs_no_token(desk: Desk, fault: Fault) -> None:
    error = fault(failures="172.31.0.1: No route to host", port=7946, version="IPv4")
    refusal = Refusal(text=str(error), details=("a warning",), fault=fault.name, cause=error.cause)
    desk.own("db1")
    desk.add_new_host("web1", faults={"Join": lambda: refuse(refusal)})
    warning, cause, fix = re.findall(r"(?m)^web1:  ?(.*)", desk.run("add web1").screen)[-3:]
    assert (warning, cause) == ("a warning", error.cause)
    assert "--at" in fix
    assert "token" not in fix
