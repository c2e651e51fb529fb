"""The command `wesher forget`."""

from __future__ import annotations

import click

from wesher.admin.approvals.reminders import find_member, remind_of_approval
from wesher.admin.control.command_answers import Forgotten
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.cli.options import complete_missing_member, pass_daemon
from wesher.cli.terminal import show
from wesher.common.wording.text import (
    escape_name,
)


@click.command()
@pass_daemon
@click.argument("name", shell_complete=complete_missing_member)
def forget(name: str, daemon: Daemon) -> None:
    """NAME must have failed or left. Every node removes its tunnel to it and stops trying to reconnect.

    This doesn't keep the node from coming back. For that, the owner has to revoke it or, in a mesh without an owner,
    you have to replace the cluster key.

    Needs root or the agent's group.
    """
    drop_root(daemon)
    member = find_member(daemon, name)
    if member is not None and member.state == "absent":
        done = f"nothing is left of {escape_name(name)} except its certificate"
    else:
        daemon.post(Forgotten, {"name": name})
        done = f"this node has forgotten {escape_name(name)}; the other nodes will do the same"
    show("\n".join([done, *remind_of_approval(member)]))
