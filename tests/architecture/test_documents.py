"""The documents' links lead somewhere, their commands exist, and those of the guides are run by a test."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final

import click

from tests.lab import pages
from tests.lab.pages import ROOT
from wesher.cli.main import cli
from wesher.common.config.options import DAEMON_OPTIONS

_PATTERNS: Final = ("*.md", "docs/**/*.md", "security/*.md", "dist/*.md", "tests/*.md")
DOCUMENTS: Final = tuple(path for pattern in _PATTERNS for path in ROOT.glob(pattern))


def list_anchors(path: Path) -> set[str]:
    """Return the names that GitHub gives a document's headings."""
    found = re.findall(r"^#+ (.+)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in found}


def is_broken(source: Path, link: str) -> bool:
    file, _, anchor = link.partition("#")
    target = source.parent / file if file else source
    return not target.exists() or (anchor != "" and anchor not in list_anchors(target))


def test_the_target_of_each_link_exists() -> None:
    links = [(path, link) for path in DOCUMENTS for link in re.findall(r"\]\(([^):\s]+)\)", path.read_text())]
    assert len(links) > 100
    assert [(path.name, link) for path, link in links if is_broken(path, link)] == []


def test_each_page_that_the_code_or_a_message_names_exists() -> None:
    search = ["grep", "-rhoIE", "--exclude-dir=out", r"\bdocs/[a-z/-]+\.md(#[a-z-]+)?"]
    named = subprocess.check_output([*search, "wesher", "privhelper", "dist", "tests"], cwd=ROOT, text=True).split()
    assert len(named) > 20
    assert {link for link in named if is_broken(ROOT / "README.md", link)} == set()


def has_unknown_word(words: list[str]) -> bool:
    """Return whether the words after `wesher` have a command or a long option that it doesn't know."""
    command: click.Command = cli
    context = click.Context(cli, **cli.context_settings)  # a command keeps the help option of its first context
    while isinstance(command, click.Group) and words and re.fullmatch("[a-z][a-z-]*", words[0]):
        if (found := command.get_command(context, words[0])) is None:
            return True
        command, words = found, words[1:]
    known = {name for parameter in command.get_params(context) for name in parameter.opts}
    if command is cli:
        known |= {f"--{option.name}" for option in DAEMON_OPTIONS}
    return any(word.partition("=")[0] not in known for word in words if word.startswith("--"))


def test_the_program_has_each_command_and_option_that_the_documents_use() -> None:
    assert [has_unknown_word(["guest", word, "--exit"]) for word in ("add", "list", "invent")] == [False, True, True]
    lines = [line for path in DOCUMENTS for line in re.findall(r"sudo wesher ([^`|;&\n]+)", path.read_text())]
    assert len(lines) > 50
    assert [line for line in lines if has_unknown_word(line.split())] == []


def find_picked_blocks() -> set[tuple[str, str]]:
    """Return the blocks of commands that the tests take from the documents, each with the path of its page."""
    tests = "\n".join(path.read_text() for path in ROOT.glob("tests/**/*.py") if path.name != "pages.py")
    picked = set()
    for name, start in re.findall(r'pages\.([A-Z_]+)\.find\("(.+?)"\)', tests):
        page = getattr(pages, name)
        picked.add((page.path, page.find(start.replace("\\n", "\n"))))
    return picked


def test_each_block_of_commands_in_the_readme_and_the_guides_is_run_by_a_test() -> None:
    """The exceptions are the test commands themselves."""
    picked = find_picked_blocks()
    guides = [pages.README, *(pages.Page(str(path.relative_to(ROOT))) for path in ROOT.glob("docs/guides/*.md"))]
    blocks = {(page.path, block) for page in guides for block in page.list_blocks()}
    assert len(blocks) > 40
    assert {(path, block) for path, block in blocks - picked if not block.startswith("dist/")} == set()
