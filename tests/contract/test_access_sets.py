"""Changing the sets of --allow one address at a time, in the real kernel."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import pytest

from tests.contract.test_access_table import RULES, Bench, bench

__all__ = ["bench"]

pytestmark = pytest.mark.root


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
