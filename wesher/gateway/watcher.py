"""`wesher gateway --watch` maintains the latest plan, and keeps renewing its verdicts for the agents.

On a host with containers, links and firewall rules change all the time, and reading them can take a good part of a
second. So the watcher only reads what the kernel has reported a change to, and only as often as it can afford:

    what has changed                    reaction                                        when
    the plan                            all of the below                                at once
    a helper's access rules             put them into the plan, for the guests          within 5 s
    wesher's table, or the sysctl       restore it; backstop.py covers the gap          at once
    links, addresses or routes          update the rules, check the subnets' links      within a budget (budget.py)
    other programs' rules               look for one that drops the packets             within a budget of its own

The command execs this module, which enters the sandbox that launcher/watcher_process.py has prepared.
"""

from __future__ import annotations

import errno
import resource
import select
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Flag, auto
from typing import Final

from privhelper import netlink
from wesher.common.host import selinux
from wesher.common.host.confinement import read_confinement
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.host.signals import obey_stop_signals
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.gateway import state
from wesher.gateway.backstop import Backstop
from wesher.gateway.blockers import Blocker, Flow, find_blockers
from wesher.gateway.budget import Budget
from wesher.gateway.foreign_tables import NFTABLES, ListingError, read_legacy_tables
from wesher.gateway.health import judge, list_flows, read_plan_out_interfaces, recording_verdicts
from wesher.gateway.kernel_routes import OutInterfaces
from wesher.gateway.rules import TABLE, Forwarding
from wesher.gateway.running_rules import adopt_running_rules
from wesher.gateway.system import VERSIONS, apply_forwarding, is_forwarding, read_closed_interfaces
from wesher.gateway.tables import Tables

_MIN_PAUSE_S: Final = 0.5  # between two rounds, however many changes there are
_MAX_PAUSE_S: Final = 5.0
_REVIEW_INTERVAL_S: Final = 30.0  # for the few sysctls and files of whose changes the kernel says nothing
_LISTING_RETRY_S: Final = 120.0  # a listing that fails has usually taken seconds of CPU time
_MAX_DATAGRAMS: Final = 1000  # read in one round, which is more than a socket holds

_NETWORK_GROUPS: Final = sum(1 << (group - 1) for group in (1, 5, 7, 8, 9, 11, 19, 24, 25))
"""RTNLGRP_LINK, and for both IP versions the groups of addresses, routes, routing rules and sysctls (NETCONF)."""

_HARMLESS: Final = (NFTABLES | 12, NFTABLES | 14, NFTABLES | 15)
"""A set has gained or lost elements, which foreign_rules.py doesn't look at, or a transaction is complete."""

_RECORDERS_TABLE: Final = b"wesher-connections/"  # it changes every few seconds, and drops nothing


class _Changed(Flag):
    NOTHING = 0
    OWN_TABLE = auto()
    NETWORK = auto()
    FIREWALL = auto()


def watch() -> None:
    """Maintain the latest plan until there is none. Each warning is printed when it first applies."""
    keeper = None
    backstop = Backstop()
    previous_warnings: set[str] = set()
    for changed in _wait_for_changes():
        try:
            with state.locked():
                keeper = _follow_plan(keeper)
                if keeper is None:
                    return
                # Before `maintain`, which may be slow or fail, and again because it may close another interface.
                backstop.update(keeper.plan, read_closed_interfaces())
                warnings = keeper.maintain(changed)
                backstop.update(keeper.plan, read_closed_interfaces())
        except UserError as error:
            keeper = None  # so that the next round starts afresh
            warnings = [str(error)]

        for warning in warnings:
            if warning not in previous_warnings:
                messages.warn(warning)
        previous_warnings = set(warnings)


def _follow_plan(keeper: _Keeper | None) -> _Keeper | None:
    """Return a `_Keeper` for the latest plan, reusing `keeper` if it is up to date, or None if there is no plan.

    The saved plan is rewritten if a running helper has other access rules. The caller holds the lock.
    """
    stamp = state.read_plan_stamp()
    if stamp is None:
        return None
    if keeper is None or keeper.stamp != stamp:  # a fresh start, or `wesher gateway` has written a new plan
        keeper = _Keeper(state.read_plan() or Forwarding(), stamp)

    plan_with_running_rules = adopt_running_rules(keeper.plan)
    if plan_with_running_rules != keeper.plan:
        state.write_plan(plan_with_running_rules)
        return _Keeper(plan_with_running_rules, state.read_plan_stamp())
    return keeper


class _Keeper:
    """Maintains one plan, and remembers what it has read about the host. `stamp` identifies the run that made it."""

    def __init__(self, plan: Forwarding, stamp: object) -> None:
        self.stamp = stamp  # differs each time that the plan is written
        self.plan = plan
        self._versions = [version for version in VERSIONS if not plan.select(version).is_empty()]
        self._tables = Tables()

        self._pending = _Changed.NETWORK | _Changed.FIREWALL  # the changes that haven't been handled yet
        self._network_budget = Budget()
        self._firewall_budget = Budget()

        self._out_interfaces: OutInterfaces = {}
        self._flows: Sequence[Flow] = ()
        self._blockers: Sequence[Blocker] = ()
        self._listing_errors: Sequence[str] = ()  # why other programs' rules couldn't be read

        # iptables-legacy sends no notifications, so its tables are polled and compared with the last copy.
        self._last_legacy_tables: object = None
        self._legacy_polled_at = time.monotonic()

    def maintain(self, changed: _Changed) -> Sequence[str]:
        """React to what has changed, record whether forwarding works for each subnet, and return the warnings.

        A change stays pending until its budget of CPU time allows handling it. Raises UserError if the rules, the
        sysctls or the verdicts can't be written.
        """
        self._pending |= changed
        with recording_verdicts(self.plan) as verdicts:
            if _Changed.OWN_TABLE in changed:
                self._tables.restore()

            if self._is_due(_Changed.NETWORK, self._network_budget) or self._is_forwarding_off():
                self._follow_network()

            if time.monotonic() >= self._legacy_polled_at + _MAX_PAUSE_S:
                self._poll_legacy_tables()
            if self._is_due(_Changed.FIREWALL, self._firewall_budget):
                self._follow_firewall()

            new_verdicts, warnings = judge(self.plan, self._out_interfaces, self._blockers)
            verdicts.update(new_verdicts)
        return [*warnings, *self._listing_errors]

    def _is_forwarding_off(self) -> bool:
        return not all(is_forwarding(version) for version in self._versions)

    def _is_due(self, change: _Changed, budget: Budget) -> bool:
        return change in self._pending and budget.is_available(time.monotonic())

    @contextmanager
    def _handle(self, change: _Changed, budget: Budget) -> Iterator[None]:
        """Charge the block's CPU time to the `budget`, and mark the `change` as handled, unless the block raises."""
        before_s = _measure_cpu_time()
        yield
        budget.charge(_measure_cpu_time() - before_s, time.monotonic())
        self._pending &= ~change

    def _follow_firewall(self) -> None:
        """Look for other programs' rules that drop our packets.

        If the rules can't be read, keep what is known about them, because a guess could stop a working gateway.
        """
        try:
            with self._handle(_Changed.FIREWALL, self._firewall_budget):
                self._poll_legacy_tables()  # so that the next poll compares with what is judged now
                self._blockers = list(find_blockers(self._flows))
                self._listing_errors = ()
        except ListingError as error:
            self._listing_errors = [str(error)]
            self._firewall_budget.postpone(time.monotonic() + _LISTING_RETRY_S)

    def _poll_legacy_tables(self) -> None:
        """Look for changes to iptables-legacy, which sends no notifications."""
        tables = [read_legacy_tables(version) for version in self._versions]
        if tables != self._last_legacy_tables:
            self._pending |= _Changed.FIREWALL
        self._last_legacy_tables = tables
        self._legacy_polled_at = time.monotonic()

    def _follow_network(self) -> None:
        """Bring our rules in line with the routes, and have the firewall checked again if the flows have changed."""
        with self._handle(_Changed.NETWORK, self._network_budget):
            self._out_interfaces = read_plan_out_interfaces(self.plan)
            apply_forwarding(self.plan, self._out_interfaces, self._tables)
            flows = list(list_flows(self.plan, self._out_interfaces))
            if flows != self._flows:
                self._flows = flows
                self._pending |= _Changed.FIREWALL


def _measure_cpu_time() -> float:
    """Return the seconds that this process and the programs it has run have used. `os.times` would return garbage,
    because the unit forbids its system call."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _wait_for_changes() -> Iterator[_Changed]:
    """Yield what has changed: at once, then after each batch of changes, and at least every _MAX_PAUSE_S.

    The kernel doesn't announce every change to the network. So NETWORK is also yielded whenever it hasn't been for
    _REVIEW_INTERVAL_S.
    """
    with (
        netlink.connect(NETLINK_NETFILTER, NFTABLES_GROUP) as firewall,
        netlink.connect(socket.NETLINK_ROUTE, _NETWORK_GROUPS) as routing,
    ):
        changed = _Changed.NOTHING
        network_yielded_at = time.monotonic()
        while True:
            yield changed
            time.sleep(_MIN_PAUSE_S)
            select.select([firewall, routing], [], [], _MAX_PAUSE_S - _MIN_PAUSE_S)

            changed = _classify_firewall_changes(_drain(firewall))
            now = time.monotonic()
            notifications = _drain(routing)  # None if some were lost
            has_network_changed = notifications is None or len(notifications) > 0
            is_network_overdue = now >= network_yielded_at + _REVIEW_INTERVAL_S
            if has_network_changed or is_network_overdue:
                changed |= _Changed.NETWORK
                network_yielded_at = now


def _drain(notifications: socket.socket) -> list[bytes] | None:
    """Return the datagrams that are waiting, or None if there were so many that some are lost."""
    datagrams = []
    is_complete = True
    with suppress(BlockingIOError):
        for _ in range(_MAX_DATAGRAMS):
            try:
                datagrams.append(notifications.recv(netlink.MAX_DATAGRAM, socket.MSG_DONTWAIT))
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                is_complete = False
    return datagrams if is_complete else None


def _classify_firewall_changes(datagrams: Sequence[bytes] | None) -> _Changed:
    """Return what these notifications from nftables are about. If some were lost (None), it could be anything."""
    own_table_name = f"{TABLE}\0".encode()
    if datagrams is None or any(own_table_name in datagram for datagram in datagrams):
        return _Changed.OWN_TABLE | _Changed.FIREWALL

    for datagram in datagrams:
        for message in netlink.messages(datagram):
            if message.kind not in _HARMLESS and _RECORDERS_TABLE not in message.body:
                return _Changed.FIREWALL
    return _Changed.NOTHING


def main() -> int:
    """Enter the sandbox, watch, and return the exit status."""
    confinement = read_confinement()
    selinux.skip_denied_transitions()  # that lasts, and the sandbox wouldn't allow it
    obey_stop_signals(is_daemon=False)
    try:
        confinement.enter()
        watch()
    except KeyboardInterrupt:
        return 130
    except (OSError, messages.UserError) as error:
        messages.error(f"the gateway cannot be watched: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
