"""WireGuard's peers in wireguard-go, through its UAPI socket.

wireguard-go describes a device with its private key first, and then its peers. Only the lines about the peers are
passed on, unparsed. Of the key we only keep a hash, and no exception quotes an answer.
"""

import errno
import os
import re
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from privhelper.protocol import PeerChange, Reading

ANSWER_TIMEOUT_S: Final = 20.0
"""Each peer adds milliseconds. If wireguard-go is silent for this long, its tunnels aren't working either."""

MAX_ANSWER_BYTES: Final = 16 * 1024 * 1024
"""4000 peers take 1.4 MB, so only a broken or hostile wireguard-go sends more."""

_END_OF_ANSWER: Final = re.compile(rb"errno=-?([0-9]{1,4})\n\n")  # a longer one would not fit into our reply


class UserspaceDevice:
    """The device behind wireguard-go's UAPI `socket`, which becomes readable when it exits, as it never speaks first.

    A request is `set=1` or `get=1`, lines of key=value, and an empty line. The answer ends with `errno=N` and an empty
    line. `keepalive` is in seconds. Methods raise OSError.
    """

    def __init__(self, connection: socket.socket, port: int, keepalive: int) -> None:
        self.socket = connection
        self._port = port
        self._keepalive = keepalive
        self._key_hash: int | None = None  # of the private key at the first `read`, to detect a later change
        self._is_cleared = False

    def change_peers(self, peers: Sequence[PeerChange]) -> None:
        """Send all changes in one request. If that fails, nobody knows which of them were made."""
        # Unlike the kernel, wireguard-go takes the zeros of `clear` for a key, and everybody knows that one.
        if self._is_cleared and any(peer.address is not None for peer in peers):
            raise OSError(errno.ENOKEY, os.strerror(errno.ENOKEY))

        lines = []
        for peer in peers:
            lines.append(f"public_key={peer.public_key.hex()}")
            if peer.address is None:
                lines.append("remove=true")
                continue

            if peer.endpoint is not None:
                host = f"[{peer.endpoint}]" if peer.endpoint.version == 6 else peer.endpoint
                lines.append(f"endpoint={host}:{peer.port}")
            lines.append(f"persistent_keepalive_interval={self._keepalive}")
            if peer.replaces_ips:
                lines.append("replace_allowed_ips=true")
            lines += [f"allowed_ip={network}" for network in peer.allowed_ips]

        if lines:
            self.exchange("set=1", *lines)

    def clear(self) -> None:
        """Remove all peers and the private key, for good."""
        self._is_cleared = True
        # The peers go first, because wireguard-go deadlocks if its key changes during one of their handshakes.
        self.exchange("set=1", "replace_peers=true", f"private_key={bytes(32).hex()}")

    def listen(self) -> None:
        self.exchange("set=1", f"listen_port={self._port}")

    def read(self) -> Reading:
        """Describe the device. Its key counts as unchanged if it is the same as at the first call."""
        device_fields, peers = self.read_sections()
        key_hash = hash(device_fields.get(b"private_key"))
        if self._key_hash is None:
            self._key_hash = key_hash

        port_text = device_fields.get(b"listen_port", b"")
        port = int(port_text) if port_text.isdigit() and len(port_text) <= 5 else 0
        return Reading(has_key=key_hash == self._key_hash, port=port if port <= 0xFFFF else 0, peers=peers)

    def read_sections(self) -> tuple[dict[bytes, bytes], bytes]:
        """Return the device's own fields by name, and the lines about its peers."""
        answer = b"\n" + self.exchange("get=1")
        device_lines, separator, peer_lines = answer.partition(b"\npublic_key=")  # that field starts each peer

        device_fields = {}
        for line in device_lines.split():
            name, _, value = line.partition(b"=")
            device_fields[name] = value
        return device_fields, separator + peer_lines

    def exchange(self, *lines: str) -> bytes:
        """Send a request, and return the answer without its final `errno=` line. Raises OSError if the errno isn't 0.

        After a late or malformed answer, any bytes that are still to come would be mistaken for the next answer. In
        that case, this shuts the connection down and raises OSError (EPROTO). The warden then stops the node.
        """
        request = "\n".join(lines).encode("ascii") + b"\n\n"
        try:
            answer = self._transfer(request)
        except OSError:
            errno_line = None
        else:
            errno_line = self._match_errno_line(answer)

        if errno_line is None:  # the answer is late or malformed
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)
            raise OSError(errno.EPROTO, "wireguard-go does not answer correctly")

        code = int(errno_line.group(1))
        if code:
            raise OSError(code, os.strerror(code))
        return answer[: errno_line.start()]

    @staticmethod
    def _match_errno_line(answer: bytes) -> re.Match[bytes] | None:
        """Match the errno and the empty line that end a well-formed `answer`. Return None if it ends in another way, or
        has a second empty line."""
        errno_at = answer.rfind(b"errno=")
        if errno_at == -1 or answer.count(b"\n\n") != 1:
            return None
        return _END_OF_ANSWER.fullmatch(answer, errno_at)

    def _transfer(self, request: bytes) -> bytes:
        """Send `request`, and receive until an empty line, EOF or MAX_ANSWER_BYTES. One timeout covers all of it."""
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        self.socket.settimeout(ANSWER_TIMEOUT_S)
        self.socket.sendall(request)

        received = bytearray()
        while len(received) <= MAX_ANSWER_BYTES:
            data = self.socket.recv(1 << 16)
            if not data:
                break
            received += data
            if received.endswith(b"\n\n"):
                break
            self.socket.settimeout(max(0.001, deadline - time.monotonic()))
        return bytes(received)
