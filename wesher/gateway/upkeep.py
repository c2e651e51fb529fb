"""Apply the forwarding plan, check the result, and record a verdict for the agents, either once or continuously."""

from __future__ import annotations

import math
import os
import select
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from privhelper.host_networks import GROUPS
from privhelper.netlink import connect
from wesher import messages
from wesher.faults import Fault
from wesher.gateway import state
from wesher.gateway.health import judge, list_subnets, read_plan_exits
from wesher.gateway.names import service as names
from wesher.gateway.rules import Forwarding
from wesher.gateway.system import Tables, apply_forwarding, has_tables
from wesher.gateway.verdicts import VERDICTS_FILE, format_verdicts
from wesher.host.programs import run_program
from wesher.host.systemd import has_systemd
from wesher.messages import UserError

_MIN_PAUSE_S: Final = 0.5  # between two rounds, however many changes there are
_MAX_PAUSE_S: Final = 5.0  # iptables-legacy sends no notifications
_VERDICT_LIFETIME_S: Final = 3 * _MAX_PAUSE_S

_NETLINK_NETFILTER: Final = 12
_NFTABLES_GROUP: Final = 1 << 6  # NFNLGRP_NFTABLES
_SYSCTL_GROUPS: Final = 1 << 23 | 1 << 24  # RTNLGRP_IPV4_NETCONF, RTNLGRP_IPV6_NETCONF


class Outcome(NamedTuple):
    """`is_still_needed`: forwarding stays on without a plan, because another program may have come to rely on it."""

    warnings: Sequence[str] = ()
    is_still_needed: bool = False


def apply(plan: Forwarding) -> Outcome:
    """Save and enforce a new plan. Its verdicts last until the next run, or the watcher's. Raises UserError."""
    if plan.is_empty() and not has_tables() and not os.path.exists(state.PLAN_FILE):
        return Outcome()
    with state.locked():
        state.write_plan(plan)
        names.write_clients(plan)
        return _enforce(plan, Tables(), math.inf)


def warn_and_start_services(outcome: Outcome) -> None:
    """Finish a single run: print its warnings, leave the plan to the watcher, and start the guests' name server."""
    for warning in outcome.warnings:
        messages.warn(warning)
    if has_systemd() and os.path.exists(state.PLAN_FILE):  # this fails harmlessly if wesher's units aren't installed
        run_program("systemctl", "start", "--no-block", "wesher-gateway-watch.service")
    names.start_if_needed()


def watch() -> None:
    """Maintain the latest plan until there is none. Each warning is printed when it first applies."""
    tables, shown = Tables(), set[str]()
    for _ in _wait_for_changes():
        try:
            with state.locked():
                if (plan := state.read_plan()) is None:
                    return
                warnings = _enforce(plan, tables, _VERDICT_LIFETIME_S).warnings
        except UserError as error:
            warnings = [str(error)]
        for warning in warnings:
            if warning not in shown:
                messages.warn(warning)
        shown = set(warnings)


def _enforce(plan: Forwarding, tables: Tables, lifetime_s: float) -> Outcome:
    """Apply the plan and write verdicts valid for `lifetime_s`. Once no table is left, delete both files."""
    verdicts = dict.fromkeys(list_subnets(plan), Fault.GATEWAY_NOT_SET_UP)
    try:
        exits = read_plan_exits(plan)
        is_still_needed = apply_forwarding(plan, exits, tables)
        verdicts, warnings = judge(plan, exits)
    finally:
        state.write(VERDICTS_FILE, format_verdicts(verdicts, time.monotonic() + lifetime_s))
    if not has_tables():
        state.remove(VERDICTS_FILE)
        state.remove(state.PLAN_FILE)
    return Outcome(warnings, is_still_needed)


def _wait_for_changes() -> Iterator[None]:
    """Yield at once, then after a change to nftables, links, routes or sysctls, and at least every _MAX_PAUSE_S."""
    with (
        connect(_NETLINK_NETFILTER, _NFTABLES_GROUP) as firewall,
        connect(socket.NETLINK_ROUTE, GROUPS | _SYSCTL_GROUPS) as routing,
    ):
        while True:
            yield
            time.sleep(_MIN_PAUSE_S)
            for notifications in select.select([firewall, routing], [], [], _MAX_PAUSE_S - _MIN_PAUSE_S)[0]:
                with suppress(OSError):  # the queue is empty, or has overflowed
                    while notifications.recv(1, socket.MSG_DONTWAIT):
                        pass
