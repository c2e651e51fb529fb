"""A mesh with neither an owner nor relays: except for the version, each byte between agent and helper is what it was
before they existed.

`protocol_without_owner.json` has the messages of commit 9f10d32, the last one without owners. Its protocol had
version 1. Long messages are there as their SHA-256. The reply to HELLO is left out, because it has become JSON since.
"""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path

from privhelper.addressing import derive
from privhelper.monitor import Monitor
from privhelper.protocol import VERSION, Peer
from privhelper.tunnels import Tunnels
from tests.contract.fakes import FakeDevice, FakeHosts, FakeLink, Kernel
from tests.lab.helper_protocol import (
    Bye,
    GetActivePeers,
    Hello,
    Request,
    SetAddr,
    SetPeers,
    Status,
    WriteHosts,
    build_set_requests,
    encode_request,
)
from tests.unit.privhelper.helper_with_fakes import NET, PINNED

GOLDEN = Path(__file__).parents[2] / "golden/privhelper/protocol_without_owner.json"
LONGEST_WHOLE = 500
"""Bytes of the longest message that the file has as a whole."""


def make_peer(number: int) -> Peer:
    """Return a peer. Every second one has an IPv6 endpoint."""
    endpoint = ip_address(f"192.0.2.{number % 250 + 1}" if number % 2 else f"2001:db8::{number + 1:x}")
    name = f"node-{number}"
    return Peer((number + 1).to_bytes(4, "big") * 8, endpoint, derive(NET, name.encode(), 0), name)


def make_requests() -> list[Request]:
    """Return each kind of request, and a set that needs two parts."""
    refused = replace(make_peer(3), overlay_addr=ip_address("10.0.0.9"))
    return [
        *(Hello("0.1.0"), SetAddr(0), SetPeers((make_peer(1), make_peer(2), refused)), WriteHosts()),
        *(Status(0), GetActivePeers(0)),
        *build_set_requests([make_peer(number) for number in range(600)], write_hosts=True),
        *(GetActivePeers(0), GetActivePeers(1), Status(0), Status(1), SetAddr(3), Bye()),
    ]


def shorten(message: bytes) -> str:
    """Return the message as one of version 1, in hex, or its hash if it is long."""
    assert message[0] == VERSION
    message = b"\1" + message[1:]
    return message.hex() if len(message) <= LONGEST_WHOLE else f"sha256 {sha256(message).hexdigest()}"


def test_without_owners_and_relays_each_byte_is_what_it_was() -> None:
    """So a mesh that uses neither pays nothing for them."""
    device = FakeDevice(Kernel(), keepalive=25)
    device.reset(b"key 1")
    pinned = replace(PINNED, keepalive=25, hosts_suffix="mesh")
    tunnels = Tunnels(pinned, bytes(range(32)), device, FakeLink(), FakeHosts(), lambda: 0.0, append_revoked=len)
    tunnels.check()
    monitor, found = Monitor(tunnels), []
    for number, request in enumerate(make_requests(), start=1):
        data = encode_request(number, request)
        found.append([shorten(data), shorten(monitor.receive(data))])

    del found[0][1]
    assert found == json.loads(GOLDEN.read_text())
