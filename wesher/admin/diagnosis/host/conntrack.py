"""Check the kernel's table of tracked connections.

Access rules need connection tracking, which the kernel then applies to all of the host's traffic. The table's size
depends on the host's memory, and once it is full, new connections fail on every interface.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final

from wesher.common.host.files import read_text
from wesher.common.wording.faults import Diagnosis, Fault

_SYSCTLS: Final = "/proc/sys/net/netfilter"

_AMPLE_ENTRIES: Final = 65536
_NEARLY_FULL_SHARE: Final = 0.8

# How Linux sizes the table by default: in proportion to the memory, until it jumps to _AMPLE_ENTRIES.
_MEMORY_PER_ENTRY_BYTES: Final = 1 << 17
_AMPLE_MEMORY_BYTES: Final = 1 << 30


def find_small_table() -> Iterator[Diagnosis]:
    """Yield a warning if the table is small, for a host that is about to get access rules. The kernel module may not be
    loaded before then, in which case the size is predicted."""
    limit = _read_sysctl("max", _predict_default_limit())
    if 0 < limit < _AMPLE_ENTRIES:
        yield Fault.CONNTRACK_SMALL(limit=limit, entries=_AMPLE_ENTRIES)


def _predict_default_limit() -> int:
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if memory_bytes > _AMPLE_MEMORY_BYTES:
        return _AMPLE_ENTRIES
    return round(memory_bytes // _MEMORY_PER_ENTRY_BYTES, -2)


def find_full_table() -> Iterator[Diagnosis]:
    """Yield a fault if the table is nearly full."""
    count = _read_sysctl("count", 0)
    limit = _read_sysctl("max", 0)
    if limit and count >= _NEARLY_FULL_SHARE * limit:
        yield Fault.CONNTRACK_FULL(count=count, limit=limit, entries=max(_AMPLE_ENTRIES, 2 * limit))


def _read_sysctl(name: str, default: int) -> int:
    return int(read_text(f"{_SYSCTLS}/nf_conntrack_{name}") or default)
