"""The command `events`, which shows what happens in the mesh.

If the daemon ends, the command ends too, as `docker events` and `serf monitor` do. Then a script or a service manager
notices the gap, and starts the command again.
"""

from __future__ import annotations

import json
from datetime import datetime

import click

from wesher.bounded_json import to_json
from wesher.cli.options import pass_daemon
from wesher.control.answers import Event
from wesher.control.client import DaemonNotRunning
from wesher.control.daemon import Daemon


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
@click.option("--no-follow", is_flag=True, help="End after the events of the last hour.")
@click.option("--new", "is_new_only", is_flag=True, help="Leave out the events of the last hour.")
@pass_daemon
def events(as_json: bool, no_follow: bool, is_new_only: bool, daemon: Daemon) -> None:
    """The command begins with the events of the last hour. An event is a member that joins, fails, returns, leaves or
    is forgotten. It can also be a node that an owner has signed or evicted, a new cluster key, another gateway for a
    network, or a problem of this node.

    The command needs root or the agent's group. The exit status is 3 if no daemon runs, or if the daemon ends.
    """
    if no_follow and is_new_only:
        raise click.UsageError("--new cannot be used with --no-follow; give only one of them")
    selection = "/old" if no_follow else "/new" if is_new_only else ""
    try:
        for event in daemon.stream(Event, selection, is_endless=not no_follow):
            click.echo(json.dumps(to_json(event)) if as_json else format_event(event))
    except KeyboardInterrupt:
        return
    if not no_follow:
        raise DaemonNotRunning("the daemon has ended; when it runs again, repeat this command")


def format_event(event: Event) -> str:
    """Return the line for an event, such as `2026-12-23 07:12:01  node3 joined at 192.0.2.13`, in local time."""
    at = datetime.fromisoformat(event.time).astimezone()
    member = "" if event.member is None else f"{event.member} "
    address = "" if event.address is None else f" at {event.address}"
    separator = " " if event.kind == "network" else ": "  # a network stands before its gateways
    detail = "" if event.detail is None else f"{separator}{event.detail}"
    return f"{at:%Y-%m-%d %H:%M:%S}  {member}{event.kind}{address}{detail}"
