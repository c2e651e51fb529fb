"""The file in which a relay keeps its session indexes, so that relayed tunnels resume as soon as its agent is back.

The file is an array of fixed-size records. A new index overwrites an expired one, or is appended if there is none, so
the file never needs compacting. It is written at once but not synced: it has to survive a crash of the agent, and the
sessions rarely survive a power cut anyway. If an index is lost, WireGuard starts a new session after 15 s.
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
from collections import deque
from collections.abc import Mapping
from typing import Final

from wesher.agent.relay.forwarding import INDEX_LIFETIME_S, Index
from wesher.common.host.clock import monotonic, seconds_since_2020

_RECORD: Final = struct.Struct("!4s32sQ")  # index, public key, and time of expiry in seconds since 2020

_MAX_RECORDS: Final = 100_000  # more than the relay's rate limit allows

log = logging.getLogger("agent")


class RelayIndexFile:
    """The file at `path`, which is created when the first index is added."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._slots: deque[tuple[float, int]] = deque()  # each record's expiry and position, earliest first
        self._unwritten: dict[int, bytes] = {}  # by position
        self._changed = asyncio.Event()

    def load(self) -> list[Index]:
        """Return the indexes that have not expired, oldest first, or none if the file cannot be read. Also note each
        record's expiry and position in `_slots`, so that `add` can overwrite the expired ones."""
        try:
            with open(self._path, "rb", opener=_open_fd_nofollow) as file:
                content = file.read(_MAX_RECORDS * _RECORD.size) or b""
        except OSError:
            return []

        now = monotonic()
        today = seconds_since_2020()
        whole_records_bytes = len(content) - len(content) % _RECORD.size  # without a truncated last record
        indexes = []
        for value, public_key, expiry in _RECORD.iter_unpack(content[:whole_records_bytes]):
            # The wall clock may have been set back, so no index gets more than a full lifetime.
            seconds_left = min(expiry - today, INDEX_LIFETIME_S)
            indexes.append(Index(value, public_key, expires_at=now + seconds_left))

        # A record's position in the file is also its position in `indexes`.
        slots = ((index.expires_at, position) for position, index in enumerate(indexes))
        self._slots = deque(sorted(slots))  # the earliest expiry first
        return [indexes[position] for expires_at, position in self._slots if expires_at > now]

    def add(self, index: Index) -> None:
        """Queue the index for `keep_saving` to write."""
        now = monotonic()
        position = self._take_free_position(now)
        self._slots.append((index.expires_at, position))
        expiry = seconds_since_2020() + round(index.expires_at - now)
        self._unwritten[position] = _RECORD.pack(index.value, index.public_key, expiry)
        self._changed.set()

    def _take_free_position(self, now: float) -> int:
        """Return the position of an expired record and remove its slot, or else the position after the last record."""
        if self._slots:
            expires_at, position = self._slots[0]
            if expires_at <= now:
                self._slots.popleft()
                return position
        return len(self._slots)

    async def keep_saving(self) -> None:
        """Write new indexes until cancelled. This uses the worker thread, so that a slow disk delays no packet."""
        has_warned = False
        while True:
            await self._changed.wait()
            self._changed.clear()
            records, self._unwritten = self._unwritten, {}
            try:
                await asyncio.get_running_loop().run_in_executor(None, self._write, records)
            except OSError as error:
                if not has_warned:
                    log.warning("%s: %s; a restart will pause relayed tunnels for longer", self._path, error.strerror)
                has_warned = True

    def _write(self, records: Mapping[int, bytes]) -> None:
        with open(self._path, "r+b", opener=lambda path, flags: _open_fd_nofollow(path, flags | os.O_CREAT)) as file:
            for position, record in records.items():
                file.seek(position * _RECORD.size)
                file.write(record)


def _open_fd_nofollow(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
