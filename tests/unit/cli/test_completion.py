"""The words that a shell offers at <Tab>: commands and the daemon's options first, and then the options of the
command."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from tests.unit.cli import status_answers
from tests.unit.cli.fake_daemon import serving
from wesher.cli import main
from wesher.cli.options import complete_guest, complete_member


def complete(line: str, runtime_dir: Path = Path("/nonexistent")) -> set[str]:
    """Return the words that the installed script for bash gets. The cursor is at the end of `line`. The control socket
    is in `runtime_dir`."""
    words = line.split(" ")
    environment = os.environ | {
        "_WESHER_COMPLETE": "bash_complete",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(words) - 1),
        "WESHER_RUNTIME_DIR": str(runtime_dir),
    }
    done = subprocess.run(
        [sys.executable, "-c", "from wesher.cli.main import main; main()"],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert not done.stderr
    return {answer.partition(",")[2] for answer in done.stdout.splitlines() if answer}


@pytest.mark.full
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("wesher ", {"agent", "check", "status", "key"}),
        ("wesher st", {"status"}),
        ("wesher --jo", {"--join"}),
        ("wesher --ver", {"--version"}),
        ("wesher --join 192.0.2.1 --over", {"--overlay-net"}),
        ("wesher agent --over", {"--overlay-net"}),
        ("wesher status --", {"--json", "--watch"}),
        ("wesher key ", {"show", "list", "rotate"}),
        ("wesher --log-level ", {"debug", "info", "warn", "error"}),
        ("wesher agent --profile ", {"mesh", "lan", "wan"}),
        ("wesher check --unit wesher --sandbox ", {"strict", "available", "off"}),
        ("wesher graph --format ", {"text", "dot"}),
    ],
)
def test_the_words_that_can_follow_are_offered(line: str, expected: set[str]) -> None:
    """All of them begin with the text before the cursor."""
    found = complete(line)
    assert expected <= found
    assert all(word.startswith(line.rsplit(" ", maxsplit=1)[-1]) for word in found)


def test_commands_are_offered_without_loading_them_and_hidden_ones_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(main, "import_module", None)
    assert [item.value for item in main.cli.shell_complete(click.Context(main.cli), "s")] == ["set", "status"]


def test_hidden_options_are_not_offered() -> None:
    """--ip-as-name exists only for old command lines."""
    assert "--ip-as-name" not in complete("wesher --")


HOSTILE_NAMES = (
    "$(reboot)",
    "`reboot`",
    "a b",
    "*",
    "~",
    "-rf",
    "a;b",
    "a\nplain,b",
    "a\x1b[2J",
    "",
    "\udc80",
    "é",
    "a,b",
)


def test_forget_offers_the_members_that_are_missing(tmp_path: Path) -> None:
    """bash puts the words into the command line without quotes. So a name that bash would interpret is not offered."""
    peers = [status_answers.peer(name=name, state="failed") for name in ("db1", "db-2.example", "web1", *HOSTILE_NAMES)]
    peers += [status_answers.peer(name="db3", state="left"), status_answers.peer(name="db4")]
    with serving(tmp_path, {"/status": status_answers.status(*peers)}):
        assert complete("wesher forget ", tmp_path) == {"db1", "db-2.example", "web1", "db3"}
        assert complete("wesher forget db", tmp_path) == {"db1", "db-2.example", "db3"}
        context = click.Context(click.Command("why"))
        context.params = {"runtime_dir": str(tmp_path), "interface": "wgoverlay"}
        assert complete_member(context, click.Argument(["node"]), "db") == ["db-2.example", "db1", "db3", "db4"]


def test_without_a_usable_answer_nothing_is_offered(tmp_path: Path) -> None:
    """An error message would appear in the middle of the command line. `complete` checks that there is none."""
    assert complete("wesher forget ") == set()
    for peers in (7, [{"name": 7, "state": "failed"}]):
        with serving(tmp_path, {"/status": {"peers": peers}}):
            assert complete("wesher forget ", tmp_path) <= {"7"}


def test_the_guests_are_offered_if_this_user_may_read_their_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "guests.conf"
    monkeypatch.setattr("wesher.admin.guests.listing.GUESTS_FILE", str(file))
    context, argument = click.Context(click.Command("remove")), click.Argument(["name"])
    assert complete_guest(context, argument, "") == []
    names = ("phone", "tablet", "ph;reboot")
    file.write_text("".join(f"[Peer]\n# Name = {name}\nPublicKey = a\nAllowedIPs = 172.31.87.2\n" for name in names))
    assert complete_guest(context, argument, "ph") == ["phone"]
