"""A warden that an attacker has taken over, with the real helper below it."""

from __future__ import annotations

import ast
from enum import IntEnum
from pathlib import Path
from typing import Any

from tests.hostile.helper_machine import HelperMachine, assert_unharmed
from tests.hostile.host_state import read_host
from tests.lab import bound, children
from tests.lab.installation import patch_package
from tests.lab.processes import proc_status
from wesher.warden.helper_client import Fields, encode_command


class HostileWarden:
    """A hijacked warden on `machine`, whose node has these `options`."""

    def __init__(self, machine: HelperMachine, *options: str) -> None:
        self.machine = machine
        self.node = machine.node
        patch_package(self.node, "wesher.warden", server=(Path(__file__).parent / "hijacked_warden.py").read_text())
        self.before = read_host(self.node)
        machine.start_helper(*options)
        machine.await_socket()
        self._socket = machine.connect().socket
        self._socket.settimeout(bound(20))

        self.pid = machine.helper.pid
        assert self.evaluate("os.getpid()") == int(proc_status(self.pid)["NSpid"].split()[-1])
        (self.helper_pid,) = (pid for pid, argv in children(self.pid).items() if "privhelper" in argv)

    def assert_operator_unharmed(self) -> None:
        assert_unharmed(self.before, read_host(self.node))

    def evaluate(self, expression: str) -> Any:
        """Return the value of `expression` in the warden, or the name of its exception."""
        self._socket.send(expression.encode())
        return ast.literal_eval(self._socket.recv(1 << 18).decode())

    def send(self, command: bytes) -> bytes | int | str:
        """Return the helper's result, its errno, or "HelperGone"."""
        for start in range(0, len(command), 1 << 14):  # an expression has to fit into one message
            self.evaluate(f"helper.socket.sendall({command[start : start + (1 << 14)]!r})")
        return self.evaluate("attempt(helper._receive_reply)")

    def call(self, action: IntEnum, *records: Fields) -> bytes | int | str:
        return self.send(encode_command(action, records))
