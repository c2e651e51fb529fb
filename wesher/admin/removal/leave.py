"""Leave the mesh, and undo what would bring this host back or keep the nodes' addresses blocked."""

from __future__ import annotations

import os
from contextlib import suppress

from wesher.admin.approvals.reminders import remind_of_own_approval
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.control.command_answers import Left
from wesher.admin.control.daemon import Daemon
from wesher.admin.guests.listing import read_guests_file
from wesher.admin.joining.next_boot import NextBoot
from wesher.common.host.release import is_in_container
from wesher.common.ipc.verdicts import GATEWAY_DIR
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.running_helper import find_helper
from wesher.launcher.firewall.removal import remove_firewall
from wesher.launcher.routing.unblocking import describe_blocked, unblock_as_root


def leave_mesh(daemon: Daemon) -> list[str]:
    """Leave, and return the lines that say what has happened. Raises UserError if that fails."""
    # In a container that belongs to no running node, the command can still unblock the nodes' addresses.
    if is_in_container() and (find_helper(daemon.interface) is not None or _is_listening(daemon)):
        raise CommandError(
            "the container engine would restart this node, and it would rejoin; to leave, stop and remove wesher's "
            "containers (docs/guides/containers.md#upgrade-or-leave in wesher's source)"
        )

    # Read these first, while the daemon is still running.
    next_boot = NextBoot.read(daemon)
    reminders = remind_of_own_approval(daemon, next_boot.key_dir)

    failure = None
    try:
        daemon.post(Left, {})
    except KeyboardInterrupt:
        raise CommandError("interrupted, but the daemon is still leaving the mesh; see its log") from None
    except UserError as error:
        failure = error

    # Clean up the host even if the request has failed.
    was_enabled = next_boot.disable_service()
    was_blocked = unblock_as_root(daemon.interface)
    next_boot.forget_addresses()
    remove_firewall(daemon.interface, daemon.settings.recall("confined-uid") or "")
    about_guests = _dismiss_guests(daemon.interface)
    about_forwarding = _stop_forwarding(daemon.interface)

    has_undone_anything = was_enabled or was_blocked
    if failure is None:
        summary = "this node has left the mesh: its tunnels are removed, and the daemon is stopping"
    elif isinstance(failure, DaemonNotRunning) and has_undone_anything:
        summary = "the daemon was not running; the tunnels are removed, and the nodes' overlay addresses are unblocked"
    else:
        raise failure

    lines = [
        summary,
        *reminders,
        *next_boot.describe(),
        *describe_blocked(daemon.interface),
        about_guests,
        about_forwarding,
    ]
    return [line for line in lines if line]


def _stop_forwarding(interface: str) -> str:
    """As root, stop forwarding to this mesh's subnets. Return what to tell the user."""
    if os.geteuid() != 0 or not os.path.isdir(GATEWAY_DIR):
        return ""

    from wesher.gateway.leaving import stop_forwarding_for  # noqa: PLC0415 - most nodes aren't gateways

    if stop_forwarding_for(interface):
        return "forwarding stays on until the next reboot, because another program may need it"
    return ""


def _dismiss_guests(interface: str) -> str:
    """Cut off the mesh file's guests, whom its owner could no longer revoke here. Return what to tell the user."""
    text = read_guests_file()
    if not text:
        return ""

    from wesher.admin.guests import link as guest_link  # noqa: PLC0415 - most nodes have no guests

    if guest_link.is_dormant(text):
        return ""
    if guest_link.dismiss_guests_of(interface):
        return "its guests no longer have access; if this node joins again, `wesher-owner apply` lets them back in"
    return "this host still serves its guests; see: sudo wesher guest list"


def _is_listening(daemon: Daemon) -> bool:
    try:
        with suppress(ControlSocketError, CommandError):  # it is starting, or busy
            daemon.get(NodeStatus)
    except DaemonNotRunning:
        return False
    return True
