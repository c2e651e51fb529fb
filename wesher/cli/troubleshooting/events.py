"""The command `wesher events`."""

from __future__ import annotations

import json
from datetime import datetime

import click

from wesher.admin.control.client import DaemonNotRunning
from wesher.admin.control.command_answers import Event
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.cli.options import pass_daemon
from wesher.common.parsing.bounded_json import to_json


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
@click.option("--no-follow", is_flag=True, help="Exit after printing the events of the last hour.")
@click.option("--new", "is_new_only", is_flag=True, help="Skip the events of the last hour.")
@pass_daemon
def events(*, as_json: bool, no_follow: bool, is_new_only: bool, daemon: Daemon) -> None:
    """Prints the events of the last hour, then follows new ones until you press Ctrl-C. Events include a node joining,
    failing, returning, leaving, or being forgotten, approved or revoked; a new cluster key; a subnet switching
    gateways; and problems on this node.

    Needs root or the agent's group. Exits with status 3 if the daemon is not running or stops.
    """
    if no_follow and is_new_only:
        raise click.UsageError("--new cannot be used with --no-follow; pass only one of them")

    if no_follow:
        subpath = "/old"
    elif is_new_only:
        subpath = "/new"
    else:
        subpath = ""

    is_following = not no_follow
    drop_root(daemon)
    try:
        for event in daemon.stream(Event, subpath, is_endless=is_following):
            if as_json:
                click.echo(json.dumps(to_json(event)))
            else:
                click.echo(format_event(event))
    except KeyboardInterrupt:
        return

    # A followed stream ends only if the daemon stops. Fail then, like `docker events`, so that a script or a service
    # manager notices the gap.
    if is_following:
        raise DaemonNotRunning("the daemon has stopped; run this command again once it is back")


def format_event(event: Event) -> str:
    """Return a line such as `2026-12-23 07:12:01 node3 joined at 192.0.2.13`, in local time."""
    local_time = datetime.fromisoformat(event.time).astimezone()
    line = f"{local_time:%Y-%m-%d %H:%M:%S}  "
    if event.member is not None:
        line += f"{event.member} "
    line += event.kind
    if event.address is not None:
        line += f" at {event.address}"
    if event.detail is not None:
        separator = " " if event.kind == "subnet" else ": "  # the detail starts with the subnet
        line += f"{separator}{event.detail}"
    return line
