"""`wesher check`: would the daemon start here with these options?"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from wesher.admin.readiness.checks import run_checks
from wesher.admin.readiness.machine import check_service
from wesher.admin.readiness.start import format_findings
from wesher.admin.settings.new_mesh import choose_new_net, is_founding
from wesher.cli.daemon.run import collect_options
from wesher.cli.options import HELP_SETTINGS, GroupedCommand, complete_service, make_click_option
from wesher.cli.terminal import render, show_text
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS, OPTIONS_BY_NAME
from wesher.common.config.start_options import OptionConflict
from wesher.common.findings import CHECK_LEVELS, Finding, Severity
from wesher.common.output.messages import CommandError, ProblemFound, UserError
from wesher.common.output.screen import progress
from wesher.common.service.instance import BadSettingsFile, Instance, read_env_file
from wesher.common.service.running_helper import find_helper
from wesher.common.service.systemd import (
    BadEnvironmentFile,
    NoUnit,
    Service,
    can_run_services,
    extract_option,
    is_installed,
    read_service,
)
from wesher.common.wording.advice import update_setup


class CheckCommand(GroupedCommand):
    """With --unit, an installed service's options are parsed first, followed by those on the command line."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. If a service is to be checked, use its options and environment.

        The unit's options take the place of --unit. The unit's WESHER_ variables replace this shell's, which a service
        never sees. Raises UsageError if the unit can't be read."""
        if ctx.resilient_parsing:  # shell completion doesn't need the service's options
            return super().parse_args(ctx, args)

        unit, other_args = extract_option("--unit", args)
        has_options = any(argument != "--json" for argument in args)
        if not has_options and _is_service_meant():
            unit = "wesher"
        if unit is None:
            if not has_options and not can_run_services():
                _check_file_for_manual_start(as_json="--json" in args)
            return super().parse_args(ctx, args)

        try:
            with suppress(CommandError):  # the administrator's own unit has no settings file of ours
                read_env_file(Instance.of_unit(unit).settings_file)
            service = read_service(unit)
        except (BadSettingsFile, BadEnvironmentFile) as error:
            _report([Finding(Severity.PROBLEM, str(error), check="settings")], as_json="--json" in args)
        except NoUnit as error:
            raise click.UsageError(str(error), ctx) from None

        _replace_wesher_variables(service.variables)
        if is_founding(service) and set(other_args) <= {
            "--json"
        }:  # check a net like the one that it is going to choose
            os.environ["WESHER_OVERLAY_NET"] = str(choose_new_net(service.options))
        ctx.obj = service  # for `_run_check`
        update_setup(service=_get_helper_unit_name(service))  # so that suggested commands name this unit
        return super().parse_args(ctx, [*service.words, *other_args])


def _check_file_for_manual_start(*, as_json: bool) -> None:
    """Report a mistake in the settings file that `wesher service run` would refuse, and then exit."""
    try:
        read_env_file(Instance().settings_file)
    except BadSettingsFile as error:
        _report([Finding(Severity.PROBLEM, str(error), check="settings")], as_json=as_json)
    except UserError:  # the settings are private
        return


def _get_helper_unit_name(service: Service) -> str:
    """Return the name of the unit that runs the helper. That is the `service` itself, unless the helper has its own."""
    systemd_properties = service.helper or service.settings
    unit: str = systemd_properties["Id"]
    return unit.removesuffix(".service")


def _replace_wesher_variables(variables: Mapping[str, str]) -> None:
    """Remove all WESHER_ variables from this process's environment, and set `variables` instead."""
    for variable in list(os.environ):
        if variable.startswith("WESHER_"):
            del os.environ[variable]
    os.environ.update(variables)


def _is_service_meant() -> bool:
    """Return whether the service is installed, and nothing shows that this user starts wesher by hand instead."""
    helper = find_helper(OPTIONS_BY_NAME["interface"].default)
    if any(os.environ.get(option.env_var) for option in DAEMON_OPTIONS):
        return False
    if helper and not helper.settings.get("service"):  # it was started by hand
        return False
    with suppress(NoUnit):
        return can_run_services() and is_installed("wesher")
    return False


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
    if service is not None:
        findings += [replace(finding, check="unit") for finding in check_service(service, options.hosts_file)]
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
