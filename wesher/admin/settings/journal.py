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

_ERRNO_TEXTS: Final = sorted(map(os.strerror, errorcode), key=len, reverse=True)
"""The longest come first, so that a pattern doesn't stop at a shorter text that begins alike."""

_FORMS: Final = {
    "address": r"(?:overlay)?[0-9a-f.:[\]]{2,50}",
    "port": r"[0-9]{1,5}",
    "error": "|".join(re.escape(text) for text in _ERRNO_TEXTS),
}
"""A regular expression for each placeholder in `_AGENT_MESSAGES`."""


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
        safe_messages = [replace_unprintable(message) for message in messages]
    else:
        safe_messages = _censor_agent_messages(messages, unit)
    return list(dict.fromkeys(safe_messages))


def _censor_agent_messages(messages: list[str], unit: str) -> list[str]:
    """Cut each message down to what matches one of `_AGENT_MESSAGES`, or replace it with advice to see the journal."""
    known = re.compile("|".join(map(_make_pattern, _AGENT_MESSAGES)))
    censored = []
    for message in messages:
        match = known.match(message)
        censored.append(match[0] if match else refer_to_journal(unit))
    return censored


def refer_to_journal(unit: str) -> str:
    return f"see `sudo journalctl -u {unit}`"


def _make_pattern(template: str) -> str:
    """Turn one of `_AGENT_MESSAGES` into a regular expression, with `_FORMS` in place of its placeholders."""
    return re.sub(r"\\\{(\w+)\\\}", lambda field: f"(?:{_FORMS[field[1]]})", re.escape(template))
