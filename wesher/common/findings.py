"""What a check has found. `wesher check`, `status --check`, `why` and wesher-owner all report in these terms.

The commands spell the severities differently, and their JSON must stay as it is, so each output has a table here.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from enum import IntEnum, auto
from typing import Final, Literal

from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Colour, Name


class Severity(IntEnum):
    """How much a finding matters. The worst comes last."""

    OK = auto()
    UNKNOWN = auto()  # it could not be tested
    NOTE = auto()
    WARNING = auto()
    PROBLEM = auto()


@dataclass(frozen=True, slots=True)
class Finding:
    """One result of a check.

    check        the name of the check or the step, where the output shows one
    subjects     the nodes that it is about
    fix          what to do, unless the `text` already says so
    fault        the entry in the table of faults from which `text` and `fix` come, if any
    cause        the fault behind that one, if a closer look has found it. The `text` then gives both
    is_quoted    whether a node has chosen `text` and `fix`, so that they must be shown as that node's words
    """

    severity: Severity
    text: str
    _: KW_ONLY
    check: str = ""
    subjects: tuple[Name, ...] = ()
    fix: str = ""
    fault: Diagnosis | None = None
    cause: Diagnosis | None = None
    is_quoted: bool = False

    def is_of(self, *faults: Fault) -> bool:
        return self.fault is not None and self.fault.fault in faults

    def is_caused_by(self, *faults: Fault) -> bool:
        return self.cause is not None and self.cause.fault in faults


def ok(text: str) -> Finding:
    return Finding(Severity.OK, text)


def unknown(text: str) -> Finding:
    """Return a finding about something that could not be tested."""
    return Finding(Severity.UNKNOWN, adapt_commands(text))


def warning(text: str) -> Finding:
    return Finding(Severity.WARNING, text)


def problem(text: str) -> Finding:
    return Finding(Severity.PROBLEM, text)


def warning_from(fault: Diagnosis) -> Finding:
    """Return a warning whose text includes the fault's fix."""
    return Finding(Severity.WARNING, str(fault), fault=fault)


def problem_from(fault: Diagnosis) -> Finding:
    """Return a problem whose text includes the fault's fix."""
    return Finding(Severity.PROBLEM, str(fault), fault=fault)


def broken(fault: Diagnosis, prefix: str = "") -> Finding:
    """Return a problem whose text is only the fault's cause, for an output that shows one fix for several findings."""
    return Finding(Severity.PROBLEM, f"{prefix}{fault.cause}", fix=fault.remedy, fault=fault)


COLOURS: Final = {Severity.UNKNOWN: Colour.DOUBTFUL, Severity.WARNING: Colour.DOUBTFUL, Severity.PROBLEM: Colour.WRONG}

CHECK_LEVELS: Final = {Severity.OK: "ok", Severity.WARNING: "warning", Severity.PROBLEM: "error"}
"""The spellings of `wesher check`, in its table and its JSON. There, a problem is what would stop the start."""

StepState = Literal["ok", "broken", "unknown"]

STEP_STATES: Final[dict[Severity, StepState]] = {
    Severity.OK: "ok",
    Severity.UNKNOWN: "unknown",
    Severity.PROBLEM: "broken",
}
"""The spellings of `why --json`, and of the steps that a node sends to wesher-owner."""

STEP_LABELS: Final = {Severity.OK: "ok", Severity.UNKNOWN: "?", Severity.PROBLEM: "BROKEN"}
"""The spellings in the table of `why`."""
