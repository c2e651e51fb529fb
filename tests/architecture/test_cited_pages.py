"""A message only cites a page that its reader can open."""

from __future__ import annotations

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]

INSTALLED = re.compile(r"/usr/share/doc/wesher/docs/(?:guides/|reference/)?[a-z-]+\.md")
"""dist/build.sh puts these pages into a release."""

IN_SOURCE = re.compile(r"docs/\S+ in wesher's source")
"""For those who have built containers from a checkout, or installed only the wheel of wesher-owner."""


def list_strings(path: Path) -> list[str]:
    """Return the module's string literals, other than docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return [value for value in constants if isinstance(value, str)]


def test_each_page_in_a_message_is_installed_or_said_to_be_in_the_source() -> None:
    citing = [text for path in ROOT.glob("wesher/**/*.py") for text in list_strings(path) if ".md" in text]
    assert len(citing) > 10
    assert [text for text in citing if ".md" in IN_SOURCE.sub("", INSTALLED.sub("", text))] == []
