"""`wesher upgrade`: the steps that wesher-owner and its trial run on a node (wesher/admin/installer/upgrade.py).

They aren't meant to be typed, so --help leaves them out. wesher-owner, the previous release and the new one call each
other's steps, so these must stay compatible. An answer is a line `upgrade WORD...`, and remarks go to standard error.
"""

from __future__ import annotations

import os
import re
import sys

import click

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.diagnosis.status_faults import list_expected_tunnels
from wesher.admin.installer import layout, progress, release_file, supervisor
from wesher.admin.installer import upgrade as steps
from wesher.admin.installer.install import install_on_trial
from wesher.admin.installer.progress import Answer, Progress, Stage
from wesher.cli.options import pass_daemon
from wesher.common.host.reader import keep_root
from wesher.common.host.release import find_release, is_in_container
from wesher.common.host.root_calls import FOR_PINGS
from wesher.common.output.messages import UserError


def _check_release_name(_ctx: click.Context, _param: click.Parameter, name: str) -> str:
    if not re.fullmatch(layout.RELEASE_NAME, name):
        raise click.BadParameter("it must look like 1.2.3-1")
    return name


_release_argument = click.argument("release", callback=_check_release_name)


class _Step(click.Command):
    """A command that needs root, although its --help doesn't."""

    def invoke(self, ctx: click.Context) -> object:
        if os.geteuid() != 0 and not is_in_container():
            raise UserError("this needs root; use sudo")
        if self.name != "tunnels":
            keep_root()
        return super().invoke(ctx)


@click.group(hidden=True)
def upgrade() -> None:
    """Run a step of `wesher-owner upgrade`. To upgrade only this node, install the new release file."""


upgrade.command_class = _Step


@upgrade.command()
@_release_argument
def plan(release: str) -> None:
    """Name the file that this node needs, and its role."""
    other_way = steps.find_other_way()
    if other_way:
        click.echo(other_way, err=True)
        click.echo("upgrade skip")
        return

    need = "current" if steps.is_current(release) else release_file.get_suffix()
    role = "public" if steps.is_public() else "hidden"
    click.echo(f"upgrade {need} {role}")


@upgrade.command()
@_release_argument
def start(release: str) -> None:
    """Start a trial of the file on standard input."""
    steps.start(release, sys.stdin.buffer, _get_release())


@upgrade.command()
def wait() -> None:
    """Wait a while for the trial to pass or to end."""
    _show_stage(steps.await_stage([Stage.READY]))


@upgrade.command()
def keep() -> None:
    """Confirm a trial that has passed, and wait a while."""
    if progress.read().stage is Stage.READY:
        progress.give_answer(Answer.KEEP)
    _show_stage(steps.await_stage([]))


@upgrade.command()
def undo() -> None:
    """Cancel the trial, if one is open, and wait a while."""
    if steps.find_other_way():
        click.echo(f"upgrade {Stage.DONE}")
        return
    if supervisor.is_trial_open():
        progress.give_answer(Answer.UNDO)
    _show_stage(steps.await_stage([]))


@upgrade.command()
@pass_daemon
def tunnels(daemon: Daemon) -> None:
    """List the nodes that answer through their tunnels.

    Each is listed again with its relay, or as independent if its tunnel needs no third node. Those that have left or
    been revoked are listed as gone.
    """
    drop_root(daemon, *FOR_PINGS)
    status = daemon.get(NodeStatus)
    peers = list_expected_tunnels(status)
    for name, proof in prove_tunnels(peers.values(), daemon).items():
        if not proof.works:
            continue
        click.echo(f"upgrade tunnel {name}")

        peer = peers[name]
        # Two nodes behind NAT gossip through a public one, even if their tunnel is direct.
        has_public_end = not (status.node.hidden and peer.is_hidden)
        if peer.relay is not None:
            click.echo(f"upgrade relayed {name} {peer.relay}")
        elif peer.path == "direct" and has_public_end:
            click.echo(f"upgrade independent {name}")

    for member in daemon.get(MemberList).members:
        if member.state in ("left", "revoked"):
            click.echo(f"upgrade gone {member.name}")


@upgrade.command()
def supervise() -> None:
    """Run the trial, or undo an interrupted one."""
    supervisor.supervise()


@upgrade.command()
def install() -> None:
    """Move the services over to this release for its trial."""
    install_on_trial(_get_release())


@upgrade.command()
def finish() -> None:
    """Replace the previous release for good."""
    supervisor.finish()


def _show_stage(trial: Progress) -> None:
    """Print the trial's stage. Once it is over, its remark comes first."""
    if trial.remark and trial.stage in (Stage.DONE, Stage.FAILED):
        click.echo(trial.remark, err=True)
    click.echo(f"upgrade {trial.stage}")


def _get_release() -> str:
    release = find_release()
    if not release:
        raise UserError(steps.find_other_way())
    return release
