"""An edit of the mesh file changes what it is meant to, and leaves the user's other words and files alone."""

from __future__ import annotations

import json
import os
import tomllib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.common.mesh_file.company import HEAD, OWNER, write_guests
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.owner.local.editor import Editor, edit_text
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.project import Project

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('["anna", "bob"]  # sales', '["bob"]  # sales'),
        ('["bob", "Anna"]  # sales', '["bob"]  # sales'),
        ('["anna"]', "[]"),
        ('[\n  "bob", "anna",  # sales\n  "carol",\n]', '[\n  "bob", # sales\n  "carol",\n]'),
        ('[\n  # sales\n  "anna",  # her laptop\n  "bob",  # his\n]', '[\n  # sales\n  "bob",  # his\n]'),
        ('[\n  "bob",  # "anna",\n  "anna"\n]', '[\n  "bob",  # "anna",\n]'),
    ],
)
def test_removing_a_member_keeps_the_comments_of_the_lines_that_stay(before: str, after: str) -> None:
    edited = edit_text(f'["@staff"]\nmembers = {before}\n', lambda editor: editor.drop_from_groups(["anna"]))
    assert edited == f'["@staff"]\nmembers = {after}\n'


def test_removing_an_owner_keeps_the_comment_of_the_line() -> None:
    other = OwnerEntry(b"\x22" * 32)
    text = f'overlay-net = "10.70.0.0/16"\nowners = [\n  "{OWNER}", "{other.line}",  # J\u00f6rg\n]\n'
    edited = edit_text(text, lambda editor: editor.drop_owner(other.key))
    assert edited == f'overlay-net = "10.70.0.0/16"\nowners = [\n  "{OWNER}", # J\u00f6rg\n]\n'


def test_renaming_a_node_follows_a_guest_of_in_another_case() -> None:
    text = HEAD + write_guests(["anna"]).replace('guest-of = "hub1"', 'guest-of = "Hub1"')
    edited = edit_text(text, lambda editor: editor.rename("hub1", "hub2")) or ""
    assert parse_mesh_file(edited.encode()).inventory.guests["anna"].hubs == ["hub2"]


def test_an_edit_keeps_a_draft_beside_the_file_and_the_files_owner(tmp_path: Path) -> None:
    path = tmp_path / "mesh.toml"
    path.write_text('[db1]\nssh = "db1"\n[db2]\nssh = "db2"\n')
    path.chmod(0o664)
    if os.geteuid() == 0:  # as under sudo
        os.chown(path, 1234, 1235)
    before = path.stat()
    (tmp_path / "mesh.toml.new").write_text("my draft")

    Project(str(path), OwnerKey(str(tmp_path / "owner"))).edit(lambda editor: editor.drop_node("db1"))
    after = path.stat()
    assert (path.read_text(), (tmp_path / "mesh.toml.new").read_text()) == ('[db2]\nssh = "db2"\n', "my draft")
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


# --- Any layout

NAMES = ["db1", "web-1", "db2.example.com", "anna"]

_REMARKS = st.sampled_from(["J\u00f6rg", '"anna", [db1]', "it's", "a = '''", "x ] y, z", "\\"])
_SPACE = st.sampled_from(["", " ", "  ", "\t"])
_QUOTES = st.sampled_from(['"', "'"])


@st.composite
def draw_file(draw: st.DrawFn) -> tuple[str, list[str]]:
    """Draw a file with a group and some nodes, and list the comments in it that no edit below may remove."""
    lasting_comments: list[str] = []

    def comment() -> str:
        lasting_comments.append(f"# {len(lasting_comments)} {draw(_REMARKS)}")
        return lasting_comments[-1] + "\n"

    def quote(text: str) -> str:
        mark = draw(_QUOTES)
        return mark + text + mark

    members = "["
    for name in [*draw(st.lists(st.sampled_from(NAMES), max_size=4)), "stays"]:
        if draw(st.booleans()):  # on a line of its own, or on one with a member that stays
            members += draw(st.sampled_from(["\n", f"{quote('stays')}, "])) + comment()
        members += draw(_SPACE) + quote(name) + draw(st.sampled_from([",", ", ", " ,", ",\n", "\n,"]))

    sections = [f"[{quote('@staff')}]\nmembers = {members}] {comment()}"]
    for name in draw(st.lists(st.sampled_from(NAMES), unique=True)):
        lines = [f"{draw(_SPACE)}ssh{draw(_SPACE)}={draw(_SPACE)}{quote(name)}\n", "mtu = 1380\n", comment(), "\n"]
        sections.append(f"{draw(_SPACE)}[{quote(name)}]\n" + "".join(draw(st.permutations(lines))))
    text = HEAD + "".join(comment() + section for section in draw(st.permutations(sections)))
    return text.replace("\n", draw(st.sampled_from(["\n", "\r\n"]))), lasting_comments


@given(draw_file(), st.sampled_from(NAMES), st.sampled_from(["add", "remove", "revoke", "rename"]))
def test_an_edit_works_in_any_layout_and_changes_nothing_else(
    drawn: tuple[str, list[str]], name: str, verb: str
) -> None:
    text, lasting_comments = drawn
    expected = tomllib.loads(text)
    if verb == "add":
        expected.setdefault(name, {})["ssh"] = "admin@192.0.2.7"
    elif verb == "remove":
        expected.pop(name, None)
        expected["@staff"]["members"] = [member for member in expected["@staff"]["members"] if member != name]
    elif verb == "revoke":
        expected.get(name, {}).pop("ssh", None)
    elif name in expected:
        expected["new.example.com"] = expected.pop(name)

    def edit(editor: Editor) -> None:
        if verb == "add":
            editor.set_value(name, "ssh", "admin@192.0.2.7")
        elif verb == "remove":
            editor.drop_node(name)
            editor.drop_from_groups([name])
        elif verb == "revoke":
            editor.drop_login(name)
        else:
            editor.rename(name, "new.example.com")

    edited = edit_text(text, edit)
    assert edited is not None
    assert tomllib.loads(edited) == expected
    assert [comment for comment in lasting_comments if comment not in edited] == []
    assert edited.count("\r\n") == (edited.count("\n") if "\r" in text else 0)
    parse_mesh_file(edited.encode())


@given(draw_file())
def test_the_layout_of_a_file_does_not_change_what_it_means(drawn: tuple[str, list[str]]) -> None:
    text, _ = drawn
    plain = HEAD
    for title, table in tomllib.loads(text).items():
        if isinstance(table, dict):
            plain += f'["{title}"]\n' + "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())
    assert parse_mesh_file(text.encode()) == parse_mesh_file(plain.encode())


@given(draw_file(), st.data())
def test_a_slip_of_the_keyboard_is_read_or_refused_in_one_line(
    drawn: tuple[str, list[str]], data: st.DataObject
) -> None:
    text, _ = drawn
    position = data.draw(st.integers(0, len(text)))
    typed = data.draw(st.text("\"'[]{}=,.#\\ \n\r*@:+\u00a0\u201c0a", max_size=2))
    try:
        parse_mesh_file((text[:position] + typed + text[position + data.draw(st.integers(0, 2)) :]).encode())
    except ValueError as error:
        message = str(error)
    else:
        return
    assert ("line " in message or "end of document" in message, "\n" in message) == (True, False), message
