"""Changing the sets of --allow one address at a time, in the real kernel."""

from __future__ import annotations

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest

from tests.contract.test_access_table import RULES, Bench, bench
from tests.lab.until import bound

__all__ = ["bench"]

pytestmark = pytest.mark.root

FLOOD = """
import os, socket, sys
os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
sender = socket.socket(type=socket.SOCK_DGRAM)
sender.bind((sys.argv[1], 0))
sender.sendto(b"ready", (sys.argv[2], 51820))
while True:
    sender.sendto(b"x", (sys.argv[2], 5432))
"""


def test_withdrawing_takes_only_the_rights_that_are_not_kept(bench: Bench) -> None:
    sets, address = bench.start_with(RULES, "web1"), ip_address(bench.locate("other1"))
    sets.grant(address, ["web*", "admin*"])
    for kept, expected in ((["web*", "admin*"], [True, True]), (["admin*"], [False, True]), ([], [False, False])):
        sets.withdraw(address, except_for=kept)
        assert [bench.arrives("other1", port) for port in (5432, 22)] == expected
    assert bench.arrives("web1", 5432)


def test_withdrawing_an_address_that_has_no_rights_affects_no_packet(bench: Bench) -> None:
    """The helper does that for every new peer. The transaction adds the address before it deletes it, which must
    neither let a packet of that node in, nor lose one of another."""
    sets, stranger = bench.start_with(RULES, "web1"), ip_address(bench.locate("other1"))
    to = bench.locate("db1"), 5432

    def keep_withdrawing() -> None:
        for _ in range(300):
            sets.withdraw(stranger)

    with (
        bench.open(bench.host, socket.SOCK_DGRAM, port=5432) as receiver,
        bench.open(bench.others, socket.SOCK_DGRAM, bench.locate("web1")) as allowed,
        bench.open(bench.others, socket.SOCK_DGRAM, str(stranger)) as refused,
        ThreadPoolExecutor(1) as pool,
    ):
        receiver.settimeout(5)
        withdrawing, is_over = pool.submit(keep_withdrawing), False
        while not is_over:
            is_over = withdrawing.done()
            refused.sendto(b"refused", to)
            allowed.sendto(b"allowed", to)
            assert receiver.recv(16) == b"allowed"
        withdrawing.result()


@pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)
def test_no_packet_of_a_flood_slips_in_while_its_address_is_being_withdrawn(bench: Bench) -> None:
    """A lookup has to overlap the commit, so the two run on different CPUs."""
    sets, stranger = bench.start_with("web*,admin*,backup1", "web1"), bench.locate("other1")
    with (
        bench.open(bench.host, socket.SOCK_DGRAM, port=5432) as closed,
        bench.open(bench.host, socket.SOCK_DGRAM, port=51820) as opened,
    ):
        bench.others.start_program(sys.executable, "-c", FLOOD, stranger, bench.locate("db1"))
        opened.settimeout(bound(10))
        opened.recv(1)
        bench.stack.callback(os.sched_setaffinity, 0, cpus := os.sched_getaffinity(0))
        os.sched_setaffinity(0, {min(cpus)})
        for _ in range(20_000):
            sets.withdraw(ip_address(stranger))
        with pytest.raises(TimeoutError):
            closed.recv(1)
