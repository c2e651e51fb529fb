"""Option handling that the commands share: click options built from wesher/common/config/options.py, and shell
completion.

A completion has to be quick, and silent when it fails. The shell inserts the words verbatim and nodes choose their own
names, so any name with a character that a shell could interpret is left out.

The launcher imports this module as root. The daemon's client code is therefore imported only where it is used.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import wraps
from glob import glob
from typing import Any, Final

import click
from click.shell_completion import CompletionItem

from wesher.common.config.options import (
    DAEMON_OPTIONS,
    HELPER_OPTIONS,
    OPTIONS_BY_NAME,
    Option,
    OptionGroup,
)
from wesher.common.wording.advice import update_setup

HELP_SETTINGS: Final[dict[str, Any]] = {"help_option_names": ["-h", "--help"]}

_GROUPS: Final = {f"--{option.name}": option.group for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}

_COMPLETION_TIMEOUT_S: Final = 1.0

_HARMLESS_WORD: Final = re.compile(r"[0-9A-Za-z_][0-9A-Za-z._@-]*")

_SERVICE_FILES: Final = (
    "/usr/lib/systemd/system/wesher*.service",
    "/etc/systemd/system/wesher*.service",
    "/etc/systemd/system/*.wants/wesher*.service",  # instances such as wesher@lab
)
_AGENT_SERVICE: Final = re.compile(r".*/(wesher(?:@.+)?)\.service")


def complete_member(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    names = _read_peer_names(ctx, ("alive", "suspect", "failed", "left", "revoked"))
    return _list_safe_completions(names, incomplete)


def complete_missing_member(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the names of nodes that have failed, left or been revoked."""
    return _list_safe_completions(_read_peer_names(ctx, ("failed", "left", "revoked")), incomplete)


def complete_interface(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the interfaces of the daemons running on this host."""
    interfaces = [path.rpartition("/")[2].removesuffix(".sock") for path in glob("/run/wesher*/*.sock")]
    return _list_safe_completions(interfaces, incomplete)


def complete_service(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the installed services that run an agent."""
    services = []
    for pattern in _SERVICE_FILES:
        for path in glob(pattern):
            match = _AGENT_SERVICE.fullmatch(path)
            if match:
                services.append(match[1])
    return _list_safe_completions(services, incomplete)


def complete_guest(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the names of this node's guests, if the user may read their file."""
    from wesher.admin.guests.listing import list_guest_names  # noqa: PLC0415

    return _list_safe_completions(list_guest_names(), incomplete)


def _read_peer_names(ctx: click.Context, states: Iterable[str]) -> list[str]:
    """Ask the daemon for the names of the peers in these states. Any error gives an empty list."""
    from wesher.admin.control.answers import NodeStatus  # noqa: PLC0415
    from wesher.admin.control.client import get  # noqa: PLC0415
    from wesher.admin.control.daemon import Daemon, drop_root  # noqa: PLC0415

    with suppress(Exception):  # a message would appear in the middle of the command line
        daemon = Daemon(ctx.params["runtime_dir"], ctx.params["interface"])
        drop_root(daemon)
        peers = get(daemon.socket_path, NodeStatus, _COMPLETION_TIMEOUT_S).peers
        return [peer.name.raw for peer in peers if peer.state in states]
    return []


def _list_safe_completions(words: Iterable[str], incomplete: str) -> list[str]:
    return sorted({word for word in words if word.startswith(incomplete) and _HARMLESS_WORD.fullmatch(word)})


class OptionType(click.ParamType):  # type: ignore[type-arg, unused-ignore]  # generic since click 8.3
    """A click type that parses values with the option's own parser."""

    def __init__(self, option: Option) -> None:
        self.name = option.metavar or option.name
        self._option = option

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse `value`, unless click passes one that is already parsed."""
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
        return [CompletionItem(choice) for choice in self._option.choices if choice.startswith(incomplete)]


def make_click_option(option: Option) -> click.Option:
    """Return the click option for one of the daemon's. One without a metavar is a flag."""
    if option.metavar is None:
        return click.Option(
            [f"--{option.name}"], is_flag=True, envvar=option.env_var, help=option.help_text, hidden=option.hidden
        )
    return click.Option([f"--{option.name}"], **get_click_settings(option))


def get_click_settings(option: Option) -> dict[str, Any]:
    """Return click.Option's keyword arguments for an option that takes a value."""
    return {
        "metavar": option.metavar,
        "type": OptionType(option),
        "default": option.default or None,
        "show_default": bool(option.default),
        "envvar": option.env_var,
        "help": option.help_text,
        "callback": _use_interface_in_hints if option.name == "interface" else None,
    }


def _use_interface_in_hints(_context: click.Context, _parameter: click.Parameter, interface: str) -> str:
    """Make the commands that error messages suggest carry the same --interface, and return it unchanged."""
    update_setup(interface=interface)
    return interface


class GroupedCommand(click.Command):
    """A command whose help lists the daemon's options under their headings, after its own."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        rows_by_heading: dict[str, list[tuple[str, str]]] = {heading: [] for heading in ("Options", *OptionGroup)}
        for parameter in self.get_params(ctx):
            row = parameter.get_help_record(ctx)
            if row is not None:
                heading = _GROUPS.get(parameter.opts[0], "Options")
                rows_by_heading[heading].append(row)

        for heading, rows in rows_by_heading.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


def pass_daemon(command: Callable[..., None]) -> Callable[..., None]:
    """Add --runtime-dir and --interface to `command`, which receives the Daemon they select as `daemon`."""

    @wraps(command)
    def wrapper(runtime_dir: str, interface: str, **other_options: Any) -> None:
        from wesher.admin.control.daemon import Daemon  # noqa: PLC0415

        command(daemon=Daemon(runtime_dir, interface), **other_options)

    for name, complete in (("runtime-dir", None), ("interface", complete_interface)):
        add_option = click.option(f"--{name}", **get_click_settings(OPTIONS_BY_NAME[name]), shell_complete=complete)
        add_option(wrapper)
    return wrapper
