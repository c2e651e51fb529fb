"""Keeping the guard loaded where systemd can't (wesher/launcher/firewall/tables.py).

The launcher has compiled the table, so the warden has no say in what is loaded. But the helper does this between two
commands, so it waits up to a second for a locked hosts file, and up to 20 s for a wireguard-go that hangs. A hostile
warden can hold it up for good, just as it can end the helper.
"""

import math
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from privhelper.access import DELETE_TABLE, commit, encode_table
from privhelper.netlink import MAX_DATAGRAM, Change, Netlink, wait_until_readable

_GET_TABLE: Final = 0xA01
_PAUSE_S: Final = 0.05  # between two checks, however often the firewall changes
_RETRY_S: Final = 0.2


class Keeper:
    """Commits `changes` whenever `table` is missing, as it is after `nft flush ruleset`.

    It also deletes `stale_table` whenever that appears. That is the copy of the access rules which a saved ruleset
    brings back. Once it had been saved next to the original, the host's ruleset would no longer load.
    """

    def __init__(
        self,
        requests: Netlink,
        notifications: socket.socket,
        table: str,
        changes: Sequence[Change],
        stale_table: str = "",
    ) -> None:
        self._requests = requests
        self._notifications = notifications
        self._table = table
        self._changes = changes
        self._stale_table = stale_table
        self._checked_at = 0.0
        self._check_at = 0.0  # infinite while nothing has changed

    def keep_until_readable(self, fds: Collection[int]) -> set[int]:
        """Do the job until some of `fds` are readable, and return those."""
        while True:
            if time.monotonic() >= self._check_at:
                self._check()

            if self._check_at == math.inf:
                readable = wait_until_readable([*fds, self._notifications.fileno()])
            else:
                readable = wait_until_readable(fds, max(0.0, self._check_at - time.monotonic()))

            if self._notifications.fileno() in readable:
                readable.remove(self._notifications.fileno())
                self._check_at = self._checked_at + _PAUSE_S
            if readable:
                return readable

    def _check(self) -> None:
        with suppress(OSError):  # none is left, or some were lost
            while True:
                self._notifications.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)
        self._checked_at = time.monotonic()
        self._check_at = math.inf

        if not self._has_table(self._table):
            with suppress(OSError):  # the next change brings another attempt, and `status --check` misses the table
                commit(self._requests, self._changes)

        if self._stale_table and self._has_table(self._stale_table):
            try:
                commit(self._requests, [Change(DELETE_TABLE, encode_table(self._stale_table))])
            except OSError:  # nft still owns it, and the kernel won't tell us when that ends
                self._check_at = self._checked_at + _RETRY_S

    def _has_table(self, name: str) -> bool:
        return self._requests.ask(_GET_TABLE, encode_table(name)) is not None
