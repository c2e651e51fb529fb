"""The daemon's options as click needs them, for `agent` and `check`. CONTRIBUTING.md explains how to add an option."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem

from wesher.faults import use_interface
from wesher.options import DAEMON_OPTIONS, HELPER_OPTIONS, Option, OptionGroup

HELP_SETTINGS: Final[dict[str, Any]] = {"help_option_names": ["-h", "--help"]}


class OptionType(click.ParamType):  # type: ignore[type-arg, unused-ignore]  # generic since click 8.3
    """A click type that parses values with the option's own parser."""

    def __init__(self, option: Option) -> None:
        self.name = option.metavar or option.name
        self._option = option

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the parsed `value`. If it is not text, it is parsed already."""
        if not isinstance(value, str):
            return value
        try:
            return self._option.parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)

    def shell_complete(
        self,
        ctx: click.Context,  # noqa: ARG002 - click passes it
        param: click.Parameter,  # noqa: ARG002
        incomplete: str,
    ) -> list[CompletionItem]:
        """Return the option's choices that begin with `incomplete`."""
        return [CompletionItem(choice) for choice in self._option.choices if choice.startswith(incomplete)]


def make_click_option(option: Option) -> click.Option:
    if option.metavar is None:
        return click.Option(
            [f"--{option.name}"], is_flag=True, envvar=option.env_var, help=option.help_text, hidden=option.hidden
        )
    return click.Option([f"--{option.name}"], **get_click_settings(option))


def get_click_settings(option: Option) -> dict[str, Any]:
    """Return the arguments of click.Option for an option with a value."""
    return {
        "metavar": option.metavar,
        "type": OptionType(option),
        "default": option.default or None,
        "show_default": bool(option.default),
        "envvar": option.env_var,
        "help": option.help_text,
        "callback": _select_mesh if option.name == "interface" else None,
    }


def _select_mesh(_context: click.Context, _parameter: click.Parameter, interface: str) -> str:
    use_interface(interface)
    return interface


_GROUPS: Final = {f"--{option.name}": option.group for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}


class GroupedCommand(click.Command):
    """A command with many options. Its help lists them by group, after the command's own options."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options into the help text, as one list below each heading."""
        lists: dict[str, list[tuple[str, str]]] = {heading: [] for heading in ("Options", *OptionGroup)}
        for parameter in self.get_params(ctx):
            if (row := parameter.get_help_record(ctx)) is not None:
                lists[_GROUPS.get(parameter.opts[0], "Options")].append(row)
        for heading, rows in lists.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


class ParsedOptions(NamedTuple):
    """The parsed options of a command by name, such as `log-level`. `explicit_names` were set on the command line or by
    a variable, and `command_line_names` on the command line."""

    values: dict[str, Any]
    explicit_names: set[str]
    command_line_names: set[str]


def collect_options(values: Mapping[str, Any]) -> ParsedOptions:
    """Return the options of the running command. `values` are the keyword arguments that it gets from click."""
    sources = {name.replace("_", "-"): click.get_current_context().get_parameter_source(name) for name in values}
    return ParsedOptions(
        values={name.replace("_", "-"): value for name, value in values.items()},
        explicit_names={name for name, source in sources.items() if source is not ParameterSource.DEFAULT},
        command_line_names={name for name, source in sources.items() if source is ParameterSource.COMMANDLINE},
    )
