"""The records on real files: of the blocked addresses, of their names, and of the revoked keys."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import ip_address
from tempfile import TemporaryFile
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.contract.fakes import FakeHosts
from tests.unit.warden.helper_with_fakes import OWNED, A, B, by_token, signed
from wesher.launcher.routing.blocking import _parse_addresses
from wesher.warden import record as module
from wesher.warden.addressing import MAX_NAME
from wesher.warden.names import Names
from wesher.warden.record import BLOCKED_LINE_BYTES, NAMES_LINE_BYTES, Record, RevokedKeys

LONGEST = "fd00:1111:2222:3333:4444:5555:6666:7777"
X, Y, Z = "10.0.0.1", "10.0.0.2", "10.0.0.3"

histories = st.lists(st.sets(st.sampled_from([X, Y, Z, LONGEST, "fd00::1"])), min_size=1, max_size=6)


@contextmanager
def temporary() -> Iterator[int]:
    """Yield the file descriptor of an empty file, for whose disk nobody waits."""
    with TemporaryFile() as file, mock.patch.object(os, "fdatasync"):
        yield file.fileno()


def read(fd: int) -> set[str]:
    return Record(fd, BLOCKED_LINE_BYTES).saved


@contextmanager
def full_disk(size_bytes: int) -> Iterator[None]:
    """Let no file grow beyond `size_bytes`. As with the kernel, a write that crosses the limit is cut short."""
    pwrite = os.pwrite

    def write_some(fd: int, data: bytes, offset: int) -> int:
        if offset >= size_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return pwrite(fd, data[: size_bytes - offset], offset)

    with mock.patch.object(os, "pwrite", write_some):
        yield


@given(histories)
def test_the_next_helper_reads_what_was_saved_last_and_lines_are_reused(history: list[set[str]]) -> None:
    with temporary() as fd:
        record = Record(fd, BLOCKED_LINE_BYTES)
        for lines in history:
            record.save(lines)
            assert read(fd) == record.saved == lines
        assert os.fstat(fd).st_size == BLOCKED_LINE_BYTES * max(map(len, history))


def test_a_change_writes_only_its_own_line_and_waits_for_the_disk() -> None:
    """So a power cut can't damage another."""
    with temporary() as fd:
        record = Record(fd, BLOCKED_LINE_BYTES)
        record.save({X, Y})
        with mock.patch.object(os, "pwrite", wraps=os.pwrite) as pwrite:
            record.save({Y, Z})
            record.save({Y, Z})
        pwrite.assert_called_once_with(fd, Z.encode().ljust(63) + b"\n", 0)
        assert os.fdatasync.call_count == 2
    assert 512 % BLOCKED_LINE_BYTES == 512 % NAMES_LINE_BYTES == 0


@given(histories, st.integers(0, 4 * BLOCKED_LINE_BYTES))
def test_a_full_disk_loses_no_line_and_the_next_save_catches_up(history: list[set[str]], size_bytes: int) -> None:
    with temporary() as fd:
        record = Record(fd, BLOCKED_LINE_BYTES)
        for lines in history:
            kept = read(fd) & lines
            with full_disk(size_bytes):
                record.save(lines)
            assert kept <= read(fd) <= lines
            assert record.saved <= read(fd)
        record.save(history[-1])
        assert read(fd) == history[-1]


def test_a_full_disk_is_reported_once_each_time() -> None:
    warnings: list[str] = []
    with temporary() as fd:
        record = Record(fd, BLOCKED_LINE_BYTES, warnings.append)
        for count, lines in enumerate(({X}, {X, Y}), start=1):
            with full_disk(os.fstat(fd).st_size + 5):
                record.save(lines)
                record.save(lines)
            assert len(warnings) == count
            record.save(lines)
    assert os.strerror(errno.ENOSPC) in warnings[0]


def test_a_record_does_not_grow_beyond_what_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_LINES", 2)
    with temporary() as fd:
        warn = mock.Mock()
        Record(fd, BLOCKED_LINE_BYTES, warn).save({X, Y, Z})
        assert (os.fstat(fd).st_size, warn.call_count) == (2 * BLOCKED_LINE_BYTES, 1)
        os.ftruncate(fd, 1 << 40)
        assert read(fd) == {X, Y}


def test_without_a_file_nothing_counts_as_saved() -> None:
    record = Record(None, BLOCKED_LINE_BYTES)
    record.save({X})
    assert record.saved == record.read() == set()


@given(st.binary(max_size=BLOCKED_LINE_BYTES))
def test_a_damaged_line_costs_no_other_and_is_cleared_away(damage: bytes) -> None:
    with temporary() as fd:
        Record(fd, BLOCKED_LINE_BYTES).save({X})
        os.pwrite(fd, damage, BLOCKED_LINE_BYTES)
        assert ip_address(X) in _parse_addresses(fd)
        Record(fd, BLOCKED_LINE_BYTES).save({X, Y})
        assert read(fd) == {X, Y}


# --- names -----------------------------------------------------------------------------------------------------------


def open_names(fd: int) -> Names:
    return Names(OWNED, FakeHosts(), Record(fd, NAMES_LINE_BYTES))


def test_the_longest_name_fits_into_a_line() -> None:
    with temporary() as fd:
        names = open_names(fd)
        names.claim(by_token(replace(A, name="node-".ljust(MAX_NAME, "x"), overlay_addr=ip_address(LONGEST))))
        names.claim(signed(B))
        names.save()
        assert len(names.entries) == 2
        assert open_names(fd).entries == names.entries


def test_a_line_that_root_erases_stays_erased() -> None:
    with temporary() as fd:
        names = open_names(fd)
        names.claim(signed(A))
        names.save()
        os.pwrite(fd, b" " * (NAMES_LINE_BYTES - 1), 0)
        names.claim(signed(B))
        names.save()
        assert names.entries.keys() == open_names(fd).entries.keys() == {B.overlay_addr}


def test_a_name_that_a_full_disk_has_refused_does_not_count_as_erased() -> None:
    with temporary() as fd:
        names = open_names(fd)
        names.claim(signed(A))
        with full_disk(0):
            names.save()
        names.save()
        assert open_names(fd).entries.keys() == {A.overlay_addr}


# --- revoked keys ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("room_bytes", [0, 1, 64])
def test_revocations_that_a_full_disk_has_cut_short_are_completed(room_bytes: int) -> None:
    with temporary() as fd:
        revoked, write = RevokedKeys([], fd), os.write

        def write_some(fd: int, data: bytes) -> int:
            if os.fstat(fd).st_size >= room_bytes:
                raise OSError(errno.ENOSPC, "the disk is full")
            return write(fd, data[:1])

        revoked.add(b"a" * 32, b"A" * 64)
        with mock.patch.object(os, "write", write_some), pytest.raises(OSError, match="full"):
            revoked.save()
        assert revoked.keys == {b"a" * 32}
        revoked.add(b"b" * 32, b"B" * 64)
        revoked.save()
        revoked.save()
        assert os.pread(fd, 1000, 0).decode() == f"{'61' * 32} {'41' * 64}\n{'62' * 32} {'42' * 64}\n"
