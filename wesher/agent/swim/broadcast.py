"""The queue of messages waiting to be gossiped (protocol 5.10).

The messages that were sent least often come first, then the longest that fit, then the newest.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Hashable
from typing import NamedTuple

from wesher.common.wire.limits import COMPOUND_PART_OVERHEAD_BYTES


class _Broadcast(NamedTuple):
    """A queued message. The first three fields are its sort key, which is unique."""

    transmits: int
    negative_length: int
    negative_number: int
    subject: Hashable
    data: bytes


class BroadcastQueue:
    """The encoded messages by subject, which is a member's name, or the subject of an extension message (outbox.py)."""

    def __init__(self) -> None:
        self._by_subject: dict[Hashable, _Broadcast] = {}
        self._in_order: list[_Broadcast] = []
        """Kept sorted, because two large meshes that merge queue all their members."""
        self._number = 0

    def __len__(self) -> int:
        return len(self._by_subject)

    def __contains__(self, subject: Hashable) -> bool:
        return subject in self._by_subject

    def queue(self, subject: Hashable, data: bytes) -> None:
        """Add a message, replacing any older one with the same subject."""
        self._number += 1
        self._put_replacing(_Broadcast(0, -len(data), -self._number, subject, data))

    def drop(self, subject: Hashable) -> None:
        item = self._by_subject.pop(subject, None)
        if item is not None:
            del self._in_order[bisect_left(self._in_order, item)]

    def take(self, max_bytes: int, retransmit_limit: int, *, is_counted: bool = True) -> list[bytes]:
        """Return as many messages as fit in `max_bytes`, allowing 2 bytes of overhead for each. A message stays queued
        until it has been returned `retransmit_limit` times, not counting calls with `is_counted=False`."""
        taken = []
        position = 0
        bytes_left = max_bytes
        while position < len(self._in_order):
            item = self._in_order[position]
            room = bytes_left - COMPOUND_PART_OVERHEAD_BYTES
            if len(item.data) <= room:
                taken.append(item)
                bytes_left = room - len(item.data)
                position += 1
            else:
                # This message is too long. The queue is sorted by (transmits, -length), so jump to the first one that
                # has as many transmits and fits into `room`, or failing that, to the first one with more transmits.
                position = bisect_left(self._in_order, (item.transmits, -room), position + 1)

        for item in taken:
            transmits = item.transmits + 1 if is_counted else item.transmits
            if transmits >= retransmit_limit:
                self.drop(item.subject)
            elif is_counted:
                self._put_replacing(item._replace(transmits=transmits))
        return [item.data for item in taken]

    def _put_replacing(self, item: _Broadcast) -> None:
        self.drop(item.subject)
        self._by_subject[item.subject] = item
        insort(self._in_order, item)
