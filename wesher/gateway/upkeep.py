"""Apply the forwarding plan, check the result, and record a verdict for the agents. watcher.py keeps doing that."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from privhelper.bounds import Network
from wesher.common.config.options import GUESTS_FILE
from wesher.common.host.files import read_text
from wesher.common.host.programs import run_program
from wesher.common.ipc.verdicts import VERDICT_LIFETIME_S, VERDICTS_FILE, format_verdicts
from wesher.common.output import messages
from wesher.common.service.instance import Instance
from wesher.common.service.systemd import has_systemd
from wesher.common.wording.faults import Fault
from wesher.gateway import state
from wesher.gateway.guests import read_claim
from wesher.gateway.health import judge, list_subnets, read_plan_exits
from wesher.gateway.names import service as names
from wesher.gateway.roster import ROSTER_FILE, write_roster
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
            exits = read_plan_exits(plan)
            is_left_on_for_others = apply_forwarding(plan, exits, Tables())
            new_verdicts, warnings = judge(plan, exits)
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


@contextmanager
def recording_verdicts(plan: Forwarding) -> Iterator[dict[tuple[str, Network], Fault]]:
    """Yield verdicts for the block to fill in, and write them even if it fails. Once no table is left, delete them
    along with the plan. The caller holds the lock."""
    verdicts = dict.fromkeys(list_subnets(plan), Fault.GATEWAY_NOT_SET_UP)
    try:
        yield verdicts
    finally:
        state.write(VERDICTS_FILE, format_verdicts(verdicts, time.monotonic() + VERDICT_LIFETIME_S))
    if not has_tables():
        state.remove(VERDICTS_FILE)
        state.remove(state.PLAN_FILE)
