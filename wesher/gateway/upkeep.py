"""Apply the forwarding plan, check the result, and record a verdict for the agents. watcher.py keeps doing that."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from typing import NamedTuple

from privhelper.bounds import Network
from wesher.common.config.options import GUESTS_FILE
from wesher.common.host.files import read_text
from wesher.common.host.programs import run_program
from wesher.common.output import messages
from wesher.common.parsing.bounded_json import to_json
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import has_systemd
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name
from wesher.gateway import state
from wesher.gateway.guests import Guest, read_claim
from wesher.gateway.health import judge, read_plan_out_interfaces, recording_verdicts
from wesher.gateway.names import service as names
from wesher.gateway.roster import ROSTER_FILE, Roster
from wesher.gateway.rules import Forwarding
from wesher.gateway.system import apply_forwarding, has_tables
from wesher.gateway.tables import Tables


class Outcome(NamedTuple):
    """The result of applying a plan. `is_left_on_for_others` says that wesher no longer needs forwarding, but has left
    it on because other programs may rely on it."""

    warnings: Sequence[str] = ()
    is_left_on_for_others: bool = False


def apply(plan: Forwarding) -> Outcome:
    """Save and enforce a new plan. Its verdicts expire unless a watcher renews them. Raises UserError if the state
    can't be written, or the kernel's rules and sysctls can't be changed."""
    if plan.is_empty() and not has_tables() and not os.path.exists(state.PLAN_FILE):
        return Outcome()

    with state.locked():
        state.write_plan(plan)
        names.write_clients(plan)
        write_roster(plan)
        with recording_verdicts(plan) as verdicts:
            out_interfaces = read_plan_out_interfaces(plan)
            is_left_on_for_others = apply_forwarding(plan, out_interfaces, Tables())
            new_verdicts, warnings = judge(plan, out_interfaces)
            verdicts.update(new_verdicts)
    return Outcome(warnings, is_left_on_for_others=is_left_on_for_others)


def warn_and_start_services(outcome: Outcome) -> None:
    """Finish a single run: print its warnings, leave the plan to the watcher, and start the guests' services."""
    for warning in outcome.warnings:
        messages.warn(warning)
    if has_systemd() and os.path.exists(state.PLAN_FILE):  # this fails harmlessly if wesher's units aren't installed
        run_program("systemctl", "start", "--no-block", "wesher-gateway-watch.service")
        if os.path.exists(ROSTER_FILE):  # a node without access rules may have just got its first guest
            claim = read_claim(read_text(GUESTS_FILE))
            recorder = Instance.of_unit(claim.unit if claim else "wesher").get_unit("connections")
            run_program("systemctl", "start", "--no-block", recorder)
    names.start_if_needed()


def write_roster(plan: Forwarding) -> None:
    """Write the roster, or remove it if there are no guests. The caller holds the lock. Raises UserError."""
    if not plan.guests:
        state.remove(ROSTER_FILE)
        return

    added_by_hand = [guest for guest in plan.guests if not guest.is_from_file]
    reach = dict.fromkeys(net for guest in added_by_hand for net in guest.reach)
    roster = Roster(
        guests=tuple((Name(guest.name), guest.address) for guest in plan.guests),
        mesh=plan.guests_mesh or None,
        name_server=plan.guests_address,
        lans=tuple(filter(_is_lan, reach)),
        added_by_hand=tuple(guest.address for guest in added_by_hand),
        confined=tuple(guest.address for guest in plan.guests if _is_confined(guest)),
        public_addresses=tuple(dict.fromkeys(entry.address for entry in plan.exit_filter.entries)),
    )
    state.write(ROSTER_FILE, json.dumps(to_json(roster)))


def _is_lan(net: Network) -> bool:
    return net.prefixlen > 0 and is_private(net[0]) and is_private(net[-1])


def _is_confined(guest: Guest) -> bool:
    return not guest.has_exit and (guest.is_from_file or all(map(_is_lan, guest.reach)))
