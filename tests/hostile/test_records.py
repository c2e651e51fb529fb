"""The fields of a record. Each value has exactly one form, unused bytes are zero, and text is printable."""

from __future__ import annotations

import struct

import pytest

from privhelper.protocol import Op, ViolationCode
from tests.hostile.attack_case import Case, run_case, table
from tests.hostile.forged_messages import Forged, hello, packed, record, set_of
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import DELTA, GAMMA

pytestmark = pytest.mark.root

V = ViolationCode


def make_hello(build: bytes, **wrong: object) -> Forged:
    """Return HELLO with this build."""
    return Forged(Op.HELLO, hello(build, **wrong), 1)  # type: ignore[arg-type]


NOT_TEXT = {
    "a NUL": b"li\0ar",
    "a space": b"li ar",
    "a line feed": b"li\nar",
    "a carriage return": b"li\rar",
    "a tab": b"li\tar",
    "an escape": b"\x1b[2J",
    "DEL": b"li\x7far",
    "Latin-1": b"li\xe4r",
    "UTF-8": "liär".encode(),
    "UTF-8's overlong NUL": b"li\xc0\x80r",
    "the control sequence introducer": b"\x9b2J",
    "only high bytes": b"\xff\xfe\xfd",
}


@table(
    *(Case(f"{name} in the build", At.NEW, make_hello(text), V.TEXT) for name, text in NOT_TEXT.items()),
    Case("no build", At.NEW, make_hello(b""), V.TEXT),
    Case("a build longer than its field", At.NEW, make_hello(b"test", length=32), V.PADDING),
    Case("a build of 255", At.NEW, make_hello(b"test", length=255), V.PADDING),
    Case("something after the build", At.NEW, make_hello(b"test", length=3), V.PADDING),
    Case("something at the field's end", At.NEW, make_hello(b"test", padding=bytes(26) + b"x"), V.PADDING),
    Case("zeros as the build", At.NEW, make_hello(bytes(4)), V.TEXT),
)
def test_the_build_must_be_printable_text(machine: HelperMachine, case: Case) -> None:
    """It has 1 to 31 printable bytes."""
    run_case(machine, case)


@table(
    *(
        Case(f"attempt {n}", At.GREETED, Forged(Op.SET_ADDR, bytes((n,)), 1), V.ATTEMPT)
        for n in (16, 17, 32, 127, 128, 254, 255)
    ),
    Case("attempt 16 when an address is in force", At.CONFIGURED, Forged(Op.SET_ADDR, b"\x10", 1), V.ATTEMPT),
    Case("an address in place of an attempt", At.GREETED, Forged(Op.SET_ADDR, packed("10.77.0.9", 4), 1), V.LENGTH),
)
def test_an_unknown_address_attempt_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """The attempts are 0 to 15. 255 means a pinned address, which does not exist here."""
    run_case(machine, case)


@pytest.mark.guards("T-04")
@table(
    *(
        Case(f"{name} in a name", At.ADDRESSED, set_of(record(GAMMA, name=text)), V.TEXT)
        for name, text in NOT_TEXT.items()
    ),
    Case("another line for the hosts file", At.ADDRESSED, set_of(record(GAMMA, name=b"a\n1.2.3.4 bank")), V.TEXT),
    Case("no name", At.ADDRESSED, set_of(record(GAMMA, name=b"")), V.TEXT),
    Case("a name of 65", At.ADDRESSED, set_of(record(GAMMA, name=b"a" * 64, length=65)), V.PADDING),
    Case("a name of 255", At.ADDRESSED, set_of(record(GAMMA, length=255)), V.PADDING),
    Case("a length that is too short for the name", At.ADDRESSED, set_of(record(GAMMA, length=1)), V.PADDING),
    Case("a length that is too long for the name", At.ADDRESSED, set_of(record(GAMMA, length=64)), V.TEXT),
    Case("text after the name's NUL", At.ADDRESSED, set_of(record(GAMMA, name=b"a\0x", length=1)), V.PADDING),
    *(
        Case(f"a network without the option, byte {i}", At.ADDRESSED, set_of(record(GAMMA, zero=rest)), V.SUBNETS)
        for i, rest in enumerate((b"\1", b"\0\1"))
    ),
    Case("a reset that is neither 0 nor 1", At.ADDRESSED, set_of(record(GAMMA, zero=b"\0\0\2")), V.PADDING),
    *(
        Case(f"endpoint of family {family}", At.ADDRESSED, set_of(record(GAMMA, family=family)), V.ADDRESS)
        for family in (0, 2, 5, 10, 255)
    ),
    *(
        Case(
            f"overlay address of family {family}", At.ADDRESSED, set_of(record(GAMMA, overlay_family=family)), V.ADDRESS
        )
        for family in (0, 2, 10, 255)
    ),
    Case("IPv4 endpoint and a byte", At.ADDRESSED, set_of(record(GAMMA, endpoint=b"\xc0\0\2\1\1")), V.PADDING),
    Case(
        "IPv4 endpoint and a port",
        At.ADDRESSED,
        set_of(record(GAMMA, endpoint=b"\xc0\0\2\1" + bytes(10) + b"\xca\x6c")),
        V.PADDING,
    ),
    Case(
        "IPv6 endpoint marked as IPv4", At.ADDRESSED, set_of(record(GAMMA, endpoint=packed("2001:db8::1"))), V.PADDING
    ),
    Case(
        "overlay address and a prefix length",
        At.ADDRESSED,
        set_of(record(GAMMA, overlay=GAMMA.overlay_addr.packed + b"\x08")),
        V.PADDING,
    ),
    Case("the second of two is wrong", At.ADDRESSED, set_of(record(DELTA), record(GAMMA, zero=b"\0\0\2")), V.PADDING),
    Case("the second part is wrong", At.STAGING, set_of(record(DELTA, family=9)), V.ADDRESS),
    Case("random bytes", At.ADDRESSED, set_of(bytes(range(120, 256))), V.PADDING),
)
def test_a_malformed_peer_record_is_a_violation(machine: HelperMachine, case: Case) -> None:
    """A record has 136 bytes. Each of them has one meaning."""
    run_case(machine, case)


@table(
    *(
        Case(f"{op.name} of {len(body)} bytes", At.GREETED, Forged(op, body, 1), V.LENGTH)
        for op in (Op.ACTIVE_PEERS, Op.STATUS)
        for body in (b"\0", b"\0\0\0", struct.pack("!I", 0))
    )
)
def test_a_part_number_has_two_bytes(machine: HelperMachine, case: Case) -> None:
    """Another length is a violation."""
    run_case(machine, case)
