"""The members, guests, interfaces and services that a shell offers at <Tab>. Commands pass these functions as
`shell_complete`.

A completion is quick, and silent if something fails. The shell puts the words into the command line as they are, and
members choose their names. So a name is left out if it has a character that a shell could interpret.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from glob import glob
from typing import Final

import click

from wesher.cli.answers import NodeStatus
from wesher.cli.control_client import get, locate_control_socket
from wesher.guests import GUESTS_FILE, read_guests

_TIMEOUT_S: Final = 1.0

_HARMLESS_WORD: Final = re.compile(r"[0-9A-Za-z_][0-9A-Za-z._@-]*")

_SERVICE_FILES: Final = (
    "/usr/lib/systemd/system/wesher*.service",
    "/etc/systemd/system/wesher*.service",
    "/etc/systemd/system/*.wants/wesher*.service",  # instances such as wesher@lab
)
_AGENT_SERVICE: Final = re.compile(r".*/(wesher(?:@.+)?)\.service")


def complete_member(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the names of the other members."""
    return _select(_read_names(ctx, ("alive", "suspect", "failed", "left", "evicted")), incomplete)


def complete_missing_member(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the names of the members that have failed or left, or were evicted."""
    return _select(_read_names(ctx, ("failed", "left", "evicted")), incomplete)


def complete_interface(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the interfaces of the daemons on this host."""
    return _select((path.rpartition("/")[2].removesuffix(".sock") for path in glob("/run/wesher*/*.sock")), incomplete)


def complete_service(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the installed services that start an agent."""
    paths = (path for pattern in _SERVICE_FILES for path in glob(pattern))
    return _select((match[1] for path in paths if (match := _AGENT_SERVICE.fullmatch(path))), incomplete)


def complete_guest(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Return the names of this node's guests, if this user may read the file."""
    with suppress(OSError, ValueError), open(GUESTS_FILE, encoding="utf-8") as file:
        return _select((guest.name for guest in read_guests(file.read())), incomplete)
    return []


def _read_names(ctx: click.Context, states: Iterable[str]) -> list[str]:
    """Return the names of the members in these states. Return none if the daemon does not answer."""
    with suppress(Exception):  # a message would appear in the middle of the command line
        socket_path = locate_control_socket(ctx.params["runtime_dir"], ctx.params["interface"])
        peers = get(socket_path, NodeStatus, _TIMEOUT_S).peers
        return [peer.name.raw for peer in peers if peer.state in states]
    return []


def _select(words: Iterable[str], incomplete: str) -> list[str]:
    return sorted({word for word in words if word.startswith(incomplete) and _HARMLESS_WORD.fullmatch(word)})
