"""Batches on the real kernel's loopback. test_queues.py shows what the relay does with them."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from ipaddress import IPv4Address
from unittest.mock import Mock

import pytest

from tests.lab import bound
from wesher.agent.relay.batches import BATCH_ANCILLARY_BYTES, enable_batches, send_batch, split_batch
from wesher.common.host.addresses import UDP_GRO
from wesher.launcher.sockets import bind

SO_NO_CHECK = 11  # the kernel refuses batches without checksums


@pytest.fixture
def udp() -> Iterator[socket.socket]:
    """A socket that sends to itself."""
    with socket.socket(type=socket.SOCK_DGRAM) as made:
        made.bind(("127.0.0.1", 0))
        made.connect(made.getsockname())
        made.settimeout(bound(5))
        assert enable_batches(made)
        yield made


@pytest.mark.parametrize(
    ("sizes", "count"),
    [([32] * 70, 64), ([1392] * 70, 46), ([64, 64, 32, 32], 3), ([32, 64], 1), ([65_200, 32], 1)],
)
def test_a_batch_takes_what_fits_and_arrives_unchanged(udp: socket.socket, sizes: list[int], count: int) -> None:
    packets = [bytes([number]) * size for number, size in enumerate(sizes)]
    assert send_batch(udp, packets) == count
    assert split_batch(*udp.recvmsg(65536, BATCH_ANCILLARY_BYTES)[:2]) == packets[:count]


def test_a_refused_batch_is_sent_singly(udp: socket.socket) -> None:
    udp.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, 1)
    assert send_batch(udp, [b"a", b"b"]) == 2
    assert [udp.recv(9), udp.recv(9)] == [b"a", b"b"]


def test_the_rest_of_a_refused_batch_is_left_for_later_if_the_buffer_fills() -> None:
    assert send_batch(Mock(sendmsg=Mock(side_effect=[OSError, 1, BlockingIOError])), [b"a", b"b", b"c"]) == 1


def test_the_socket_that_systemd_keeps_does_not_bring_batches_to_the_next_agent() -> None:
    address = IPv4Address("127.0.0.1")
    with socket.create_server((str(address), 0)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(tcp.getsockname())
        assert enable_batches(udp)
        bind(address, udp.getsockname()[1], (udp, tcp))
        assert not udp.getsockopt(socket.SOL_UDP, UDP_GRO)
