"""Show or change a node's settings on the node itself, from NAME=VALUE words or from a mesh file."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.in_force import name_edits
from wesher.admin.settings.container import read_container_settings, require_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import (
    Proposal,
    find_edits,
    find_own_name,
    find_service,
    get_daemon,
    is_member,
    plan_changes,
    read_present_settings,
    read_settings,
)
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.common.config.changes import (
    BY_VARIABLE,
    add_resets,
    check_changes,
    list_differences,
    parse_changes,
)
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.host.release import is_in_container
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError, UserError, warn
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, Instance, check_env_text, read_env_file
from wesher.common.service.systemd import NoUnit
from wesher.common.wording.advice import update_setup
from wesher.common.wording.faults import Fault


def update_setup_for_unit(unit: str) -> None:
    """Have the commands in messages name this service. Raises CommandError if it isn't one of wesher's."""
    if instance := Instance.of_unit(unit).name:
        update_setup(interface=instance)


def read_settings_in_force(unit: str) -> Settings:
    """Return the settings that the service or the container runs with, or would start with, and warn if the file has
    others. Raises UserError if it has a mistake."""
    file = SettingsFile.of_service(unit)
    if is_in_container():
        return read_container_settings()
    with _translating_errors(file):
        text = read_env_file(file.path)
        service = find_service(unit)
        edits = find_edits(service, file, text)
        if edits:
            update_setup(service=unit if service else "")
            warn(str(Fault.SETTINGS_NOT_IN_FORCE(path=file.path, names=name_edits(edits))))
        return read_present_settings(service, file, fallback=None)


def require_container_settings(words: Sequence[str], mesh: MeshFile | None) -> None:
    """Check that this container already has the settings in `words` or the `mesh` file, since it can't change its own.
    Raises NotPossibleInContainer, with the variables to set, if it doesn't."""
    settings = read_container_settings()
    if mesh is None:
        changes = parse_changes(words, settings.variables)
    else:
        changes = add_resets(_select_own_values(mesh, settings))
    check_changes(settings.variables, changes)
    require_settings(settings, changes)


@contextmanager
def plan_edit(
    unit: str, words: Sequence[str], mesh: MeshFile | None, note: Callable[[str], None], *, may_open: bool
) -> Iterator[tuple[SettingsFile, Proposal]]:
    """Lock the settings file for the block, and yield it with the proposal for the `words` or the `mesh` file.

    Raises UserError if that is refused, or the block can't change the file. `may_open` is as in `_plan_mesh_file`.
    """
    file = SettingsFile.of_service(unit)
    if os.geteuid() != 0:
        raise CommandError("only root can change the settings; use sudo")

    with _translating_errors(file), file.locked(partial(note, "waiting for another `wesher set` to finish")):
        undo_abandoned_trial(unit, file, note)
        text = read_env_file(file.path, unchecked=OPTIONS_BY_VARIABLE)  # before `+=` and `-=` rely on it
        service = find_service(unit)
        settings = read_settings(service, file)

        edits = find_edits(service, file, text)
        if any(edit.option.env_var not in BY_VARIABLE for edit in edits):  # no trial could undo those
            check_env_text(file.path, text)
            update_setup(service=unit if service else "")
            raise CommandError(str(Fault.SETTINGS_NOT_IN_FORCE(path=file.path, names=name_edits(edits))))
        if edits:
            warn(f"this includes the changes in {file.path} that are not in force yet: {name_edits(edits)}")

        if mesh is None:
            yield file, plan_changes(unit, file, parse_changes(words, settings.variables))
        else:
            yield file, _plan_mesh_file(unit, file, settings, mesh, may_open=may_open)


@contextmanager
def _translating_errors(file: SettingsFile) -> Iterator[None]:
    try:
        yield
    except NoUnit as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"cannot change {file.path}: {error.strerror}; fix that and try again") from None


def _plan_mesh_file(unit: str, file: SettingsFile, settings: Settings, mesh: MeshFile, *, may_open: bool) -> Proposal:
    """Plan the changes that give this node its settings from a mesh file.

    A host that is in no mesh yet also takes its identity (owners, overlay net and address) from the file.

    `may_open` permits a node without access rules. Without it, raises CommandError if the change turns filtering off,
    or if a new host would have no rules although the file has some for other nodes.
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
    proposal = plan_changes(unit, file, identity_changes, values)
    if may_open:
        return proposal

    if proposal.turns_filtering_off:
        raise CommandError(f"the file would let every node reach every port of {name}; if you want that, add --open")
    if is_new and not proposal.new_policy.is_filtering and mesh.overlooks(name):
        raise CommandError(f"the file has access rules, but none for {name}; check its name, or add --open")
    return proposal


def _select_own_values(mesh: MeshFile, settings: Settings) -> dict[str, str]:
    """Return this node's part of a mesh file, and warn about sections that are probably misspelled."""
    name = find_own_name(settings)
    with suppress(UserError):
        members = get_daemon(settings).get(MemberList).members
        member_names = [str(member.name) for member in members]
        for doubt in mesh.list_doubts([name, *member_names]):
            warn(doubt)
    return dict(mesh.select(name))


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
