"""The *keeper*, a process that protects the node's firewall (tables.py) where systemd can't.

It holds the socket that owns one copy of the rules, and loads the other copy again whenever that has been removed. It
also deletes the copy of the access rules that a saved ruleset brings back. Once that had been saved next to the
original, the host's ruleset would no longer load.

It has CAP_NET_ADMIN and the helper's sandbox. It reads nothing but its configuration and the kernel's answers, and
exits along with the helper.
"""

from __future__ import annotations

import json
import os
import select
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from privhelper.access import DELETE_TABLE, commit, encode_table
from privhelper.netlink import MAX_DATAGRAM, Change, Netlink
from privhelper.sandbox import NET_ADMIN, Sandbox, drop_privileges

LIFELINE_FD: Final = 0  # a pipe whose other end the helper holds
CONFIGURATION_FD: Final = 3
REQUESTS_FD: Final = 4
NOTIFICATIONS_FD: Final = 5
FIRST_SANDBOX_FD: Final = 6  # the owning socket comes last, because it only has to stay open

_GET_TABLE: Final = 0xA01
_PAUSE_S: Final = 0.05  # between two checks for the table, however often the firewall changes
_RETRY_MS: Final = 200


def keep_loaded(
    requests: Netlink,
    notifications: socket.socket,
    table: str,
    changes: Sequence[Change],
    lifeline: int | None = None,
    stale_table: str = "",
) -> None:
    """Commit `changes` whenever `table` is missing, and delete `stale_table` whenever it appears, until the file
    descriptor `lifeline` becomes readable."""
    poller = select.poll()
    poller.register(notifications, select.POLLIN)
    if lifeline is not None:
        poller.register(lifeline, select.POLLIN)

    while True:
        if requests.ask(_GET_TABLE, encode_table(table)) is None:
            with suppress(OSError):  # the next change brings another attempt, and `status --check` misses the table
                commit(requests, changes)

        timeout_ms = None
        if stale_table and requests.ask(_GET_TABLE, encode_table(stale_table)) is not None:
            try:
                commit(requests, [Change(DELETE_TABLE, encode_table(stale_table))])
            except OSError:  # nft still owns it, and the kernel won't tell us when that ends
                timeout_ms = _RETRY_MS
        time.sleep(_PAUSE_S)

        if lifeline in dict(poller.poll(timeout_ms)):
            return
        with suppress(OSError):  # none is left, or some were lost
            while True:
                notifications.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)


def main() -> None:
    with os.fdopen(CONFIGURATION_FD, "rb") as file:
        configuration = json.load(file)
    changes = [Change(kind, bytes.fromhex(body), flags) for kind, body, flags in configuration["changes"]]
    requests = Netlink(socket.socket(fileno=REQUESTS_FD))
    notifications = socket.socket(fileno=NOTIFICATIONS_FD)

    sandbox = Sandbox(**configuration["sandbox"])
    drop_privileges([NET_ADMIN])
    sandbox.restrict_files()
    sandbox.restrict_calls()

    keep_loaded(requests, notifications, configuration["table"], changes, LIFELINE_FD, configuration["stale_table"])
    os._exit(0)


if __name__ == "__main__":
    main()
