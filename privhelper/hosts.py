"""The peers' names in the hosts file, written through one file descriptor that was opened before the agent started.

A managed line ends with a banner that names the interface. The Go wesher writes the same lines:

    <overlay address> TAB <name> TAB # ! managed automatically by wesher interface <iface> LF

The first byte of a line serves as its switch: overwriting it with `#` disables the line. A single byte can't be half
written, and needs neither a lock nor disk space. New lines are appended as comments and then enabled, and disabled
lines are cut out afterwards.

The file is edited in place, because a rename fails on a bind mount, and would need write access to the directory, which
would let the helper's user replace any file there. All other lines are the operator's, and we never touch them while
wesher runs. When it stops, any that come after ours are moved up to close the gap.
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
"""The pattern for a line of any instance: it ends with either banner, and possibly white space."""
_OPERATORS_LINE: Final = re.compile(rb"(?m)^(?!%s)(?:.*\n|.+)" % _MANAGED)
"""A line that no instance manages. Like resolvers, we end lines only at LF, and treat a lone CR as white space."""

_GAP: Final = b"\n# wesher added the line end above, and removes it when it stops\n"
"""Appended if the operator's last line has no newline, so that even a later process can restore the file exactly."""

MAX_FILE: Final = 8 * 1024 * 1024
"""In bytes. Resolvers read the whole file for every lookup, so real hosts files are much smaller."""

LOCK_TIMEOUT_S: Final = 1.0
"""Any local user can lock a readable file, and must not be able to stall the helper that way."""

# struct flock on 64-bit Linux: type, whence, start, length, pid (0 for an open file description lock)
_FLOCK: Final = struct.Struct("@hhqqi4x")


@lru_cache(maxsize=2)  # every set of peers is checked against these names, which rarely change
def parse_names(content: bytes) -> frozenset[str]:
    """Return the names in the operator's lines of a hosts file, in lower case."""
    names: set[str] = set()
    for line in _OPERATORS_LINE.findall(content):
        entry, _, _ = line.partition(b"#")
        fields = entry.replace(b"\0", b" ").split()  # C programs stop at a NUL and others don't, so count both sides
        names.update(field.decode("ascii", "replace").lower() for field in fields[1:])
    return frozenset(names)


class HostsFile:
    """The open hosts file `fd`. Once another file has taken its path, neither is changed. Methods raise OSError.

    `alone` means that this host runs no other instance of wesher, so lines with the old banner are ours. `host_name`
    may differ from the node's name, and counts as taken even if none of the operator's lines has it.
    """

    def __init__(self, fd: int, pinned: Pinned, *, alone: bool = True, host_name: str = "") -> None:
        self._fd = fd
        self._path = pinned.hosts_file
        banner = BANNER + pinned.interface.encode("ascii")
        self._line_end = banner + b"\n"

        our_banners = re.escape(banner)
        if alone:
            our_banners += b"|" + _OLD_BANNER
        our_line = rb".*(?:%s)[^\S\n]*$\n?" % our_banners
        self._enabled_line = re.compile(rb"(?m)^(?!#)" + our_line)
        self._disabled_line = re.compile(rb"(?m)^(?=#)" + our_line)

        short_name, _, _ = host_name.partition(".")
        self._host_names = frozenset(name.lower() for name in (host_name, short_name) if name)

    def taken_names(self) -> frozenset[str]:
        """Return the names in the operator's lines and this host's own, in lower case."""
        return parse_names(self._read()) | self._host_names

    def keep_only(self, lines: Collection[tuple[Address, str]]) -> None:
        """Remove our lines that aren't in `lines`, without adding any."""
        present = self._read_our_lines()
        if present - self._encode_lines(lines):
            self.write([(address, name) for address, name in lines if self._encode_line(address, name) in present])

    def lacks(self, lines: Collection[tuple[Address, str]]) -> bool:
        """Return whether one of `lines` is missing. A replaced file counts as complete, since we can't write to it.

        Lines go missing because a container engine rewrites a pod's hosts file whenever it starts a container.
        """
        if self.is_replaced():
            return False
        return bool(self._encode_lines(lines) - self._read_our_lines())

    def write(self, lines: Collection[tuple[Address, str]], *, at_exit: bool = False) -> HostsResult:
        """Make `lines` our only lines, unless the file has been replaced.

        Stale lines are disabled first, so they stop resolving even if the rest fails. Only with `at_exit` do we move
        the operator's lines, or carry on without the lock.
        """
        if self.is_replaced():
            return HostsResult.REPLACED
        missing = self._encode_lines(lines)
        is_locked = self._lock()
        try:
            for line in self._enabled_line.finditer(self._read()):
                if line.group() in missing:
                    missing.remove(line.group())
                else:
                    self._pwrite(b"#", line.start())
            if not is_locked and not at_exit:
                raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            self._cut_out_disabled(at_exit=at_exit)
            if missing:
                self._append(b"".join(sorted(missing)), sync=False)
        finally:
            self._set_lock(fcntl.F_UNLCK)
            if at_exit:
                os.fsync(self._fd)
        return HostsResult.WRITTEN

    def clear(self) -> None:
        """Remove all our lines. Raises OSError (ESTALE) if the file has been replaced.

        After LOCK_TIMEOUT_S this goes ahead without the lock: a name that outlived its tunnel would send traffic
        unencrypted, which is worse than colliding with another writer.
        """
        if self.write((), at_exit=True) is HostsResult.REPLACED:
            # The new file may hold a copy of our lines, but we never write to it.
            raise OSError(errno.ESTALE, "the hosts file was replaced; remove wesher's lines from the new file")

    def is_replaced(self) -> bool:
        """Return whether our file is no longer the one at the path, whether or not there is another."""
        try:
            ours = os.fstat(self._fd)
            return ours.st_nlink == 0 or not os.path.samestat(ours, os.stat(self._path))
        except OSError:
            return True

    def has_replacement(self) -> bool:
        """Return whether there is another file at the path, which the next helper could open."""
        try:
            return not os.path.samestat(os.fstat(self._fd), os.stat(self._path))
        except OSError:
            return False

    def _encode_line(self, address: Address, name: str) -> bytes:
        return f"{address}\t{name}\t".encode("ascii") + self._line_end

    def _encode_lines(self, lines: Collection[tuple[Address, str]]) -> set[bytes]:
        return {self._encode_line(address, name) for address, name in lines}

    def _read_our_lines(self) -> set[bytes]:
        return set(self._enabled_line.findall(self._read()))

    def _cut_out_disabled(self, *, at_exit: bool) -> None:
        """Remove our disabled lines. Until `at_exit`, those before the operator's last line have to stay."""
        old = self._read()
        if at_exit:
            new = self._disabled_line.sub(b"", old).removesuffix(_GAP)
            new = re.sub(rb"(?m)%s(?!%s)" % (_GAP, _MANAGED), b"\n", new)  # unless another instance's line follows it
        else:
            start = max((line.end() for line in _OPERATORS_LINE.finditer(old)), default=0)
            new = old[:start] + self._disabled_line.sub(b"", old[start:])
        if new == old:
            return
        end = len(old) if old.startswith(new) else self._move_lines(old, new, sync=at_exit)
        appended_meanwhile = os.pread(self._fd, MAX_FILE, end)
        self._write_lines(appended_meanwhile, len(new), sync=False)
        os.ftruncate(self._fd, len(new) + len(appended_meanwhile))

    def _move_lines(self, old: bytes, new: bytes, *, sync: bool) -> int:
        """Make the file begin with `new`, without any line being missing or torn at any moment.

        Return the offset at which the leftovers after `new` end. The caller cuts them out.
        """
        same_bytes = len(os.path.commonprefix([old, new]))  # noqa: RUF071 - byte by byte
        start = old.rfind(b"\n", 0, same_bytes) + 1  # of the first line that differs
        moving = new[start:]
        # First, a copy of the moving lines goes to the end of the file, behind a banner.
        copy = self._line_end + moving
        end = self._append(copy, sync=sync)
        # Then everything up to that banner becomes one long disabled line of ours, which is safe to overwrite.
        copy_start = end - len(copy)
        self._pwrite(b"#" * (copy_start - start), start)
        self._write_lines(moving, start, sync=sync)
        return end

    def _append(self, lines: bytes, *, sync: bool) -> int:
        """Append all of `lines`, or none if the disk is full. Return the offset of their end."""
        old = self._read()
        gap = _GAP if old and not old.endswith(b"\n") else b""
        try:
            self._pwrite(gap, len(old))
            self._write_lines(lines, len(old) + len(gap), sync=sync)
        except OSError:
            os.ftruncate(self._fd, len(old))
            raise
        return len(old) + len(gap) + len(lines)

    def _write_lines(self, lines: bytes, offset: int, *, sync: bool) -> None:
        """Write `lines` as comments, and then enable each one. With `sync`, wait until they are on disk."""
        self._pwrite(re.sub(rb"(?m)^.", b"#", lines), offset)
        for first_byte in re.finditer(rb"(?m)^[^\n#]", lines):
            self._pwrite(first_byte.group(), offset + first_byte.start())
        if sync:
            os.fsync(self._fd)

    def _read(self) -> bytes:
        # A buffer of MAX_FILE only fits at the top of the heap, which would creep up with every content that is cached.
        size = min(os.fstat(self._fd).st_size, MAX_FILE)
        content = os.pread(self._fd, size + 1, 0)
        if len(content) > size:  # the file may have just grown
            content = os.pread(self._fd, MAX_FILE + 1, 0)
        if len(content) > MAX_FILE:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        return content

    def _pwrite(self, data: bytes, offset: int) -> None:
        while data:
            written = os.pwrite(self._fd, data, offset)
            data = data[written:]
            offset += written

    def _lock(self) -> bool:
        """Lock the file for writing. Return False if another process still holds the lock after LOCK_TIMEOUT_S."""
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while time.monotonic() < deadline:
            with suppress(OSError):
                self._set_lock(fcntl.F_WRLCK)
                return True
            time.sleep(0.02)  # the kernel can't wait for a lock with a timeout
        return False

    def _set_lock(self, kind: int) -> None:
        fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, 0, 0, 0))
