"""docs/troubleshooting.md quotes only messages that a program prints, and the documents have no broken links.

An operator searches the page for the beginning of a message, so only its first words are compared, with … for a value.
"""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path
from typing import Final

from wesher.faults import Fault

ROOT: Final = Path(__file__).parent.parent.parent
PAGE: Final = (ROOT / "docs" / "troubleshooting.md").read_text()

SEARCHED_WORDS: Final = 5
"""The number of words at the beginning of a line by which an operator finds it."""


class WithoutValues(ast.NodeTransformer):
    """Replaces each f-string and each fault by a plain text, with … for a value."""

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.Constant:
        parts = [part.value if isinstance(part, ast.Constant) else "…" for part in node.values]
        return ast.Constant("".join(map(str, parts)))

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        fault = Fault.__members__.get(node.attr) if ast.unparse(node.value) == "Fault" else None
        return self.generic_visit(node) if fault is None else ast.Constant(f"{fault.cause}; {fault.remedy}")


@cache
def modules() -> dict[str, ast.Module]:
    """Return the syntax tree of each module of the product, by its path."""
    paths = [path for package in ("wesher", "privhelper") for path in (ROOT / package).rglob("*.py")]
    return {str(path.relative_to(ROOT)): WithoutValues().visit(ast.parse(path.read_text())) for path in paths}


def texts(tree: ast.AST) -> set[str]:
    """Return the texts in a syntax tree that have several words, except docstrings."""
    constants = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    found = [re.sub(r"%(\.\d)?[a-z]|\{[\w.]+\}", "…", value) for value in constants if isinstance(value, str)]
    return {text for text in found if " " in text and not text.endswith(".")}


def script_lines(function: str) -> set[str]:
    """Return the lines that the scripts print with this shell function."""
    scripts = "".join(path.read_text() for path in (*ROOT.glob("dist/**/*.sh"), ROOT / "dist/wesher-owner"))
    found = re.findall(rf'\b{function} "((?:\$\([^()]*\)|[^"])+)"', scripts)
    return {
        re.sub(r"\$\([^()]*\)|\$\{[^}]*\}|\$\w+|@[A-Z]+@", "…", text)
        for text in found
        if not text.startswith("usage: ")
    }


def find_explained_lines() -> list[str]:
    """Return the lines that the page explains: the first cell of each row, as code."""
    return re.findall(r"^\| `([^`]+)` \|", PAGE, re.MULTILINE)


@cache
def get_first_words(line: str) -> list[str]:
    """Return the first words of a line. A value before them does not count."""
    return re.findall(r"…|[\w/=-]+", line.lstrip("… :"))[:SEARCHED_WORDS]


def is_beginning(quoted: str, text: str) -> bool:
    """Return whether a line of the page is found by the beginning of a text."""
    return get_first_words(text)[: len(get_first_words(quoted))] == get_first_words(quoted)


def test_the_page_quotes_only_lines_that_a_program_prints() -> None:
    """They stand in its tables, and before the colon in its lists."""
    heads = re.findall(r"^- (`.*?`): ", PAGE, re.MULTILINE)
    quoted = find_explained_lines() + [line for head in heads for line in re.findall(r"`([^`]+)`", head)]
    assert len(quoted) > len(find_explained_lines()) > 50
    printed = script_lines("say") | script_lines("fail") | set[str]().union(*map(texts, modules().values()))
    assert [line for line in quoted if not any(is_beginning(line, text) for text in printed)] == []


def test_the_target_of_each_link_in_the_documents_exists() -> None:
    """A target is a file, or a heading with the name that GitHub gives it."""
    documents = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("security/*.md")]
    links = [(path, link) for path in documents for link in re.findall(r"\]\(([^)\s]+)\)", path.read_text())]
    inside = [(path, *link.partition("#")[::2]) for path, link in links if "://" not in link]
    assert len(inside) > 10
    targets = [(path, (path.parent / file if file else path).resolve(), heading) for path, file, heading in inside]
    assert [(path.name, target.name) for path, target, _ in targets if not target.exists()] == []
    assert [
        (path.name, heading) for path, target, heading in targets if heading and heading not in headings(target)
    ] == []


def headings(path: Path) -> set[str]:
    """Return the anchors of a document's headings."""
    found = re.findall(r"^#+ (.+)$", path.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in found}
