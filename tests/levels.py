"""Every test belongs to exactly one level, and each command runs certain levels.

    quick      pytest, or dist/test.sh --unprivileged
    smoke      dist/test.sh, which runs `quick` too
    full       .ci/run, after dist/test.sh
    nightly    sudo dist/test-nightly.sh
    deploy     sudo dist/test-deploy.sh
    kubernetes sudo dist/test-kubernetes.sh

A test has the level of its directory, unless a marker such as `pytest.mark.smoke` says otherwise. Levels only matter
when you pass `--level`. Without it, pytest runs every test in the files that you name.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

LEVELS: Final = ("quick", "smoke", "full", "nightly", "deploy", "kubernetes")

DIRECTORIES: Final = {
    "vm":           "full",
    "e2e":          "full",
    "interop":      "full",
    "hostile":      "full",
    "contract":     "full",
    "sim":          "full",
    "fuzz":         "full",
    "tools":        "full",
    "architecture": "quick",
    "golden":       "quick",
    "unit":         "quick",
    "deploy":       "deploy",
    "kubernetes":   "kubernetes",
}  # fmt: skip
"""The default level of each directory. They run in this order, slowest first, so that all workers finish together."""


def get_directory(item: pytest.Item) -> str:
    return item.path.relative_to(Path(__file__).parent).parts[0]


def get_level(item: pytest.Item) -> str:
    """Return the level of a test. If it is marked with several, the last one in LEVELS wins."""
    marked = [level for level in LEVELS if item.get_closest_marker(level)]
    return marked[-1] if marked else DIRECTORIES[get_directory(item)]


def select(items: list[pytest.Item], levels: list[str]) -> list[pytest.Item]:
    """Return the tests of these levels, in the order of DIRECTORIES."""
    chosen = [item for item in items if get_level(item) in levels]
    return sorted(chosen, key=lambda item: list(DIRECTORIES).index(get_directory(item)))
