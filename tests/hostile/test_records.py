"""The fields of a request. Names are printable, addresses have one of two lengths, and numbers are in range."""

from __future__ import annotations

import struct
from contextlib import closing
from dataclasses import replace

import pytest

from tests.hostile.attack_case import Answered, Case, run_case, table
from tests.hostile.helper_log_lines import Violation
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import ALPHA, BETA, GAMMA
from tests.hostile.peer_verdicts import ACCEPTED
from wesher.agent.helper.client import encode_request
from wesher.warden.protocol import VERSION, Op, Topic

pytestmark = pytest.mark.root

V = Violation
RAW_PEER = struct.Struct("!B B 32s 17s 17s 65s 198s 9x")
"""SET_PEER, with the length bytes as part of their fields, so that they can lie."""


def count(value: bytes) -> bytes:
    """Put the true length in front of `value`."""
    return bytes([len(value)]) + value


def forge_gamma(*, endpoint: bytes = b"", address: bytes = b"", name: bytes = b"", certificate: bytes = b"") -> bytes:
    """Return the SET_PEER for GAMMA, with the given fields in place of its own."""
    return RAW_PEER.pack(
        VERSION,
        Op.SET_PEER,
        GAMMA.public_key,
        endpoint or count(GAMMA.endpoint.packed),
        address or count(GAMMA.overlay_addr.packed),
        name or count(GAMMA.name.encode()),
        certificate,
    )


INVALID_NAMES = {
    "a NUL": b"li\0ar",
    "a space": b"li ar",
    "a line feed at the end": b"liar\n",
    "a carriage return": b"li\rar",
    "a tab": b"li\tar",
    "an escape": b"\x1b[2J",
    "DEL": b"li\x7far",
    "UTF-8": "liär".encode(),
    "the control sequence introducer": b"\x9b2J",
    "another line for the hosts file": b"a\n1.2.3.4 bank",
    "nothing": b"",
}


@pytest.mark.covers("T-04", "T-23")
@table(
    *(Case(f"{what} in a name", forge_gamma(name=count(name)), V.NAME) for what, name in INVALID_NAMES.items()),
    Case("a length that is too long for the name", forge_gamma(name=b"\xffliar"), V.NAME),
    Case("no endpoint", forge_gamma(endpoint=count(b"")), V.ADDRESS),
    Case("an endpoint with a port", forge_gamma(endpoint=count(GAMMA.endpoint.packed + b"\0\x35")), V.ADDRESS),
    Case("an address with a prefix", forge_gamma(address=count(GAMMA.overlay_addr.packed + b"\x08")), V.ADDRESS),
    Case("two ports", encode_request(Op.SET_PEER, replace(GAMMA, relay_port=7946, nat_port=40000)), V.PORTS),
)
def test_a_malformed_peer_record_is_a_violation(machine: HelperMachine, case: Case) -> None:
    run_case(machine, case)


@pytest.mark.covers("T-04")
def test_the_unused_bytes_of_a_record_go_nowhere(machine: HelperMachine) -> None:
    """Without an owner, that includes the whole certificate."""
    machine.ensure_helper()
    with closing(machine.connect(At.CONFIGURED)) as agent:
        padded = forge_gamma(
            endpoint=count(GAMMA.endpoint.packed) + b"smuggled",
            address=count(GAMMA.overlay_addr.packed) + b"smuggled",
            name=count(GAMMA.name.encode()) + b"\n192.0.2.66 smuggled\n",
            certificate=b"smuggled" * 25,
        )
        assert (0, bytes([ACCEPTED])) == agent.ask(padded)
        agent.write()
        assert {ALPHA, BETA, GAMMA} == agent.active_peers()
        assert str(GAMMA.overlay_addr) == machine.mesh_state().lines[GAMMA.name]
        assert b"smuggled" not in agent.read(Topic.PEERS) + machine.node.hosts()


@pytest.mark.covers("T-04")
@table(
    *(Case(f"attempt {n}", encode_request(Op.SET_ADDR, n), V.ATTEMPT) for n in (16, 255)),
    *(Case(f"topic {n}", encode_request(Op.READ, n, 0), V.TOPIC) for n in (max(Topic) + 1, 255)),
    Case("the highest offset", encode_request(Op.READ, Topic.PEERS, 2**64 - 1), Answered()),
    Case("dropping an unknown key", encode_request(Op.DROP_PEER, GAMMA.public_key, True), Answered()),
    Case("dropping the key of all zeros", encode_request(Op.DROP_PEER, bytes(32), True), Answered()),
)
def test_a_number_out_of_range_is_a_violation_or_changes_nothing(machine: HelperMachine, case: Case) -> None:
    run_case(machine, case)
