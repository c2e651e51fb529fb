"""Parse the helper's command line and environment.

    wesher-privhelper --listen /run/wesher-priv/wgoverlay.sock [options]

This uses argparse, because click would be 10,000 more lines loaded with CAP_NET_ADMIN. Every option is also a `WESHER_`
variable, which the command line overrides. Both programs can share one environment file. Of the agent's
variables, only those that say where it connects and what it routes are read, and an invalid one is left for the agent
to report.
"""

from __future__ import annotations

import argparse
import hashlib
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from privhelper.bounds import Network
from wesher.common.config.guests import GuestAddress
from wesher.common.config.names import SplitDomain
from wesher.common.config.options import (
    FALSE_VALUES,
    HELPER_OPTIONS,
    LOG_OPTIONS,
    NODE_NAME_OPTION,
    TRUE_VALUES,
    Contact,
    Option,
    OptionGroup,
    find_unknown_variables,
    parse_port,
    unquote_variables,
)
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions, build_pinned
from wesher.common.output import messages
from wesher.common.output.log import printable
from wesher.launcher.identity.node_name import read_recorded_name
from wesher.version import VERSION
from wesher.warden.options import Pinned

_OPTIONS: Final = (*HELPER_OPTIONS, *LOG_OPTIONS)


@dataclass(frozen=True, slots=True)
class HelperArguments:
    """The options of wesher-privhelper. `listen` is None if the service manager passes the socket."""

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
    guests: tuple[GuestAddress, ...] = ()
    split_dns: tuple[SplitDomain, ...] = ()
    routes: tuple[Network, ...] = ()  # the agent's, to which the guard lets the other nodes through
    forward_from: tuple[Network, ...] = ()
    allowed_cluster_port: str = ""  # with --allow, the agent's variable, so that a change of it changes the digest
    port_contacts: tuple[Contact, ...] = ()  # those in the agent's --join that name a port, for `wesher invite`

    @property
    def digest(self) -> str:
        """A fingerprint of the version and all options, by which `wesher service refresh` recognises a change."""
        return hashlib.sha256(ascii((VERSION, self)).encode("ascii")).hexdigest()

    @property
    def fixed_digest(self) -> str:
        """Like `digest`, for the options that only a restart can change: all but the rules, guests and aliases."""
        return replace(self, pinned=replace(self.pinned, allow=(), aliases=()), guests=()).digest


def parse_arguments(argv: Sequence[str], environment: Mapping[str, str]) -> HelperArguments:
    """Parse the options, warning about unknown variables. On a mistake, print one line and exit with status 2."""
    try:
        arguments = read_arguments(argv, environment)
    except ValueError as error:
        messages.error(printable(str(error)))
        sys.exit(2)

    unknown = find_unknown_variables(environment)
    if unknown:
        names = printable(", ".join(unknown))
        messages.warn(f"unknown environment variables are ignored: {names}")
    return arguments


def read_arguments(argv: Sequence[str], environment: Mapping[str, str]) -> HelperArguments:
    """Like `parse_arguments`, but this warns of nothing, and raises ValueError for a mistake."""
    parser = _Parser(
        prog="wesher-privhelper",
        usage="%(prog)s [OPTIONS]",
        description="Manage tunnels, routes and host names for an unprivileged agent. Needs CAP_NET_ADMIN.",
        allow_abbrev=False,
    )
    environment = unquote_variables(environment)
    options = _parse_options(parser, argv, environment)
    pinned = build_pinned(_choose_node_name(options), options)
    allowed_cluster_port = _read_allowed_cluster_port(pinned, environment)

    # --join is the agent's option. The helper only publishes the contacts that name a port, for `wesher invite`.
    contacts = Settings(environment).parse_if_valid("join") or ()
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
        guests=options.guests,
        split_dns=options.split_dns,
        routes=tuple(route.network for route in options.routes),
        forward_from=options.forward_from,
        allowed_cluster_port=allowed_cluster_port,
        port_contacts=tuple(contact for contact in contacts if contact.port),
    )


def _parse_options(
    parser: argparse.ArgumentParser, argv: Sequence[str], environment: Mapping[str, str]
) -> StartOptions:
    """Add the helper's options to `parser`, and return their values along with the agent's --routes."""
    groups = {group: parser.add_argument_group(group) for group in OptionGroup}
    for option in _OPTIONS:
        _add_option(parser, groups[option.group].add_argument, option, environment)
    options = StartOptions.from_values(vars(parser.parse_args(argv)))

    routes = Settings(environment).parse_if_valid("routes") or ()  # guests may be in those
    return replace(options, routes=routes)


def _choose_node_name(options: StartOptions) -> str:
    """Return --node-name, or else the name that is recorded with the node key, or else the host name. Raises ValueError
    if the host name is needed and isn't a valid node name."""
    recorded_name = read_recorded_name(options.key_dir, options.interface) if options.owner else ""
    return options.node_name or recorded_name or NODE_NAME_OPTION.parse(socket.gethostname())


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> Any:
        """Raise ValueError, where argparse would print its usage and exit."""
        raise ValueError(message)


def _read_allowed_cluster_port(pinned: Pinned, environment: Mapping[str, str]) -> str:
    """Return WESHER_CLUSTER_PORT, which the access rules keep open, or "" if it is unset or there are no rules. Raises
    ValueError if the rules need it, but it isn't a port."""
    if not pinned.allow:
        return ""
    cluster_port = environment.get("WESHER_CLUSTER_PORT", "")
    if cluster_port:
        parse_port(cluster_port)  # only to validate it
    return cluster_port


def _add_option(
    parser: argparse.ArgumentParser, add_argument: Callable[..., Any], option: Option, environment: Mapping[str, str]
) -> None:
    """Add `option`, with its environment variable as the default. Raises ValueError if a switch's variable is not
    a boolean."""

    def parse(text: str) -> Any:
        try:
            return option.parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    from_environment = environment.get(option.env_var, "")
    if option.metavar is None:  # a switch
        if from_environment.lower() not in (*TRUE_VALUES, *FALSE_VALUES):
            parser.error(f"{option.env_var}: '{from_environment}' is not a valid boolean; use 1 or 0")
        is_on = from_environment.lower() in TRUE_VALUES
        add_argument(f"--{option.name}", action="store_true", default=is_on, help=option.help_text)
    else:
        default = from_environment or option.default or None
        text = f"{option.help_text} [default: {option.default}]" if option.default else option.help_text
        add_argument(f"--{option.name}", metavar=option.metavar, type=parse, default=default, help=text)
