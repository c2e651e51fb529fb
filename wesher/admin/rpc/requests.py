"""The table of wesher-owner's requests (common/rpc/protocol.py), and the translation of errors into refusals.

Each process takes one request, so that those which only read can drop root before they hear from the agent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from wesher.admin.connections import search
from wesher.admin.control.daemon import drop_root
from wesher.admin.control.statements import send_statements
from wesher.admin.diagnosis.checkup import check_health
from wesher.admin.rpc import diagnosis, identity, joining, settings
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
from wesher.admin.settings.editing import update_setup_for_unit
from wesher.admin.settings.planning import (
    CutsConnections,
    get_daemon,
)
from wesher.common.connections.entries import GetRuleUses, SearchRecord
from wesher.common.host.reader import keep_root
from wesher.common.output.messages import NeedsForce, NotPossibleInContainer, UserError
from wesher.common.rpc import protocol
from wesher.common.rpc.diagnosis import ExamineDevice, ExamineFirewall, ExamineRoute, ExamineService, ExamineTunnel
from wesher.common.rpc.protocol import Apply, Deliver, Done, Enrol, GetHealth, Health, Refusal, ReviewSettings
from wesher.common.rpc.rules_reports import RulesReports
from wesher.common.service.systemd import NoUnit
from wesher.common.wording.advice import adapt_commands


def decode_request(data: bytes) -> object:
    """Return the request in `data`. Raises ValueError if it is invalid, or this version doesn't know it."""
    return protocol.decode(data, *_HANDLERS)


def answer(unit: str, request: object) -> object:
    """Carry out a request about the service `unit`, and return the answer, which is a Refusal if that has failed."""
    reply = _handle(unit, request)

    # The commands in these texts are for the user to paste on this host.
    if isinstance(reply, Refusal):
        return replace(reply, text=adapt_commands(reply.text))
    if isinstance(reply, Done | protocol.SettingsReview):
        return replace(reply, warnings=tuple(map(adapt_commands, reply.warnings)))
    return reply


def _handle(unit: str, request: object) -> object:
    update_setup_for_unit(unit)
    handler = _HANDLERS[type(request)]
    if handler.needs_root:
        keep_root()

    try:
        return handler.handle(unit, request)
    except CutsConnections as error:
        return Refusal(text=f"{error.reason}, or name each source in --cut-off")
    except NeedsForce as error:
        return Refusal(text=error.reason)
    except (UserError, ValueError, NoUnit) as error:
        return Refusal(text=str(error), is_container=isinstance(error, NotPossibleInContainer))
    except OSError as error:
        subject = error.filename or "the settings"
        return Refusal(text=f"cannot change {subject}: {error.strerror}; fix that")


def _check_health(unit: str, _request: GetHealth) -> Health:
    checkup = check_health(get_daemon(read_own_settings(unit)))
    return Health(
        problems=tuple(finding.text for finding in checkup.problems),
        warnings=tuple(finding.text for finding in checkup.warnings),
        is_firewalled=checkup.is_firewalled,
        subjects=tuple(finding.subjects for finding in checkup.problems),
        broken=checkup.unreached,
    )


def _ask_members(unit: str, request: protocol.AskMembers) -> RulesReports:
    daemon = get_daemon(read_own_settings(unit))
    drop_root(daemon)
    return daemon.post(RulesReports, {"names": [name.raw for name in request.names]})


def _deliver(unit: str, request: Deliver) -> Done:
    daemon = get_daemon(read_own_settings(unit))
    drop_root(daemon)
    send_statements(daemon, request.statements)
    return Done()


def _serve_guests(unit: str, request: protocol.ServeGuests) -> Done:
    return serve_guests(unit, read_own_settings(unit), request)


class _Handler(NamedTuple):
    handle: Callable[[str, Any], object]
    needs_root: bool = False  # even once the agent has answered; otherwise it calls `drop_root` before it asks


_HANDLERS: Final[Mapping[type, _Handler]] = {
    protocol.GetFacts: _Handler(gather_facts),
    GetHealth: _Handler(_check_health),
    protocol.AskMembers: _Handler(_ask_members),
    ExamineTunnel: _Handler(diagnosis.examine_tunnel),
    ExamineRoute: _Handler(diagnosis.examine_route),
    ExamineDevice: _Handler(diagnosis.examine_device),
    ExamineFirewall: _Handler(diagnosis.examine_firewall),
    ExamineService: _Handler(diagnosis.examine_service),
    SearchRecord: _Handler(search.search_for_owner),
    GetRuleUses: _Handler(search.list_rule_uses),
    Deliver: _Handler(_deliver),
    protocol.Invite: _Handler(joining.invite),
    protocol.Join: _Handler(joining.join, needs_root=True),
    ReviewSettings: _Handler(settings.review_settings, needs_root=True),
    Apply: _Handler(settings.apply, needs_root=True),
    Enrol: _Handler(settings.enrol, needs_root=True),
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
