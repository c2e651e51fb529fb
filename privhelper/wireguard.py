"""WireGuard's peers, in the kernel (linux/wireguard.h) or in wireguard-go (its UAPI socket).

Both describe a device with its private key first, and then its peers. Only the peers are passed on, unparsed. The key
is never stored or logged, and no exception quotes an answer. The methods of both devices raise OSError.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from privhelper.bounds import Network
from privhelper.netlink import FAMILY, Netlink, attribute, attributes, nested, u32, unpack_int

if TYPE_CHECKING:
    from wesher.warden.options import Pinned
    from wesher.warden.protocol import Peer


class Reading(NamedTuple):
    """What a device says about itself."""

    has_key: bool  # no other program has changed the key that the launcher gave the device
    port: int
    peers: bytes  # in the device's own format


# --- the kernel ------------------------------------------------------------------------------------------------------

_GET_DEVICE: Final = b"\0\1\0\0"  # struct genlmsghdr: command, version
_SET_DEVICE: Final = b"\1\1\0\0"

# Attributes and flags of a device, WGDEVICE_…
_IFINDEX: Final = 1
PRIVATE_KEY: Final = 3
PUBLIC_KEY: Final = 4
_DEVICE_FLAGS: Final = 5
LISTEN_PORT: Final = 6
PEERS: Final = 8
_F_REPLACE_PEERS: Final = 1

# Attributes and flags of a peer, WGPEER_…
PEER_KEY: Final = 1
_PEER_FLAGS: Final = 3
ENDPOINT: Final = 4
KEEPALIVE: Final = 5
ALLOWED_IPS: Final = 9
_F_REMOVE_ME: Final = 1
_F_REPLACE_ALLOWED_IPS: Final = 2

# Attributes of an allowed IP, WGALLOWEDIP_…
_IP_FAMILY: Final = 1
IP_ADDRESS: Final = 2
IP_PREFIX: Final = 3

_U16: Final = struct.Struct("=H")
SOCKADDR: Final = {4: struct.Struct("=H 2s 4s 8x"), 6: struct.Struct("=H 2s 4x 16s 4x")}  # family, port, address


def read_device(generic: Netlink, family: int, index: int) -> list[dict[int, bytes]]:
    """Return the attributes of the device on the link `index`, in several parts if it has many peers. Raises OSError if
    that isn't a WireGuard link."""
    request = _GET_DEVICE + attribute(_IFINDEX, u32(index))
    return generic.dump(family, request, lambda body: attributes(body, len(_GET_DEVICE)))


class KernelDevice:
    """The device on the link `index`. `family` is WireGuard's number on the generic netlink socket `generic`."""

    def __init__(self, generic: Netlink, family: int, index: int, pinned: Pinned, public_key: bytes) -> None:
        self._generic = generic
        self._family = family
        self._index = index
        self._pinned = pinned
        self._public_key = public_key

    def batch(self) -> AbstractContextManager[None]:
        return nullcontext()  # the kernel makes each change without a context switch

    def set_peer(self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool) -> None:
        """Add or update `peer`, and give it `allowed_ips`. If another peer has one of them, that peer loses it.

        With `replaces_ips`, WireGuard first removes all the allowed IPs that `peer` had, and drops its packets until
        the new ones are added. Otherwise `peer` keeps its former allowed IPs too.

        Without `sets_endpoint`, WireGuard keeps the endpoint that it has, or learns one from the peer's packets.
        """
        fields = [
            attribute(PEER_KEY, peer.public_key),
            attribute(_PEER_FLAGS, u32(_F_REPLACE_ALLOWED_IPS if replaces_ips else 0)),
            attribute(KEEPALIVE, _U16.pack(self._pinned.keepalive)),
            nested(ALLOWED_IPS, *map(_encode_allowed_ip, allowed_ips)),
        ]
        if sets_endpoint:
            version = peer.endpoint.version
            port = peer.port or self._pinned.wireguard_port
            sockaddr = SOCKADDR[version].pack(FAMILY[version], port.to_bytes(2, "big"), peer.endpoint.packed)
            fields.append(attribute(ENDPOINT, sockaddr))
        self._set(nested(PEERS, nested(0, *fields)))  # a list with one peer; list items have the type 0

    def remove_peer(self, key: bytes) -> None:
        fields = [attribute(PEER_KEY, key), attribute(_PEER_FLAGS, u32(_F_REMOVE_ME))]
        self._set(nested(PEERS, nested(0, *fields)))

    def clear(self) -> None:
        """Remove all peers and the private key, unless the link is gone."""
        no_key = attribute(PRIVATE_KEY, bytes(32))
        self._set(attribute(_DEVICE_FLAGS, u32(_F_REPLACE_PEERS)) + no_key, harmless=(errno.ENODEV,))

    def listen(self) -> None:
        """Set the device's port to the pinned one."""
        self._set(attribute(LISTEN_PORT, _U16.pack(self._pinned.wireguard_port)))

    def read(self) -> Reading:
        parts = read_device(self._generic, self._family, self._index)
        device = parts[0]  # the later parts only continue the list of peers
        return Reading(
            has_key=device.get(PUBLIC_KEY) == self._public_key,
            port=unpack_int(device[LISTEN_PORT]),
            peers=b"".join(part.get(PEERS, b"") for part in parts),
        )

    def _set(self, changes: bytes, harmless: Sequence[int] = ()) -> None:
        request = _SET_DEVICE + attribute(_IFINDEX, u32(self._index)) + changes
        self._generic.change(self._family, request, harmless=harmless)


def _encode_allowed_ip(network: Network) -> bytes:
    return nested(
        0,
        attribute(_IP_FAMILY, _U16.pack(FAMILY[network.version])),
        attribute(IP_ADDRESS, network.network_address.packed),
        attribute(IP_PREFIX, bytes([network.prefixlen])),
    )


# --- wireguard-go ----------------------------------------------------------------------------------------------------

ANSWER_TIMEOUT_S: Final = 20.0
"""Each peer adds milliseconds. If wireguard-go is silent for this long, its tunnels aren't working either."""

MAX_ANSWER_BYTES: Final = 16 * 1024 * 1024
"""4000 peers take 1.4 MB, so only a broken or hostile wireguard-go sends more."""

_END_OF_ANSWER: Final = re.compile(rb"errno=-?([0-9]{1,4})\n\n")  # a longer one would not fit into our reply


class UserspaceDevice:
    """The device behind wireguard-go's UAPI `socket`, which becomes readable when it exits, as it never speaks first.

    A request is `set=1` or `get=1`, lines of key=value, and an empty line. The answer ends with `errno=N` and an empty
    line.
    """

    def __init__(self, connection: socket.socket, pinned: Pinned) -> None:
        self.socket = connection
        self._pinned = pinned
        self._key_hash: int | None = None  # of the private key at the first `read`, to detect a later change
        self._batch: list[str] | None = None  # inside `batch`, the lines that are waiting to be sent

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Send the changes to peers in one request at the end of the block. If that fails, nobody knows which were
        made, so the connection is shut down."""
        lines: list[str] = []
        self._batch = lines
        try:
            yield
        finally:
            self._batch = None
            try:
                self._change_peers(*lines)
            except OSError:
                self._shut_down()
                raise

    def set_peer(self, peer: Peer, allowed_ips: Sequence[Network], *, sets_endpoint: bool, replaces_ips: bool) -> None:
        """Add or update `peer`, as `KernelDevice.set_peer` does."""
        lines = [f"public_key={peer.public_key.hex()}"]
        if sets_endpoint:
            host = f"[{peer.endpoint}]" if peer.endpoint.version == 6 else peer.endpoint
            port = peer.port or self._pinned.wireguard_port
            lines.append(f"endpoint={host}:{port}")
        lines.append(f"persistent_keepalive_interval={self._pinned.keepalive}")
        if replaces_ips:
            lines.append("replace_allowed_ips=true")
        lines += [f"allowed_ip={network}" for network in allowed_ips]
        self._change_peers(*lines)

    def remove_peer(self, key: bytes) -> None:
        self._change_peers(f"public_key={key.hex()}", "remove=true")

    def clear(self) -> None:
        # The peers go first, because wireguard-go deadlocks if its key changes during one of their handshakes.
        self.exchange("set=1", "replace_peers=true", f"private_key={bytes(32).hex()}")

    def listen(self) -> None:
        self.exchange("set=1", f"listen_port={self._pinned.wireguard_port}")

    def read(self) -> Reading:
        """Describe the device. Its key counts as unchanged if it is the same as at the first call."""
        device_fields, peers = self.read_sections()
        key_hash = hash(device_fields.get(b"private_key"))
        if self._key_hash is None:
            self._key_hash = key_hash

        port_text = device_fields.get(b"listen_port", b"")
        port = int(port_text) if port_text.isdigit() and len(port_text) <= 5 else 0
        return Reading(has_key=key_hash == self._key_hash, port=port, peers=peers)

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
        that case, this shuts the connection down and raises OSError (EPROTO). Losing the connection makes us exit.
        """
        request = "\n".join(lines).encode("ascii") + b"\n\n"
        try:
            answer = self._transfer(request)
        except OSError:
            errno_line = None
        else:
            errno_line = self._match_errno_line(answer)

        if errno_line is None:  # the answer is late or malformed
            self._shut_down()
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

    def _change_peers(self, *lines: str) -> None:
        """Send `lines` now, or at the end of the current `batch` if there is one."""
        if self._batch is not None:
            self._batch += lines
        elif lines:
            self.exchange("set=1", *lines)

    def _shut_down(self) -> None:
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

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


Device = KernelDevice | UserspaceDevice
