"""`wesher gateway --watch` maintains the latest plan, and keeps renewing its verdicts for the agents.

On a host with containers, links and firewall rules change all the time, and reading them can take a good part of a
second. So the watcher only reads what the kernel has reported a change to, and only as often as it can afford:

    what has changed                    reaction                                        when
    the plan                            all of the below                                at once
    a helper's access rules             put them into the plan, for the guests          within 5 s
    wesher's table, or the sysctl       restore it                                      at once
    links, addresses or routes          bring the rules up to date, check the exits     within a budget (budget.py)
    other programs' rules               look for one that drops the packets             within a budget of its own
"""

from __future__ import annotations

import errno
import resource
import select
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Flag, auto
from typing import Final

from privhelper import netlink
from privhelper.host_networks import GROUPS
from wesher.common.host.netfilter import NETLINK_NETFILTER, NFTABLES_GROUP
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.gateway import state
from wesher.gateway.blockers import Blocker, Flow, find_blockers
from wesher.gateway.budget import Budget
from wesher.gateway.exits import Exits
from wesher.gateway.foreign_tables import NFTABLES, ListingError, read_legacy_tables
from wesher.gateway.health import judge, list_flows, read_plan_exits
from wesher.gateway.rules import TABLE, Forwarding
from wesher.gateway.settings import adopt_running_rules
from wesher.gateway.system import VERSIONS, Tables, apply_forwarding, is_forwarding
from wesher.gateway.upkeep import recording_verdicts

_MIN_PAUSE_S: Final = 0.5  # between two rounds, however many changes there are
_MAX_PAUSE_S: Final = 5.0
_REVIEW_INTERVAL_S: Final = 30.0  # for the few sysctls and files of whose changes the kernel says nothing
_LISTING_RETRY_S: Final = 120.0  # a listing that fails has usually taken seconds of CPU time
_MAX_DATAGRAMS: Final = 1000  # read in one round, which is more than a socket holds

_SYSCTL_GROUPS: Final = 1 << 23 | 1 << 24  # RTNLGRP_IPV4_NETCONF, RTNLGRP_IPV6_NETCONF
_HARMLESS: Final = (NFTABLES | 12, NFTABLES | 14, NFTABLES | 15)
"""A set has gained or lost elements, which foreign_rules.py doesn't look at, or a transaction is complete."""


class _Changed(Flag):
    NOTHING = 0
    OWN_TABLE = auto()
    NETWORK = auto()
    FIREWALL = auto()


def watch() -> None:
    """Maintain the latest plan until there is none. Each warning is printed when it first applies."""
    keeper, shown = None, set[str]()
    for changed in _wait_for_changes():
        try:
            with state.locked():
                if (stamp := state.read_plan_stamp()) is None:
                    return
                if keeper is None or keeper.stamp != stamp:
                    keeper = _Keeper(state.read_plan() or Forwarding(), stamp)
                if (plan := adopt_running_rules(keeper.plan)) != keeper.plan:
                    state.write_plan(plan)
                    keeper = _Keeper(plan, state.read_plan_stamp())
                warnings = keeper.maintain(changed)
        except UserError as error:
            keeper, warnings = None, [str(error)]
        for warning in warnings:
            if warning not in shown:
                messages.warn(warning)
        shown = set(warnings)


class _Keeper:
    """Maintains one plan, and remembers what it has read about the host. `stamp` identifies the run that made it."""

    def __init__(self, plan: Forwarding, stamp: object) -> None:
        self.stamp = stamp
        self.plan = plan
        self._versions = [version for version in VERSIONS if not plan.select(version).is_empty()]
        self._tables = Tables()
        self._pending = _Changed.NETWORK | _Changed.FIREWALL
        self._network_budget, self._firewall_budget = Budget(), Budget()
        self._exits: Exits = {}
        self._flows: Sequence[Flow] = ()
        self._blockers: Sequence[Blocker] = ()
        self._doubts: Sequence[str] = ()
        self._legacy_tables: object = None
        self._polled_at = time.monotonic()

    def maintain(self, changed: _Changed) -> Sequence[str]:
        """React to what has changed, renew the verdicts, and return the warnings. Raises UserError."""
        self._pending |= changed
        with recording_verdicts(self.plan) as verdicts:
            if _Changed.OWN_TABLE in changed:
                self._tables.restore()
            if self._is_due(_Changed.NETWORK, self._network_budget) or not all(map(is_forwarding, self._versions)):
                with self._handle(_Changed.NETWORK, self._network_budget):
                    self._follow_network()
            if time.monotonic() >= self._polled_at + _MAX_PAUSE_S:
                self._poll_legacy_tables()
            if self._is_due(_Changed.FIREWALL, self._firewall_budget):
                self._follow_firewall()
            found, warnings = judge(self.plan, self._exits, self._blockers)
            verdicts.update(found)
        return [*warnings, *self._doubts]

    def _is_due(self, change: _Changed, budget: Budget) -> bool:
        return change in self._pending and budget.is_available(time.monotonic())

    @contextmanager
    def _handle(self, change: _Changed, budget: Budget) -> Iterator[None]:
        before_s = _measure_cpu_time()
        yield
        budget.charge(_measure_cpu_time() - before_s, time.monotonic())
        self._pending &= ~change

    def _follow_firewall(self) -> None:
        """If the rules can't be read, keep what is known about them, because a guess could stop a working gateway."""
        try:
            with self._handle(_Changed.FIREWALL, self._firewall_budget):
                self._poll_legacy_tables()  # so that the next poll compares with what is judged now
                self._blockers, self._doubts = [*find_blockers(self._flows)], ()
        except ListingError as error:
            self._doubts = [str(error)]
            self._firewall_budget.postpone(time.monotonic() + _LISTING_RETRY_S)

    def _poll_legacy_tables(self) -> None:
        """Look for changes to iptables-legacy, which sends no notifications."""
        tables = [*map(read_legacy_tables, self._versions)]
        if tables != self._legacy_tables:
            self._pending |= _Changed.FIREWALL
        self._legacy_tables, self._polled_at = tables, time.monotonic()

    def _follow_network(self) -> None:
        self._exits = read_plan_exits(self.plan)
        apply_forwarding(self.plan, self._exits, self._tables)
        flows = [*list_flows(self.plan, self._exits)]
        if flows != self._flows:
            self._flows = flows
            self._pending |= _Changed.FIREWALL


def _measure_cpu_time() -> float:
    """Return the seconds that this process and the programs it has run have used. `os.times` would return garbage,
    because the unit forbids its system call."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _wait_for_changes() -> Iterator[_Changed]:
    """Yield what has changed: at once, then after each batch of changes, and at least every _MAX_PAUSE_S."""
    with (
        netlink.connect(NETLINK_NETFILTER, NFTABLES_GROUP) as firewall,
        netlink.connect(socket.NETLINK_ROUTE, GROUPS | _SYSCTL_GROUPS) as routing,
    ):
        changed, reviewed_at = _Changed.NOTHING, time.monotonic()
        while True:
            yield changed
            time.sleep(_MIN_PAUSE_S)
            select.select([firewall, routing], [], [], _MAX_PAUSE_S - _MIN_PAUSE_S)
            changed, now = _classify_firewall_changes(_drain(firewall)), time.monotonic()
            if _drain(routing) != [] or now >= reviewed_at + _REVIEW_INTERVAL_S:
                changed, reviewed_at = changed | _Changed.NETWORK, now


def _drain(notifications: socket.socket) -> list[bytes] | None:
    """Return the datagrams that are waiting, or None if there were so many that some are lost."""
    datagrams, is_complete = [], True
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
    if datagrams is None or any(f"{TABLE}\0".encode() in datagram for datagram in datagrams):
        return _Changed.OWN_TABLE | _Changed.FIREWALL
    kinds = (message.kind for datagram in datagrams for message in netlink.messages(datagram))
    return _Changed.NOTHING if all(kind in _HARMLESS for kind in kinds) else _Changed.FIREWALL
