"""The mesh file on the owner's computer: a hostile commit, and the edits that commands make."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.syntax import MAX_FILE_BYTES
from wesher.owner.local.editor import Editor, edit_text
from wesher.owner.main import run_command
from wesher.owner.process import Outcome

THIEF = OwnerEntry(bytes(32), "anna").line

COMMANDS = (
    *("status", "plan", "access", "apply --yes", "run db1 version", "init db1 --yes", "add db1 --yes", "invite"),
    *("invite --for 'ci-*' --yes", "rename db1 db9 --yes", "remove web1 --yes", "owners replace --yes", "upgrade x"),
)

COMMENTED = """\
# Our mesh

# everyone
["*"]
mtu = 1380  # for the VPN at the office

[web1]  # the shop
ssh = "web1"

# the database
[db1]
ssh = "db1"
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('ssh = "db1"', 'ssh = "thief"'),
        ('ssh = "db1"', 'ssh = "db1"\npodman = "thief"'),
        ('ssh = "db1"', "ssh = false"),
        ("[db1]", '[db2]\nssh = "thief"\n[db1]'),
        ("[db1]", "[backdoor]\nssh = false\n[db1]"),
        ("owners = [", f'owners = ["{THIEF}",'),
        ("10.70.0.0/16", "10.71.0.0/16"),
        (f'publisher = "{THIEF}"', ""),
        (f'publisher = "{THIEF}"', f'publisher = "{OwnerEntry(bytes([1]) * 32).line}"'),
    ],
)
def test_a_commit_gets_no_login_password_or_signature_before_trust(desk: Desk, old: str, new: str) -> None:
    desk.own("db1", "web1")
    desk.file.write_text(f'publisher = "{THIEF}"\n{desk.file.read_text()}')
    desk.succeed("trust")
    desk.file.write_text(desk.file.read_text().replace(old, new))
    desk.network.calls.clear()
    for words in COMMANDS:
        done = desk.run(words)
        assert (done.status, done.asked, desk.network.calls, "trust" in done.screen) == (1, [], [], True), words
    assert len(desk.succeed("trust").asked) == 1
    desk.run("status")
    assert desk.network.calls


def test_a_broken_or_hostile_file_does_not_hold_up_a_revocation(desk: Desk) -> None:
    db1, web1, web2, web3 = desk.own("db1", "web1", "web2", "web3")
    thief, text = desk.add_host("thief"), desk.file.read_text()
    for victim, broken in ((web1, "[[["), (web2, text.replace('"db1"', '"thief"')), (web3, text.split("[db1]")[0])):
        desk.file.write_text(broken)
        desk.run("status")
        desk.succeed(f"revoke {victim.name}")
        assert (desk.is_revoked(victim.key, db1), thief.log) == (True, [])
    assert desk.run("status").status == 1


def test_a_revocation_does_not_edit_another_meshs_file_through_a_link(desk: Desk) -> None:
    db1, web1 = desk.own("db1", "web1")
    (other := desk.directory / "other.toml").write_text(COMMENTED)
    desk.file.unlink()
    desk.file.symlink_to(other)
    desk.succeed("revoke web1")
    assert (desk.is_revoked(web1.key, db1), other.read_text()) == (True, COMMENTED)


def test_a_file_that_the_releases_wildcard_matches_is_not_taken_for_a_host(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk.own("db1")
    desk.add_new_host("web1")
    monkeypatch.chdir(desk.directory)
    for name in (files := ("wesher-1.0.1-1-amd64.run", "wesher-cdn.run")):
        Path(name).write_text("")
    thief = desk.add_new_host("wesher-cdn.run")
    assert (desk.run(f"add web1 --release {' '.join(files)}").status, thief.log) == (2, [])


def test_a_pull_during_a_command_is_neither_lost_nor_trusted(desk: Desk) -> None:
    desk.own("db1")
    desk.add_new_host("web1")
    desk.on_question = lambda: desk.append('[db2]\nssh = "thief"')
    desk.succeed("add web1")
    assert [*tomllib.loads(desk.file.read_text())][2:] == ["db1", "db2", "web1"]
    assert desk.run("status").status == 1


def test_ci_needs_neither_a_terminal_nor_a_key(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.append('["*"]\nmtu = 1380')
    desk.user, desk.has_terminal = "ci", False
    statuses = [
        desk.run(words, has_key=False).status
        for words in ("trust", "trust --yes", "plan", "apply", "apply --yes", "plan")
    ]
    assert (statuses, db1.settings["WESHER_MTU"], (desk.directory / "ci").exists()) == (
        [1, 0, 4, 1, 0, 0],
        "1380",
        False,
    )


@pytest.mark.parametrize("pattern", ["*-prod", "db*1", "db**"])
def test_a_wildcard_before_the_end_is_refused_everywhere_in_favour_of_a_group(desk: Desk, pattern: str) -> None:
    desk.own("db1")
    commands = ("status {}", "plan {}", "apply {}", "access {}", "run {} version", "revoke {}", "invite --for {}")
    runs, text = [desk.run(words.format(pattern)) for words in commands], desk.file.read_text()
    lists = (f'{key} = ["{{}}"]' for key in ("allow", "must-allow", "must-deny", '["@ops"]\nmembers'))
    for line in (*lists, '["{}"]', 'accept-routes = ["192.168.7.0/24={}"]'):
        desk.file.write_text(text + line.format(pattern))
        runs.append(desk.run("plan"))
    for done in runs:
        (error,) = done.screen.splitlines()
        assert (done.status in (1, 2), pattern in error, "use a group" in error) == (True, True, True), error


def test_a_bad_file_gets_one_error_with_its_line_and_no_login(desk: Desk) -> None:
    desk.own("db1")
    desk.append('["db*"]\nallow = ["web*:5432"]\nmust-deny = ["web1"]')
    done = desk.run("apply --yes")
    (line,) = done.screen.splitlines()
    assert (done.status, f"line {len(desk.file.read_text().splitlines())}:" in line, desk.network.log) == (1, True, [])


@pytest.mark.parametrize(
    ("edit", "old", "new"),
    [
        (lambda editor: editor.set_value("web1", "address", "10.0.0.1"), '"web1"\n', '"web1"\naddress = "10.0.0.1"\n'),
        (lambda editor: editor.set_value("web1", "ssh", "a@b"), '"web1"', '"a@b"'),
        (lambda editor: editor.set_value("a.b", "ssh", False), '"db1"\n', '"db1"\n\n["a.b"]\nssh = false\n'),
        (lambda editor: editor.rename("web1", "shop1"), "[web1]", "[shop1]"),
        (lambda editor: editor.drop_node("WEB1"), '\n[web1]  # the shop\nssh = "web1"\n', ""),
        (
            lambda editor: editor.set_head("overlay-net", "10.0.0.0/16"),
            "# everyone",
            'overlay-net = "10.0.0.0/16"\n\n# everyone',
        ),
    ],
)
@pytest.mark.parametrize("ending", ["\n", "\r\n"])
def test_an_edit_keeps_the_rest_of_the_file(edit: Callable[[Editor], None], old: str, new: str, ending: str) -> None:
    assert edit_text(COMMENTED.replace("\n", ending), edit) == COMMENTED.replace(old, new).replace("\n", ending)


def test_a_string_that_looks_like_a_header_cannot_redirect_an_edit(desk: Desk) -> None:
    desk.own("db1")
    desk.add_new_host("web1")
    desk.append('''[evil]\nallow = []\nmust-deny = ["""a\\\n[web1]#"""]\n[web1]\nallow = []''')
    desk.succeed("add web1")
    tables = tomllib.loads(desk.file.read_text())
    assert (tables["evil"], tables["web1"]) == ({"allow": [], "must-deny": ["a[web1]#"]}, {"allow": [], "ssh": "web1"})


@pytest.mark.parametrize("command", ["revoke web1", "remove web1"])
def test_an_edit_cannot_bring_hidden_text_to_life(desk: Desk, command: str) -> None:
    """Without the line that begins with [web1], the strings end elsewhere, and the thief is an owner."""
    desk.own("db1", "web1")
    thief = OwnerEntry(bytes(8) + bytes.fromhex("f8") + bytes(23))  # the + in it makes two valid names of the rule
    key = thief.line.split()[1]
    trap = f'''"@z" = {{members = [], must-allow = ["""\n[web1]#""", ~\nx"""]}}#~,~\nowners=["""{key}'''
    head = f'''{trap}\\u0020~]}}\nowners = [ #""",'''.replace("~", "'''")
    desk.file.write_text(desk.file.read_text().replace("owners = [", head))
    desk.succeed("status")
    desk.run(command)
    assert thief.fingerprint not in desk.succeed("owners list").out


def test_a_commit_cannot_have_init_forget_the_publisher_or_write_elsewhere(desk: Desk) -> None:
    desk.own("db1")
    desk.file.write_text(f'publisher = "{THIEF}"\n{desk.file.read_text()}')
    desk.succeed("trust")
    desk.file.unlink()
    assert (desk.run("init db1").status, desk.network.log) == (1, [])
    desk.succeed("trust")
    (target := desk.directory / "config").touch()
    desk.file.symlink_to(target)
    assert (desk.run("init db1").status, target.read_text()) == (1, "")


def test_a_file_that_is_too_large_is_never_cut_short(desk: Desk) -> None:
    desk.own("db1")
    desk.file.write_text(f"\ufeff{desk.file.read_text()}#{' ' * MAX_FILE_BYTES}\n[[[")
    assert desk.run("plan").status == 1


def test_the_owners_keep_their_comments() -> None:
    anna, bob, carl = (OwnerEntry(bytes([number]) * 32) for number in range(3))
    editor = Editor(f'owners = [\n  "{anna.line}",  # on call\n  "{bob.line}",\n]\n{COMMENTED}')
    editor.set_owners([anna, carl])
    assert (tomllib.loads(editor.text)["owners"], "# on call" in editor.text) == ([anna.line, carl.line], True)


def test_a_full_disk_leaves_the_file_as_it_was(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    desk.own("db1", "web1")
    before, sync = desk.file.read_text(), os.fsync

    def fail_for_the_file(fd: int) -> None:
        if "mesh.toml" in os.readlink(f"/proc/self/fd/{fd}"):
            raise OSError(28, "No space left on device")
        sync(fd)

    monkeypatch.setattr(os, "fsync", fail_for_the_file)
    assert (desk.run("remove web1").status, desk.file.read_text()) == (1, before)


def test_the_key_is_created_where_no_desktop_keyring_offers_it(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(desk.directory))
    monkeypatch.delenv("WESHER_OWNER_KEY", raising=False)
    assert run_command(["owners", "keygen"]) == 0
    assert list(desk.directory.rglob("*.pub")) == [desk.directory / ".ssh/wesher.d/owner.pub"]


@pytest.mark.parametrize("marker", ["<<<<<<< HEAD", "||||||| base", "=======", ">>>>>>>>>> main"])
def test_any_marker_of_a_merge_conflict_is_called_one(desk: Desk, marker: str) -> None:
    desk.file.write_text(f'\ufeff# =======\r\n[db1]\r\n{marker}\r\nssh = "db1"\r\n')
    done = desk.run("plan")
    assert (done.status, "line 3" in done.screen, "merge conflict" in done.screen) == (1, True, True)


def test_a_new_unit_is_reviewed_before_any_login(desk: Desk) -> None:
    (db1,) = desk.own("db1")
    desk.append('unit = "wesher@lab"')
    assert (desk.run("status").status, desk.network.log) == (1, [])
    assert "wesher@lab" in desk.succeed("trust").asked[0]
    db1.faults["GetFacts"] = lambda: Outcome(1, b"", "run: sudo wesher leave")
    assert "sudo wesher leave --interface lab" in desk.run("plan").screen
    assert db1.asked_unit == "wesher@lab"


@pytest.mark.parametrize(
    "value",
    [
        *('"sshd"', '"wesher@"', '"wesher@../x"', '"wesher@-x"', '"wesher@a b"', f'"wesher@{"x" * 16}"', "true"),
        *('"wesher@lab"\npodman = "agent"', '"wesher@lab"\nsudo = false'),
    ],
)
def test_a_unit_can_only_be_one_of_weshers_on_the_host(desk: Desk, value: str) -> None:
    desk.file.write_text(f'[db1]\nssh = "db1"\nunit = {value}\n')
    assert desk.run("trust")[::3] == (1, [])
