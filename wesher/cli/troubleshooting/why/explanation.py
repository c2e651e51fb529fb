"""The output of `wesher why`."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping

import click

from wesher.admin.connections.search import describe_recent_refusal
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.question import Examination, examine_path
from wesher.admin.diagnosis.steps import find_cause, format_steps
from wesher.cli.terminal import render, show, show_text
from wesher.common.findings import STEP_STATES, Finding, Severity
from wesher.common.output.messages import ProblemFound
from wesher.common.wording.faults import Diagnosis


def show_why(daemon: Daemon, node: str, other: str | None, *, as_json: bool) -> None:
    """Examine the path to `node`, and print its steps. Exits with status 4 if one is broken."""
    refusals = describe_recent_refusal(daemon.interface, node.partition(":")[0])  # before root is dropped
    examination = examine_path(daemon, node, other)
    cause = find_cause(examination.steps)

    if as_json:
        _print_as_json(examination.steps, cause)
    else:
        show_text(render(examination.steps, format_steps))
        show("\n".join(["", _conclude(examination, cause), *examination.notes, *refusals]))

    if cause is not None:
        sys.exit(ProblemFound.exit_status)


def _print_as_json(steps: Mapping[str, Finding], cause: Diagnosis | None) -> None:
    remedy = None if cause is None else cause.remedy
    rows = [{"step": name, "state": STEP_STATES[step.severity], "text": step.text} for name, step in steps.items()]
    click.echo(json.dumps({"steps": rows, "fix": remedy}, indent=2))


def _conclude(examination: Examination, cause: Diagnosis | None) -> str:
    """Return the line that follows the steps: the fix for `cause`, or that nothing is broken."""
    if cause is not None:
        return f"What to do: {cause.remedy}"
    if any(step.severity is Severity.UNKNOWN for step in examination.steps.values()):
        return "No broken step was found, but those marked ? could not be tested."
    return f"No step is broken between {examination.near} and {examination.far}."
