"""`wesher invite`: print a token that lets another node join the mesh.

A host in another network needs a member's public address. If a cloud translates the first server's address, only the
operator knows it, as the one they use for ssh. So the command asks, but only on a terminal, because a script would wait
forever.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.joining.invitation import BadAddress, Invited, make_invitation, parse_public_address
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import say, show
from wesher.common.admission.token import encode_token
from wesher.common.config.options import (
    Contact,
)
from wesher.common.host.reader import delegate, keep_root
from wesher.common.host.release import find_release
from wesher.common.host.repack import write_installer
from wesher.common.host.root_calls import RootCall
from wesher.common.output.messages import UserError
from wesher.common.output.screen import format_prose
from wesher.common.output.secret import make_output_private


@click.command()
@click.option(
    "--at", metavar="HOST[:PORT]", default="", help="Put this host's public address or DNS name in the token."
)
@click.option("--installer", is_flag=True, help="Print wesher with the token, to pipe into `ssh HOST sudo sh`.")
@pass_daemon
def invite(*, daemon: Daemon, at: str, installer: bool) -> None:
    """The token contains the cluster key, a few nodes to contact, and the settings that all nodes must share, such as
    the owners. It can be used any number of times until the cluster key has been rotated and the grace period is over.
    Needs root or the agent's group.

    If all of those nodes have private addresses, and this host isn't behind NAT, you are asked for its public address.
    Without a terminal there is no prompt, so pass --at if hosts in other networks need to join.

    With --installer, the output is this very version of wesher along with the token, so the new host needs nothing but
    the same architecture. There is no prompt then either, because ssh may be using the terminal.

    If this host's public address can change, pass its DNS name with --at. Nodes that join with the token look it up
    whenever they lose contact, and pass it on in their own tokens. The same goes for a port, as in HOST:443, which lets
    them in from networks that block all others. This host's firewall must redirect it to the cluster port.

    The settings are those that the helper was started with. If it runs in another container, set the same variables for
    this command, such as WESHER_OVERLAY_NET.
    """
    make_output_private()
    if not installer:
        _print_token(_invite(daemon, at))
        return

    if os.isatty(1):
        raise click.UsageError("the installer is binary; send it to the new host by adding: | ssh HOST sudo sh")
    try:
        release = find_release()
        if release is None:
            raise UserError(
                "--installer needs a wesher that was installed from a release file; use a plain invite instead"
            )
        keep_root()  # only root's own process can write binary output
        invitation, scope = _invite(daemon, at)
        if scope:
            say(scope)
        write_installer(release, encode_token(invitation), sys.stdout.buffer)
    except (UserError, click.UsageError):
        click.echo("exit 1")  # a pipeline has the status of its last command, and an empty script succeeds
        raise


def _invite(daemon: Daemon, at: str) -> Invited:
    # Once it has dropped root, the command has no terminal. So check for one now, and have root's process prompt.
    can_ask = os.isatty(0) and os.isatty(1)
    prompt: Callable[[], Contact | None] = delegate(RootCall.PROMPT_FOR_ADDRESS, _prompt_for_address, daemon)
    calls = [RootCall.PROMPT_FOR_ADDRESS] if can_ask else []
    drop_root(daemon, *calls)

    def ask_for_address(private_address: str) -> Contact | None:
        show(f"Other nodes reach this host at {private_address}, which is a private address.")
        return prompt()

    with _blaming_the_option():
        return make_invitation(daemon, at, ask_for_address if can_ask else None)


def _prompt_for_address(daemon: Daemon) -> Contact | None:
    """Prompt for this host's public address or DNS name. Return None if the user just presses Enter."""
    overlay_net = daemon.settings.recall_all().parse("overlay-net")

    def parse(text: str) -> Contact | None:
        with _blaming_the_option():  # `click.prompt` then asks again
            return parse_public_address(text, overlay_net)

    question = "In a cloud, enter its public address (the one you use for ssh). Otherwise, press Enter"
    contact: Contact | None = click.prompt(
        format_prose(question, sys.stdout), default="", show_default=False, value_proc=parse
    )
    return contact


@contextmanager
def _blaming_the_option() -> Iterator[None]:
    try:
        yield
    except BadAddress as error:
        raise click.BadParameter(str(error), param_hint="--at") from None


def _print_token(invited: Invited) -> None:
    """Print the token, followed by advice on standard error.

    The advice doesn't say where the token is, because ssh may reorder the two streams.
    """
    click.echo(encode_token(invited.invitation))
    say("\nOn the new host, install wesher, run `sudo wesher join`, and paste the token.")

    risk = "can join the mesh and impersonate any node"
    if invited.invitation.owners:
        risk = "can see which nodes are revoked, but needs an owner's approval to join"
    say(f"Anyone who has it {risk}. Treat it like a password.")
    if invited.scope:
        say(invited.scope)
