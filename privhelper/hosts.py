"""The nodes' names in the hosts file, written through one file descriptor that was opened before the agent started.

A managed line ends with a banner that names the interface. The Go wesher writes the same lines:

    <overlay address> TAB <name> TAB # ! managed automatically by wesher interface <iface> LF

Each *further name* of an address has such a line too, so that it can change without touching another. Those lines come
last, because a reverse lookup takes the first one for the address.

Resolvers read the file at any time and take no lock, and the helper may be killed at any time. So every single write
has to leave a file that is correct, and these are the means:

    - The first byte of a line serves as its switch: overwriting it with `#` *disables* the line. A single byte can't be
      half written, and needs neither a lock nor disk space.
    - New lines are written as comments, and then enabled.
    - A run of our disabled lines is a *gap*. Cutting one out moves the later lines, so in all but the smallest files,
      it stays for new lines to fill, unless it is at the very end.

The file is edited in place, because a rename fails on a bind mount, and would need write access to the directory, which
would let the helper's user replace any file there. All other lines are the operator's, and we never touch them while
we have names there. When the last ones go for good, any lines after them are moved up to close the gap.
"""

import errno
import fcntl
import os
import re
import struct
import time
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import suppress
from functools import lru_cache
from typing import Final

from privhelper.addressing import Address

BANNER: Final = b"# ! managed automatically by wesher interface "
OLD_BANNER: Final = b"# ! MANAGED AUTOMATICALLY !"  # the Go wesher 0.2's, whose lines the launcher removes

_OPERATORS_LINE: Final = re.compile(rb"(?m)^(?!.*(?:%s[^\0- ]+|%s)[^\S\n]*$)(?:.*\n|.+)" % (BANNER, OLD_BANNER))
"""A line that no instance manages. Like resolvers, we end lines only at LF, and treat a lone CR as white space."""

MAX_FILE: Final = 8 * 1024 * 1024
"""In bytes. Resolvers read the whole file for every lookup, so real hosts files are much smaller."""

ONE_READ_BYTES: Final = 1024
"""musl reads this much at a time, and glibc four times as much. If a line moved between two reads, a resolver could
miss it, or join its name to another line's address."""

LOCK_TIMEOUT_S: Final = 1.0
"""Any local user can lock a readable file, and must not be able to stall the helper that way."""

# struct flock on 64-bit Linux: type, whence, start, length, pid (0 for an open file description lock)
_FLOCK: Final = struct.Struct("@hhqqi4x")


def make_banner(interface: str) -> bytes:
    return BANNER + interface.encode("ascii")


@lru_cache(maxsize=1)
def _scan_operators_lines(content: bytes) -> tuple[list[bytes], int]:
    """Return the operator's lines, and where the last one ends. This is the slowest part of a write."""
    matches = list(_OPERATORS_LINE.finditer(content))
    lines = [match.group() for match in matches]
    end = matches[-1].end() if matches else 0
    return lines, end


@lru_cache(maxsize=1)
def parse_names(content: bytes) -> frozenset[str]:
    """Return the names in the operator's lines of a hosts file, in lower case."""
    lines, _ = _scan_operators_lines(content)
    names: set[str] = set()
    for line in lines:
        entry, _, _ = line.partition(b"#")
        fields = entry.replace(b"\0", b" ").split()  # C programs stop at a NUL and others don't, so count both sides
        names.update(field.decode("ascii", "replace").lower() for field in fields[1:])
    return frozenset(names)


class HostsFile:
    """The open hosts file `fd`, in which the lines that end with `banner` are ours. Methods raise OSError.

    `host_name` may differ from the node's name. `host_names` has it with and without its domain, and no peer may have
    either, even if it is in none of the operator's lines.
    """

    def __init__(self, fd: int, path: str, banner: bytes, host_name: str = "") -> None:
        self._fd = fd
        self._path = path
        self._line_end = banner + b"\n"

        our_line = rb".*%s[^\S\n]*$\n?" % re.escape(banner)
        self._enabled_line = re.compile(rb"(?m)^(?!#)" + our_line)
        self._gap = re.compile(rb"(?m)(?:^(?=#)%s)+" % our_line)  # one or more disabled lines

        full_name = host_name.lower()
        short_name, _, _ = full_name.partition(".")
        self.host_names = {full_name, short_name} - {""}

    def read_taken_names(self) -> frozenset[str]:
        """Return the names in the operator's lines, in lower case."""
        return parse_names(self._read())

    def write(
        self, names: Mapping[Address, str], further: Mapping[str, Address] = {}, *, at_exit: bool = False
    ) -> bool:
        """Make `names` and the `further` ones our only lines, and return whether one of `names` had to be added.
        A missing further name is no sign of another program, because our own starts and stops leave some out.

        `at_exit` marks the last write, which waits for the disk. If it leaves no names, it may move other lines.

        Raises OSError, with ESTALE if the file has been replaced, and EAGAIN if another process keeps it locked.
        """
        if self.is_replaced():  # the new file may hold a copy of our lines, but we can't open it
            raise OSError(errno.ESTALE, "the hosts file was replaced; remove wesher's lines from the new file")

        first_lines = {self._encode_line(address, name) for address, name in names.items()}
        wanted_lines = first_lines | {self._encode_line(address, name) for name, address in further.items()}
        content = self._read()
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

            # A resolver can miss a line that moves, and would then ask the DNS for the node's name.
            self._cut_out_disabled(may_move_all=at_exit and not wanted_lines)
            self._add_lines(missing_lines & first_lines)
            self._add_lines(missing_lines - first_lines, after=first_lines)
            if wanted_lines:
                self._append(b"", sync=False)  # ends the last line, if an editor or a crash has left it open
        finally:
            self._set_lock(fcntl.F_UNLCK)
            if at_exit:
                os.fsync(self._fd)
        return bool(missing_lines & first_lines)

    def disable(self, address: Address, *, except_for: Collection[str] = ()) -> None:
        """Disable our lines for `address`, except those with the names in `except_for`."""
        for offset in self.find_lines(address, except_for=except_for):
            self._pwrite(b"#", offset)

    def find_lines(self, address: Address, *, except_for: Collection[str]) -> Iterator[int]:
        """Yield the offsets of our enabled lines for `address`, except those with the names in `except_for`."""
        spared_lines = {self._encode_line(address, name) for name in except_for}
        content = self._read()
        address_field = f"{address}\t".encode("ascii")

        offset = content.find(address_field)
        while offset >= 0:
            line = self._enabled_line.match(content, offset)  # None unless one of our enabled lines starts there
            if line is not None and line.group() not in spared_lines:
                yield line.start()
            offset = content.find(address_field, offset + 1)

    def is_replaced(self) -> bool:
        """Return whether our file is no longer the one at the path, whether or not there is another."""
        try:
            our_file = os.fstat(self._fd)
            return our_file.st_nlink == 0 or not os.path.samestat(our_file, os.stat(self._path))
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

    def _is_up_to_date(self, content: bytes, wanted_lines: Set[bytes]) -> bool:
        """Return whether `content` ends with a line break, and our enabled lines in it are exactly `wanted_lines`."""
        if not content.endswith(b"\n"):  # whatever the operator appends would become part of the last line
            return False
        return sorted(self._enabled_line.findall(content)) == sorted(wanted_lines)

    def _disable_stale_lines(self, wanted_lines: Set[bytes]) -> set[bytes]:
        """Disable our lines that aren't wanted or are duplicates, and return the wanted ones that the file lacks."""
        missing_lines = set(wanted_lines)
        for line in self._enabled_line.finditer(self._read()):
            if line.group() in missing_lines:
                missing_lines.remove(line.group())
            else:
                self._pwrite(b"#", line.start())
        return missing_lines

    def _cut_out_disabled(self, *, may_move_all: bool) -> None:
        """Remove the gaps (runs of our disabled lines) that may be removed now. A resolver that reads the file in the
        meantime still finds every other line intact."""
        content = self._read()
        first_gap = self._find_first_removable_gap(content, may_move_all=may_move_all)
        if first_gap is None:
            return
        if os.fstat(self._fd).st_size != len(content):  # another program has just written: `echo >>` takes no lock
            return

        # The tail is everything from that gap to the end of the file. All the gaps in it go, and its other lines stay.
        tail_start = first_gap.start()
        remaining_lines = self._gap.sub(b"", content[tail_start:])
        if remaining_lines:
            self._replace_tail(tail_start, remaining_lines, sync=may_move_all)
        else:
            self._cut_off(tail_start, len(content))

    def _cut_off(self, start: int, end: int) -> None:
        """Remove the bytes from `start` to `end`, which was the end of the file, but keep whatever another program has
        appended in the meantime."""
        appended = os.pread(self._fd, MAX_FILE, end)
        self._write_lines(appended, start, sync=False)
        os.ftruncate(self._fd, start + len(appended))

    def _find_first_removable_gap(self, content: bytes, *, may_move_all: bool) -> re.Match[bytes] | None:
        """Return the first gap (a run of our disabled lines) that may be cut out now, or None if there is none.

        Cutting out a gap moves all the lines after it, so the answer depends on which lines may move.
        """
        if may_move_all:
            return self._gap.search(content)

        # Otherwise, the operator's lines must stay in place.
        gaps = self._list_gaps_after_operators_lines(content)
        if not gaps:
            return None
        first_gap = gaps[0]
        last_gap = gaps[-1]

        # Our own lines may move if resolvers read the file in one go, even while it holds a temporary copy of them.
        estimated_copy_bytes = len(content) - first_gap.start()
        peak_file_bytes = len(content) + estimated_copy_bytes
        if peak_file_bytes <= ONE_READ_BYTES:
            return first_gap

        # In a larger file, no line may move, so a gap can go only if it is at the very end.
        if last_gap.end() == len(content):
            return last_gap
        return None

    def _replace_tail(self, tail_start: int, lines: bytes, *, sync: bool) -> None:
        """Replace the tail of the file, from `tail_start` on, with `lines`, the part of the tail that is to stay.

        The names in `lines` must resolve at all times, so a temporary copy of them is kept at the end of the file.
        The comments show the file from `tail_start` on, after each step. BANNER marks a line as ours.
        """
        # old tail | BANNER | copy of lines
        banner_and_copy = self._line_end + lines
        file_end = self._append(banner_and_copy, sync=sync)
        old_tail_end = file_end - len(banner_and_copy)

        # ######## | BANNER | copy of lines    (the old tail is now one disabled line of ours, safe to overwrite)
        self._pwrite(b"#" * (old_tail_end - tail_start), tail_start)

        # lines ## | BANNER | copy of lines
        self._write_lines(lines, tail_start, sync=sync)

        # lines
        self._cut_off(tail_start + len(lines), file_end)

    def _add_lines(self, lines: Set[bytes], after: Set[bytes] = frozenset()) -> None:
        """Write `lines` over disabled ones where they fit, and append the others. All come `after` those lines."""
        unplaced_lines = self._fill_gaps(lines, after)
        if unplaced_lines:
            self._append(b"".join(unplaced_lines), sync=False)

    def _fill_gaps(self, lines: Set[bytes], after: Set[bytes]) -> list[bytes]:
        """Write `lines` over disabled ones, and return those that fit nowhere."""
        if not lines:
            return []

        content = self._read()
        start = max((line.end() for line in self._enabled_line.finditer(content) if line.group() in after), default=0)

        unplaced_lines = sorted(lines)
        for gap in self._list_gaps_after_operators_lines(content):
            is_intact = gap.group().endswith(self._line_end)  # an editor may have added white space, or removed the LF
            if is_intact and gap.start() >= start:
                unplaced_lines = self._fill_gap(gap, unplaced_lines)
        return unplaced_lines

    def _fill_gap(self, gap: re.Match[bytes], lines: list[bytes]) -> list[bytes]:
        """Write as many of `lines` as fit over `gap`, a run of our disabled lines, and return those that don't fit.

        We recognise our lines by the banner at their end (`_line_end`). Any unused rest of the gap must remain ours.
        So a line fits if it either uses up the gap exactly, or ends before the gap's last banner.
        """
        content = gap.string  # the whole file
        last_banner_at = gap.end() - len(self._line_end)

        unplaced_lines = []
        write_at = gap.start()
        for line in lines:
            line_ends_at = write_at + len(line)
            uses_up_gap = line_ends_at == gap.end()
            spares_last_banner = line_ends_at <= last_banner_at
            if uses_up_gap:
                self._blank_and_write(line, write_at, blank_until=last_banner_at)
                write_at = line_ends_at
            elif spares_last_banner:
                # The new line may cover only part of an old one. Blank the old one's rest, so that it stays a comment.
                next_banner_at = content.index(self._line_end, line_ends_at)
                self._blank_and_write(line, write_at, blank_until=next_banner_at)
                write_at = line_ends_at
            else:
                unplaced_lines.append(line)
        return unplaced_lines

    def _blank_and_write(self, line: bytes, start: int, *, blank_until: int) -> None:
        """Fill a gap with `#` from `start` to the offset `blank_until`, and then write `line` at `start`.

        The new line may end in the middle of an old one, whose remainder would then be read as a line of its own. The
        `#` makes that remainder a comment. Don't blank the whole gap: that could make a line of 64 KiB, after which
        Go's resolver reads nothing more.
        """
        self._pwrite(b"#" * (blank_until - start), start)
        self._write_lines(line, start, sync=False)

    def _list_gaps_after_operators_lines(self, content: bytes) -> list[re.Match[bytes]]:
        _, operators_end = _scan_operators_lines(content)
        return list(self._gap.finditer(content, operators_end))

    def _append(self, lines: bytes, *, sync: bool) -> int:
        """Append all of `lines`, or none if the disk is full. Return the offset of their end."""
        content = self._read()
        is_last_line_open = bool(content) and not content.endswith(b"\n")
        line_break = b"\n" if is_last_line_open else b""
        start = len(content) + len(line_break)

        try:
            self._pwrite(line_break, len(content))
            self._write_lines(lines, start, sync=sync)
        except OSError:
            os.ftruncate(self._fd, len(content))
            raise
        return start + len(lines)

    def _write_lines(self, lines: bytes, offset: int, *, sync: bool) -> None:
        """Write `lines` as comments, and then enable each one. With `sync`, wait until they are on disk."""
        disabled_lines = re.sub(rb"(?m)^.", b"#", lines)
        self._pwrite(disabled_lines, offset)
        for first_byte in re.finditer(rb"(?m)^[^\n#]", lines):
            self._pwrite(first_byte.group(), offset + first_byte.start())
        if sync:
            os.fsync(self._fd)

    def _read(self) -> bytes:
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
