"""`wesher-owner init`, `add` and `replace`, with a stand-in for ssh that plays db1 and db2."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Final

import pytest

from privhelper.owner import certificate_statement, token_statement
from tests.lab.terminal import Session, run_on_terminal
from tests.unit.owner.test_script import KEYS, SCRIPT, ask
from tests.unit.ssh_keys import make_ssh_key
from wesher.faults import Fault
from wesher.owner.mesh import encode_key
from wesher.owner.record import parse_record

SSH: Final = """#!/bin/sh
cd "${0%/*}"
case $* in -G* | *'-O exit'*) exit ;; *'id -u'*) exit 10 ;; esac
while [ "$1" != -- ]; do shift; done
host=$2
eval "set -- $3"
echo "$host $*" >>commands
touch $host.quirk $host.owner $host.unsigned
. ./$host.quirk
case $2 in
  roster)
    printf '%s\\n' "node $host" "owners $(cat $host.owner)" "unsigned $(cat $host.unsigned)"
    printf 'member db%s alive approved 10.0.0.%s\\n' 1 1 2 2 ;;
  set) for word; do case $word in *=*) echo "${word#*=}" >"$host.${word%%=*}" ;; esac; done ;;
esac
"""


@dataclass
class Mesh:
    directory: Path

    def run(self, words: str, declining: str = "nothing") -> Session:
        """Agree to every question but one."""
        variables = f"PATH={self.directory}:{os.environ['PATH']}", f"WESHER_OWNER_KEY={self.directory}/key"
        answers = {rf"{declining}.*\[y/N\] ": "n", r"\[y/N\] ": "y", r"Enter (same )?passphrase.*: ": ""}
        return run_on_terminal(["env", "-u", "SSH_AUTH_SOCK", *variables, str(SCRIPT), *words.split()], answers)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def read(self, name: str) -> str:
        return (self.directory / name).read_text()

    def claim(self, host: str, line: str) -> None:
        """Add a line to the host's roster."""
        self.write(f"{host}.quirk", f"[ $2 != roster ] || echo '{line}'")

    def request(self, host: str, statement: bytes) -> None:
        self.write(f"{host}.quirk", f"[ $2 != approve ] || {{ printf '{ask(statement)}'; exit 1; }}")

    def make_key(self, name: str) -> str:
        make_ssh_key(self.directory / name)
        return self.read(f"{name}.pub").split()[1]

    @property
    def is_unchanged(self) -> bool:
        return " wesher set " not in self.read("commands")


@pytest.fixture
def mesh(tmp_path: Path) -> Mesh:
    made = Mesh(tmp_path)
    made.make_key("key")
    made.write("ssh", SSH)
    (tmp_path / "ssh").chmod(0o755)
    return made


@pytest.fixture
def owned(mesh: Mesh) -> Mesh:
    for host in ("db1", "db2"):
        mesh.write(f"{host}.owner", mesh.read("key.pub").split()[1])
    return mesh


@pytest.mark.guards("F-117")
@pytest.mark.parametrize("name", ["all", "all,all", "go1,db2"])
def test_the_name_of_a_go_node_admits_no_other_node(mesh: Mesh, name: str) -> None:
    mesh.claim("db1", f"member {name} alive go")
    session = mesh.run("init db1 db2")
    assert (session.status, session.asked, mesh.is_unchanged) == (1, [], True)


@pytest.mark.guards("F-119")
@pytest.mark.parametrize("status", [0, 1, 12, 127, 255])
def test_add_runs_the_members_installer_only_where_wesher_is_absent(owned: Mesh, status: int) -> None:
    owned.write("web1.quirk", f"case $2 in -c | --version) exit {status} ;; esac")
    session = owned.run("add db1 web1")
    assert ("web1 sh\n" in owned.read("commands"), session.status == 0) == (status == 12, status in (0, 12))


@pytest.mark.parametrize("command", ["init", "replace"])
def test_a_host_cannot_hide_a_member_by_claiming_its_name_too(owned: Mesh, command: str) -> None:
    owned.claim("db1", "node web9")
    owned.claim("db2", "member web9 alive unapproved")
    session = owned.run(f"{command} db1 db2", declining="Replace")
    assert (session.status, "db1 sent an invalid description of itself" in session.screen) == (1, True)


def test_init_succeeds_only_once_every_host_runs_closed(owned: Mesh) -> None:
    """`wesher set` also succeeds if it leaves the restart to the user."""
    owned.write("db2.unsigned", "all")
    owned.write("db2.quirk", "[ $2 != set ] || exit 0")
    session = owned.run("init db1 db2")
    assert (session.status, "db2 is running with unsigned=all" in session.screen) == (1, True)
    owned.write("db2.quirk", "")
    assert owned.run("init db1 db2").status == 0


def test_replace_refuses_an_open_host(owned: Mesh) -> None:
    owned.write("db2.unsigned", "all")
    assert (owned.run("replace db1 db2").status, owned.is_unchanged) == (1, True)
    owned.write("db2.unsigned", "")
    owned.write("db2.quirk", "[ $2 != set ] || echo all >db2.unsigned")
    session = owned.run("replace db1 db2")
    assert (session.status, "db2 is running with unsigned=all" in session.screen) == (1, True)


@pytest.mark.guards("F-120")
def test_replace_shows_the_names_that_need_no_approval_after_its_last_question(owned: Mesh) -> None:
    owned.write("db2.unsigned", "go1,$x")
    before, _, after = owned.run("replace db1 db2").screen.rpartition("[y/N]")
    assert ("go1" in before, "db2 accepts these names without approval: go1,$x\n" in after) == (False, True)


def test_replace_asks_before_it_uses_a_key_that_it_finds(owned: Mesh) -> None:
    found = owned.make_key("key.new")
    session = owned.run("replace db1 db2", declining="Did you create this key")
    assert (session.status, "SHA256:" in session.screen, owned.is_unchanged) == (1, True, True)
    assert (owned.run("replace db1 db2").status, owned.read("db2.owner")) == (0, f"{found}\n")


@pytest.mark.parametrize("words", ["init db1 db2", "add db2 web1"])
def test_another_owner_needs_a_yes(owned: Mesh, words: str) -> None:
    other = owned.make_key("other")
    owned.write("db2.owner", f"{owned.read('db2.owner')},{other}")
    session = owned.run(words, declining="Trust these owners")
    assert (session.status, f"besides you: {other} \n" in session.screen) == (1, True)
    assert owned.run(words).status == 0


@pytest.mark.parametrize("is_honest", [True, False])
def test_a_host_cannot_quietly_take_the_address_of_another(mesh: Mesh, is_honest: bool) -> None:
    for host, key, number in (("db1", KEYS[0], 1 if is_honest else 2), ("db2", KEYS[1], 2 if is_honest else 3)):
        mesh.request(host, certificate_statement(host, key, KEYS[2], ip_address(f"10.0.0.{number}")))
    lines = mesh.run("init db1 db2", declining="Sign").screen.splitlines()
    expected = [
        "this node currently has a different address: 10.0.0.1",
        "this address is in use by db2",
        "this node currently has a different address: 10.0.0.2",
    ]
    assert [line.partition("WARNING: ")[2] for line in lines if "WARNING" in line] == ([] if is_honest else expected)


@pytest.mark.parametrize("words", ["init db1 db2", "add db1 db2", "replace db1 db2"])
def test_no_token_slips_in_among_the_approvals(owned: Mesh, words: str) -> None:
    owned.request("db2", token_statement(KEYS[0], "web-", ip_network("10.7.0.0/18")))
    assert "db2 sent an invalid or suspicious signing request" in owned.run(words).screen


def test_a_revocation_during_an_unfinished_replace_gets_a_warning(owned: Mesh) -> None:
    assert "warning" not in owned.run("db1 revoke web1").screen
    owned.make_key("key.new")
    assert "this revocation applies only to the old key" in owned.run("db1 revoke web1").screen


def test_the_new_owner_remembers_what_the_old_one_has_revoked(owned: Mesh) -> None:
    stolen, former, current = map(encode_key, KEYS[:3])
    decisions = f"signed web1 10.0.0.3 {stolen}", f"signed web2 10.0.0.4 {former}", f"signed web2 10.0.0.4 {current}"
    owned.write("key.signed", "\n".join((*decisions, f"revoked {stolen}", f"revoked {former}", "")))
    owned.claim("db1", "member web1 failed unapproved")
    owned.claim("db2", "member web2 failed approved")
    assert "locked out until you approve them again: web2\n" in owned.run("replace db1 db2").screen
    record = parse_record(owned.read("key.signed"))
    assert (record.names, record.revoked) == ({stolen: "web1", former: "web2"}, {stolen, former})
    owned.request("web1", certificate_statement("web1", KEYS[0], KEYS[3], ip_address("10.0.0.3")))
    assert "WARNING: you have revoked this key" in owned.run("add db1 web1", declining="Sign").screen


def test_replace_says_to_leave_a_revoked_host_out(owned: Mesh) -> None:
    owned.write("db2.quirk", "[ $2 != approve ] || { echo 'the key of db2 was revoked permanently' >&2; exit 1; }")
    assert "may still be an owner. Try again without db2. " in owned.run("replace db1 db2").screen
    owned.write("db2.quirk", "[ $2 != approve ] || exit 1")
    assert "may still be an owner. Run the same command again." in owned.run("replace db1 db2").screen


def test_replace_shows_the_names_of_the_nodes_and_warns_if_they_are_not_one_mesh(owned: Mesh) -> None:
    assert "WARNING" not in owned.run("replace db1 db2", declining="Replace").screen
    owned.write("app.owner", owned.read("db1.owner"))
    owned.write("app.quirk", "[ $2 != roster ] || { printf '%s\\n' 'node web-a' 'owners x' unsigned; exit; }")
    screen = owned.run("replace db1 app", declining="Replace").screen
    assert re.search(r"WARNING: \w+ cannot see .*\n.* only owner of: db1 web-a \(at app\)\n", screen)


def test_init_asks_before_it_uses_the_key_of_another_mesh(mesh: Mesh) -> None:
    mesh.write("key.signed", f"signed web1 10.0.0.3 {encode_key(KEYS[0])}\n")
    assert (mesh.run("init db1 db2", declining="Use it").status, mesh.is_unchanged) == (1, True)
    assert mesh.run("init db1 db2").status == 0
    assert mesh.run("init db1 db2").asked == []


def test_init_points_to_replace_before_it_asks_for_more_hosts(mesh: Mesh) -> None:
    mesh.write("db1.owner", mesh.make_key("other"))
    assert "use: wesher-owner replace" in mesh.run("init db1").screen


def test_init_says_how_to_list_this_computer(mesh: Mesh) -> None:
    mesh.claim("db1", "member laptop alive unapproved")
    assert " local " in mesh.run("init db1 db2").screen


@pytest.mark.parametrize(
    ("words", "declining", "remembered"),
    [("approve", "nothing", "web1 root@web1\n"), ("approve", "Sign", ""), ("approve --all", "nothing", "")],
)
def test_a_host_is_remembered_once_it_has_been_approved_itself(
    owned: Mesh, words: str, declining: str, remembered: str
) -> None:
    request = ask(certificate_statement("web1", KEYS[0], KEYS[2], ip_address("10.0.0.3")))
    owned.write("root@web1.quirk", f"printf '{request}'; cat >heard")
    owned.write("key.hosts", "")
    owned.run(f"root@web1 {words}", declining)
    assert owned.read("key.hosts") == remembered


def test_a_host_keeps_the_name_signed_for_it_even_if_init_breaks_off(mesh: Mesh) -> None:
    """The next run signs nothing, so it could only remember the host by its alias."""
    mesh.request("db1", certificate_statement("store", KEYS[0], KEYS[2], ip_address("10.0.0.1")))
    assert mesh.run("init db1 db2").status == 1
    mesh.write("db1.quirk", "")
    assert mesh.run("init db1 db2").status == 0
    assert mesh.read("key.hosts") == "store db1\ndb2 db2\n"


def test_a_missing_key_is_explained(mesh: Mesh) -> None:
    (mesh.directory / "key.pub").unlink()
    assert "use `wesher-owner init`" in mesh.run("add db1 web1").screen
    mesh.make_key("key.new")
    assert f"your key is still {mesh.directory}/key.new" in mesh.run("db1 revoke web1").screen


@pytest.mark.parametrize(
    ("fault", "status", "suggests_an_address"),
    [
        (Fault.NO_PRIVATE_CONTACT_ANSWERS, 1, True),
        (Fault.NO_ROUTE_TO_CONTACTS, 1, True),
        (Fault.KEY_REVOKED_IN_FILE, 1, False),
        (Fault.TOKEN_REVOKED_HERE, 0, False),
    ],
)
def test_add_acts_on_the_reason_why_a_join_has_failed(
    owned: Mesh, fault: Fault, status: int, suggests_an_address: bool
) -> None:
    owned.write("reason", f"{fault.cause}\nno node has responded through its tunnel yet\n")
    owned.write("web1.quirk", "[ $2 != join ] || { cat reason >&2; exit 1; }")
    session = owned.run("add db1 web1")
    assert (session.status, "--at" in session.screen) == (status, suggests_an_address)
    assert ("web1 wesher approve" in owned.read("commands")) == (status == 0)


def test_a_greeting_from_the_members_profile_does_not_spoil_the_token(owned: Mesh) -> None:
    owned.write("db1.quirk", "echo Welcome; [ $2 != invite ] || echo wesher1_token")
    owned.write("web1.quirk", "[ $2 != join ] || { cat >token; exit 1; }")
    owned.run("add db1 web1")
    assert owned.read("token") == "wesher1_token\n"


def test_a_missing_or_misplaced_host_gets_a_hint(owned: Mesh) -> None:
    assert "wesher-owner HOST revoke web1\n" in owned.run("revoke web1").screen
    assert "list an existing node of your mesh first" in owned.run("add web1 db1").screen


@pytest.mark.parametrize(
    ("witness", "warning"),
    [
        ("member web1 failed approved 10.0.0.9", "this address is in use by web1"),
        ("member web1 absent approved 10.0.0.9", "this address is in use by web1"),
        ("member db1 alive approved 10.0.0.1", "this node currently has a different address: 10.0.0.1"),
        ("", "you have already approved this address for web1"),
    ],
)
def test_replace_warns_if_a_host_asks_for_the_address_of_an_offline_node(
    owned: Mesh, witness: str, warning: str
) -> None:
    owned.request("db1", certificate_statement("db1", KEYS[0], KEYS[2], ip_address("10.0.0.9")))
    lie = "[ $2 != roster ] || { printf '%s\\n' 'node db1' 'owners x' unsigned; exit; }"
    owned.write("db1.quirk", f"{owned.read('db1.quirk')}\n{lie}")
    owned.claim("db2", witness)
    owned.write("key.signed", "" if witness else f"signed web1 10.0.0.9 {encode_key(KEYS[1])}\n")
    assert f"WARNING: {warning}\n" in owned.run("replace db1 db2", declining="Sign").screen


@pytest.mark.parametrize("quirk", ["[ $2 != roster ] || exit 0", "[ $2 != approve ] || exit 1"])
def test_a_failed_replace_says_how_to_lock_the_thief_out(owned: Mesh, quirk: str) -> None:
    owned.write("db2.quirk", quirk)
    session = owned.run("replace db1 db2")
    assert session.status == 1
    assert session.screen.endswith(f"wesher-owner HOST set --force owner={owned.read('key.new.pub').split()[1]}\n")


@pytest.mark.parametrize(("setting", "error"), [("unsigned", "is running with unsigned=all"), ("owner", "also trusts")])
def test_add_reports_no_success_for_a_host_that_trusts_more_than_the_mesh(
    owned: Mesh, setting: str, error: str
) -> None:
    owned.write(f"web1.{setting}", "all" if setting == "unsigned" else f"{owned.read('db1.owner')},other")
    session = owned.run("add db1 web1")
    assert (session.status, error in session.screen, "is in the mesh" in session.screen) == (1, True, False)


def test_a_go_node_cannot_have_the_name_of_a_host_in_another_case(mesh: Mesh) -> None:
    mesh.claim("db2", "member DB1 alive go")
    session = mesh.run("init db1 db2")
    assert (session.status, session.asked, mesh.is_unchanged) == (1, [], True)
