"""What to do instead of the commands that manage a host, when they are run in one of wesher's containers."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.control.daemon import Daemon
from wesher.common.host.programs import find_program
from wesher.common.output.messages import CommandError, NotPossibleInContainer
from wesher.common.service.running_helper import find_helper

_LEAVE: Final = "stop and remove wesher's containers (docs/guides/containers.md#upgrade-or-leave in wesher's source)"

_REFUSALS: Final = {
    "gateway": (
        "this image cannot set up forwarding; run the image `gateway` "
        "(docs/reference/containers.md#as-a-gateway in wesher's source)"
    ),
    "guest": "a container cannot serve guests; use a node that has wesher installed on its host",
    "join": (
        "a container cannot change its own settings; turn the token into files with `join --files`, then recreate "
        "wesher's containers with them (docs/guides/containers.md#add-a-node in wesher's source)"
    ),
    "uninstall": f"a container cannot remove itself; {_LEAVE}",
}


def refuse_host_command(command: str, arguments: Sequence[str]) -> None:
    """Raise CommandError if `command` can't do its job in this container."""
    if command not in _REFUSALS:
        return

    options = {argument.partition("=")[0] for argument in arguments}
    if "--help" in options or "-h" in options:
        return
    if command == "join" and ("--files" in options or "--pod" in options):
        return
    if command == "gateway" and find_program("nft"):
        return
    raise NotPossibleInContainer(_REFUSALS[command])


def refuse_to_leave_while_running(daemon: Daemon) -> None:
    """Refuse `wesher leave` with a CommandError if this container belongs to a running node.

    This raises nothing in any other container, where the command can still unblock the nodes' addresses.
    """
    if find_helper(daemon.interface) is not None or _is_listening(daemon):
        raise CommandError(f"the container engine would restart this node, and it would rejoin; to leave, {_LEAVE}")


def _is_listening(daemon: Daemon) -> bool:
    try:
        with suppress(ControlSocketError, CommandError):  # it is starting, or busy
            daemon.get(NodeStatus)
    except DaemonNotRunning:
        return False
    return True
