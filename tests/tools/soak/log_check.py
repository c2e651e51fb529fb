"""Check the logs of daemons during the events. Each line of the level error must be in the list of this file.

Complaints are also: a violation in any line, and each line that does not have the format of wesher's log. So
tracebacks, messages of libraries and errors on the command line are complaints. The lines of wireguard-go are ignored.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

ALWAYS: Final = ("stopped", "killed", "lives")

ERRORS: Final = (
    ("could not join cluster, retrying in ", ALWAYS),  # the node started while it, or all others, were cut off
    ("stopping: ", ("killed",)),  # the helper of this agent was killed
    ("stopping, because the privileged process was killed by signal 9", ("killed",)),
    ("wireguard-go has exited", ("killed",)),  # nothing is left that the helper could remove
    ("cannot remove everything: wireguard-go does not answer", ("killed",)),
    ("cannot remove everything: No such device", ("killed",)),
    ("cannot repair the network settings: wireguard-go does not answer", ("killed",)),
)
"""The beginnings of errors that are allowed, and how the process must have ended."""

NAME_TAKEN: Final = "not joined: the node at "
"""A crashed node that returns at another address may also log this, because the others still know its old address. At
the end, its status must show that this problem has gone."""

NEW_KEY: Final = "wesher: warning: created the node key "
"""The launcher prints this as plain text, whatever the log format."""

WIREGUARD: Final = re.compile(r"(DEBUG|INFO|ERROR): \(\w+\) ")


def complaints(text: str, ending: str, *, has_moved: bool) -> Iterator[str]:
    """Yield the unexpected lines in the output of one process. `ending` is the way in which it ended."""
    allowed = (*ERRORS, (NAME_TAKEN, ALWAYS)) if has_moved else ERRORS
    for line in filter(
        None, text.splitlines()
    ):  # the helper puts a line break before each error (wesher/warden/log.py)
        if not WIREGUARD.match(line) and not line.startswith(NEW_KEY) and not _is_allowed(line, ending, allowed):
            yield line


def _is_allowed(line: str, ending: str, allowed: Iterable[tuple[str, tuple[str, ...]]]) -> bool:
    try:
        entry = json.loads(line)
        level = entry["level"]
        message = entry["message"]
    except (ValueError, KeyError, TypeError):
        return False
    if "violation" in message or "exception" in entry:
        return False
    return level != "error" or any(message.startswith(begin) and ending in endings for begin, endings in allowed)


def warnings(text: str) -> Iterator[str]:
    """Yield the warnings without numbers, addresses and quoted names, so that equal warnings can be counted."""
    for line in text.splitlines():
        try:
            entry = json.loads(line)
        except ValueError:
            continue
        if isinstance(entry, dict) and entry.get("level") in ("warn", "error"):
            yield re.sub(r"'[^']*'|\b(node\d+|like\d+)\b|[\d.]+(:\d+)?", "…", str(entry.get("message")))
