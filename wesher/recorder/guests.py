"""Learn which guests are connected, without access to WireGuard.

Whoever can ask WireGuard about the guests can also ask it for the node's private key. So on a hub, a shell outside the
recorder's sandbox asks for it. That *lister* always runs the same command, and cuts the keys out of the answer.
"""

from __future__ import annotations

import errno
import os
import socket
from typing import Final

from wesher.admin.guests.tunnels import GuestTunnel, parse_tunnel
from wesher.common.config.guests import GUESTS_INTERFACE

# The first two fields of each line are keys. systemd sends SIGTERM to the whole unit, but the recorder has a last
# question then, and the shell exits along with it.
LISTER_SCRIPT: Final = f"""
trap '' TERM
while read -r _; do
    wg show {GUESTS_INTERFACE} dump 2>&1 | cut -f 3-6
    echo
done
"""

_ANSWER_TIMEOUT_S: Final = 4.0  # a search and a stop each wait for ten


class Lister:
    """The recorder's end of the `connection` to the lister, which answers each line with a list and an empty line."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._connection.settimeout(_ANSWER_TIMEOUT_S)
        self._unfinished: bytearray | None = None  # what has arrived of an answer that is late
        self.has_exited = False

    def read_tunnels(self) -> dict[str, GuestTunnel]:
        """Return the guests' tunnels by their allowed IPs. Raises OSError, and ValueError for a malformed answer."""
        if not os.path.exists(f"/sys/class/net/{GUESTS_INTERFACE}"):
            return {}

        try:
            if self._unfinished is not None:
                self._receive()  # it is out of date
            self._connection.sendall(b"\n")
            link, *peers = self._receive().split("\n")
        except ConnectionError:
            self.has_exited = True
            raise

        if "\t" not in link:  # an error message, which cut(1) leaves whole
            raise OSError(f"wg reports: {link}")
        tunnels = [parse_tunnel(line.split("\t")) for line in peers]
        return {tunnel.allowed_ips: tunnel for tunnel in tunnels}

    def _receive(self) -> str:
        """Return the next answer. After a TimeoutError, the next call goes on with the same one."""
        answer = self._unfinished = self._unfinished or bytearray()
        while answer != b"\n" and not answer.endswith(b"\n\n"):
            piece = self._connection.recv(1 << 16)
            if not piece:
                raise BrokenPipeError(errno.EPIPE, "the shell that runs wg has exited")
            answer += piece
        self._unfinished = None
        return answer.decode(errors="replace").rstrip("\n")
