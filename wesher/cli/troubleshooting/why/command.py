"""`wesher why` explains why two nodes cannot talk, and `wesher ping` tests tunnels.

The shell loads this module for each Tab after those words, so the diagnosis is only imported when a command runs.
"""

from __future__ import annotations

import click

from wesher.admin.control.daemon import Daemon
from wesher.cli.options import complete_member, pass_daemon


@click.command()
@click.argument("node", shell_complete=complete_member)
@click.argument("other", required=False, shell_complete=complete_member)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def why(*, node: str, other: str | None, as_json: bool, daemon: Daemon) -> None:
    """Checks each step from gossip to the tunnel, from both ends, and prints the fix for the first one that is broken.
    With OTHER, checks the tunnel between those two nodes instead. NODE can also be the address of a host in a subnet,
    or of one that is not in the mesh. With NODE:PORT or NODE PORT, also connects to that TCP port. For a guest
    of the mesh file, checks its path to this node, and whether the access rules open PORT to it.

    Takes a few seconds, or up to a minute for a guest that this node serves. Needs root or the agent's group. The exit
    status is 4 if a step is broken.
    """
    from wesher.cli.troubleshooting.why.explanation import show_why

    show_why(daemon, node, other, as_json=as_json)


@click.command()
@click.argument("node", required=False, shell_complete=complete_member)
@pass_daemon
def ping(node: str | None, daemon: Daemon) -> None:
    """With NODE, it also tests the path outside the tunnel, and tries for a direct path if the tunnel is relayed.

    Needs root or the agent's group. The exit status is 4 if a node does not answer.
    """
    from wesher.cli.troubleshooting.why.pings import show_pings

    show_pings(daemon, node)
