"""Find the lines in a live peer's log that are complaints about wesher.

Every warning, error or panic of memberlist is a complaint. The exceptions are in the table, because a healthy cluster
writes them too. If a test provokes more, it has to name them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

COMPLAINT = re.compile(r"\[(WARN|ERR|ERROR)\]|^panic:|^fatal error:|DATA RACE")

HARMLESS = (
    # While a node joins, the answer may contain an old suspicion about it. It then refutes this suspicion, which has
    # its own name as the accuser.
    r"Refuting a suspect message \(from: {name}\)",
    # The node has left and stops, while another part of it still sends.
    r": use of closed network connection( from=\S+)?$",
    # wesher asks Go members for a ping into their tunnels (go_sessions.py), and most peers here have none.
    r"Failed to send indirect ping: .*:9: sendto: (network is unreachable|no route to host)",
    r"agent: Serf shutdown detected, quitting",  # serf writes this when it has left
)
"""Regular expressions. `{name}` stands for the name of the peer that writes the log."""


def complaints(log: Iterable[str], name: str, allowed: Sequence[str] = ()) -> list[str]:
    """Return the complaints in the log of `name`. Lines that match HARMLESS or `allowed` do not count."""
    patterns = [_compiled(pattern, name) for pattern in (*HARMLESS, *allowed)]
    return [line for line in log if COMPLAINT.search(line) and not any(pattern.search(line) for pattern in patterns)]


def has_written(name: str, log: Iterable[str], pattern: str) -> bool:
    """Return whether a line in the log of `name` matches the pattern."""
    return any(map(_compiled(pattern, name).search, log))


def _compiled(pattern: str, name: str) -> re.Pattern[str]:
    return re.compile(pattern.replace("{name}", re.escape(name)))
