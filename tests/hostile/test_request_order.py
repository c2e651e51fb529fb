"""The order of requests. The table repeats that of privhelper/monitor.py independently: all else is a violation."""

from __future__ import annotations

from collections.abc import Mapping, Set

import pytest

from privhelper.protocol import Op, ViolationCode
from tests.hostile.attack_case import Case, Ending, run_case, table
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, DELTA
from tests.lab.helper_protocol import (
    Bye,
    GetActivePeers,
    Hello,
    Request,
    SetAddr,
    SetPeers,
    Status,
    WriteHosts,
)

pytestmark = pytest.mark.root

REQUESTS: Mapping[Op, Request] = {
    Op.HELLO: Hello("test"),
    Op.ACTIVE_PEERS: GetActivePeers(0),
    Op.SET_ADDR: SetAddr(0),
    Op.SET_PEERS: SetPeers((ALPHA, BETA)),
    Op.WRITE_HOSTS: WriteHosts(),
    Op.STATUS: Status(0),
    Op.BYE: Bye(),
}
ALWAYS = {Op.ACTIVE_PEERS, Op.SET_ADDR, Op.STATUS, Op.BYE}
ALLOWED: Mapping[At, Set[Op]] = {
    At.NEW: {Op.HELLO},
    At.GREETED: ALWAYS,
    At.ADDRESSED: ALWAYS | {Op.SET_PEERS},
    At.STAGING: {Op.SET_PEERS},
    At.CONFIGURED: ALWAYS | {Op.SET_PEERS, Op.WRITE_HOSTS},
    At.ENDED: frozenset(),
}


@pytest.mark.guards("T-02")
@table(
    *(
        Case(f"{op.name} when {at.value}", at, REQUESTS[op], ViolationCode.ORDER)
        for at, allowed in ALLOWED.items()
        for op in REQUESTS
        if op not in allowed
    )
)
def test_a_request_at_the_wrong_time_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """The request itself is valid, but comes at the wrong time."""
    run_case(machine, case)


@pytest.mark.guards("T-02")
@table(
    Case(
        "STATUS between two parts of a set",
        At.STAGING,
        [SetPeers((DELTA,), more=True), Status(0)],
        ViolationCode.ORDER,
    ),
    Case(
        "WRITE_HOSTS between two parts of a set",
        At.STAGING,
        [SetPeers((DELTA,), more=True), WriteHosts()],
        ViolationCode.ORDER,
    ),
    Case(
        "a second HELLO after other requests",
        At.CONFIGURED,
        [Status(0), GetActivePeers(0), Hello("again")],
        ViolationCode.ORDER,
    ),
    Case("BYE twice", At.CONFIGURED, [Bye(), Bye()], ViolationCode.ORDER),
    Case("BYE, then HELLO on the same connection", At.CONFIGURED, [Bye(), Hello("again")], ViolationCode.ORDER),
    Case("BYE, then a set", At.CONFIGURED, [Bye(), SetPeers((DELTA,))], ViolationCode.ORDER),
    Case("BYE, then a single byte", At.CONFIGURED, [Bye(), b"\1"], ViolationCode.LENGTH),
    Case("BYE, then the empty packet", At.ENDED, b"", Ending.CLOSED),
)
def test_a_wrong_sequence_of_requests_ends_the_connection(machine: HelperMachine, case: Case) -> None:
    """The last message of each sequence is wrong."""
    run_case(machine, case)
