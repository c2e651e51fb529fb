"""`wesher set`: show the settings of the installed service, or change them without cutting the node off."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import BinaryIO, Final

import click

from wesher.admin.control.command_answers import MemberList
from wesher.admin.diagnosis.host.ingress_rules import judge_planned_ingress
from wesher.admin.settings.applying import Outcome, apply_plan
from wesher.admin.settings.container import read_container_settings, require_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.forwarding import update_forwarding
from wesher.admin.settings.planning import (
    SettingsPlan,
    find_own_name,
    find_service,
    get_daemon,
    is_member,
    plan_changes,
    read_settings,
    review,
)
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.cli.options import complete_service
from wesher.cli.terminal import say, show
from wesher.common.config.changes import (
    SETTABLE,
    add_resets,
    check_changes,
    list_differences,
    list_marked,
    list_settings,
    parse_changes,
)
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.findings import Severity
from wesher.common.host.release import is_in_container
from wesher.common.mesh_file.parser import ALLOW, MAX_FILE_BYTES, MeshFile, parse_mesh_file
from wesher.common.output.messages import CommandError, UserError, warn
from wesher.common.output.screen import progress
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, read_env_file, read_variables
from wesher.common.service.systemd import NoUnit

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

    If the service is running, it is restarted, which keeps the tunnels up. Should it then fail, lose a tunnel, report a
    new problem or cut off anyone who is connected to this host, the previous settings come back and the command exits
    with status 1. They also come back if the command is killed or the power fails. Needs root.
    """
    if source is not None and words:
        raise click.UsageError("pass either --file or NAME=VALUE")
    unit = unit.removesuffix(".service")
    file = SettingsFile.of_service(unit)

    try:
        mesh = None if source is None else _read_mesh_file(source)
        if mesh is None and not words:
            _print_settings(unit, file)
        elif is_in_container():
            _require_container_settings(words, mesh)
        else:
            _change_settings(unit, file, words, mesh, check=check, force=force, may_open=may_open)
    except (ValueError, NoUnit) as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"cannot change {file.path}: {error.strerror}; fix that and try again") from None


def _print_settings(unit: str, file: SettingsFile) -> None:
    if is_in_container():
        settings = read_container_settings()
    else:
        read_env_file(file.path)  # or we would list what isn't in force
        settings = read_settings(find_service(unit), file)
    for word in list_settings(settings.variables):
        click.echo(word)


def _require_container_settings(words: Sequence[str], mesh: MeshFile | None) -> None:
    """Check that this container already has the settings in `words` or the `mesh` file, since it can't change its own.
    Raises NotPossibleInContainer, with the variables to set, if it doesn't."""
    settings = read_container_settings()
    if mesh is None:
        changes = parse_changes(words, settings.variables)
    else:
        changes = add_resets(_select_own_values(mesh, settings))
    check_changes(settings.variables, changes)
    require_settings(settings, changes)
    show(_UNCHANGED)


def _change_settings(
    unit: str,
    file: SettingsFile,
    words: Sequence[str],
    mesh: MeshFile | None,
    *,
    check: bool,
    force: bool,
    may_open: bool,
) -> None:
    """Lock the settings file, plan the changes in `words` or the `mesh` file, and carry them out."""
    if os.geteuid() != 0:
        raise CommandError("only root can change the settings; use sudo")

    with file.locked(partial(say, "waiting for another `wesher set` to finish")):
        undo_abandoned_trial(unit, file, say)
        read_env_file(file.path, unchecked=OPTIONS_BY_VARIABLE)  # before `+=` and `-=` rely on it
        settings = read_settings(find_service(unit), file)
        if mesh is None:
            plan = plan_changes(unit, file, parse_changes(words, settings.variables))
            # Only a mesh file can tell us that another node must not relay, so assume that they all may.
            _carry_out(unit, file, plan, may_relay=lambda _: True, check=check, force=force)
        else:
            # --check changes nothing, so it may show a plan that would need --open.
            plan = _plan_mesh_file(unit, file, settings, mesh, may_open=may_open or check)
            _carry_out(unit, file, plan, may_relay=mesh.may_relay, check=check, force=force)


def _read_mesh_file(source: BinaryIO) -> MeshFile:
    try:
        return parse_mesh_file(source.read(MAX_FILE_BYTES + 1))
    except ValueError as error:
        if source.name == "<stdin>":
            raise CommandError(str(error)) from None
        raise CommandError(f"{source.name}: {error}") from None


def _select_own_values(mesh: MeshFile, settings: Settings) -> dict[str, str]:
    """Return this node's part of a mesh file, and warn about sections that are probably misspelled."""
    name = find_own_name(settings)
    with suppress(UserError):
        members = get_daemon(settings).get(MemberList).members
        member_names = [str(member.name) for member in members]
        for doubt in mesh.list_doubts([name, *member_names]):
            warn(doubt)
    return dict(mesh.select(name))


def _plan_mesh_file(
    unit: str, file: SettingsFile, settings: Settings, mesh: MeshFile, *, may_open: bool
) -> SettingsPlan:
    """Plan the changes that give this node its settings from a mesh file.

    A host that is in no mesh yet also takes its identity (owners, overlay net and address) from the file.

    `may_open` permits a node without access rules. Without it, raises CommandError if the plan turns filtering off, or
    if a new host would have no rules although the file has some for other nodes.
    """
    name = find_own_name(settings)
    is_new = not is_member(settings)
    identity_in_file = _select_identity(mesh, name)
    if is_new:
        identity_changes = identity_in_file
    else:
        identity_changes = {}  # a member keeps its identity
        _warn_of_other_identity(settings, identity_in_file)

    values = _select_own_values(mesh, settings)
    if may_open and not settings.get_explicit("allow"):
        values.setdefault(ALLOW, "")  # an empty variable records that the node is open on purpose
    plan = plan_changes(unit, file, identity_changes, values)
    if may_open:
        return plan

    if plan.turns_filtering_off:
        raise CommandError(f"the file would let every node reach every port of {name}; if you want that, add --open")
    if is_new and not plan.options.allow and mesh.overlooks(name):
        raise CommandError(f"the file has access rules, but none for {name}; check its name, or add --open")
    return plan


def _select_identity(mesh: MeshFile, name: str) -> dict[str, str]:
    """Return the owners, the overlay net and the address of the node `name` as variables, if the file has them."""
    inventory = mesh.inventory
    identity = {
        "WESHER_OWNER": describe_value(inventory.owner_keys),
        "WESHER_OVERLAY_NET": describe_value(inventory.net),
        "WESHER_ADDRESS": describe_value(inventory.addresses.get(name.lower())),
    }
    return {variable: value for variable, value in identity.items() if value}


def _warn_of_other_identity(settings: Settings, identity: Mapping[str, str]) -> None:
    for option, old, new in list_differences(settings.variables, identity):
        if sorted(old.split(",")) != sorted(new.split(",")):  # each node may list its owners in its own order
            warn(f"this node's {option.name} differs from the file's, and stays as it is; see: wesher-owner status")


def _carry_out(
    unit: str, file: SettingsFile, plan: SettingsPlan, may_relay: Callable[[str], bool], *, check: bool, force: bool
) -> None:
    """Review the plan, apply it, and print what has changed.

    With `check`, only print the plan, and exit with status 4 if it would change anything. `may_relay` takes another
    node's name, and says whether that node is allowed to be a relay in place of this one.
    """
    lines = list(_describe_changes(plan))
    if not check and _adds_empty_allow(plan):
        lines.append("allow: stays empty on purpose, so every node can reach every port")

    if not lines:
        show(_UNCHANGED)
        _review_and_warn(plan, may_relay, force=force)
        return
    if check:
        show("\n".join(lines))
        _review_and_warn(plan, may_relay, force=force)
        sys.exit(4)

    _review_and_warn(plan, may_relay, force=force)
    outcome = _apply_with_progress(unit, file, plan, force=force)
    show("\n".join([*lines, outcome.text]))
    for warning in outcome.warnings:
        warn(warning)
    if ALLOW in plan.changed:
        _warn_of_host_firewall(plan)
    if outcome.affects_forwarding:
        update_forwarding(show)


def _review_and_warn(plan: SettingsPlan, may_relay: Callable[[str], bool], *, force: bool) -> None:
    for warning in review(plan, may_relay, force=force):
        warn(warning)


def _adds_empty_allow(plan: SettingsPlan) -> bool:
    """Return whether the plan writes an empty WESHER_ALLOW where there was none, which marks the node as open."""
    return ALLOW not in plan.settings.variables and read_variables(plan.text).get(ALLOW) == ""


def _apply_with_progress(unit: str, file: SettingsFile, plan: SettingsPlan, *, force: bool) -> Outcome:
    """Apply the plan, and show progress if that restarts the service."""
    activity = f"restarting {unit}.service"
    if not force:
        activity += ", and testing its tunnels"
    needs_restart = plan.changed and plan.is_running
    with progress(activity, is_logged=True) if needs_restart else nullcontext():
        return apply_plan(unit, file, plan, say, force=force)


def _warn_of_host_firewall(plan: SettingsPlan) -> None:
    """Warn if the host's own firewall is at odds with the plan's access rules."""
    for finding in judge_planned_ingress(plan.options):
        if finding.severity is not Severity.NOTE:
            warn(finding.text)


def _describe_changes(plan: SettingsPlan) -> Iterator[str]:
    """Yield a line for each setting that gets another value, or that starts or stops coming from the mesh file."""
    for change in plan.changes:
        if change.old != change.new:
            yield f"{change.option.name}: {change.describe(change.old)} -> {change.describe(change.new)}"
        else:
            origin = "now" if change.option.env_var in list_marked(plan.text) else "no longer"
            yield f"{change.option.name}: stays as it is, and {origin} comes from the file"
    if plan.turns_filtering_off:
        yield "this turns filtering off: every node can reach every port"
