"""A step of `wesher why` or `wesher-owner why`: one of the things that a connection depends on, with its verdict."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.faults import Diagnosis
from wesher.common.wording.text import Colour


class StepState(StrEnum):
    """The values are those of `wesher why --json`."""

    GOOD = "ok"
    BROKEN = "broken"
    UNKNOWN = "unknown"


STEP_LABELS: Final = {StepState.GOOD: "ok", StepState.BROKEN: "BROKEN", StepState.UNKNOWN: "?"}
STEP_COLOURS: Final = {StepState.BROKEN: Colour.WRONG, StepState.UNKNOWN: Colour.DOUBTFUL}


class Step(NamedTuple):
    """One step of the chain. Only a broken one has a fault."""

    state: StepState
    text: str
    fault: Diagnosis | None = None


def good(text: str) -> Step:
    return Step(StepState.GOOD, text)


def broken(fault: Diagnosis, prefix: str = "") -> Step:
    return Step(StepState.BROKEN, f"{prefix}{fault.cause}", fault)


def unknown(text: str) -> Step:
    """Return a step that could not be tested."""
    return Step(StepState.UNKNOWN, adapt_commands(text))
