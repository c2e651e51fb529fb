"""`wesher check`: would the daemon start here with these options?"""

from __future__ import annotations

import json
import sys
from typing import Any

import click

from wesher.admin.readiness.checks import run_checks
from wesher.admin.readiness.start import format_findings
from wesher.admin.readiness.unit import BadSettings, UnknownUnit, choose_subject
from wesher.cli.options import HELP_SETTINGS, GroupedCommand, complete_service, make_click_option
from wesher.cli.start_options import collect_options
from wesher.cli.terminal import render, show_text
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS
from wesher.common.config.start_options import OptionConflict
from wesher.common.findings import CHECK_LEVELS, Finding, Severity
from wesher.common.output.messages import ProblemFound
from wesher.common.output.screen import progress


class CheckCommand(GroupedCommand):
    """With --unit, an installed service's options are parsed first, followed by those on the command line."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Add the options of the service that is to be checked, if any. Raises UsageError if --unit names none."""
        if ctx.resilient_parsing:  # shell completion doesn't need the service's options
            return super().parse_args(ctx, args)
        try:
            words, ctx.obj = choose_subject(args)
        except BadSettings as error:
            _report([Finding(Severity.PROBLEM, str(error), check="settings")], as_json="--json" in args)
        except UnknownUnit as error:
            raise click.UsageError(str(error), ctx) from None
        return super().parse_args(ctx, words)


def _run_check(*, as_json: bool, **values: Any) -> None:
    """Without options or WESHER_ variables, it checks the installed service, if there is one. Otherwise, pass the
    options you would start the daemon with, or --unit. With --listen, it checks wesher-privhelper instead. Nothing is
    changed, and each warning or error comes with a fix.

    Exits with status 4 if the daemon would fail to start, or would refuse its settings file.
    """
    options = collect_options(values)
    service = click.get_current_context().obj  # set by --unit
    try:
        with progress("checking this host"):
            findings = run_checks(options, service)
    except OptionConflict as error:
        raise click.UsageError(str(error)) from None
    _report(findings, as_json=as_json)


def _report(findings: list[Finding], *, as_json: bool) -> None:
    """Print the findings, and exit with status 4 if one is an error."""
    if as_json:
        rows = [
            {"level": CHECK_LEVELS[finding.severity], "what": finding.check, "text": finding.text}
            for finding in findings
        ]
        click.echo(json.dumps({"findings": rows}, indent=2))
    else:
        show_text(render(findings, format_findings))
    if any(finding.severity is Severity.PROBLEM for finding in findings):
        sys.exit(ProblemFound.exit_status)


check = CheckCommand(
    "check",
    callback=_run_check,
    params=[
        click.Option(["--json", "as_json"], is_flag=True, help="Print the result as JSON."),
        click.Option(
            ["--unit"],
            metavar="NAME",
            expose_value=False,
            help="Check an installed systemd service, such as wesher, and its helper.",
            shell_complete=complete_service,
        ),
        # With --listen, the command checks the start of a helper with its own service.
        *map(make_click_option, dict.fromkeys((*DAEMON_OPTIONS, *HELPER_OPTIONS))),
    ],
    help=_run_check.__doc__,
    context_settings=HELP_SETTINGS,
)
