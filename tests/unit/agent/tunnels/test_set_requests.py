"""The requests that send a set of peers to the helper: the whole set in parts, or nothing."""

from __future__ import annotations

from ipaddress import IPv4Address

import pytest

from privhelper.protocol import MAX_PART, Peer
from wesher.agent.tunnels.helper_protocol import SetPeers, WriteHosts, build_set_requests


def peers(count: int) -> tuple[Peer, ...]:
    """Return this number of different peers."""
    return tuple(
        Peer(number.to_bytes(32, "big"), IPv4Address("192.0.2.1"), IPv4Address(0x0A000000 + number), f"n{number}")
        for number in range(count)
    )


@pytest.mark.parametrize("count", [0, 1, 3])
def test_an_unchanged_set_is_not_sent_again(count):
    """The hosts file is not written again either."""
    assert build_set_requests(peers(count), list(peers(count)), write_hosts=True) == []


def test_the_whole_set_is_sent_if_the_peers_of_the_helper_are_unknown():
    """This happens after a start, an error or a repair. The set may be empty."""
    assert build_set_requests(None, peers(2), write_hosts=True) == [SetPeers(peers(2)), WriteHosts()]
    assert build_set_requests(None, (), write_hosts=True) == [SetPeers(()), WriteHosts()]


def test_a_change_sends_the_whole_set():
    """The helper finds the differences itself. So each set also corrects what went wrong before."""
    assert build_set_requests(peers(1), peers(3), write_hosts=True) == [SetPeers(peers(3)), WriteHosts()]
    assert build_set_requests(peers(3), (), write_hosts=True) == [SetPeers(()), WriteHosts()]
    reordered = peers(3)[::-1]
    assert build_set_requests(peers(3), reordered, write_hosts=True) == [SetPeers(reordered), WriteHosts()]


def test_with_no_etc_hosts_the_hosts_file_is_not_written():
    assert build_set_requests(None, peers(1), write_hosts=False) == [SetPeers(peers(1))]


@pytest.mark.parametrize(
    ("count", "sizes"),
    [
        (MAX_PART - 1, [511]),
        (MAX_PART, [512]),
        (MAX_PART + 1, [512, 1]),
        (2 * MAX_PART, [512, 512]),
        (2 * MAX_PART + 1, [512, 512, 1]),
    ],
)
def test_a_large_set_is_sent_in_parts(count, sizes):
    """The last part has no flag `more`. Then the helper applies the whole set."""
    requests = build_set_requests((), peers(count), write_hosts=False)
    assert [len(request.peers) for request in requests] == sizes
    assert [request.more for request in requests] == [True] * (len(sizes) - 1) + [False]
    assert tuple(peer for request in requests for peer in request.peers) == peers(count)
