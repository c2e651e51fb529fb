"""The first ten bytes of a message (version, operation, flags, count, sequence number), and its length."""

from __future__ import annotations

import struct

import pytest

from privhelper.protocol import MAX_MESSAGE, VERSION, Op, ViolationCode
from tests.hostile.attack_case import Case, Ending, run_case, table
from tests.hostile.forged_messages import HEADER, MORE, Forged, hello, record, set_of
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At, HostileAgent
from tests.hostile.invented_members import DELTA, GAMMA
from tests.lab.helper_protocol import Hello, OperationFailure, Reply

pytestmark = pytest.mark.root

V = ViolationCode
TWO = Forged(Op.SET_PEERS, record(GAMMA) + record(DELTA), 2)
LARGEST = 200_000
"""In bytes. A socket with the kernel's usual buffer takes about this much as one message."""


def make_hello(version: int) -> Forged:
    """Return a HELLO with another protocol version."""
    return Forged(Op.HELLO, hello(), 1, version=version)


def wait_for_second_reply(agent: HostileAgent) -> Reply:
    """Send a HELLO with another protocol version, and wait for a second reply."""
    agent.ask(make_hello(0))
    return agent.receive()


@pytest.mark.guards("T-01")
@table(
    Case("one byte", At.GREETED, b"\1", V.LENGTH),
    Case("nine bytes, one less than a header", At.GREETED, bytes([VERSION, Op.BYE]) + bytes(7), V.LENGTH),
    Case("nine bytes as the first message", At.NEW, bytes([VERSION, Op.HELLO]) + bytes(7), V.LENGTH),
    Case("zeros", At.NEW, bytes(10), OperationFailure),
    Case("ones", At.GREETED, b"\xff" * 10, V.VERSION),
    Case("a header without its record", At.NEW, Forged(Op.HELLO, count=1), V.LENGTH),
    Case("a record without its last byte", At.NEW, Forged(Op.HELLO, hello(), 1, cut=1), V.LENGTH),
    Case("a record with one more byte", At.NEW, Forged(Op.HELLO, hello() + b"\0", 1), V.LENGTH),
    Case("half a peer", At.ADDRESSED, Forged(Op.SET_PEERS, record(GAMMA), 1, cut=68), V.LENGTH),
    Case("a peer and a half", At.ADDRESSED, Forged(Op.SET_PEERS, record(GAMMA) * 2, 2, cut=68), V.LENGTH),
    Case("one peer more than the count", At.ADDRESSED, Forged(Op.SET_PEERS, TWO.body, 1), V.LENGTH),
    Case("one peer fewer than the count", At.ADDRESSED, Forged(Op.SET_PEERS, TWO.body, 3), V.LENGTH),
    Case("a count of 512 without peers", At.ADDRESSED, Forged(Op.SET_PEERS, b"", 512), V.LENGTH),
    Case(
        "one byte more than the longest message",
        At.ADDRESSED,
        Forged(Op.SET_PEERS, bytes(MAX_MESSAGE - 9), 512),
        V.LENGTH,
    ),
    Case("the longest packet of a socket", At.ADDRESSED, Forged(Op.SET_PEERS, bytes(LARGEST), 512), V.LENGTH),
    Case("the longest packet as the first message", At.NEW, bytes([VERSION, Op.HELLO]) + bytes(LARGEST), V.LENGTH),
    Case("BYE with a byte", At.GREETED, Forged(Op.BYE, b"\0"), V.LENGTH),
    Case("WRITE_HOSTS with a path", At.CONFIGURED, Forged(Op.WRITE_HOSTS, b"/etc/shadow"), V.LENGTH),
    Case("the empty packet ends the connection", At.CONFIGURED, b"", Ending.CLOSED),
    Case("the empty packet as the first message", At.NEW, b"", Ending.CLOSED),
)
def test_a_message_must_have_its_exact_length(machine: HelperMachine, case: Case) -> None:
    """If the length is wrong, the helper reads nothing else of the message."""
    run_case(machine, case)


@pytest.mark.guards("T-01")
@table(
    *(
        Case(f"version {n}", At.GREETED, Forged(Op.BYE, version=n), V.VERSION)
        for n in (0, VERSION - 1, VERSION + 1, 127, 255)
    ),
    *(
        Case(f"version {n} in the first message gets an answer", At.NEW, make_hello(n), OperationFailure)
        for n in (0, VERSION - 1, VERSION + 1, 255)
    ),
    Case("after that answer the connection ends", At.NEW, wait_for_second_reply, Ending.CLOSED),
)
def test_another_protocol_version_is_refused(machine: HelperMachine, case: Case) -> None:
    """An agent of another release gets an answer to its first message. Later, another version is a violation."""
    run_case(machine, case)


@table(
    *(Case(f"operation {n}", At.GREETED, Forged(n), V.OPERATION) for n in (0, 8, 9, 127, 129, 192, 255)),
    Case("the helper's own EVENT", At.GREETED, Forged(Op.EVENT, b"\1", 1), V.OPERATION),
    Case("EVENT as the first message", At.NEW, Forged(Op.EVENT, b"\1", 1, sequence=0), V.OPERATION),
)
def test_an_unknown_operation_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """There are seven operations, and two more in a mesh with an owner. The helper's own EVENT is not one of them."""
    run_case(machine, case)


@pytest.mark.guards("T-01")
@table(
    *(
        Case(f"flag {bit} of HELLO", At.NEW, Forged(Op.HELLO, hello(), 1, flags=1 << bit), V.FLAGS)
        for bit in (0, 1, 2, 3, 7, 8, 15)
    ),
    *(
        Case(f"flag {bit} of SET_PEERS", At.ADDRESSED, Forged(Op.SET_PEERS, record(GAMMA), 1, 1 << bit), V.FLAGS)
        for bit in (1, 2, 3, 8, 15)
    ),
    Case("all flags", At.GREETED, Forged(Op.STATUS, b"\0\0", 1, flags=0xFFFF), V.FLAGS),
    *(
        Case(f"MORE of {op.name}", At.CONFIGURED, Forged(op, body, count, MORE), V.FLAGS)
        for op, body, count in (
            (Op.ACTIVE_PEERS, b"\0\0", 1),
            (Op.SET_ADDR, b"\0", 1),
            (Op.WRITE_HOSTS, b"", 0),
            (Op.STATUS, b"\0\0", 1),
            (Op.BYE, b"", 0),
        )
    ),
)
def test_an_unknown_flag_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """Only SET_PEERS has a flag: MORE."""
    run_case(machine, case)


@pytest.mark.guards("T-01")
@table(
    Case("HELLO with count 0", At.NEW, Forged(Op.HELLO, b"", 0), V.COUNT),
    Case("HELLO of two builds", At.NEW, Forged(Op.HELLO, hello() * 2, 2), V.COUNT),
    Case("HELLO of 65535", At.NEW, Forged(Op.HELLO, hello(), 65535), V.COUNT),
    Case("ACTIVE_PEERS with count 0", At.GREETED, Forged(Op.ACTIVE_PEERS, b"", 0), V.COUNT),
    Case("ACTIVE_PEERS of two parts", At.GREETED, Forged(Op.ACTIVE_PEERS, b"\0\0\0\1", 2), V.COUNT),
    Case("STATUS with count 0", At.GREETED, Forged(Op.STATUS, b"", 0), V.COUNT),
    Case("SET_ADDR with count 0", At.GREETED, Forged(Op.SET_ADDR, b"", 0), V.COUNT),
    Case("SET_ADDR of two", At.GREETED, Forged(Op.SET_ADDR, b"\0\1", 2), V.COUNT),
    Case("WRITE_HOSTS of one", At.CONFIGURED, Forged(Op.WRITE_HOSTS, b"\0\0", 1), V.COUNT),
    Case("BYE of one", At.GREETED, Forged(Op.BYE, b"", 1), V.COUNT),
    Case("SET_PEERS of 513", At.ADDRESSED, Forged(Op.SET_PEERS, record(GAMMA) * 511, 513), V.COUNT),
    Case("SET_PEERS of 65535", At.ADDRESSED, Forged(Op.SET_PEERS, record(GAMMA), 65535), V.COUNT),
    Case("an empty part of a set, and not the last", At.ADDRESSED, set_of(more=True), V.COUNT),
)
def test_a_wrong_record_count_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """Each operation has a fixed count. Only SET_PEERS can have up to 512 records."""
    run_case(machine, case)


@table(
    *(
        Case(f"{n} as the first", At.NEW, Forged(Op.HELLO, hello(), 1, sequence=n), V.SEQUENCE)
        for n in (0, 2, 0x01000000, 0xFFFFFFFF)
    ),
    Case("a repeated number", At.GREETED, Forged(Op.BYE, sequence=1), V.SEQUENCE),
    Case("the number 0", At.GREETED, Forged(Op.BYE, sequence=0), V.SEQUENCE),
    Case("a skipped number", At.GREETED, Forged(Op.BYE, sequence=3), V.SEQUENCE),
    Case("an earlier number", At.CONFIGURED, Forged(Op.BYE, sequence=3), V.SEQUENCE),
    Case("the highest number", At.GREETED, Forged(Op.BYE, sequence=0xFFFFFFFF), V.SEQUENCE),
    Case("a little-endian number", At.GREETED, Forged(Op.BYE, sequence=2 << 24), V.SEQUENCE),
)
def test_a_wrong_sequence_number_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """The numbers are 1, 2, 3 and so on."""
    run_case(machine, case)


@pytest.mark.guards("T-05", "T-23")
@table(
    Case("a header of the other byte order", At.NEW, HEADER.pack(VERSION, 1, 0, 0x0100, 1) + hello(), V.COUNT),
    Case("JSON", At.NEW, b'{"op": "hello", "build": "test"}', OperationFailure),
    Case("a pickle", At.NEW, b"\x80\x04\x95\x1c\0\0\0\0\0\0\0\x8c\x05posix\x94\x8c\x06system", OperationFailure),
    Case("a request to wireguard-go", At.GREETED, b"get=1\n\n", V.LENGTH),
    Case("a longer request to wireguard-go", At.GREETED, b"set=1\nreplace_peers=true\n\n", V.VERSION),
    Case("netlink", At.GREETED, struct.pack("=IHHII", 32, 16, 0x605, 2, 0) + bytes(16), V.VERSION),
    Case("a gossip packet", At.NEW, bytes(range(256)) * 5, OperationFailure),
    Case("text", At.NEW, b"GET /status HTTP/1.1\r\n\r\n", OperationFailure),
    Case(
        "two HELLOs in one message",
        At.NEW,
        Forged(Op.HELLO, hello() + HEADER.pack(VERSION, 1, 0, 1, 2) + hello(), 1),
        V.LENGTH,
    ),
)
def test_messages_of_other_protocols_are_refused(machine: HelperMachine, case: Case) -> None:
    """JSON, pickles, HTTP, netlink and other formats."""
    run_case(machine, case)


def test_the_next_agent_after_a_violation_gets_a_new_key_and_no_peers(machine: HelperMachine) -> None:
    """The next agent gets nothing from the one before it."""
    machine.ensure_helper()
    first = machine.connect(At.CONFIGURED)
    before = machine.mesh_state()
    first.send(b"\1")
    assert machine.helper.wait(10) == 1
    assert machine.errors() == ["ERROR helper: stopping after a protocol violation: length"]
    machine.ensure_helper()
    second = machine.connect(At.NEW)
    pinned = second.ask(Hello("honest"))
    assert pinned.active_peer_count == 0
    assert before.key != machine.mesh_state().key
    first.close()
    second.close()
    machine.assert_at_rest()
