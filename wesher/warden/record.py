"""What the helper keeps on disk for its successors: the blocked addresses, their names, and the revoked keys.

The launcher has opened the files. The sandbox doesn't allow replacing one, so they are updated in place.
"""

import errno
import os
from collections.abc import Callable, Collection, Set
from itertools import chain, count
from typing import Final

BLOCKED_LINE_BYTES: Final = 64  # an address
NAMES_LINE_BYTES: Final = 256  # an address, a name, an `Admission` (names.py), and one or two keys in hex
MAX_LINES: Final = 1 << 17


class Record:
    """A set of lines in the file `fd`, which is None if it couldn't be opened. Reading raises OSError.

    Each line is padded to fill a *slot* of `line_bytes`, which divides a disk sector. A power cut may lose the latest
    change, but can't damage another line.
    """

    def __init__(self, fd: int | None, line_bytes: int, warn: Callable[[str], None] = lambda _: None) -> None:
        self._fd = fd
        self._line_bytes = line_bytes
        self._warn = warn
        self._has_failed = False
        self.saved = self.read()
        """The lines that we know to be on disk."""

    def read(self) -> set[str]:
        """Return the lines that are in the file now. They differ from `saved` if somebody else has edited it."""
        return set(self._read_slots()) - {""}

    def save(self, lines: Set[str]) -> None:
        """Make `lines` the file's content, and wait until it is on disk.

        A full disk must not stop the tunnels, so this raises no OSError. It warns about the first failure in a row, and
        the next call tries again.
        """
        if self._fd is None:  # there is no file
            return
        is_up_to_date = lines == self.saved and not self._has_failed
        if is_up_to_date:
            return

        try:
            self._write(self._fd, lines)
        except OSError as error:
            if not self._has_failed:
                self._warn(f"cannot record the blocked addresses and their names for the next boot: {error.strerror}")
            self._has_failed = True
            # We don't know how far the write got, and `saved` must hold only lines that are certainly on disk. Those
            # are the old lines that are also in `lines`, because `_write` never touches them.
            self.saved &= lines
        else:
            self._has_failed = False
            self.saved = set(lines)

    def _write(self, fd: int, lines: Set[str]) -> None:
        """Make the file hold `lines` without moving any that it has already, and wait for the disk. Raises OSError."""
        slots = self._read_slots()
        free_numbers = [number for number, line in enumerate(slots) if line not in lines]
        new_lines = sorted(lines - set(slots))

        # Unwanted lines are blanked. New ones take the free slots first, and then go to the end of the file.
        changes = {number: "" for number in free_numbers if slots[number]}
        numbers_past_end = count(len(slots))
        for number, line in zip(chain(free_numbers, numbers_past_end), new_lines, strict=False):
            changes[number] = line

        for number, line in sorted(changes.items()):
            self._write_slot(fd, number, line)
        os.fdatasync(fd)

    def _write_slot(self, fd: int, number: int, line: str) -> None:
        """Write `line` into a slot. Raises OSError (ENOSPC) if the file has reached MAX_LINES or the disk is full."""
        padded = line.ljust(self._line_bytes - 1).encode("ascii") + b"\n"
        if number >= MAX_LINES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = os.pwrite(fd, padded, number * self._line_bytes)
        if written < len(padded):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _read_slots(self) -> list[str]:
        """Return the line in each slot of the file, or "" where it is blank."""
        if self._fd is None:
            return []
        size = self._line_bytes
        slot_count = min(os.fstat(self._fd).st_size // size, MAX_LINES)
        content = os.pread(self._fd, slot_count * size, 0)
        return [content[at : at + size].decode("ascii", "replace").strip() for at in range(0, len(content), size)]


class RevokedKeys:
    """The public keys of the nodes and tokens that an owner has revoked. `fd` appends to their file, synchronously;
    without an owner, there is none."""

    def __init__(self, keys: Collection[bytes], fd: int | None) -> None:
        self.keys = set(keys)
        self._fd = fd
        self._unsaved = b""

    def add(self, key: bytes, signature: bytes) -> None:
        """Add a new key, with the signature that the next launcher will verify."""
        self.keys.add(key)
        self._unsaved += f"{key.hex()} {signature.hex()}\n".encode("ascii")

    def save(self) -> None:
        """Append the keys that aren't in the file yet. Raises OSError if that fails. A disk that is filling up takes
        only a part, and the next call writes the rest."""
        while self._unsaved and self._fd is not None:
            written = os.write(self._fd, self._unsaved)
            self._unsaved = self._unsaved[written:]
