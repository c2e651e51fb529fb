"""What becomes of open flows when the rules of --allow change, in the real kernel."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest

from tests.contract.test_access_table import Bench, bench, carries

__all__ = ["bench"]

pytestmark = pytest.mark.root

CLIENT_PORT = 45000


def open_udp(bench: Bench, port: int) -> tuple[socket.socket, socket.socket]:
    """Return web1's socket, and that of a server on db1 which has heard from it. Like most, it isn't connected."""
    server = bench.stack.enter_context(bench.open(bench.host, socket.SOCK_DGRAM, port=port))
    client = bench.stack.enter_context(bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("web1"), CLIENT_PORT))
    client.connect((bench.locate("db1"), port))
    assert carries(client, server)
    return client, server


def streams(server: socket.socket, client: socket.socket) -> bool:
    """Return whether a datagram from the unconnected `server` reaches `client`."""
    with suppress(PermissionError, TimeoutError):  # the first is how the kernel reports that a firewall has dropped it
        server.sendto(b"x", client.getsockname())
        return client.recv(1) == b"x"
    return False


@pytest.mark.parametrize("port", [5000, 60001])
@pytest.mark.parametrize("tightened", ["web*:22", "admin*", "none"])
def test_a_udp_stream_ends_in_both_directions_with_its_rule(bench: Bench, port: int, tightened: str) -> None:
    bench.start_with(f"web*:{port}", "web1")
    client, server = open_udp(bench, port)
    assert streams(server, client)

    bench.start_with(tightened, "web1")
    assert [streams(server, client), carries(client, server)] == [False, False]

    bench.start_with(f"web*:{port}", "web1")
    assert [streams(server, client), carries(client, server)] == [True, True]


def test_a_tcp_server_sends_no_more_to_a_client_that_has_lost_its_rights(bench: Bench) -> None:
    bench.start_with("web*:5432", "web1")
    client = bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1"))
    server = bench.connect(client, bench.open(bench.host, socket.SOCK_STREAM, bench.locate("db1"), 5432))
    assert carries(server, client)
    bench.start_with("web*:5432")
    assert not carries(server, client)


def test_the_stream_of_a_container_goes_by_its_published_port(bench: Bench) -> None:
    is_ipv4 = bench.pinned.overlay_net.version == 4
    family, inner = ("ip", "172.17.0.2") if is_ipv4 else ("ip6", "[fd17::2]")
    chain = f"chain published {{ type nat hook prerouting priority dstnat; udp dport 5000 dnat to {inner}:6000"
    bench.nft(f"nft 'table {family} docker {{ {chain}; }}; }}'")
    bench.start_with(f"web*:[{bench.locate('db1')}]:5000", "web1")
    with (
        bench.open(bench.container, socket.SOCK_DGRAM, port=6000) as server,
        bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("web1")) as client,
    ):
        client.connect((bench.locate("db1"), 5000))
        assert carries(client, server)
        assert streams(server, client)
        bench.start_with("web*:6000", "web1")
        assert not streams(server, client)


@pytest.mark.parametrize("port", [5000, 60001])
@pytest.mark.parametrize("is_allowed", [False, True])
def test_the_first_rule_applies_to_a_udp_stream_whose_server_speaks_next(
    bench: Bench, port: int, is_allowed: bool
) -> None:
    """Nothing has tracked the flow so far, so the server's packet looks like the start of an outgoing one."""
    client, server = open_udp(bench, port)
    rules = f"web*:{port}" if is_allowed else "web*:22"
    bench.start_with(rules, "web1")
    bench.start_with(rules, "web1")  # a second restart must not forget the servers
    streams(server, client)
    assert [carries(client, server), streams(server, client)] == [is_allowed, is_allowed]


@pytest.mark.parametrize("is_allowed", [False, True])
def test_the_first_rule_applies_to_a_tcp_connection_to_a_high_port(bench: Bench, is_allowed: bool) -> None:
    client = bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1"))
    server = bench.connect(client, bench.open(bench.host, socket.SOCK_STREAM, bench.locate("db1"), 50051))
    bench.start_with("web*:50051" if is_allowed else "web*:22", "web1")
    carries(server, client)
    assert carries(client, server) == is_allowed


@pytest.mark.parametrize(
    ("own_port", "far_port", "is_connected"), [(123, 123, False), (40000, 443, False), (40000, 60001, True)]
)
def test_outgoing_udp_survives_the_first_rule(bench: Bench, own_port: int, far_port: int, is_connected: bool) -> None:
    with (
        bench.open(bench.host, socket.SOCK_DGRAM, bench.locate("db1"), own_port) as near,
        bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("other1"), far_port) as far,
    ):
        if is_connected:
            near.connect(far.getsockname())
        bench.start_with("none")
        assert [streams(near, far), streams(far, near), streams(near, far)] == [True, True, True]


def test_a_socket_that_was_opened_under_the_rules_is_not_taken_for_a_server(bench: Bench) -> None:
    bench.start_with("none")
    with (
        bench.open(bench.host, socket.SOCK_DGRAM, bench.locate("db1"), 700) as near,
        bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("other1"), 40000) as far,
    ):
        bench.start_with("web*:22")
        assert [streams(near, far), streams(far, near)] == [True, True]
