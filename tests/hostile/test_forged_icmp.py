"""A stranger without any key can make the kernel cache a route, which looks like the one that it was copied from."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.hostile.helper_machine import HelperMachine
from tests.hostile.invented_members import member
from tests.lab import until
from wesher.warden.rules import PeerVerdict

pytestmark = pytest.mark.root

NET = "fd12:3456::/64"

UPLINK = (
    "link add wan address 02:00:00:00:00:02 type veth peer name isp",
    "link set wan up",
    "link set isp up",
    "address add 2001:db8:1::2/64 dev wan nodad",
    "route add ::/0 via 2001:db8:1::1 dev wan proto static metric 10",
)

SEND_TOO_BIG = r"""
import socket, struct, sys
def address(text): return socket.inet_pton(socket.AF_INET6, text)
def header(source, to, length): return struct.pack("!IHBB", 6 << 28, length, 58, 60) + address(source) + address(to)
router, host = "2001:db8:2::1", "2001:db8:1::2"
body = struct.pack("!I", 1300) + header("::", sys.argv[1], 1400) + b"\x81" + bytes(31)
summed = address(router) + address(host) + struct.pack("!II", 4 + len(body), 58) + b"\2\0\0\0" + body
checksum = -int.from_bytes(summed, "big") % 0xFFFF
frame = bytes.fromhex("020000000002 020000000001 86dd") + header(router, host, 4 + len(body))
with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
    link.sendto(frame + b"\2\0" + checksum.to_bytes(2, "big") + body, ("isp", 0))
"""
"""Claims that a packet for this address was too big for the uplink."""


def test_a_cached_route_does_not_count_as_a_network_that_the_administrator_has_configured() -> None:
    node = member("db1", net=NET)
    address = str(node.overlay_addr)
    with HelperMachine() as machine:
        machine.node.inside.ip(*UPLINK)
        machine.start_helper("--overlay-net", NET, is_service=True)
        machine.await_socket()
        with closing(machine.connect()) as agent:
            agent.set_address(0)
            agent.set([node])

            def is_cached() -> bool:
                machine.node.run("python3", "-c", SEND_TOO_BIG, address)
                return address in machine.node.run("ip", "-6", "route", "show", "cache").stdout

            until(is_cached, 10, "the kernel believes the stranger")
            agent.set_address(1)  # a change, after which the helper reads the routes again
            assert [PeerVerdict.ACCEPTED] == agent.set([node])
