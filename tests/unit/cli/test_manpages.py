"""The manual pages. They are made from the tables of options and commands, so they always have all of them."""

from __future__ import annotations

import os
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, LOG_OPTIONS, Option
from wesher.owner.main import cli as owner_cli

CHECKOUT = Path(__file__).parents[3]


def make_pages(directory: Path, epoch: int = 86400) -> dict[str, str]:
    """Return the text of each page by its name, made as an installer does it."""
    subprocess.run(
        [sys.executable, CHECKOUT / "dist/dev/manpages.py", directory],
        env=os.environ | {"SOURCE_DATE_EPOCH": str(epoch), "PYTHONPATH": str(CHECKOUT)},
        check=True,
        timeout=60,
    )
    return {path.name: path.read_text("ascii") for path in directory.iterdir()}


@pytest.mark.full
@pytest.mark.parametrize(
    ("page", "options"), [("wesher.1", DAEMON_OPTIONS), ("wesher-privhelper.1", (*HELPER_OPTIONS, *LOG_OPTIONS))]
)
def test_each_option_and_its_variable_are_on_the_page(page: str, options: tuple[Option, ...], tmp_path: Path) -> None:
    """Hidden options are left out."""
    lines = make_pages(tmp_path)[page].replace("\\-", "-").partition("\n.SH OPTIONS\n")[2].splitlines()
    for option in options:
        first_lines = [line for line in lines if line.split("\\fR")[0] == f"\\fB--{option.name}"]
        assert len(first_lines) == (not option.hidden)
        assert any(line.endswith(f" Variable: {option.env_var}.") for line in lines) is not option.hidden


def test_wesher_owner_has_a_page_with_each_command_and_its_options(tmp_path: Path) -> None:
    text = make_pages(tmp_path)["wesher-owner.1"].replace("\\-", "-")
    for name in (*owner_cli.commands, "guest add", "--file", "--yes"):
        assert f"\n\\fB{name}" in text


def test_no_group_of_options_is_empty(tmp_path: Path) -> None:
    """The helper has no option in some groups, and these are left out."""
    for text in make_pages(tmp_path).values():
        lines = text.splitlines()
        assert {after for line, after in pairwise(lines) if line.startswith(".SS ")} <= {".TP"}


def test_no_text_is_read_as_a_command_of_roff(tmp_path: Path) -> None:
    """roff and its macros take each line that begins with a dot for a command."""
    known = set(".TH .SH .SS .TP .IP .PP .B .I .BR .RB .RI .IR .RS .RE .nf .fi .br".split())
    for text in make_pages(tmp_path).values():
        for line in text.splitlines():
            assert not line.startswith("'")
            assert not line.startswith(".") or line.split()[0] in known


def test_pages_that_are_made_on_the_same_day_are_identical(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    assert make_pages(tmp_path / "a", 86400) == make_pages(tmp_path / "b", 86401)
