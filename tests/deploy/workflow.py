"""The GitHub workflow in the guide to running the mesh from git."""

from __future__ import annotations

import re
import textwrap

from tests.lab import pages


def read_workflow() -> str:
    (workflow,) = pages.MANAGE.list_blocks("yaml")
    return workflow


def list_commands(job: str) -> list[str]:
    """Return the script of each of the job's `run` steps."""
    (steps,) = re.findall(rf"(?m)^  {job}:\n((?:    .*\n)+)", read_workflow())
    return [line or textwrap.dedent(block) for block, line in re.findall(r" run: (?:\|\n((?: {10}.*\n)+)|(.*))", steps)]
