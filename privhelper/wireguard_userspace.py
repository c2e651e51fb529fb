"""Control wireguard-go, the userspace implementation of WireGuard, through its UAPI socket.

The UAPI is text: a request is `set=1` or `get=1`, lines of key=value, and an empty line. The answer ends with `errno=N`
and an empty line. Keys are in hex. The helper holds one connection throughout, and loses it if wireguard-go exits.

The answer to `get` contains the private key, so it is never stored or logged. Python's own exceptions may quote it,
which is why ours are raised outside the `except` blocks: that way, they don't carry the original along.
"""

import errno
import re
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address
from privhelper.netlink import raise_for_errno
from privhelper.policy import AllowedIps, Pinned
from privhelper.protocol import LEARNED, Backend, Peer, PeerStatus

ANSWER_TIMEOUT_S: Final = 20.0
"""Each peer adds milliseconds. If wireguard-go is silent for this long, its tunnels aren't working either."""

PEERS_PER_REQUEST: Final = 64
"""With a keepalive, wireguard-go starts a handshake with every peer of a request before it answers."""

MAX_ERRNO: Final = 4095  # the kernel's highest; a much higher one wouldn't fit into our reply to the agent

MAX_ANSWER: Final = 16 * 1024 * 1024
"""In bytes. 4000 peers take 1.4 MB, so only a broken or hostile wireguard-go sends more."""


class UserspaceDevice:
    """wireguard-go's device, behind the UAPI socket `connection`. It has the same methods as KernelDevice."""

    backend = Backend.USERSPACE

    def __init__(self, connection: socket.socket, pinned: Pinned) -> None:
        self._connection = connection
        self._pinned = pinned
        self._key_hash: int | None = None  # of the private key at the first `read`, to detect a later change
        self.port = pinned.wireguard_port  # as of the last `read`

    def fileno(self) -> int:
        """Return a file descriptor that becomes readable when wireguard-go exits, since it never speaks first."""
        return self._connection.fileno()

    def reset(self, private_key: bytes) -> None:
        """Remove all peers, and give the device its port and `private_key`. An all-zero key removes the key."""
        self._key_hash = None
        port = self._pinned.wireguard_port
        # The peers go first, because wireguard-go deadlocks if its key changes during one of their handshakes.
        self._set(["replace_peers=true", f"private_key={private_key.hex()}", f"listen_port={port}"])

    def read(self, only: Collection[bytes] = ()) -> dict[PeerStatus, AllowedIps] | None:
        """Return each peer's status with its allowed IPs, or None if the device's key has changed since the first call.

        A peer whose keepalive has been changed is reported without allowed IPs, so that it is set again. If `only` has
        any public keys, all other peers are skipped, because parsing them takes most of the time.
        """
        answer = self.exchange("get=1\n\n")
        with suppress(ValueError, KeyError):
            return self._parse_device(answer, only)
        raise OSError(errno.EPROTO, "wireguard-go reports invalid peers")

    def apply(self, removed: Sequence[bytes], changed: Sequence[Peer], keep_endpoint: Collection[bytes] = ()) -> None:
        """Remove the peers with the public keys in `removed`, then add or update those in `changed`; this order lets an
        address move from an old key to a new one. Peers with a key in `keep_endpoint` keep their current endpoint."""
        sections = [f"public_key={key.hex()}\nremove=true" for key in removed]
        sections += [self._format_peer(peer, keeps_endpoint=peer.public_key in keep_endpoint) for peer in changed]
        for start in range(0, len(sections), PEERS_PER_REQUEST):
            self._set(sections[start : start + PEERS_PER_REQUEST])

    def listen(self) -> None:
        """Set the device's port again, which also makes wireguard-go forget its source addresses. Otherwise it keeps
        sending from the address at which it last received, even after this host has lost that address."""
        self._set([f"listen_port={self._pinned.wireguard_port}"])

    def _format_peer(self, peer: Peer, *, keeps_endpoint: bool) -> str:
        lines = [f"public_key={peer.public_key.hex()}"]
        if keeps_endpoint:
            lines.append("update_only=true")
        elif peer.endpoint != LEARNED:
            port = peer.port or self._pinned.wireguard_port
            lines.append(f"endpoint={_format_endpoint(peer.endpoint, port)}")
        lines.append(f"persistent_keepalive_interval={self._pinned.keepalive}")
        lines.append("replace_allowed_ips=true")
        lines += [f"allowed_ip={address}/{length}" for address, length in self._pinned.allowed_ips(peer)]
        return "\n".join(lines)

    def _parse_device(self, answer: str, only: Collection[bytes]) -> dict[PeerStatus, AllowedIps] | None:
        """Return the result of `read`, and note the port and key. Raises ValueError or KeyError if it is malformed."""
        device, *peers = split_sections(answer)
        fields = parse_fields(device)
        self.port = int(fields.get("listen_port", "0"))
        key_hash = hash(fields.get("private_key", ""))
        if self._key_hash is None:
            self._key_hash = key_hash
        if only:
            first_lines = {f"public_key={key.hex()}" for key in only}
            peers = [peer for peer in peers if peer.partition("\n")[0] in first_lines]
        readings = {_parse_status(peer): self._parse_allowed_ips(peer) for peer in peers}
        return readings if key_hash == self._key_hash else None

    def _parse_allowed_ips(self, section: str) -> AllowedIps:
        """Return a peer's allowed IPs, or none if its keepalive is wrong, so that the peer is set again."""
        if parse_fields(section).get("persistent_keepalive_interval") != str(self._pinned.keepalive):
            return frozenset()
        allowed = set()
        for network in re.findall(r"^allowed_ip=(.+)$", section, re.MULTILINE):
            address, length = network.split("/")
            allowed.add((ip_address(address), int(length)))
        return frozenset(allowed)

    def _set(self, lines: Sequence[str]) -> None:
        self.exchange("set=1\n" + "\n".join(lines) + "\n\n")

    def exchange(self, request: str) -> str:
        """Send `request` and return the answer. Raises OSError.

        A late or malformed answer also shuts the connection down, because the rest of it would be mistaken for the next
        answer. The helper then exits.
        """
        try:
            answer = self._transfer(request)
            code = _parse_errno(answer)
        except (OSError, ValueError):
            with suppress(OSError):
                self._connection.shutdown(socket.SHUT_RDWR)
        else:
            raise_for_errno(code)
            return answer
        raise OSError(errno.EPROTO, "wireguard-go does not answer correctly")

    def _transfer(self, request: str) -> str:
        """Send `request`, and receive until an empty line, EOF or MAX_ANSWER. One timeout covers all of it."""
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        self._connection.settimeout(ANSWER_TIMEOUT_S)
        self._connection.sendall(request.encode("ascii"))
        received = b""
        while not received.endswith(b"\n\n") and len(received) <= MAX_ANSWER:
            self._connection.settimeout(max(0.001, deadline - time.monotonic()))
            data = self._connection.recv(65536)
            if not data:  # EOF ends the answer, like an empty line
                data = b"\n\n"
            received += data
        return received.decode("ascii")


def _parse_errno(answer: str) -> int:
    """Return the errno at the end of `answer`. Raises ValueError unless that is exactly one complete answer."""
    _, separator, rest = answer.partition("\n\n")
    if not separator or rest:
        raise ValueError("the first empty line is not the end")
    _, _, number = answer.rpartition("errno=")
    code = abs(int(number))
    if code > MAX_ERRNO:
        raise ValueError("the errno is out of range")
    return code


def _format_endpoint(address: Address, port: int) -> str:
    return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"


def _parse_endpoint(endpoint: str) -> tuple[Address, int]:
    """Return the address and the port in `192.0.2.1:51820` or `[fe80::1%eth0]:51820`."""
    host, _, port = endpoint.rpartition(":")
    address, _, _ = host.strip("[]").partition("%")
    return ip_address(address), _parse_unsigned(port, bits=16)


def split_sections(answer: str) -> list[str]:
    """Split an answer to `get` into the device's own section, followed by one for each peer."""
    device, *peers = ("\n" + answer).split("\npublic_key=")  # the device's section may be empty
    return [device, *(f"public_key={peer}" for peer in peers)]


def parse_fields(section: str) -> dict[str, str]:
    """Return a section's fields by name. Of several `allowed_ip` fields, only the last is kept."""
    return dict(line.split("=", 1) for line in section.split())


def _parse_status(section: str) -> PeerStatus:
    fields = parse_fields(section)
    public_key = bytes.fromhex(fields["public_key"])
    if len(public_key) != 32:
        raise ValueError("the public key has the wrong length")
    endpoint, port = _parse_endpoint(fields["endpoint"]) if "endpoint" in fields else (None, 0)
    return PeerStatus(
        public_key=public_key,
        endpoint=endpoint,
        port=port,
        last_handshake=_parse_unsigned(fields.get("last_handshake_time_sec", "0")),
        rx_bytes=_parse_unsigned(fields.get("rx_bytes", "0")),
        tx_bytes=_parse_unsigned(fields.get("tx_bytes", "0")),
    )


def _parse_unsigned(text: str, bits: int = 64) -> int:
    number = int(text)
    if not 0 <= number < 1 << bits:
        raise ValueError("the number doesn't fit into a STATUS record")
    return number
