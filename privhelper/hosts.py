"""Peers' names in the hosts file, through one descriptor that was opened before the agent started.

A managed line ends with a banner that names the interface. The Go wesher writes the same lines:

    <overlay address> TAB <name> TAB # ! managed automatically by wesher interface <iface> LF

The first byte of each line is its switch: `#` turns the line off. One byte cannot be written half way, and it needs no
lock and no disk space. New lines are appended as comments, and then turned on. Lines that are off are cut out.

The file is written in place. A rename does not work for a bind-mounted file. It would also need write access to the
directory, and the helper's user could then replace any file there. The operator's lines are not written until wesher
stops. Then those behind our lines move to their old place.
"""

import errno
import fcntl
import os
import re
import struct
import time
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache
from typing import Final

from privhelper.addressing import Address
from privhelper.policy import Pinned
from privhelper.protocol import HostsResult

BANNER: Final = b"# ! managed automatically by wesher interface "
_OLD_BANNER: Final = b"# ! MANAGED AUTOMATICALLY !"
"""The banner of Go wesher 0.2.x. It names no interface, so such a line may belong to any instance."""

_MANAGED: Final = rb".*(?:%s[^\0- ]+|%s)[^\S\n]*$" % (BANNER, _OLD_BANNER)
_OPERATORS_LINE: Final = re.compile(rb"(?m)^(?!%s)(?:.*\n|.+)" % _MANAGED)
"""A line that no instance manages. Only LF ends a line, as for resolvers, and a single CR is white space."""

_GAP: Final = b"\n# wesher added the line end above, and removes it when it stops\n"
"""This text follows the operator's last line if that has no line end. So a later process can also restore the file."""

MAX_FILE: Final = 8 * 1024 * 1024
"""The most bytes of a hosts file. Resolvers read the whole file for every name, so real ones are much smaller."""

LOCK_WITHIN: Final = 1.0
"""Seconds to wait for the file's lock. Every local user can lock a readable file, but must not stop the helper."""

# struct flock of 64-bit Linux: type, whence, start, length, pid (0 for a lock of the open file description)
_FLOCK: Final = struct.Struct("@hhqqi4x")


@lru_cache(maxsize=2)  # every set of peers is compared with the file's names, which rarely change
def names_in(content: bytes) -> frozenset[str]:
    """Return the names in the operator's lines, in lower case, without comments."""
    names: set[str] = set()
    for line in _OPERATORS_LINE.findall(content):
        fields = line.replace(b"\0", b" ").split(b"#", 1)[0].split()  # C programs stop at a NUL, others do not
        names.update(field.decode("ascii", "replace").lower() for field in fields[1:])
    return frozenset(names)


class HostsFile:
    """The open hosts file `fd`. If another file has replaced it at its path, neither file is changed. `alone` is true
    if this host has no other instance of wesher, so lines with the old banner are ours."""

    def __init__(self, fd: int, pinned: Pinned, *, alone: bool = True, host_name: str = "") -> None:
        self._fd, self._path = fd, pinned.hosts_file
        self._banner = BANNER + pinned.interface.encode("ascii") + b"\n"
        banners = re.escape(self._banner[:-1]) + (b"|" + _OLD_BANNER if alone else b"")
        ours = rb".*(?:%s)[^\S\n]*$\n?" % banners
        self._on, self._off = re.compile(rb"(?m)^(?!#)" + ours), re.compile(rb"(?m)^(?=#)" + ours)
        # This host's own name, which may differ from the node's. It is taken even if no line of the operator's has it.
        self._own = frozenset({host_name.lower(), host_name.lower().partition(".")[0]} - {""})

    def taken_names(self) -> frozenset[str]:
        """Return the names in the operator's lines and this host's own, in lower case. Raises OSError."""
        return names_in(self._read()) | self._own

    def keep(self, lines: Collection[tuple[Address, str]]) -> None:
        """Remove our lines that are not in `lines`. Raises OSError."""
        there = set(self._on.findall(self._read()))
        if not there <= self._encode(lines):
            self.write([line for line in lines if self._encode([line]) <= there])

    def lacks(self, lines: Collection[tuple[Address, str]]) -> bool:
        """Return whether the file lacks one of `lines`; False if another file has replaced it. Raises OSError. A
        container engine rewrites a pod's hosts file, without our lines, when it starts one of the containers."""
        return not self.is_replaced() and not self._encode(lines) <= set(self._on.findall(self._read()))

    def write(self, lines: Collection[tuple[Address, str]], *, is_end: bool = False) -> HostsResult:
        """Make `lines` our only lines. Raises OSError, but our other lines are off even then. The operator's lines are
        only moved if `is_end`."""
        if self.is_replaced():
            return HostsResult.REPLACED
        missing, is_locked = self._encode(lines), self._lock()
        try:
            for line in self._on.finditer(self._read()):
                if line.group() in missing:
                    missing.remove(line.group())
                else:
                    self._pwrite(b"#", line.start())
            if not is_locked and not is_end:
                raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._cut_out(is_end=is_end)
            if missing:
                self._append(b"".join(sorted(missing)), sync=False)
        finally:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
            if is_end:
                os.fsync(self._fd)
        return HostsResult.WRITTEN

    def clear(self) -> None:
        """Remove our lines, after LOCK_WITHIN even without the lock. Otherwise a name could outlive its tunnel and send
        traffic in clear, which is worse than a collision with another write. Raises OSError."""
        if self.write((), is_end=True) is HostsResult.REPLACED:
            # The new file may have a copy of our lines, but we never write to it.
            raise OSError(errno.ESTALE, "the hosts file was replaced; remove wesher's lines from the new file")

    def _encode(self, lines: Collection[tuple[Address, str]]) -> set[bytes]:
        return {b"%s\t%s\t%s" % (str(ip).encode("ascii"), name.encode("ascii"), self._banner) for ip, name in lines}

    def _cut_out(self, *, is_end: bool) -> None:
        """Remove our lines that are off: until the end, only those behind the operator's last line."""
        old = self._read()
        start = 0 if is_end else max((line.end() for line in _OPERATORS_LINE.finditer(old)), default=0)
        new = old[:start] + self._off.sub(b"", old[start:])
        if is_end:
            new = re.sub(rb"(?m)%s(?!%s)" % (_GAP, _MANAGED), b"\n", new.removesuffix(_GAP))
        end = len(old)
        if not old.startswith(new):  # some lines move, and have a copy at the end of the file meanwhile
            start = old.rfind(b"\n", 0, len(os.path.commonprefix([old, new]))) + 1  # noqa: RUF071 - byte by byte
            copy = self._banner + new[start:]
            end = self._append(copy, sync=is_end)
            self._pwrite(b"#" * (end - len(copy) - start), start)  # with the banner, this is one comment of ours
            self._put(new[start:], start, sync=is_end)
        if old != new:
            late = os.pread(self._fd, MAX_FILE, end)  # what others have appended meanwhile
            self._put(late, len(new), sync=False)
            os.ftruncate(self._fd, len(new) + len(late))

    def _append(self, lines: bytes, *, sync: bool) -> int:
        """Append `lines`, all or none if the disk is full. Return the offset of their end."""
        old = self._read()
        gap = b"" if old[-1:] in b"\n" else _GAP
        try:
            self._pwrite(gap, len(old))
            self._put(lines, len(old) + len(gap), sync=sync)
        except OSError:
            os.ftruncate(self._fd, len(old))
            raise
        return len(old) + len(gap) + len(lines)

    def _put(self, lines: bytes, offset: int, *, sync: bool) -> None:
        """Write `lines` as comments, and then turn them on. With `sync`, wait until they are on the disk."""
        self._pwrite(re.sub(rb"(?m)^.", b"#", lines), offset)
        for first in re.finditer(rb"(?m)^[^\n#]", lines):
            self._pwrite(first.group(), offset + first.start())
        if sync:
            os.fsync(self._fd)

    def has_next(self) -> bool:
        """Return whether there is another file at the path, which the next helper will open."""
        with suppress(OSError):
            return not os.path.samestat(os.fstat(self._fd), os.stat(self._path))
        return False

    def is_replaced(self) -> bool:
        """Return whether this file is no longer the one at the path."""
        with suppress(OSError):
            ours = os.fstat(self._fd)
            return ours.st_nlink == 0 or not os.path.samestat(ours, os.stat(self._path))
        return True

    def _read(self) -> bytes:
        content = os.pread(self._fd, MAX_FILE + 1, 0)
        if len(content) > MAX_FILE:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        return content

    def _pwrite(self, data: bytes, offset: int) -> None:
        while data:
            written = os.pwrite(self._fd, data, offset)
            data, offset = data[written:], offset + written

    def _lock(self) -> bool:
        """Lock the file for writing. Return False if another process still has the lock after LOCK_WITHIN."""
        deadline = time.monotonic() + LOCK_WITHIN
        while time.monotonic() < deadline:
            with suppress(OSError):
                fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
                return True
            time.sleep(0.02)  # the kernel cannot wait for a lock with a time limit
        return False
