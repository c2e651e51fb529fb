"""`wesher-owner rename` and `address` against a hostile node, which a stand-in for ssh plays."""

from __future__ import annotations

import re
from ipaddress import ip_address
from pathlib import Path
from random import Random
from typing import Final

import pytest

from privhelper.owner import certificate_statement, revocation_statement
from tests.unit.owner.test_script import ask
from tests.unit.owner.test_script_in_a_mesh import SSH as SSH_TO_DB1_AND_DB2
from tests.unit.owner.test_script_in_a_mesh import Mesh
from wesher.cli.internal.identity import EXIT_CUTS_CONNECTION, EXIT_LOSES_ACCESS
from wesher.owner.mesh import encode_key
from wesher.owner.record import parse_record

OLD, NEW, VICTIM, UNKNOWN, GOSSIP, FORMER = (Random(seed).randbytes(32) for seed in range(6))
RECORD: Final = f"""\
signed web1 10.0.0.1 {encode_key(FORMER)}
revoked {encode_key(FORMER)}
signed web1 10.0.0.1 {encode_key(OLD)}
signed db1 10.0.0.2 {encode_key(VICTIM)}
"""

SSH: Final = SSH_TO_DB1_AND_DB2.replace("1 1 2 2", "1 2")  # db2 is no member here

NODE: Final = """
case $2:$3 in
  identity:--) cat request; exec 1>&-; cat >heard; cp after now; exit ;;
  identity:*) cat now; exit ;;
esac
"""


def request(name: str = "web9", address: str = "10.0.0.1", old: bytes = OLD, new: bytes = NEW) -> list[bytes]:
    certificate = certificate_statement(name, new, GOSSIP, ip_address(address))
    return [revocation_statement(old), certificate, revocation_statement(new)]


def describe(name: str, key: bytes, address: str = "10.0.0.1") -> str:
    return f"state settled\nnode {name}\naddress {address}\nkey {encode_key(key)}\n"


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    made = Mesh(tmp_path)
    made.make_key("key")
    files = {"ssh": SSH, "web1.quirk": NODE, "db1.quirk": "cat >witnessed", "now": describe("web1", OLD)}
    files |= {"key.signed": RECORD, "key.hosts": "web1 web1\ndb1 db1\n", "request": ask(*request())}
    for name, text in (files | {"after": describe("web9", NEW)}).items():
        made.write(name, text)
    (tmp_path / "ssh").chmod(0o755)
    return made


@pytest.mark.parametrize(
    ("words", "statements"),
    [
        pytest.param("rename web1 web9", request(name="admin1"), id="another name"),
        pytest.param("rename web1 web9", request(address="10.0.0.2"), id="another address"),
        pytest.param("rename web1 web9", request(old=VICTIM, address="10.0.0.2"), id="revokes another node"),
        pytest.param("rename web1 web9", request(old=UNKNOWN), id="revokes an unknown key"),
        pytest.param("rename web1 web9", request(old=FORMER), id="revokes only a former key"),
        pytest.param("rename web1 web9", request(new=VICTIM), id="another node's key as its new one"),
        pytest.param("rename web1 web9", [*request()[:2], revocation_statement(VICTIM)], id="a false way back"),
        pytest.param("rename web1 web9", request()[1:], id="keeps the old key"),
        pytest.param("rename web1 web9", [*request(), request("admin1")[1]], id="one more certificate"),
        pytest.param("address web1 10.0.0.7", request("web1", "10.0.0.8"), id="not the typed address"),
        pytest.param("address web1 10.0.0.7", request("admin1", "10.0.0.7"), id="a new name as well"),
    ],
)
def test_nothing_but_what_was_typed_is_even_offered_for_signing(
    mesh: Mesh, words: str, statements: list[bytes]
) -> None:
    mesh.write("request", ask(*statements))
    session = mesh.run(words)
    assert (session.status, session.asked, mesh.read("key.signed")) == (1, [], RECORD)
    assert "nothing was signed" in session.screen


def test_a_host_cannot_have_another_node_renamed_in_its_place(mesh: Mesh) -> None:
    mesh.write("now", describe("db1", VICTIM, "10.0.0.2"))
    mesh.write("request", ask(*request(old=VICTIM, address="10.0.0.2")))
    session = mesh.run("rename web1 web9")
    assert (session.status, session.asked) == (1, [])


def test_a_typed_name_replaces_the_alias_under_which_a_login_is_remembered(mesh: Mesh) -> None:
    """A login is remembered under its alias if the node was approved in an earlier run."""
    mesh.write("key.hosts", "alias web1\ndb1 db1\n")
    assert mesh.run("rename web1 web9").status == 1
    assert mesh.run("rename web1=web1 web9").status == 0
    assert mesh.read("key.hosts") == "db1 db1\nweb9 web1\n"


@pytest.mark.parametrize(("name", "kept", "lost", "status"), [("web9", NEW, OLD, 0), ("web1", OLD, NEW, 1)])
def test_the_key_that_loses_is_revoked_in_the_record_and_on_another_node(
    mesh: Mesh, name: str, kept: bytes, lost: bytes, status: int
) -> None:
    mesh.write("after", describe(name, kept))
    session = mesh.run("rename web1 web9")
    assert (session.status, "WARNING" in session.screen) == (status, False)
    assert parse_record(mesh.read("key.signed")).revoked == {*map(encode_key, (FORMER, lost))}
    assert f"db1 wesher revoke --owner-key - -- {encode_key(lost)}\n" in mesh.read("commands")
    assert mesh.read("witnessed").split()[-1] == mesh.read("heard").split()[-3 if lost == OLD else -1]
    assert f"{name} web1" in mesh.read("key.hosts").splitlines()


def answer_check(mesh: Mesh, status: int) -> None:
    mesh.write("db1.quirk", f'[ $2 != check-rename ] || {{ echo "rule $4:22"; exit {status}; }}')


def test_a_rename_that_would_cut_off_a_connection_is_refused_before_anything_is_signed(mesh: Mesh) -> None:
    answer_check(mesh, EXIT_CUTS_CONNECTION)
    session = mesh.run("rename web1 web9")
    assert (session.status, session.asked, "identity --" in mesh.read("commands")) == (1, [], False)
    assert "db1:\n    rule web1:22\n" in session.screen


@pytest.mark.parametrize(
    ("status", "shown"), [(0, ""), (EXIT_LOSES_ACCESS, "db1:\n    rule web1:22\n"), (1, "WARNING: .* db1 .*\n")]
)
def test_the_question_begins_with_the_rules_that_stop_matching_or_are_unknown(
    mesh: Mesh, status: int, shown: str
) -> None:
    answer_check(mesh, status)
    mesh.write("web1.quirk", f"[ $2 != roster ] || echo member web1 alive approved 10.0.0.1{NODE}")
    session = mesh.run("rename web1 web9")
    assert session.status == 0
    assert re.match(f"{shown}To replace .*\n  approve .*\n  revoke .*\nSign", session.screen)


@pytest.mark.parametrize(
    ("proxy", "access", "status"),
    [("proxyjump root@web1", "rule 22 web1", 1), ("proxyjump web10", "rule 22 web1", 0), ("proxyjump web1", "open", 0)],
)
def test_a_jump_host_keeps_its_name_while_the_rules_behind_it_cannot_be_checked(
    mesh: Mesh, proxy: str, access: str, status: int
) -> None:
    mesh.write("ssh", SSH.replace("case $* in -G* |", f"case $* in -G*) echo {proxy}; exit ;; *nas*) exit 255 ;;"))
    mesh.write("key.hosts", "web1 web1\ndb1 db1\nnas nas\n")
    mesh.claim("db1", access)
    session = mesh.run("rename web1 web9")
    assert (session.status, len(session.asked), " nas " in session.screen) == (status, 1 - status, True)


def test_a_later_run_completes_the_record_of_an_interrupted_one(mesh: Mesh) -> None:
    abandoned = f"signed web9 10.0.0.1 {encode_key(UNKNOWN)}\nreplacing {encode_key(OLD)} {encode_key(UNKNOWN)}\n"
    mesh.write("key.signed", RECORD + abandoned)
    session = mesh.run("rename web1 web9")
    assert (session.status, "WARNING" in session.screen) == (0, False)
    assert parse_record(mesh.read("key.signed")).revoked == {*map(encode_key, (FORMER, UNKNOWN, OLD))}


@pytest.mark.parametrize("is_reused", [False, True])
def test_a_later_run_forgets_the_login_of_the_former_name_unless_another_node_has_it(
    mesh: Mesh, is_reused: bool
) -> None:
    kept = f"signed web9 10.0.0.1 {encode_key(NEW)}\nreplacing {encode_key(OLD)} {encode_key(NEW)}\n"
    mesh.write("key.signed", RECORD + kept + f"signed web1 10.0.0.3 {encode_key(UNKNOWN)}\n" * is_reused)
    mesh.write("key.hosts", "web1 elsewhere\n")
    mesh.write("now", describe("web9", NEW))
    assert mesh.run("rename web9=web1 web9").status == 0
    assert mesh.read("key.hosts") == "web1 elsewhere\n" * is_reused + "web9 web1\n"


@pytest.mark.parametrize("typed", ["FD00::07", "fd00:0:0:1::", "fd00:1:2:3:4:5::7"])
def test_an_ipv6_address_may_be_typed_in_any_form(mesh: Mesh, typed: str) -> None:
    mesh.write("request", ask(*request("web1", typed)))
    mesh.write("after", describe("web1", NEW, str(ip_address(typed))))
    assert mesh.run(f"address web1 {typed}").status == 0


@pytest.mark.parametrize("after", ["state settled\nnode web9\naddress 10.0.0.1\n", describe("web9", UNKNOWN)])
def test_a_node_that_disowns_both_keys_after_signing_gets_the_owner_warned(mesh: Mesh, after: str) -> None:
    mesh.write("after", after)
    session = mesh.run("rename web1 web9")
    assert (session.status, f"revoke {encode_key(OLD)} {encode_key(NEW)}" in session.screen) == (1, True)


def test_a_revocation_that_no_other_node_has_heard_is_pointed_out_by_the_next_run(mesh: Mesh) -> None:
    abandoned = f"signed web9 10.0.0.1 {encode_key(NEW)}\nreplacing {encode_key(OLD)} {encode_key(NEW)}\n"
    mesh.write("key.signed", RECORD + abandoned)
    mesh.write("now", describe("web9", NEW))
    assert f"revoke {encode_key(OLD)}\n" in mesh.run("rename web1 web9").screen


@pytest.mark.parametrize("name", ["web9", "db1"])
def test_a_node_cannot_choose_whose_login_it_gets_or_where_its_own_leads(mesh: Mesh, name: str) -> None:
    """Without an owner, nothing vouches for the addresses that it reports."""
    mesh.write("key.signed", "")
    mesh.write("key.hosts", "web1 192.0.2.5\ndb1 192.0.2.6\n")
    mesh.write("192.0.2.5.quirk", f"[ $1 != echo ] || {{ echo - - 192.0.2.5; exit; }}{NODE}")
    mesh.write("ssh", SSH.replace("case $* in -G* |", "case $* in -G*) echo hostname 192.0.2.5; exit ;;"))
    mesh.write("now", "state settled\nnode web1\naddress 192.0.2.5\n")
    mesh.write("after", f"state settled\nnode {name}\naddress 192.0.2.6\n")
    mesh.run(f"rename web1 {name}")
    assert "db1 192.0.2.6" in mesh.read("key.hosts").splitlines()
