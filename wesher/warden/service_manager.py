"""Notifications to a service manager (sd_notify(3)), over a socket that is connected before entering the sandbox.

Without NOTIFY_SOCKET in the environment, nothing is sent.
"""

import os
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import ClassVar


class ServiceManager:
    """The connection to a service manager, if there is one."""

    VARIABLES: ClassVar = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
    """The environment variables that a service manager sets."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.interval = 0.0
        """The watchdog's timeout in seconds, within which `alive` must be called, or 0 if there is no watchdog."""
        self._socket: socket.socket | None = None
        self._ready_message: str | None = None

        address = environment.get("NOTIFY_SOCKET", "")
        if not address:
            return
        self.interval = _read_watchdog_timeout(environment)

        if address.startswith("@"):  # the abstract namespace
            address = "\0" + address[1:]
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        with suppress(OSError):  # if nothing listens there, the messages are lost
            self._socket.connect(address)

    def ready(self, status: str) -> None:
        """Report, the first time only, that the service is up. `status` is the line that `systemctl status` shows."""
        if self._ready_message is None:
            self._ready_message = f"READY=1\nSTATUS={status}"
            self.send(self._ready_message)

    def reloaded(self) -> None:
        """Report that a reload is complete. That implies READY=1, so nothing is sent before the first `ready`."""
        if self._ready_message is not None:
            # Type=notify-reload compares this time with that of its signal.
            self.send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
            self.send(self._ready_message)

    def alive(self) -> None:
        """Ping the watchdog (WatchdogSec=), if there is one."""
        if self.interval:
            self.send("WATCHDOG=1")

    def send(self, text: str, fds: Sequence[int] = ()) -> None:
        """Send any sd_notify(3) message, along with the file descriptors `fds`. Errors are ignored."""
        if self._socket is None:
            return
        message = text.encode("ascii", "replace")
        with suppress(OSError):  # a service manager that isn't listening must not disturb the service
            if fds:
                socket.send_fds(self._socket, [message], fds)
            else:  # the warden's sandbox has no sendmsg(2)
                self._socket.send(message)


def _read_watchdog_timeout(environment: Mapping[str, str]) -> float:
    """Return the timeout in seconds, or 0 if there is no watchdog or it watches another process."""
    microseconds = environment.get("WATCHDOG_USEC", "")
    own_pid = str(os.getpid())
    watched_pid = environment.get("WATCHDOG_PID", own_pid)
    if not microseconds.isdigit() or watched_pid != own_pid:
        return 0.0
    return int(microseconds) / 1e6
