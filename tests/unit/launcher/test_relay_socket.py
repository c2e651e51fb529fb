"""A relay's second socket on the gossip port."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from ipaddress import IPv4Address

import pytest

from tests.lab import bound
from wesher.launcher.sockets import bind, open_relay_socket

DATA, HANDSHAKE, SHORT = b"\4\0\0\0" + bytes(28), b"\1\0\0\0" + bytes(144), b"\4"


@pytest.fixture
def gossip() -> Iterator[socket.socket]:
    udp, tcp = bind(IPv4Address(0), 0)
    with udp, tcp:
        udp.settimeout(bound(5))
        yield udp


def assert_arrives(data: bytes, receiver: socket.socket) -> None:
    """Send from many ports, because by default the kernel chooses a socket by the source."""
    receiver.settimeout(bound(5))
    for _ in range(20):
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(data, ("127.0.0.1", receiver.getsockname()[1]))
        assert receiver.recv(2000) == data


def test_each_agents_relay_socket_gets_the_data_packets_and_nothing_else(gossip: socket.socket) -> None:
    """systemd keeps gossip's socket, which gets everything while there is no other."""
    for _ in range(2):
        with open_relay_socket(gossip) as relay:
            assert_arrives(DATA, relay)
            assert_arrives(HANDSHAKE, gossip)
            assert_arrives(SHORT, gossip)
        assert_arrives(DATA, gossip)


def test_a_second_instance_still_finds_the_port_taken(gossip: socket.socket) -> None:
    with open_relay_socket(gossip), pytest.raises(OSError, match="in use"):
        bind(IPv4Address(0), gossip.getsockname()[1])
