"""Every test has exactly one level, which says how often it runs.

    quick      dist/test.sh
    full       sudo .ci/run all, which runs `quick` too
    nightly    sudo .ci/run nightly

A test has the level of its directory, unless a marker such as `pytest.mark.full` says otherwise. Levels only matter
when you pass `--level`. Without it, pytest runs every test in the files that you name.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from pathlib import Path
from typing import Final

TESTS: Final = Path(__file__).parent

LEVELS: Final = ("quick", "full", "nightly")

DIRECTORIES: Final = {
    "kubernetes":   "nightly",
    "deploy":       "nightly",
    "vm":           "full",
    "e2e":          "full",
    "interop":      "full",
    "hostile":      "full",
    "contract":     "full",
    "sim":          "full",
    "fuzz":         "full",
    "tools":        "full",
    "unit/owner":   "full",  # most of these run whole commands against several scripted hosts
    "architecture": "quick",
    "golden":       "quick",
    "unit":         "quick",
}  # fmt: skip
"""The default level of each directory. They run in this order, slowest first, so that all workers finish together."""


@functools.cache
def get_directory(path: Path) -> str:
    """Return the directory in tests/ that holds the path, or its subdirectory if DIRECTORIES lists that."""
    parts = path.relative_to(TESTS).parts
    subdirectory = "/".join(parts[:2])
    if subdirectory in DIRECTORIES:
        return subdirectory
    return parts[0]


def get_level(file: Path, markers: Collection[str]) -> str | None:
    """Return the level of a test, or None outside DIRECTORIES. Of several markers, the last one in LEVELS wins."""
    default = DIRECTORIES.get(get_directory(file))
    return default and next((level for level in reversed(LEVELS) if level in markers), default)


@functools.cache
def may_have_tests(path: Path, level: str) -> bool:
    """Judge a file or directory by its text, which is much faster than importing it. A marker that moves a test into
    `quick` or out of it therefore has to be in the test's own file."""
    default = DIRECTORIES.get(get_directory(path), level)  # in an unknown directory, a stray test must be noticed
    if default == level or "quick" not in (default, level):
        return True
    files = path.rglob("test_*.py") if path.is_dir() else [path]
    return any(f"mark.{level}" in file.read_text() for file in files)
