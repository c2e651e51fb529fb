"""The reference pages agree with the program."""

from __future__ import annotations

import re

import pytest

from dist.dev.reference import DIRECTORY, make_pages
from tests.golden.interfaces import list_commands, list_json_fields

PAGES = make_pages()


@pytest.mark.parametrize("name", PAGES)
def test_a_generated_page_is_up_to_date(name: str) -> None:
    assert PAGES[name] == (DIRECTORY / name).read_text(), "regenerate the pages: python -m dist.dev.reference"


def test_the_json_page_names_every_field_and_value_under_its_command() -> None:
    sections = re.findall(r"^## (.*)\n((?s:.*?))(?=^## |\Z)", (DIRECTORY / "json.md").read_text(), re.MULTILINE)
    missing = set()
    for line in list_json_fields():
        command, _, field = line.removeprefix("wesher ").partition(" --json ")
        text = "".join(body for heading, body in sections if command in heading.split(", "))
        documented = re.findall(r"\w+", " ".join(re.findall(r"`([^`\n]+)`", text)))
        words = re.findall(r'(?<=[."])\w+', field)
        if command == "status" and words[0] == "guests":
            words = words[:1]  # its fields are those of `guest list`
        missing |= {(command, word) for word in words if word not in documented}
    assert not missing


def test_the_commands_page_has_exactly_the_commands_that_help_lists() -> None:
    visible = {line.split()[1] for line in list_commands() if re.fullmatch(r"wesher( \w[\w-]*)+", line)}
    assert visible - {"agent"} == set(re.findall(r"^## wesher (\S+)", PAGES["commands.md"], re.MULTILINE))
