"""The commands that the documents print."""

from __future__ import annotations

import re
from textwrap import dedent

from tests.deploy.machine import CHECKOUT


def find_commands(page: str, start: str) -> str:
    """Return the first code block on a page that starts with `start`, or else the first such inline code."""
    text = (CHECKOUT / page).read_text()
    blocks = [dedent(block) for _, block in re.findall(r"^( *)```\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL)]
    for commands in (*blocks, *re.findall(r"`([^`\n]+)`", text)):
        if commands.startswith(start):
            return commands
    raise LookupError(f"{page} has no commands that start with {start!r}")
