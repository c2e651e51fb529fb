"""The first two bytes of a request, which are its version and its operation, and its length."""

from __future__ import annotations

import errno
import struct

import pytest

from tests.hostile.attack_case import Answered, Case, Ending, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import OWNED, HelperMachine
from tests.hostile.hostile_agent import At, HostileAgent, Reply
from tests.hostile.invented_members import DELTA, GAMMA
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import LAYOUTS, MAX_PEER_RECORDS, VERSION, Event, Op

pytestmark = pytest.mark.root

V = Violation
OTHER_VERSION = Answered(errno.EPROTONOSUPPORT)
SET_GAMMA = encode_request(Op.SET_PEER, GAMMA)
LARGEST_BYTES = 200_000
"""A socket with the kernel's usual buffer takes about this much as one packet."""


def make_zeros(op: Op, extra_bytes: int) -> bytes:
    return bytes([VERSION, op]) + bytes(LAYOUTS[op].size + extra_bytes)


def wait_for_second_reply(agent: HostileAgent) -> Reply:
    agent.ask(bytes([VERSION + 1, Op.BYE]))
    return agent.receive()


@pytest.mark.covers("T-01")
@table(
    Case("one byte", bytes([VERSION]), V.OPERATION),
    *(Case(f"{op.name} with one more byte", make_zeros(op, 1), V.LENGTH) for op in Op),
    Case("SET_ADDR without its record", make_zeros(Op.SET_ADDR, -1), V.LENGTH),
    Case("a peer without its last byte", SET_GAMMA[:-1], V.LENGTH),
    Case("one peer too many", encode_request(Op.SET_PEER, GAMMA, *[DELTA] * MAX_PEER_RECORDS), V.LENGTH),
    Case("the longest packet of a socket", SET_GAMMA + bytes(LARGEST_BYTES), V.LENGTH),
    Case("WRITE_HOSTS with a path", encode_request(Op.WRITE_HOSTS) + b"/etc/shadow", V.LENGTH),
    Case("SET_ADDR with an address", bytes([VERSION, Op.SET_ADDR, 10, 77, 0, 9]), V.LENGTH),
    Case("the empty packet ends the connection", b"", Ending.CLOSED),
    Case("REVOKE without its last byte", make_zeros(Op.REVOKE, -1), V.LENGTH, OWNED),
)
def test_a_message_must_have_its_exact_length(machine: HelperMachine, case: Case) -> None:
    run_case(machine, case)


@pytest.mark.covers("T-01")
@table(
    *(Case(f"version {n}", bytes([n, Op.BYE]), OTHER_VERSION) for n in (0, VERSION - 1, VERSION + 1, 255)),
    Case("after that answer the connection ends", wait_for_second_reply, Ending.CLOSED),
)
def test_another_protocol_version_only_disconnects_the_agent(machine: HelperMachine, case: Case) -> None:
    """It is probably an unfinished upgrade, so the tunnels stay."""
    run_case(machine, case)


@pytest.mark.covers("T-01")
@table(*(Case(f"operation {n}", bytes([VERSION, n]), V.OPERATION) for n in (0, max(Op) + 1, int(Event.TERMINATE), 255)))
def test_an_unknown_operation_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """The helper's own events don't count as operations."""
    run_case(machine, case)


@pytest.mark.covers("T-05", "T-23")
@table(
    Case("JSON", b'{"op": "bye"}', OTHER_VERSION),
    Case("a pickle", b"\x80\x04\x95\x1c\0\0\0\0\0\0\0\x8c\x05posix\x94\x8c\x06system", OTHER_VERSION),
    Case("a request to wireguard-go", b"set=1\nreplace_peers=true\n\n", OTHER_VERSION),
    Case("netlink", struct.pack("=IHHII", 32, 16, 0x605, 2, 0) + bytes(16), OTHER_VERSION),
    Case("HTTP", b"GET /status HTTP/1.1\r\n\r\n", OTHER_VERSION),
    Case("a log line after the version", bytes([VERSION]) + b"\nERROR helper: run this command\n", V.OPERATION),
)
def test_messages_of_other_protocols_are_refused(machine: HelperMachine, case: Case) -> None:
    """None of their bytes reaches the log."""
    run_case(machine, case)


def test_the_next_agent_after_a_violation_gets_a_new_key_and_no_peers(machine: HelperMachine) -> None:
    machine.ensure_helper()
    first = machine.connect(At.CONFIGURED)
    key = machine.key()
    first.send(bytes([VERSION]))
    assert machine.helper.wait(10) == 1
    machine.ensure_helper()
    assert not machine.connect().active_peers()
    assert key != machine.key()
