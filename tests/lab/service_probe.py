"""Have the running recorder and watcher report what they have loaded, and which keys and sockets they can open."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

TRIGGER: Final = "/run/probe"
"""While this file exists, each of the two prints a report whenever it is about to wait."""

NETLINK_ROUTE, NETLINK_NETFILTER, NETLINK_GENERIC = 0, 12, 16

_SOURCE: Final = """
import select, sys

def _report():
    import json, os, socket

    def works(attempt, *arguments):
        try:
            attempt(*arguments)
        except OSError:
            return False
        return True

    def connect(path):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(path)

    modules = {name: getattr(module, "__file__", None) or "" for name, module in list(sys.modules.items())}
    netlink = [n for n in range(32) if works(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, n).close())]
    files = [path for path in _FILES if works(lambda: open(path, "rb").close())]
    sockets = [path for path in _SOCKETS if works(connect, path)]
    variables = sorted(os.environ)
    os.write(2, f"report {json.dumps([modules, netlink, files, sockets, variables])}\\n".encode())

def _select(*arguments, select=select.select):
    import os
    is_service = "wesher.recorder.service" in sys.modules or "wesher.gateway.backstop" in sys.modules
    if is_service and os.path.exists(_TRIGGER):
        _report()
    return select(*arguments)

if {"wesher.recorder", "wesher.gateway.watcher", "record", "--watch"} & {*sys.orig_argv}:
    select.select = _select
"""


class Report(NamedTuple):
    """The paths of a process's `modules` by name, what it could open, and the names in its environment."""

    modules: dict[str, str]
    netlink_families: list[int]
    files: list[str]
    sockets: list[str]
    variables: list[str]


def make_patch(files: Sequence[str] = (), sockets: Sequence[str] = ()) -> str:
    """Return the code to append to wesher/__init__.py, which tries these paths. It works in earlier releases too."""
    return f"_TRIGGER, _FILES, _SOCKETS = {TRIGGER!r}, {files!r}, {sockets!r}\n{_SOURCE}"


def find_report(log: str) -> Report | None:
    """Return the last report in the `log`."""
    lines = [line for line in log.splitlines() if line.startswith("report ") and line.endswith("]]")]
    return Report(*json.loads(lines[-1].removeprefix("report "))) if lines else None
