"""What wesher-owner prints can be pasted, keeps the user's words, and uses the terminal's width."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from dist.owner.backend import ROOT
from tests.lab.terminal import run_on_terminal
from tests.unit.owner.desk import Desk
from wesher.common.wording.text import replace_unprintable
from wesher.owner import terminal
from wesher.owner.invocation import Invocation, set_invocation
from wesher.owner.main import run_command

PRELUDE = f"import sys; sys.path.insert(0, {str(ROOT)!r}); from wesher.owner.terminal import *\n"
STAGING = Invocation(("trust", "apply"), "my staging.toml", "keys/anna")


@pytest.mark.parametrize("by_variable", [False, True])
def test_the_printed_fix_trusts_the_file_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], by_variable: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("WESHER_OWNER_KEY", raising=False)
    Path("Jörg's staging.toml").write_text('[db1]\nssh = "db1"\n')
    with monkeypatch.context() as once:
        once.setenv("WESHER_MESH_FILE", "Jörg's staging.toml" if by_variable else "mesh.toml")
        assert run_command(["plan"] if by_variable else ["-f", "Jörg's staging.toml", "plan"]) == 1

    (fix,) = re.findall("run: wesher-owner (.*)", capsys.readouterr().err)
    assert run_command([*shlex.split(fix), "--yes"]) == 0
    assert "You trust the logins, owners and guests in Jörg's staging.toml." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("run `wesher-owner trust`", "run `wesher-owner --file 'my staging.toml' --key keys/anna trust`"),
        ("this wesher-owner cannot read it", "this wesher-owner cannot read it"),
        ("wesher-owner: error: apply", "wesher-owner: error: apply"),
    ],
)
def test_only_commands_get_the_options_and_only_once(text: str, expected: str) -> None:
    assert STAGING.adapt_commands(text) == expected
    assert STAGING.adapt_commands(expected) == expected
    assert Invocation(STAGING.verbs).adapt_commands(text) == text


@pytest.mark.parametrize(
    ("invocation", "expected"),
    [
        (STAGING, "wesher-owner --file 'my staging.toml' trust"),
        (STAGING._replace(mesh_file=None), "wesher-owner --file mesh.toml trust"),
        (Invocation(STAGING.verbs), "wesher-owner trust"),
    ],
)
def test_a_colleagues_command_gets_no_key_whatever_words_precede_it(invocation: Invocation, expected: str) -> None:
    text = f"ask Bob for: {invocation.word_for_colleague('trust')}"
    assert invocation.adapt_commands(text) == f"ask Bob for: {expected}"


def test_commands_in_json_get_the_options(capsys: pytest.CaptureFixture[str]) -> None:
    set_invocation(Invocation(("apply",), 'a"b.toml'))
    terminal.show_json({"problems": ("Jörg, run: wesher-owner apply",)})
    set_invocation(Invocation())
    assert json.loads(capsys.readouterr().out) == {"problems": ["Jörg, run: wesher-owner --file 'a\"b.toml' apply"]}


@pytest.mark.parametrize(
    "words", ["Jörg", "José Ñandú", "山田\u3000太郎", "Дарья", "\u0645\u06cc\u200c\u0631", "e\u0301", "a\u00a0b"]
)
def test_letters_stay(words: str) -> None:
    assert replace_unprintable(words) == words


@pytest.mark.parametrize("character", "\x00\t\n\r\x1b\x7f\x85\x9b\u2028\u202e\u2066\u200b\ufeff\udc80", ids=ascii)
def test_what_can_harm_a_terminal_is_replaced(character: str) -> None:
    assert replace_unprintable(f"a{character}b") == "a?b"


def test_an_owners_name_survives_in_the_file_and_on_the_screen(desk: Desk) -> None:
    desk.user = "Jörg"
    desk.own("db1")
    assert "Jörg" in desk.file.read_text()
    assert "Jörg" in desk.succeed("owners list").out


def test_a_locale_without_a_letter_gets_a_question_mark() -> None:
    program = PRELUDE + "show('J\\xf6rg \\u5c71', Table([], [['\\u5c71']]))"
    output = subprocess.check_output(["env", "PYTHONIOENCODING=latin-1", sys.executable, "-c", program])
    assert output == b"J\xf6rg ?\n?\n"


def run_with_columns(columns: int, term: str, program: str) -> list[str]:
    script = f'stty cols {columns} rows 20; TERM={term} NO_COLOR=1 exec "$@"'
    command = ["sh", "-c", script, "sh", sys.executable, "-X", "utf8", "-c", PRELUDE + program]
    return run_on_terminal(command, {}).screen.encode("latin-1").decode().splitlines()


@pytest.mark.parametrize("term", ["xterm", "dumb"])
@pytest.mark.parametrize(("columns", "line_count"), [(200, 1), (80, 2), (0, 1)])
def test_a_table_uses_the_terminals_width(term: str, columns: int, line_count: int) -> None:
    assert len(run_with_columns(columns, term, "show(Table([], [['db1', 'word ' * 25]]))")) == line_count


def test_a_remark_in_wide_letters_cannot_overflow_into_a_line_of_its_own() -> None:
    lines = run_with_columns(40, "xterm", "quote('db1', ['\\u5c71' * 17 + 'Sign this?']); show_remarks()")
    assert "".join(lines).count("\u5c71") == 17
    assert max(len(line) + line.count("\u5c71") for line in lines) <= 40
