"""The helper's command line and environment, parsed.

    wesher-privhelper --listen /run/wesher-priv/wgoverlay.sock [options]

Each option is also a variable: `WESHER_` and the option's name. The command line has priority. Variables of the agent
are ignored, so one file can contain the options of both programs.
"""

from __future__ import annotations

import argparse
import hashlib
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from privhelper.log import printable
from privhelper.policy import Pinned
from wesher import messages
from wesher.launcher.start_options import StartOptions, build_pinned
from wesher.options import (
    HELPER_OPTIONS,
    LOG_OPTIONS,
    NODE_NAME_OPTION,
    Option,
    OptionGroup,
    find_unknown_variables,
    unquote_variables,
)
from wesher.version import VERSION

_OPTIONS: Final = (*HELPER_OPTIONS, *LOG_OPTIONS)

# Values of a switch's variable. click accepts the same ones for the agent.
_TRUE_VALUES: Final = ("1", "true", "t", "yes", "y", "on")
_FALSE_VALUES: Final = ("", "0", "false", "f", "no", "n", "off")


@dataclass(frozen=True, slots=True)
class HelperArguments:
    """The options of a helper with its own service. If `listen` is None, the service manager has opened the socket."""

    pinned: Pinned
    wireguard_mode: str
    users: str
    sandbox: str
    listen: str | None
    agent_uid: int | None
    linger: int
    key_dir: str
    log_level: str
    log_format: str

    @property
    def digest(self) -> str:
        """A fingerprint of the version and all options, by which `wesher service refresh` recognises a change."""
        return hashlib.sha256(ascii((VERSION, self)).encode("ascii")).hexdigest()


def parse_arguments(argv: Sequence[str], environment: Mapping[str, str]) -> HelperArguments:
    """Return the options. If one is wrong, print one line and exit with status 2. Warn about unknown variables."""
    parser = _Parser(
        prog="wesher-privhelper",
        usage="%(prog)s [OPTIONS]",
        description="Make tunnels, routes and names for an agent that has no privilege. This needs CAP_NET_ADMIN.",
        allow_abbrev=False,
    )
    try:
        environment = unquote_variables(environment)
    except ValueError as error:
        parser.error(str(error))
    groups = {group: parser.add_argument_group(group) for group in OptionGroup}
    for option in _OPTIONS:
        _add_option(parser, groups[option.group].add_argument, option, environment)
    options = StartOptions.from_values(vars(parser.parse_args(argv)))
    try:
        pinned = build_pinned(options.node_name or NODE_NAME_OPTION.parse(socket.gethostname()), options)
    except ValueError as error:
        parser.error(str(error))
    unknown = find_unknown_variables(environment)
    if unknown:
        names = printable(", ".join(unknown))
        messages.warn(f"unknown environment variables are ignored: {names}")
    return HelperArguments(
        pinned=pinned,
        wireguard_mode=options.wireguard,
        users=options.user,
        sandbox=options.sandbox,
        listen=options.listen,
        agent_uid=options.agent_uid,
        linger=options.linger,
        key_dir=options.key_dir,
        log_level=options.log_level,
        log_format=options.log_format,
    )


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> Any:
        """Print only one line, unlike argparse, and exit with status 2."""
        messages.error(printable(message))
        sys.exit(2)


def _add_option(
    parser: argparse.ArgumentParser, add_argument: Callable[..., Any], option: Option, environment: Mapping[str, str]
) -> None:
    def parse(text: str) -> Any:
        try:
            return option.parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    set_outside = environment.get(option.env_var, "")
    if option.metavar is None:
        if set_outside.lower() not in (*_TRUE_VALUES, *_FALSE_VALUES):
            parser.error(f"{option.env_var}: '{set_outside}' is neither yes nor no; give 1 or 0")
        is_on = set_outside.lower() in _TRUE_VALUES
        add_argument(f"--{option.name}", action="store_true", default=is_on, help=option.help_text)
    else:
        default = set_outside or option.default or None
        text = f"{option.help_text} [default: {option.default}]" if option.default else option.help_text
        add_argument(f"--{option.name}", metavar=option.metavar, type=parse, default=default, help=text)
