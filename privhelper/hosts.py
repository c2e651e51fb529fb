"""The nodes' names in the hosts file, written through one file descriptor that the launcher has opened.

A managed line ends with a banner that names the interface. The Go wesher writes the same lines:

    <overlay address> TAB <name> TAB # ! managed automatically by wesher interface <iface> LF

Each *further name* of an address has such a line too, so that it can change without touching another. Those lines come
last, because a reverse lookup takes the first one for the address.

The file is edited in place, because a rename fails on a bind mount, and would need write access to the directory, which
would let the helper's user replace any file there. All other lines are the operator's.

Promise 5 needs little of this module: every write goes to the end of the file, or to a line that `_enabled_line` or
`_disabled_line` has matched, and both require our banner. A program that writes at the same moment can lose its
change, unless it takes the lock, and the last write at an exit only waits a second for that. All the rest is about
*where* a line goes, for the sake of those who read the file:

    127.0.0.1 localhost                the operator's
    # names, and room for more BANNER  the MARK
    10.0.0.1  db1   BANNER             enabled
    #************** BANNER             disabled, and erased. This and the next line are a gap
    ############### BANNER             room, up to the next seam

The helper may be killed at any time, so every single write has to leave a file that is correct:

    - The first byte of a line serves as its switch: overwriting it with `#` *disables* the line. A single byte can't be
      half written, and needs neither a lock nor disk space.
    - New lines are written as comments, over a *gap* of our disabled lines, and then enabled.

Resolvers take no lock, and read the file in pieces, between which it may change any number of times. A *seam* is an
offset at which a piece can end (`list_seams`). If a line with a seam in it ever changed, a resolver could join one
line's address to another's name, or lose the first digits of an address. So:

    - No line ever moves.
    - A gap ends at every seam. A line that has a seam in it is never overwritten, and no new name gets such a line.
    - The end of the file is a seam too, from which a resolver counts its further pieces. So the file only grows by
      empty *room* that ends at a seam. If another program has chosen the end, a MARK records it.

Linux doesn't make even one read atomic. So a line rests until the next change before it is overwritten, and no address
is written across the former start of a line. One change is then safe for a reader that pauses at any byte.
"""

import errno
import fcntl
import os
import re
import struct
import time
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from functools import lru_cache
from itertools import pairwise
from typing import Final

from privhelper.bounds import Address

BANNER: Final = b"# ! managed automatically by wesher interface "
OLD_BANNER: Final = b"# ! MANAGED AUTOMATICALLY !"  # the Go wesher 0.2's, whose lines the launcher removes

_OPERATORS_LINE: Final = re.compile(rb"(?m)^(?!.*(?:%s[^\0- ]+|%s)[^\S\n]*$)(?:.*\n|.+)" % (BANNER, OLD_BANNER))
"""A line that no instance manages. Like resolvers, we end lines only at LF, and treat a lone CR as white space."""

MAX_FILE: Final = 8 * 1024 * 1024
"""In bytes. Resolvers read the whole file for every lookup, so real hosts files are much smaller."""

READ_BYTES: Final = 1024
"""musl reads this much at a time (BUFSIZ), and glibc a multiple of it, the file system's block size."""

GO_BUFFER_BYTES: Final = 64 * 1024
"""Go keeps an incomplete line in its buffer, and reads as much as fits after it (`readLine` in net/parse.go)."""

MARK: Final = b"# names, and room for more "
"""Starts the line that we append first if another program has written the end of the file."""

_MARK_LINE: Final = re.compile(rb"(?m)^%s%s" % (MARK, BANNER))  # of any instance

_ROOM_LINE_BYTES: Final = 200
"""Room is divided into lines, because glibc fails a lookup if even a comment is longer than the caller's buffer."""

LOCK_TIMEOUT_S: Final = 1.0
"""Any local user can lock a readable file, and must not be able to stall the helper that way."""

# struct flock on 64-bit Linux: type, whence, start, length, pid (0 for an open file description lock)
_FLOCK: Final = struct.Struct("@hhqqi4x")


def make_banner(interface: str) -> bytes:
    return BANNER + interface.encode("ascii")


def list_seams(content: bytes, until: int) -> list[int]:
    """Return the offsets below `until` at which a resolver's read can end, in order. That covers every resolver that
    has opened the file since another program last wrote to it."""
    seams = _find_regular_seams(content, until)
    seam = GO_BUFFER_BYTES
    while seam < until:
        seams.add(seam)
        line_start = content.rfind(b"\n", seam - GO_BUFFER_BYTES, seam) + 1
        seam = (line_start or seam) + GO_BUFFER_BYTES  # Go gives up at a line that fills its buffer
    return sorted(seams)


def _find_regular_seams(content: bytes, until: int) -> set[int]:
    """Return the seams at which the file may end: those that are whole reads away from its start, or from a MARK."""
    seams = set(range(0, until, READ_BYTES))
    former_ends = [mark.start() for mark in _MARK_LINE.finditer(content) if mark.start() not in seams]
    for former_end, next_end in pairwise([*former_ends, until]):
        seams.update(range(former_end, next_end, READ_BYTES))
    return seams


def _find_next_seam(seams: Sequence[int], offset: int) -> int:
    return seams[bisect_right(seams, offset)]


@lru_cache(maxsize=1)
def parse_names(content: bytes) -> frozenset[str]:
    """Return the names in the operator's lines of a hosts file, in lower case."""
    names: set[str] = set()
    for line in _OPERATORS_LINE.findall(content):
        entry, _, _ = line.partition(b"#")
        fields = entry.replace(b"\0", b" ").split()  # C programs stop at a NUL and others don't, so count both sides
        names.update(field.decode("ascii", "replace").lower() for field in fields[1:])
    return frozenset(names)


def find_lines(content: bytes, banner: bytes, address: Address, *, except_for: Collection[str]) -> Iterator[int]:
    """Yield the offsets of the enabled lines for `address` with `banner`, except those with a name in `except_for`."""
    enabled_line = _compile_line_pattern(banner, is_enabled=True)
    spared_lines = {_encode_line(address, name, banner) for name in except_for}
    address_field = f"{address}\t".encode("ascii")

    offset = content.find(address_field)
    while offset >= 0:
        line = enabled_line.match(content, offset)  # None unless one of our enabled lines starts there
        if line is not None and line.group() not in spared_lines:
            yield line.start()
        offset = content.find(address_field, offset + 1)


def _compile_line_pattern(banner: bytes, *, is_enabled: bool) -> re.Pattern[bytes]:
    first_byte = rb"(?!#)" if is_enabled else rb"(?=#)"
    return re.compile(rb"(?m)^%s.*%s[^\S\n]*$\n?" % (first_byte, re.escape(banner)))


def _encode_line(address: Address, name: str, banner: bytes) -> bytes:
    return f"{address}\t{name}\t".encode("ascii") + banner + b"\n"


class _Gap:
    """The part of a gap that is still free. It consists of whole disabled lines."""

    def __init__(self, start: int, end: int) -> None:
        self.start = start
        self.end = end


class HostsFile:
    """The open hosts file `fd`, in which the lines that end with `banner` are ours. Methods raise OSError."""

    def __init__(self, fd: int, banner: bytes) -> None:
        self._fd = fd
        self._banner = banner
        self._line_end = banner + b"\n"
        self._enabled_line = _compile_line_pattern(banner, is_enabled=True)
        self._disabled_line = _compile_line_pattern(banner, is_enabled=False)
        self._resting: set[int] = set()  # the offsets of the lines that the current change has disabled

    def read(self) -> bytes:
        """Return the whole file. Raises OSError (EFBIG) if it is larger than MAX_FILE."""
        # Always asking for MAX_FILE bytes would waste memory: so large a buffer fits only at the top of the heap, which
        # would grow with each result that stays cached. So ask for the file's size, and one byte more to detect growth.
        size = min(os.fstat(self._fd).st_size, MAX_FILE)
        content = os.pread(self._fd, size + 1, 0)
        if len(content) > size:  # the file may have just grown
            content = os.pread(self._fd, MAX_FILE + 1, 0)
        if len(content) > MAX_FILE:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        return content

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        """Make `names` and the `further` ones our only lines, and return whether one of `names` had to be added.
        A missing further name is no sign of another program, because our own starts and stops leave some out.

        `at_exit` marks the last write, which waits for the disk. If it leaves no names, it also removes our lines
        from the end of the file. Only root removes those in other places (wesher/launcher/names/hosts_cleanup.py).

        Raises OSError, with EAGAIN if another process keeps the file locked.
        """
        first_lines = {_encode_line(address, name, self._banner) for address, name in names.items()}
        wanted_lines = first_lines | {_encode_line(address, name, self._banner) for name, address in further.items()}
        content = self.read()
        if not at_exit and self._is_up_to_date(content, wanted_lines):
            return False

        is_locked = self._lock()
        try:
            # First comment out our stale lines, so that they stop resolving even if a later step fails. That changes
            # one byte per line, which is safe even without the lock.
            missing_lines = self._disable_stale_lines(wanted_lines)

            # The other steps need the lock, except at exit. A name that we left in the file could outlast the block on
            # its address, and its traffic would then go unencrypted. That is worse than colliding with another writer.
            may_go_on = is_locked or at_exit
            if not may_go_on:
                raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

            if at_exit and not wanted_lines:
                self._give_back_room()
            self._erase_disabled_names()
            self._add_lines([*sorted(missing_lines & first_lines), *sorted(missing_lines - first_lines)])
            # An editor or a crash may have left the last line open. What the operator appends must not join ours.
            if wanted_lines or self.read().rstrip().endswith(self._banner):
                self._append(b"")
        finally:
            self._resting.clear()
            self._set_lock(fcntl.F_UNLCK)
            if at_exit:
                os.fsync(self._fd)
        return bool(missing_lines & first_lines)

    def disable(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Disable our lines for `address`, except those with the names in `except_for`."""
        for offset in find_lines(self.read(), self._banner, address, except_for=except_for):
            self._disable_line(offset)

    def _is_up_to_date(self, content: bytes, wanted_lines: Set[bytes]) -> bool:
        """Return whether `content` ends with a line break, and our enabled lines in it are exactly `wanted_lines`."""
        if not content.endswith(b"\n"):  # whatever the operator appends would become part of the last line
            return False
        return sorted(self._enabled_line.findall(content)) == sorted(wanted_lines)

    def _disable_stale_lines(self, wanted_lines: Set[bytes]) -> set[bytes]:
        """Disable our lines that aren't wanted or are duplicates, and return the wanted ones that the file lacks."""
        missing_lines = set(wanted_lines)
        for line in self._enabled_line.finditer(self.read()):
            if line.group() in missing_lines:
                missing_lines.remove(line.group())
            else:
                self._disable_line(line.start())
        return missing_lines

    def _disable_line(self, offset: int) -> None:
        self._pwrite(b"#", offset)
        self._resting.add(offset)

    def _erase_disabled_names(self) -> None:
        """Overwrite the address and name in our disabled lines, so that nobody who searches the file finds them.

        With `#` or white space, a reader in the middle of `db10` would be left with `db1`. No name contains a `*`.
        """
        content = self.read()
        seams = list_seams(content, len(content) + READ_BYTES + 1)
        for line in self._disabled_line.finditer(content):
            entry, _, _ = line.group()[1:].partition(b"#")
            if b"\t" in entry and _find_next_seam(seams, line.start()) >= line.end():
                self._pwrite(b"*" * len(entry), line.start() + 1)

    def _give_back_room(self) -> None:
        """Cut the file off at its last MARK, if only our disabled lines follow. The end is then a seam again.

        Lines before a MARK have to stay, even if they are ours: an earlier release has put names across seams.
        """
        content = self.read()
        mark = content.rfind(MARK + self._line_end)
        if mark < 0 or not _MARK_LINE.match(content, mark) or self._disabled_line.sub(b"", content[mark:]):
            return
        if os.fstat(self._fd).st_size == len(content):  # or another program has just written: `echo >>` takes no lock
            os.ftruncate(self._fd, mark)

    def _add_lines(self, lines: list[bytes]) -> None:
        """Write `lines` into gaps, and append room as long as some fit nowhere."""
        start = 0
        while lines := self._fill_gaps(lines, start):
            start = os.fstat(self._fd).st_size
            self._append_room(sum(map(len, lines)))

    def _fill_gaps(self, lines: list[bytes], start: int) -> list[bytes]:
        """Write `lines` into the gaps from `start` on, each after the first for its address. Return those that fit
        nowhere."""
        if not lines:
            return []

        content = self.read()
        gaps = [gap for gap in self._list_gaps(content) if gap.start >= start]
        first_offsets: dict[bytes, int] = {}  # by address
        for enabled_line in self._enabled_line.finditer(content):
            first_offsets.setdefault(enabled_line.group().partition(b"\t")[0], enabled_line.start())

        unplaced_lines = []
        for line in lines:
            address, _, _ = line.partition(b"\t")
            earliest = first_offsets.get(address, 0)
            for gap in gaps:
                if gap.start >= earliest and (text := self._fit(line, gap, content)):
                    break
            else:
                unplaced_lines.append(line)
                first_offsets.setdefault(address, len(content))
                continue
            first_offsets.setdefault(address, gap.start)

            # The text may end in the middle of an old line, whose remainder has to be a comment by then.
            text_ends_at = gap.start + len(text)
            next_banner_at = content.index(self._line_end, min(text_ends_at, gap.end - len(self._line_end)))
            self._pwrite(b"#" * (next_banner_at - gap.start), gap.start)
            self._write_lines(text, gap.start)

            gap.start = text_ends_at
            if gap.start == gap.end:
                gaps.remove(gap)
        return unplaced_lines

    def _fit(self, line: bytes, gap: _Gap, content: bytes) -> bytes:
        """Return the text that puts `line` at the start of `gap`, or nothing unless that either uses up the gap, or
        spares the banner by which we recognise the rest. `content` is the file before any line was added."""
        if gap.end - gap.start < len(line):
            return b""

        # A reader who has just seen an old line break would take the rest of the address for a whole one.
        address_bytes = line.index(b"\t")
        filler = b""
        while content.find(b"\n", gap.start + len(filler), gap.start + len(filler) + address_bytes) >= 0:
            filler = b"#" + filler if filler else self._line_end

        spare_bytes = gap.end - gap.start - len(filler + line)
        return filler + line if spare_bytes == 0 or spare_bytes >= len(self._line_end) else b""

    def _list_gaps(self, content: bytes) -> list[_Gap]:
        """Return the runs of our disabled lines that may be overwritten now. None has a seam in it."""
        seams = list_seams(content, len(content) + READ_BYTES + 1)

        gaps: list[_Gap] = []
        for line in self._disabled_line.finditer(content):
            is_intact = line.group().endswith(self._line_end)  # an editor may have added white space, or removed the LF
            is_needed = line.group().startswith(MARK) or line.start() in self._resting
            if not is_intact or is_needed or _find_next_seam(seams, line.start()) < line.end():
                continue
            if gaps and gaps[-1].end == line.start() and _find_next_seam(seams, gaps[-1].start) >= line.end():
                gaps[-1].end = line.end()
            else:
                gaps.append(_Gap(line.start(), line.end()))
        return gaps

    def _append_room(self, wanted_bytes: int) -> None:
        """Append disabled lines that end at the seams wherever they can. Large amounts take several calls, because each
        of Go's seams depends on the line at the one before."""
        self._append(b"")
        content = self.read()

        room = b""
        if not content.endswith(self._line_end) or len(content) not in _find_regular_seams(content, len(content) + 1):
            room = MARK + self._line_end
        end = len(content) + len(room)
        wanted_end = end + min(wanted_bytes, GO_BUFFER_BYTES // 2)
        seams = list_seams(content + room, wanted_end + GO_BUFFER_BYTES)
        possible_ends = _find_regular_seams(content + room, wanted_end + GO_BUFFER_BYTES)

        while end < wanted_end or end not in possible_ends:
            line_bytes = max(_find_next_seam(seams, end) - end, len(self._line_end))
            if line_bytes >= _ROOM_LINE_BYTES + len(self._line_end):
                line_bytes = _ROOM_LINE_BYTES
            room += self._line_end.rjust(line_bytes, b"#")
            end += line_bytes
        self._append(room)

    def _append(self, lines: bytes) -> None:
        """End the last line if it is open, and append all of `lines`, or nothing if the disk or the file is full."""
        content = self.read()
        is_last_line_open = bool(content) and not content.endswith(b"\n")
        line_break = b"\n" if is_last_line_open else b""
        if len(content) + len(line_break) + len(lines) > MAX_FILE:  # or we could never remove a name again
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))

        try:
            self._pwrite(line_break, len(content))
            self._write_lines(lines, len(content) + len(line_break))
        except OSError:
            os.ftruncate(self._fd, len(content))
            raise

    def _write_lines(self, lines: bytes, offset: int) -> None:
        """Write `lines` as comments, and then enable each one."""
        disabled_lines = re.sub(rb"(?m)^.", b"#", lines)
        self._pwrite(disabled_lines, offset)
        for first_byte in re.finditer(rb"(?m)^[^\n#]", lines):
            self._pwrite(first_byte.group(), offset + first_byte.start())

    def _pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, in as many system calls as it takes."""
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
