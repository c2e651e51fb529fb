"""The command `wesher ip`.

Scripts connect to the address that it prints, and both the agent and the node in question may be lying. So the command
asks the kernel where packets for that address would go, and prints it only if they can't leave unencrypted.
"""

from __future__ import annotations

from contextlib import closing

import click

from privhelper.bounds import Address
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.control.public_answers import PublicStatus
from wesher.cli.options import complete_member, pass_daemon
from wesher.common.host.addresses import InterfaceReader, find_source_address
from wesher.common.output.messages import CommandError
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name


@click.command()
@pass_daemon
@click.argument("name", required=False, shell_complete=complete_member)
def ip(name: str | None, daemon: Daemon) -> None:
    """Prints nothing but the address, for use in scripts. NAME need not be up, but if it is unknown or refused, or if
    packets for its address would bypass the mesh, the exit status is 1.

    Any user can run this. Exits with status 3 if the daemon is not running.
    """
    drop_root(daemon)
    answer = daemon.get_or_public_view(NodeStatus)
    status = answer if isinstance(answer, NodeStatus) else answer.status
    node = status.node.name if name is None else Name(name)
    address = _find_address(node, status, daemon)

    if not _is_tunnelled_or_blocked(address, daemon.interface):
        hint = f"to see why, run: sudo wesher why {node.argument}"
        raise CommandError(adapt_commands(f"the address of {node} is not routed through {daemon.interface}; {hint}"))
    click.echo(address)


def _find_address(name: Name, status: NodeStatus | PublicStatus, daemon: Daemon) -> Address:
    """Return a node's overlay address.

    Raises CommandError if the node is unknown, is revoked, has no address, or has been refused a tunnel. The address
    that a refused node claims may belong to another node.
    """
    if name == status.node.name:
        return status.node.overlay_addr

    members = daemon.get_or_public_view(MemberList).members
    member = next((member for member in members if member.name == name), None)
    if member is None:
        raise CommandError(str(Fault.NOT_KNOWN(name=name)))

    # A refusal has a `peer_reason` if it concerns the tunnel, rather than just the node's line in the hosts file.
    is_tunnel_refused = any(refusal.name == name and refusal.peer_reason for refusal in status.refused)
    if is_tunnel_refused or member.state == "revoked" or member.overlay_addr is None:
        hint = f"to see why, run: sudo wesher why {name.argument}"
        raise CommandError(adapt_commands(f"this node has no tunnel to {name}; {hint}"))
    return member.overlay_addr


def _is_tunnelled_or_blocked(address: Address, interface: str) -> bool:
    """Return whether the kernel can't route to `address`, or would send to it from an address of `interface`."""
    source = find_source_address(address)
    with closing(InterfaceReader({}, overlay="")) as interfaces:
        if source is None:
            return True
        return any(local.address == source and local.interface == interface for local in interfaces.read())
