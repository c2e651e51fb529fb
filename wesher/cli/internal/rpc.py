"""`wesher rpc`: this node's side of wesher-owner (wesher/common/rpc/protocol.py).

Each process takes one request, so that those which only read can drop root before they hear from the agent.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import click

from wesher.admin.control.statements import send_statements
from wesher.admin.rpc import diagnosis, identity
from wesher.admin.rpc.facts import gather_facts, read_own_settings
from wesher.admin.rpc.guests import (
    cut_off_guests,
    erase_guest_key,
    filter_exit,
    read_guest_key,
    remember_guests,
    retire_guests,
    serve_guests,
)
from wesher.admin.rpc.probes import admit_probe, dismiss_probe
from wesher.admin.settings.applying import Outcome, apply_plan
from wesher.admin.settings.closing import apply_closing, is_closing, review_closing
from wesher.admin.settings.container import require_settings
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import (
    CutsConnections,
    SettingsPlan,
    get_daemon,
    plan_changes,
    review,
    review_first_rules,
)
from wesher.admin.settings.service import undo_abandoned_trial
from wesher.cli.setup.set import update_forwarding
from wesher.cli.troubleshooting.status import check_health
from wesher.common.config.changes import BY_VARIABLE, Change, add_resets, check_changes, check_value, list_differences
from wesher.common.host.reader import keep_root
from wesher.common.host.release import is_in_container
from wesher.common.output.messages import CommandError, NeedsForce, NotPossibleInContainer, UserError
from wesher.common.rpc import protocol
from wesher.common.rpc.diagnosis import ExamineDevice, ExamineFirewall, ExamineRoute, ExamineService, ExamineTunnel
from wesher.common.rpc.protocol import Apply, Deliver, Done, Enrol, GetHealth, GetPlan, Health, Refusal
from wesher.common.rpc.rules_reports import RulesReports
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import NoUnit
from wesher.common.wording.advice import update_setup


@click.command(hidden=True)
@click.option("--unit", default="wesher", metavar="NAME", help="The service that the request is about.")
def rpc(unit: str) -> None:
    """Answers one request of wesher-owner."""
    try:
        request = protocol.decode(sys.stdin.buffer.read(protocol.MAX_BYTES), *_HANDLERS)
    except ValueError:
        raise click.UsageError("this version does not understand the request; upgrade it") from None

    instance = Instance.of_unit(unit).name
    if instance:
        update_setup(interface=instance)
    handle, needs_root = _HANDLERS[type(request)]
    if needs_root:
        keep_root()

    try:
        answer = handle(unit, request)
    except CutsConnections as error:
        answer = Refusal(text=f"{error.reason}, or name each source in --cut-off")
    except NeedsForce as error:
        answer = Refusal(text=error.reason)
    except (UserError, ValueError, NoUnit) as error:
        answer = Refusal(text=str(error), is_container=isinstance(error, NotPossibleInContainer))
    except OSError as error:
        subject = error.filename or "the settings"
        answer = Refusal(text=f"cannot change {subject}: {error.strerror}; fix that")

    encoded = protocol.encode(answer).decode("ascii")
    click.echo(f"\n{encoded}", nl=False)  # a login's greeting may precede this, and lack its last newline


def _check_health(unit: str, _request: GetHealth) -> Health:
    report = check_health(get_daemon(read_own_settings(unit)))
    return Health(
        problems=tuple(report.problems),
        warnings=tuple(report.warnings),
        is_firewalled=report.is_firewalled,
        subjects=report.subjects,
        broken=report.broken,
    )


def _ask_members(unit: str, request: protocol.AskMembers) -> RulesReports:
    return get_daemon(read_own_settings(unit)).post(RulesReports, {"names": [name.raw for name in request.names]})


def _deliver(unit: str, request: Deliver) -> Done:
    send_statements(get_daemon(read_own_settings(unit)), request.statements)
    return Done()


def _serve_guests(unit: str, request: protocol.ServeGuests) -> Done:
    return serve_guests(unit, read_own_settings(unit), request)


def _plan(unit: str, request: GetPlan) -> protocol.Plan:
    """Return the present value of each setting that the request would change, without applying it."""
    if is_in_container():
        variables = read_own_settings(unit).variables
        values = add_resets(_read_values(request.values))
        check_changes(variables, values)
        differences = list_differences(variables, values)
        return protocol.Plan(present=_list_present_values(differences), digest=None)

    with _lock_settings(unit) as file:
        plan = plan_changes(unit, file, {}, _read_values(request.values))
        warnings = _review(plan, request)
    return protocol.Plan(present=_list_present_values(plan.changes), warnings=warnings, digest=plan.digest)


def _list_present_values(changes: Iterable[Change]) -> protocol.Values:
    return tuple((change.option.env_var, change.old) for change in changes)


def _apply(unit: str, request: Apply) -> Done:
    """Apply the plan that the owner has seen. Raises CommandError if the settings have changed since then."""
    with _lock_settings(unit) as file:
        plan = plan_changes(unit, file, {}, _read_values(request.values))
        if plan.digest != request.digest:
            raise CommandError("its settings have changed since you saw the plan; run the command again")
        _review(plan, request)
        if is_closing(plan):
            return _conclude(plan, apply_closing(unit, file, plan))
        return _change(unit, file, plan, may_open=request.may_open, force=False)


def _enrol(unit: str, request: Enrol) -> Done:
    """Give this host its identity and its settings, even if they cut off a connection.

    A container can't change its settings, so there this raises NotPossibleInContainer unless it has them already.
    """
    values = _read_values(request.values)
    identity_values = _read_values(request.identity)
    if is_in_container():
        require_settings(read_own_settings(unit), values | identity_values)
        return Done()

    with _lock_settings(unit) as file:
        plan = plan_changes(unit, file, identity_values, values)
        done = _change(unit, file, plan, may_open=request.may_open, force=True)
    return Done(warnings=(*done.warnings, *review_first_rules(plan)))


def _review(plan: SettingsPlan, request: GetPlan) -> tuple[str, ...]:
    """Return the warnings about a plan. Raises CommandError if it would cut off a node, or a connection that the
    request doesn't name in `cut_off`."""
    if is_closing(plan):
        return tuple(review_closing(plan, request.cut_off))
    non_relays = {name.raw for name in request.non_relays}
    return tuple(review(plan, lambda name: name not in non_relays, force=False, cut_off=request.cut_off))


def _change(unit: str, file: SettingsFile, plan: SettingsPlan, *, may_open: bool, force: bool) -> Done:
    """Apply the plan. Raises CommandError if it turns filtering off without `may_open`."""
    if plan.turns_filtering_off and not may_open:
        raise CommandError("the file would let every node reach every port; if you want that, name this one in --open")
    return _conclude(plan, apply_plan(unit, file, plan, _ignore, force=force))


def _conclude(plan: SettingsPlan, outcome: Outcome) -> Done:
    """Update the forwarding rules if the applied plan affects them, and return the answer with its warnings."""
    if outcome.affects_forwarding:
        update_forwarding()

    warnings = list(outcome.warnings)
    needs_restart = plan.service is None and bool(plan.changed)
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


class _Handler(NamedTuple):
    handle: Callable[[str, Any], object]
    needs_root: bool = False  # whether it still needs root once the agent has answered


_HANDLERS: Final[Mapping[type, _Handler]] = {
    protocol.GetFacts: _Handler(gather_facts),
    GetHealth: _Handler(_check_health),
    protocol.AskMembers: _Handler(_ask_members),
    ExamineTunnel: _Handler(diagnosis.examine_tunnel),
    ExamineRoute: _Handler(diagnosis.examine_route),
    ExamineDevice: _Handler(diagnosis.examine_device),
    ExamineFirewall: _Handler(diagnosis.examine_firewall),
    ExamineService: _Handler(diagnosis.examine_service),
    Deliver: _Handler(_deliver),
    GetPlan: _Handler(_plan, needs_root=True),
    Apply: _Handler(_apply, needs_root=True),
    Enrol: _Handler(_enrol, needs_root=True),
    protocol.RememberGuests: _Handler(remember_guests),
    protocol.CutOffGuests: _Handler(cut_off_guests),
    protocol.RetireGuests: _Handler(retire_guests),
    protocol.ServeGuests: _Handler(_serve_guests, needs_root=True),
    protocol.FilterExit: _Handler(filter_exit),
    protocol.GetGuestKey: _Handler(read_guest_key),
    protocol.EraseGuestKey: _Handler(erase_guest_key),
    protocol.AdmitProbe: _Handler(admit_probe),
    protocol.DismissProbe: _Handler(dismiss_probe),
    protocol.CheckRename: _Handler(identity.check_rename),
    protocol.PrepareIdentity: _Handler(identity.prepare, needs_root=True),
    protocol.ChangeIdentity: _Handler(identity.begin, needs_root=True),
    protocol.GetIdentity: _Handler(identity.report, needs_root=True),
}
