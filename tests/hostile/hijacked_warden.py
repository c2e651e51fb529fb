"""Appended to the warden's server.py: instead of serving an agent, it evaluates each message as Python.

So an attacker's code runs in the real warden, with its user, sandbox and file descriptors.
"""

import os
import sys
import time
from typing import Any


def attempt(call: Any, *arguments: Any) -> Any:
    """Return what `call` returns, or the errno with which it fails."""
    try:
        return call(*arguments)
    except OSError as error:
        return error.errno


def obey(server: Any) -> None:
    attacker, _ = server.listener.accept()
    names = {"server": server, "mesh": server.mesh, "helper": server.helper, "attempt": attempt, **sys.modules}
    while order := attacker.recv(1 << 17):
        try:
            answer = repr(eval(order, names))
        except Exception as error:
            answer = repr(type(error).__name__)
        attacker.send(answer.encode())
    time.sleep(600)  # it stays, whatever has become of the helper
    os._exit(0)


globals()["Server"].run = obey
