"""The help texts of both programs: whole sentences that fit on a terminal of 80 columns."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from tests.unit.command_line import Run
from wesher.cli.main import _SECTIONS, cli
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, Option, OptionGroup
from wesher.launcher.helper.arguments import parse_arguments

OPTIONS = {option.name: option for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}


def find_commands(group: click.Group, path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield the group and each command below it, with the words that call it."""
    yield path, group
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from find_commands(command, f"{path} {name}")
        else:
            yield f"{path} {name}", command


COMMANDS = dict(find_commands(cli, "wesher"))


def format_help(path: str) -> str:
    """Return the output of `--help` on a terminal of 80 columns."""
    command = COMMANDS[path]
    return command.get_help(click.Context(command, info_name=path, terminal_width=80, **cli.context_settings))


def read_headings(text: str) -> list[str]:
    """Return the headings, which are the lines that begin at the margin and end in a colon."""
    return [line[:-1] for line in text.splitlines() if line.endswith(":") and not line.startswith(" ")]


@pytest.mark.parametrize("path", COMMANDS)
def test_no_help_is_cut_off(path: str) -> None:
    """If the first sentence of a command is too long, click shortens it in the list, and ends it with dots."""
    lines = [line.replace(",...", "") for line in format_help(path).splitlines()]
    assert [] == [line for line in lines[1:] if "..." in line or len(line) > 80]


@pytest.mark.parametrize("path", COMMANDS)
def test_texts_of_commands_and_their_options_are_sentences(path: str) -> None:
    """They begin with a capital letter, and end with a full stop."""
    options = [parameter for parameter in COMMANDS[path].params if isinstance(parameter, click.Option)]
    for text in (COMMANDS[path].help or "", *(option.help or "" for option in options)):
        assert text[:1].isupper(), text
        assert text.rstrip().endswith("."), text


@pytest.mark.parametrize("option", OPTIONS.values(), ids=OPTIONS)
def test_the_text_of_an_option_is_short(option: Option) -> None:
    """Longer explanations belong in docs/."""
    assert option.help_text[0].isupper()
    assert option.help_text.endswith(".")
    assert len(option.help_text) <= 200


def test_the_daemons_help_begins_with_the_options_for_the_first_start() -> None:
    """Only the options of every command come before them."""
    text = format_help("wesher agent")
    assert ["Options", *OptionGroup] == read_headings(text)
    first = text.partition(f"{OptionGroup.FIRST_START}:")[2].partition(f"{OptionGroup.GOSSIP}:")[0]
    assert {"--join", "--cluster-key-file", "--overlay-net"} <= set(first.split())
    assert "--mtu" not in first


def test_the_helpers_help_has_the_same_groups(capsys: pytest.CaptureFixture[str]) -> None:
    """Without those in which the helper has no option. It also shows the defaults."""
    with pytest.raises(SystemExit, match="0"):
        parse_arguments(["--help"], {})
    text = capsys.readouterr().out
    assert [group for group in OptionGroup if group is not OptionGroup.GOSSIP] == read_headings(text)[1:]
    assert "[default: 51820]" in " ".join(text.split())


def test_the_commands_under_one_heading_are_in_one_package() -> None:
    packages = [{entry.module.partition(".")[0] for entry in section.values()} for section in _SECTIONS.values()]
    assert sum(map(len, packages)) == len(set().union(*packages)) == len(_SECTIONS)


def test_the_list_of_commands_imports_none_of_them() -> None:
    """Otherwise `wesher --help` would take several times as long as `wesher --version`."""
    script = (
        "import sys; from wesher.cli.main import _SECTIONS, cli; cli.main(sys.argv[1:], standalone_mode=False); "
        "print(*sorted(name for name in sys.modules if name.startswith(('wesher', 'privhelper'))))"
    )
    version, listing = (
        subprocess.check_output([sys.executable, "-c", script, option], text=True, cwd=Path(__file__).parents[3])
        for option in ("--version", "--help")
    )
    assert "  status  " in listing
    assert "  service  " not in listing
    assert version.splitlines()[-1] == listing.splitlines()[-1]


def test_the_help_of_a_command_begins_with_its_line_in_the_list() -> None:
    summary = format_help("wesher leave").splitlines()[2].strip()
    assert ["leave", *summary.split()] in map(str.split, format_help("wesher").splitlines())


@pytest.mark.parametrize("path", COMMANDS)
def test_the_help_command_prints_the_same_as_the_option(ask_daemon: Run, path: str) -> None:
    words = path.split()[1:]
    expected = ask_daemon(*words, "--help")
    assert expected[0] == 0
    assert ask_daemon("help", *words) == expected


def test_the_help_command_ignores_the_arguments_of_its_subject(ask_daemon: Run) -> None:
    assert ask_daemon("help", "set", "mtu") == ask_daemon("set", "--help")


@pytest.mark.parametrize("words", [["nonsense"], ["key", "nonsense"]])
def test_help_for_an_unknown_command_fails_like_that_command(ask_daemon: Run, words: list[str]) -> None:
    assert ask_daemon("help", *words) == ask_daemon(*words)


def test_the_version_command_prints_the_same_as_the_option(ask_daemon: Run) -> None:
    assert ask_daemon("version") == ask_daemon("--version")


def test_the_commands_of_the_services_are_listed_apart_from_the_everyday_ones() -> None:
    sections = [set(re.findall(r"(?m)^  ([a-z-]+)  ", text)) for text in format_help("wesher").split("\n\n")]
    assert {"agent", "gateway", "wireguard-go"} in sections
    assert {name for name, command in cli.commands.items() if not command.hidden} <= set().union(*sections)
