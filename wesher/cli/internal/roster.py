"""`wesher roster`: what wesher-owner needs to know about this node and its mesh."""

from __future__ import annotations

import click

from wesher.cli.options import pass_daemon
from wesher.control.command_answers import MemberList
from wesher.control.daemon import Daemon
from wesher.gateway.guests import read_guests
from wesher.host.files import read_text
from wesher.host.release import is_in_container
from wesher.messages import CommandError
from wesher.options import GUESTS_FILE, parse_access_rules
from wesher.owner.roster import list_roster
from wesher.settings.audit import list_access


@click.command(hidden=True)
@click.option("--access", is_flag=True, help="Also say who can reach this node, and whom its guests can.")
@pass_daemon
def roster(access: bool, daemon: Daemon) -> None:
    """Describes this node and its mesh to wesher-owner."""
    try:
        guests = read_guests(read_text(GUESTS_FILE)) if access and not is_in_container() else []  # while we are root
    except ValueError as error:
        raise CommandError(str(error)) from None
    lines = [*list_roster(daemon)]
    if access:
        name, allow = daemon.settings.get_text("node-name"), daemon.settings.find("allow")
        lines += list_access(name, parse_access_rules(allow) if allow else (), daemon.get(MemberList).members, guests)
    click.echo("\n".join(lines))
