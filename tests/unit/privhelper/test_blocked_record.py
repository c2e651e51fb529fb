"""The record from which blocked addresses are restored after a reboot."""

from __future__ import annotations

import errno
import os
from ipaddress import ip_address
from tempfile import TemporaryFile

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.addressing import Address
from privhelper.record import LINE_BYTES, BlockedRecord

A, B, C = map(ip_address, ("10.0.0.1", "10.0.0.2", "fd00:1111:2222:3333:4444:5555:6666:7777"))

histories = st.lists(st.sets(st.sampled_from([A, B, C]) | st.ip_addresses(), max_size=5), min_size=1, max_size=6)


def read(fd: int) -> set[Address]:
    return set(BlockedRecord(fd).addresses)


@given(histories)
def test_the_next_helper_reads_what_was_blocked_last_and_lines_are_reused(history: list[set[Address]]) -> None:
    with TemporaryFile() as file:
        record = BlockedRecord(file.fileno())
        for blocked in history:
            record.update(blocked)
            assert read(file.fileno()) == blocked
        assert os.fstat(file.fileno()).st_size == LINE_BYTES * max(map(len, history))


@given(histories, st.integers(0, 20))
def test_a_failed_write_loses_no_address_and_the_next_update_completes_it(
    history: list[set[Address]], failing: int
) -> None:
    writes, pwrite = iter(range(1000)), os.pwrite

    def write_or_fail(fd: int, data: bytes, offset: int) -> int:
        if next(writes) == failing:
            raise OSError(errno.ENOSPC, "full")
        return pwrite(fd, data, offset)

    with TemporaryFile() as file, pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pwrite", write_or_fail)
        record = BlockedRecord(file.fileno())
        for blocked in history:
            kept = read(file.fileno()) & blocked
            try:
                record.update(blocked)
            except OSError:
                assert read(file.fileno()) >= kept
                record.update(blocked)
            assert read(file.fileno()) == blocked


def test_a_helper_that_has_not_read_the_routing_table_yet_erases_nothing() -> None:
    with TemporaryFile() as file:
        BlockedRecord(file.fileno()).update({A, B})
        record = BlockedRecord(file.fileno())
        record.update(())
        assert read(file.fileno()) == {A, B}
        record.update({A, B})
        record.update({B})
        assert read(file.fileno()) == {B}


@given(st.binary(max_size=LINE_BYTES))
def test_a_damaged_line_costs_no_other_address(damage: bytes) -> None:
    with TemporaryFile() as file:
        BlockedRecord(file.fileno()).update({A})
        os.pwrite(file.fileno(), damage, LINE_BYTES)
        BlockedRecord(file.fileno()).update({C})
        assert read(file.fileno()) >= {A, C}
