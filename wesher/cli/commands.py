"""The commands `status`, `members`, `leave` and `forget`. They send a request to the daemon over its control socket."""

from __future__ import annotations

import json
import sys
import time
from importlib import import_module
from typing import Final

import click

from wesher.bounded_json import to_json
from wesher.cli.answers import Forgotten, Left, MemberList, NodeStatus
from wesher.cli.completion import complete_missing_member
from wesher.cli.control_client import ControlSocketError, DaemonNotRunning
from wesher.cli.daemon_requests import query_status, send_command, send_query, socket_options
from wesher.cli.member_tables import format_members, format_status
from wesher.cli.terminal import make_text, show_text
from wesher.text import escape_name
from wesher.user_messages import UserError

EXIT_DEGRADED: Final = 4  # the exit status of `status --check` if it finds a problem

REDRAW_INTERVAL_S: Final = 2.0  # seconds between two updates of `status --watch`


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the answer as JSON.")
@click.option(
    "--check", is_flag=True, help="Print only the problems, and what to do. If there is one, the exit status is 4."
)
@click.option("--watch", is_flag=True, help="Show the status again every two seconds, until Ctrl-C.")
@socket_options
def status(as_json: bool, check: bool, watch: bool, runtime_dir: str, interface: str) -> None:
    """Show this node, the mesh and its members.

    The command also shows problems, and members that this node refuses.

    The command needs root or the agent's group. The exit status is 3 if no daemon runs.
    """
    if watch:
        if check or as_json:
            raise click.UsageError("--watch cannot be used with --check or --json; give only one of them")
        if not sys.stdout.isatty():
            raise click.UsageError("--watch needs a terminal; remove it")
        _watch(runtime_dir, interface)
        return
    answer = query_status(runtime_dir, interface)
    if check:
        _print_degraded(answer, runtime_dir, interface, as_json=as_json)
    else:
        show_text(json.dumps(to_json(answer), indent=2) if as_json else make_text(answer, format_status))


def _print_degraded(answer: NodeStatus, runtime_dir: str, interface: str, *, as_json: bool) -> None:
    examiner = import_module("wesher.cli.tunnel_examiner")  # only here, because the import takes time
    findings = examiner.TunnelExaminer(runtime_dir, interface, answer).explain_status()
    if as_json:
        click.echo(json.dumps({"degraded": findings}))
    elif findings:
        click.echo("\n".join(findings))
    if findings:
        sys.exit(EXIT_DEGRADED)


def _watch(runtime_dir: str, interface: str) -> None:
    """Show the status until Ctrl-C. An error of the first query is raised, and later ones are shown."""
    text = make_text(query_status(runtime_dir, interface), format_status)
    try:
        while True:
            click.clear()
            show_text(text)
            time.sleep(REDRAW_INTERVAL_S)
            try:
                text = make_text(query_status(runtime_dir, interface), format_status)
            except (DaemonNotRunning, ControlSocketError) as error:  # the daemon may be restarting
                text = str(error)
    except KeyboardInterrupt:
        pass


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the answer as JSON.")
@socket_options
def members(as_json: bool, runtime_dir: str, interface: str) -> None:
    """Show all members, also those that failed or left.

    The list has every member that this node remembers, and the node itself. `kept` means that the tunnel to a failed
    member is retained. The command needs root or the agent's group.
    """
    answer = send_query(MemberList, runtime_dir, interface)
    show_text(json.dumps(to_json(answer), indent=2) if as_json else make_text(answer, format_members))


@click.command()
@socket_options
def leave(runtime_dir: str, interface: str) -> None:
    """Leave the mesh and end the daemon.

    The command returns when tunnels, routes and names are removed. It needs root or the agent's group. If the leave
    fails, the exit status is 1.

    As root, it also disables the service, so that the node stays out after a reboot, and unblocks the other nodes'
    addresses. It does both even if no daemon answers.
    """
    addresses = import_module("wesher.launcher.wireguard.closed_addresses")  # only here, because the import takes time
    next_boot = import_module("wesher.cli.next_boot").NextBoot.read(runtime_dir, interface)
    failure = None
    try:
        send_command(Left, {}, runtime_dir, interface)
        done = "this node has left the mesh: tunnels, routes and hosts lines are removed, and the daemon ends"
    except KeyboardInterrupt:
        raise click.ClickException("interrupted, but the daemon still leaves the mesh; see its log") from None
    except UserError as error:
        failure = error
        done = "no daemon answers; the tunnels are removed, and the members' overlay addresses are open again"
    was_enabled = next_boot.disable_service()
    was_blocked = addresses.open_as_root(interface)
    next_boot.forget_addresses()
    if failure is not None and not (isinstance(failure, DaemonNotRunning) and (was_enabled or was_blocked)):
        raise failure
    click.echo("\n".join([done, *next_boot.describe(), *addresses.describe_closed(interface)]))


@click.command()
@socket_options
@click.argument("name", shell_complete=complete_missing_member)
def forget(name: str, runtime_dir: str, interface: str) -> None:
    """Remove a failed member from the whole mesh.

    NAME is a member that has failed or left. Every node removes its tunnel, and no longer looks for it. The command
    needs root or the agent's group.
    """
    send_command(Forgotten, {"name": name}, runtime_dir, interface)
    click.echo(f"this node has forgotten {escape_name(name)}; the other members will do the same")
