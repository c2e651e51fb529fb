"""The command `wesher events`."""

from __future__ import annotations

import json
from datetime import datetime

import click

from wesher.admin.control.client import DaemonNotRunning
from wesher.admin.control.command_answers import Event
from wesher.admin.control.daemon import Daemon
from wesher.cli.options import pass_daemon
from wesher.common.parsing.bounded_json import to_json


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
@click.option("--no-follow", is_flag=True, help="Exit after printing the events of the last hour.")
@click.option("--new", "is_new_only", is_flag=True, help="Skip the events of the last hour.")
@pass_daemon
def events(as_json: bool, no_follow: bool, is_new_only: bool, daemon: Daemon) -> None:
    """Prints the events of the last hour, then follows new ones until you press Ctrl-C. Events include a node joining,
    failing, returning, leaving, or being forgotten, approved or revoked; a new cluster key; a subnet switching
    gateways; and problems on this node.

    Needs root or the agent's group. Exits with status 3 if the daemon is not running or stops.
    """
    if no_follow and is_new_only:
        raise click.UsageError("--new cannot be used with --no-follow; pass only one of them")
    subpath = "/old" if no_follow else "/new" if is_new_only else ""
    try:
        for event in daemon.stream(Event, subpath, is_endless=not no_follow):
            click.echo(json.dumps(to_json(event)) if as_json else format_event(event))
    except KeyboardInterrupt:
        return
    if not no_follow:  # like `docker events`, so that a script or a service manager notices the gap
        raise DaemonNotRunning("the daemon has stopped; run this command again once it is back")


def format_event(event: Event) -> str:
    """Return a line such as `2026-12-23 07:12:01 node3 joined at 192.0.2.13`, in local time."""
    at = datetime.fromisoformat(event.time).astimezone()
    member = "" if event.member is None else f"{event.member} "
    address = "" if event.address is None else f" at {event.address}"
    separator = " " if event.kind == "subnet" else ": "  # the detail starts with the subnet
    detail = "" if event.detail is None else f"{separator}{event.detail}"
    return f"{at:%Y-%m-%d %H:%M:%S}  {member}{event.kind}{address}{detail}"
