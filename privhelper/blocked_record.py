"""The file that lists the blocked addresses (routes.py), so that they can be blocked again after a reboot.

The sandbox doesn't allow replacing a file, so the record is updated in place. Each address has a line of its own,
padded to a size that divides a disk sector. A power cut may lose the latest change, but can't damage another line.

Addresses that have only ever belonged to token-admitted nodes are marked, because they may be unblocked sooner
(tunnels.py).
"""

import errno
import os
from collections.abc import Collection
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address

LINE_BYTES: Final = 64
MAX_BYTES: Final = 8 << 20  # 131,072 addresses

_TRANSIENT_MARK: Final = " token"


class BlockedRecord:
    """The record in the open file `fd`, which the constructor reads. Methods raise OSError."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._offsets: dict[Address, int] = {}
        self.transient: set[Address] = set()
        self._free: list[int] = []  # the offsets of empty or damaged lines
        self._seen: set[Address] = set()  # the addresses that callers have reported as blocked
        self._is_dirty = False
        content = os.pread(fd, MAX_BYTES, 0)
        self._end = len(content) - len(content) % LINE_BYTES
        for offset in range(0, self._end, LINE_BYTES):
            line = content[offset : offset + LINE_BYTES].decode("ascii", "replace").strip()
            try:
                address = ip_address(line.removesuffix(_TRANSIENT_MARK))
            except ValueError:
                self._free.append(offset)
            else:
                self._offsets[address] = offset
                if line.endswith(_TRANSIENT_MARK):
                    self.transient.add(address)

    @property
    def addresses(self) -> Collection[Address]:
        return self._offsets.keys()

    def update(self, blocked: Collection[Address], transient: Collection[Address] = ()) -> None:
        """Record `blocked`, and erase the addresses that have been unblocked since an earlier call.

        Addresses that no call has mentioned are kept, because the caller may not have read the routing table yet. If a
        call fails, the next one finishes its work.
        """
        current = set(blocked)
        self._seen |= current
        for address in (self._seen - current) & self._offsets.keys():
            self._erase(address)
        self._seen = current
        for address in current.difference(self._offsets):
            self._add(address, is_transient=address in transient)
        for address in (self.transient & current).difference(transient):
            self._write_line(str(address), self._offsets[address])
            self.transient.remove(address)
        if self._is_dirty:
            os.fdatasync(self._fd)
            self._is_dirty = False

    def _add(self, address: Address, *, is_transient: bool) -> None:
        if not self._free:
            self._free.append(self._end)
            self._end += LINE_BYTES
        self._write_line(str(address) + _TRANSIENT_MARK * is_transient, self._free[-1])  # it stays free if this fails
        self._offsets[address] = self._free.pop()
        if is_transient:
            self.transient.add(address)

    def _erase(self, address: Address) -> None:
        self._write_line("", self._offsets[address])
        self._free.append(self._offsets.pop(address))
        self.transient.discard(address)

    def _write_line(self, text: str, offset: int) -> None:
        self._is_dirty = True
        line = text.ljust(LINE_BYTES - 1).encode("ascii") + b"\n"
        if offset >= MAX_BYTES or os.pwrite(self._fd, line, offset) < LINE_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
