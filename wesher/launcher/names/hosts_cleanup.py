"""Remove a mesh's lines from the hosts file for good, including those that other lines follow.

The helper only disables those, because a resolver that reads the file while lines move can get a wrong address
(privhelper/hosts.py). Root can rule that out with a write lease (fcntl(2)): the kernel grants one only if nobody else
has the file open, and whoever opens it then has to wait. Without a lease, as while another mesh's helper runs, the
lines stay as comments.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import time
from typing import Final

from privhelper.hosts import MAX_FILE, HostsFile

LEASE_TIMEOUT_S: Final = 0.5
"""A resolver has the file open for less than a millisecond."""


class RetiredLines(HostsFile):
    """The lines with a banner that no helper manages any more."""

    def remove(self) -> None:
        """Disable all the lines, and cut them out if that is safe. Raises OSError."""
        if os.fstat(self._fd).st_nlink == 0:  # a bind mount still shows it, but resolvers outside read its successor
            raise OSError(errno.ESTALE, "the hosts file was replaced; remove wesher's lines from the new file")
        self.write({}, at_exit=True)
        if not self._disabled_line.search(self.read()) or not self._take_lease():
            return

        try:
            content = self.read()
            first_line = self._disabled_line.search(content)
            if first_line is None:
                return
            start = first_line.start()
            staying_lines = self._disabled_line.sub(b"", content[start:])
            if len(content) + len(b"\n" + self._line_end + staying_lines) > MAX_FILE:  # no room for the copy below
                return

            # We may be killed, or the power may fail, so the staying lines must be in the file at all times. The
            # comments show it from `start` on, after each step.
            if staying_lines:
                # old lines | BANNER | copy of the staying lines
                self._append(b"")
                old_end = os.fstat(self._fd).st_size
                self._append(self._line_end + staying_lines)
                os.fsync(self._fd)

                # ######### | BANNER | copy    (which makes the old lines one disabled line of ours)
                self._pwrite(b"#" * (old_end - start), start)

                # staying # | BANNER | copy
                self._write_lines(staying_lines, start)
                os.fsync(self._fd)

            os.ftruncate(self._fd, start + len(staying_lines))
            os.fsync(self._fd)
        finally:
            fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)

    def _take_lease(self) -> bool:
        """Wait until nobody else has the file open, and keep it that way. Return False if that fails."""
        fcntl.fcntl(self._fd, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored, whereas the default would kill us
        deadline = time.monotonic() + LEASE_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                fcntl.fcntl(self._fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            except BlockingIOError:
                time.sleep(0.005)
            except OSError:  # the file is another user's, or its file system has no leases
                return False
            else:
                return True
        return False
