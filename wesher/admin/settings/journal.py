"""What a service has printed while starting, for a command that tells root about it.

A compromised agent can write anything to its unit's journal, such as a command for root to paste, and no field tells
its lines from those of its launcher. So from that unit, only the messages in `_AGENT_MESSAGES` are repeated.
"""

from __future__ import annotations

import os
import re
from errno import errorcode
from typing import Final

from wesher.common.host.programs import run_program
from wesher.common.wording.text import replace_unprintable

_TRUSTED_UNIT: Final = re.compile(r"wesher-(privhelper(@.+)?|gateway)\.service")

_AGENT_MESSAGES: Final = (
    "cannot bind {address} port {port}: {error}",
    "cannot serve metrics at {address}: {error}",
    "this host doesn't have the address {address}",
    "the helper's --address cannot be used here",
)
"""How the messages begin that a wrong setting usually causes."""

_FORMS: Final = {
    "address": r"(?:overlay)?[0-9a-f.:[\]]{2,50}",
    "port": r"[0-9]{1,5}",
    "error": "|".join(re.escape(text) for text in sorted(map(os.strerror, errorcode), key=len, reverse=True)),
}


def read_messages(unit: str, kind: str, since: float) -> list[str]:
    """Return the errors or warnings that `unit` has printed since a Unix time, as `select_messages` does."""
    run_program("journalctl", "--sync")
    log = run_program("journalctl", "--quiet", "--output=cat", f"--since=@{since:.6f}", f"--unit={unit}").stdout
    return select_messages(log, unit, kind)


def select_messages(log: str, unit: str, kind: str) -> list[str]:
    """Return the errors or warnings in the `log` of `unit`, each only once. Their fixes are dropped, because they are
    worded for a start by hand. A message that can't be repeated is replaced with advice to see the journal."""
    messages = re.findall(rf"^wesher: {kind}: (.*?)(?:; |$)", log, re.MULTILINE)
    if _TRUSTED_UNIT.fullmatch(unit):
        return [*dict.fromkeys(map(replace_unprintable, messages))]
    known = re.compile("|".join(map(_make_pattern, _AGENT_MESSAGES)))
    return [*dict.fromkeys(found[0] if (found := known.match(text)) else refer_to_journal(unit) for text in messages)]


def refer_to_journal(unit: str) -> str:
    return f"see `sudo journalctl -u {unit}`"


def _make_pattern(message: str) -> str:
    return re.sub(r"\\\{(\w+)\\\}", lambda field: f"(?:{_FORMS[field[1]]})", re.escape(message))
