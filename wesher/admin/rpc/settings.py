"""Review and apply the settings that the mesh file has for this node."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from wesher.admin.control.in_force import name_edits, read_in_force
from wesher.admin.rpc.facts import read_own_settings
from wesher.admin.settings.applying import Outcome, apply_proposal
from wesher.admin.settings.container import require_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.forwarding import update_forwarding
from wesher.admin.settings.names import review_in_container
from wesher.admin.settings.narrowing import apply_narrowing, is_narrowing, review_narrowing
from wesher.admin.settings.planning import (
    Proposal,
    plan_changes,
    review,
    review_first_rules,
)
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.common.config.changes import (
    BY_VARIABLE,
    Change,
    add_resets,
    check_changes,
    check_value,
    list_differences,
    list_marked,
)
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError
from wesher.common.policy.method import Method
from wesher.common.policy.narrowing import only_narrows
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import Apply, Done, Enrol, ReviewSettings
from wesher.common.service.instance import Instance
from wesher.common.wording.faults import Fault


def review_settings(unit: str, request: ReviewSettings) -> protocol.SettingsReview:
    """Return the present value of each setting that the request would change, without applying it."""
    if is_in_container():
        variables = read_own_settings(unit).variables
        values = add_resets(_read_values(request.values))
        check_changes(variables, values)
        differences = list_differences(variables, values)
        remarks = tuple(review_in_container({**variables, **values}))
        return protocol.SettingsReview(present=_list_present_values(differences), warnings=remarks, digest=None)

    with _lock_settings(unit) as file:
        proposal = _propose(unit, file, request)._replace(own_logins=request.own_logins)
        warnings = (*_describe_rejection(file, proposal), *_review(proposal, request))
    present = _list_present_values(proposal.changes)
    return protocol.SettingsReview(
        present=present, warnings=warnings, digest=proposal.digest, method=_choose_method(proposal)
    )


def _choose_method(proposal: Proposal) -> Method:
    if not proposal.changed or not proposal.is_running:
        return Method.SAVE
    if proposal.reload is not None:
        return Method.IN_PLACE
    return Method.NARROW if is_narrowing(proposal) else Method.TRIAL


def _list_present_values(changes: Iterable[Change]) -> protocol.Values:
    return tuple((change.option.env_var, change.old) for change in changes)


def apply(unit: str, request: Apply) -> Done:
    """Apply the proposal that the owner has seen. Raises CommandError if the settings have changed since then."""
    with _lock_settings(unit) as file:
        proposal = _propose(unit, file, request)._replace(own_logins=request.own_logins)
        if proposal.digest != request.digest:
            raise CommandError("its settings have changed since you saw the plan; run the command again")
        if not request.may_restart and _choose_method(proposal) is Method.TRIAL:
            raise CommandError(
                "it needs a restart for this change, unlike when you saw the plan; run the command again"
            )
        _review(proposal, request)

        rejection = _describe_rejection(file, proposal)
        if proposal.fallback is not None:
            file.reject(proposal.fallback)
        if is_narrowing(proposal):
            done = _conclude(proposal, apply_narrowing(unit, file, proposal))
        else:
            done = _change(unit, file, proposal, may_open=request.may_open, force=False)
    return replace(done, warnings=(*rejection, *done.warnings))


def _propose(unit: str, file: SettingsFile, request: ReviewSettings) -> Proposal:
    """Work out the request's change. Whatever root has written into the file must not come into force unseen, so a
    mistake or an edit stops any change that doesn't replace it. But narrowing must always work, and then starts from
    the settings in force."""
    values = _read_values(request.values)
    fallback = file.read_fallback()
    if fallback is not None:
        proposal = plan_changes(unit, file, {}, values, fallback)
        if proposal.changed and only_narrows(proposal.settings, proposal.new_settings):
            return proposal

    proposal = plan_changes(unit, file, {}, values)
    replaced = add_resets(values, list_marked(file.read()))
    other_edits = [edit for edit in proposal.edits if edit.option.env_var not in replaced]
    if not other_edits:
        return proposal

    proposal = plan_changes(unit, file, {}, values, read_in_force(Instance.of_unit(unit)))
    if proposal.changed and only_narrows(proposal.settings, proposal.new_settings):
        return proposal
    raise CommandError(str(Fault.SETTINGS_NOT_IN_FORCE(path=file.path, names=name_edits(other_edits))))


def _describe_rejection(file: SettingsFile, proposal: Proposal) -> tuple[str, ...]:
    if proposal.fallback is None:
        return ()
    text = f"{file.path} is not in force, so this change starts from the last good settings, and replaces it"
    if os.path.lexists(file.path):
        text += f"; the present version goes to {file.locate_rejected()}"
    return (text,)


def enrol(unit: str, request: Enrol) -> Done:
    """Give this host its identity and its settings, even if they cut off a connection.

    A container can't change its settings, so there this raises NotPossibleInContainer unless it has them already.
    """
    values = _read_values(request.values)
    identity_values = _read_values(request.identity)
    if is_in_container():
        require_settings(read_own_settings(unit), values | identity_values)
        return Done()

    with _lock_settings(unit) as file:
        proposal = plan_changes(unit, file, identity_values, values)
        done = _change(unit, file, proposal, may_open=request.may_open, force=True)
    return Done(warnings=(*done.warnings, *review_first_rules(proposal)))


def _review(proposal: Proposal, request: ReviewSettings) -> tuple[str, ...]:
    """Return the warnings about a proposal. Raises CommandError if it would cut off a node, or one of the owner's
    logins that the request doesn't name in `cut_off`."""
    if is_narrowing(proposal):
        return tuple(review_narrowing(proposal, request.cut_off))
    non_relays = {name.raw for name in request.non_relays}
    return tuple(review(proposal, lambda name: name not in non_relays, force=False, cut_off=request.cut_off))


def _change(unit: str, file: SettingsFile, proposal: Proposal, *, may_open: bool, force: bool) -> Done:
    """Apply the proposal. Raises CommandError if it turns filtering off without `may_open`."""
    if proposal.turns_filtering_off and not may_open:
        raise CommandError("the file would let every node reach every port; if you want that, name this one in --open")
    return _conclude(proposal, apply_proposal(unit, file, proposal, _ignore, force=force))


def _conclude(proposal: Proposal, outcome: Outcome) -> Done:
    """Update the forwarding rules if the applied proposal affects them, and return the answer with its warnings."""
    if outcome.affects_forwarding:
        update_forwarding(_ignore)

    warnings = list(outcome.warnings)
    needs_restart = proposal.service is None and bool(proposal.changed)
    if needs_restart:  # wesher runs by hand here, and the text says to restart it
        warnings.append(outcome.text)
    return Done(warnings=tuple(warnings), needs_restart=needs_restart)


def _read_values(values: protocol.Values) -> dict[str, str]:
    """Return a request's settings by variable. Raises CommandError or ValueError if one is unknown or invalid."""
    for variable, value in values:
        if variable not in BY_VARIABLE:
            raise CommandError(f"this version has no setting {variable}; upgrade it")
        check_value(BY_VARIABLE[variable], value)
    return dict(values)


@contextmanager
def _lock_settings(unit: str) -> Iterator[SettingsFile]:
    """Lock the service's settings file, undo any change whose trial was abandoned, and yield the file."""
    file = SettingsFile.of_service(unit)
    with file.locked(on_wait=lambda: None):
        undo_abandoned_trial(unit, file, _ignore)
        yield file


def _ignore(_note: str) -> None:
    pass
