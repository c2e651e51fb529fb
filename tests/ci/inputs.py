"""The files that a part of CI uses, and a fingerprint of them.

A part counts as using every file of the checkout, with two exceptions: the test files that it neither runs nor imports,
and the pages that none of its modules names. The modules are only read as text, since CI starts without the project's
environment. If that takes a comment for a use, a part merely runs once too often.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

_PAGE_TABLE: Final = "tests/lab/pages.py"
_PAGE_SUFFIXES: Final = (".md", ".svg", ".png")


def hash_inputs(checkout: Path, modules: Collection[Path] | None) -> str:
    """Return 16 digits that change with any file that these test modules use, whether or not it is committed. With
    None, that is every file that git doesn't ignore. Raises CalledProcessError outside a git work tree."""
    command = "git", "-c", f"safe.directory={checkout}", "ls-files", "-z", "--cached", "--others", "--exclude-standard"
    names = os.fsdecode(subprocess.check_output(command, cwd=checkout)).split("\0")
    files = {checkout / name for name in names if (checkout / name).is_file()}

    unread_pages: set[Path] = set()
    if modules is not None:
        imported = follow_imports(checkout, modules)
        files -= {file for file in files - imported if file.match("test_*.py")}
        pages = {file for file in files if file.suffix in _PAGE_SUFFIXES}
        unread_pages = pages - select_named_pages(checkout, imported, pages)

    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(os.fsencode(file.relative_to(checkout)) + bytes([0, os.access(file, os.X_OK)]))
        if file not in unread_pages:  # whose names still count, because a release installs them
            digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()[:16]


def follow_imports(checkout: Path, modules: Iterable[Path]) -> set[Path]:
    """Return these files, and those in tests/ that they import, directly or not."""
    found: set[Path] = set()
    pending = list(modules)
    while pending:
        file = pending.pop()
        if file in found or not file.is_file():
            continue
        found.add(file)
        pending += [file.with_name("conftest.py"), file.with_name("__init__.py")]

        text = file.read_text()
        dotted_names = re.findall(r"\btests(?:\.\w+)+", text)
        for package, members in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", text):
            dotted_names += [f"{package}.{member}" for member in re.findall(r"\w+", members)]
        for name in dotted_names:
            path = checkout.joinpath(*name.split("."))
            pending += [path.with_suffix(".py"), path / "__init__.py"]
    return found


def select_named_pages(checkout: Path, modules: Collection[Path], pages: Collection[Path]) -> set[Path]:
    """Return those of the `pages` that the modules name: by file name, by a wildcard, or as `pages.NAME`."""
    table = checkout / _PAGE_TABLE
    text = "".join(file.read_text() for file in modules if file != table)
    if re.search(r'\*\.md"', text):
        return set(pages)

    named = {page for page in pages if f'{page.name}"' in text}
    for constant, path in re.findall(r'(\w+): Final = Page\("(.*)"\)', table.read_text()):
        if re.search(rf"\bpages\.{constant}\b", text):
            named.add(checkout / path)
    return named
