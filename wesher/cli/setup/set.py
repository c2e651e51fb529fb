"""`wesher set`: show the settings of the installed service, or change them without cutting the node off."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import BinaryIO, Final

import click

from wesher.admin.diagnosis.host.ingress_rules import judge_planned_ingress
from wesher.admin.settings.applying import apply_proposal
from wesher.admin.settings.editing import (
    plan_edit,
    read_settings_in_force,
    require_container_settings,
    update_setup_for_unit,
)
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.forwarding import update_forwarding
from wesher.admin.settings.planning import (
    Proposal,
    review,
)
from wesher.cli.options import complete_service
from wesher.cli.terminal import say, show
from wesher.common.config.changes import (
    SETTABLE,
    list_marked,
    list_settings,
)
from wesher.common.findings import Severity
from wesher.common.host.release import is_in_container
from wesher.common.mesh_file.parser import ALLOW, MeshFile, parse_mesh_file
from wesher.common.mesh_file.syntax import MAX_FILE_BYTES
from wesher.common.output.messages import CommandError, warn
from wesher.common.output.screen import progress

_UNCHANGED: Final = "nothing has changed"


def _complete_setting(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in sorted(SETTABLE) if name.startswith(incomplete)]


@click.command(epilog=f"Settings: {', '.join(sorted(SETTABLE))}.")
@click.argument("words", nargs=-1, metavar="[NAME=VALUE]...", shell_complete=_complete_setting)
@click.option(
    "--file",
    "source",
    type=click.File("rb"),
    metavar="FILE",
    help="Take the settings from the sections of this mesh file that match the node's name; - is standard input.",
)
@click.option("--check", is_flag=True, help="Only show what would change, and exit with status 4 if anything would.")
@click.option("--force", is_flag=True, help="Keep the new settings even if they cut off this node or others.")
@click.option("--open", "may_open", is_flag=True, help="With --file, allow it to leave this node without access rules.")
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to change.",
    shell_complete=complete_service,
)
def set(*, words: Sequence[str], source: BinaryIO | None, check: bool, force: bool, may_open: bool, unit: str) -> None:
    """NAME is one of the daemon's options without its dashes, and an empty VALUE restores its default. NAME+=VALUE
    adds to a list, and NAME-=VALUE removes from it. Without arguments, prints the settings that differ from the
    defaults.

    With --file, settings that the file doesn't mention are left alone, except that one which has been removed from it
    goes back to its default. A host that is in no mesh yet also takes its owners, overlay net and address from the
    file, so that it has its access rules before it joins. Once it has joined, --file never changes those three.

    A running service takes changes to its access rules, guests and aliases in place. For anything else, including its
    first rule, it is restarted, which keeps the tunnels up. Should it then fail, lose a tunnel, report a new problem or
    cut off anyone who is connected to this host, the previous settings come back and the command exits with status 1.
    They also come back if the command is killed or the power fails. Needs root.
    """
    if source is not None and words:
        raise click.UsageError("pass either --file or NAME=VALUE")
    unit = unit.removesuffix(".service")
    update_setup_for_unit(unit)

    try:
        mesh = None if source is None else _read_mesh_file(source)
        if mesh is None and not words:
            for word in list_settings(read_settings_in_force(unit).variables):
                click.echo(word)
        elif is_in_container():
            require_container_settings(words, mesh)
            show(_UNCHANGED)
        else:
            # --check changes nothing, so it may show a proposal that would need --open.
            with plan_edit(unit, words, mesh, say, may_open=may_open or check) as (file, proposal):
                # Only a mesh file can tell us that another node must not relay, so without one, assume that all may.
                may_relay = mesh.may_relay if mesh else lambda _: True
                _carry_out(unit, file, proposal, may_relay, check=check, force=force)
    except ValueError as error:
        raise CommandError(str(error)) from None


def _read_mesh_file(source: BinaryIO) -> MeshFile:
    try:
        return parse_mesh_file(source.read(MAX_FILE_BYTES + 1))
    except ValueError as error:
        if source.name == "<stdin>":
            raise CommandError(str(error)) from None
        raise CommandError(f"{source.name}: {error}") from None


def _carry_out(
    unit: str, file: SettingsFile, proposal: Proposal, may_relay: Callable[[str], bool], *, check: bool, force: bool
) -> None:
    """Review the proposal, apply it, and print what has changed.

    With `check`, only print the proposal, and exit with status 4 if it would change anything. `may_relay` takes another
    node's name, and says whether that node is allowed to be a relay in place of this one.
    """
    lines = list(_describe_changes(proposal))
    if not check and proposal.opens_on_purpose:
        lines.append("allow: stays empty on purpose, so every node can reach every port")

    if check or not lines:
        show("\n".join(lines) or _UNCHANGED)
    for warning in review(proposal, may_relay, force=force):
        warn(warning)
    if not lines:
        return
    if check:
        sys.exit(4)

    activity = f"restarting {unit}.service" if force else f"restarting {unit}.service, and testing its tunnels"
    restarts = proposal.changed and proposal.is_running and proposal.reload is None
    with progress(activity, is_logged=True) if restarts else nullcontext():
        outcome = apply_proposal(unit, file, proposal, say, force=force)
    show("\n".join([*lines, outcome.text]))

    for warning in outcome.warnings:
        warn(warning)
    if ALLOW in proposal.changed:
        for finding in judge_planned_ingress(proposal.options):
            if finding.severity is not Severity.NOTE:
                warn(finding.text)
    if outcome.affects_forwarding:
        update_forwarding(show)


def _describe_changes(proposal: Proposal) -> Iterator[str]:
    """Yield a line for each setting that gets another value, or that only changes in the file."""
    for change in proposal.changes:
        if change.old != change.new:
            yield f"{change.option.name}: {change.describe(change.old)} -> {change.describe(change.new)}"
        elif any(edit.option is change.option for edit in proposal.edits):
            yield f"{change.option.name}: stays as it is, and its edit in the settings file is undone"
        else:
            origin = "now" if change.option.env_var in list_marked(proposal.text) else "no longer"
            yield f"{change.option.name}: stays as it is, and {origin} comes from the file"
    if proposal.turns_filtering_off:
        yield "this turns filtering off: every node can reach every port"
