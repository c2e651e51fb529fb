"""The agent's end of the helper protocol (wesher/warden/protocol.py), with one method for each request.

One request is outstanding at a time, and events may arrive between replies. Every request raises HelperGone once the
connection is lost, and HelperRefused if the helper couldn't carry it out.

The helper is the more privileged side, so the distrust is one-way: it checks every byte of a request, while the agent
takes its replies as they come.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from errno import ENODEV, EPROTO, EPROTONOSUPPORT
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, Self

from privhelper.bounds import Address, Network
from wesher.common.config.guests import GuestAddress, parse_guests
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import Backend, PeerParser
from wesher.warden import protocol
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.options import Pinned, parse_pinned
from wesher.warden.protocol import LAYOUTS, Event, Op, Peer, Topic
from wesher.warden.rules import HostsVerdict, PeerVerdict

_GONE: Final = -1  # in place of a reply's errno, if the connection was lost


class HelperGone(Exception):
    """The helper has closed the connection, or speaks another version of the protocol."""


class HelperRefused(Exception):
    """The kernel, WireGuard or a file refused the helper's operation, which may have been carried out in part."""

    def __init__(self, op: Op, errno: int) -> None:
        super().__init__(os.strerror(errno))
        self.op = op
        self.errno = errno


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedPolicy(Pinned):
    """The helper's greeting: the pinned options, and the state of the WireGuard device. The agent has no use for
    `hosts_file`, so that is empty here."""

    backend: Backend
    public_key: bytes
    has_hosts_file: bool = True  # False with --no-etc-hosts, or if the launcher couldn't open it
    private_gossip_key: bytes = field(default=b"", repr=False)  # empty in a mesh without an owner
    destinations: tuple[str, ...] = ()  # those that the egress table permits, if the helper's launcher has loaded it
    guests: tuple[GuestAddress, ...] = ()  # unlike the helper's own copy, `allow` has their names here

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        values = parse_pinned(json.loads(text))
        values["backend"] = Backend(values["backend"])
        values["destinations"] = tuple(values["destinations"])
        values["guests"] = parse_guests(values.get("guests", ""))
        for name in ("public_key", "private_gossip_key"):
            values[name] = bytes.fromhex(values[name])
        return cls(**values)


class NameReport(NamedTuple):
    """A node whose name is held, or gets no line in the hosts file."""

    public_key: bytes
    verdict: HostsVerdict


def encode_request(op: Op, *fields: object) -> bytes:
    """Return a request with the `fields` of the operation's layout, or with peers for SET_PEER."""
    header = bytes([protocol.VERSION, op])
    peers = [value for value in fields if isinstance(value, Peer)]
    if peers:
        return header + b"".join(map(protocol.encode_peer, peers))
    return header + LAYOUTS[op].pack(*fields)


class HelperClient:
    """A client on `connection`, a SEQPACKET socket. `on_event` is called for each event."""

    _pinned: PinnedPolicy
    _parser: PeerParser

    def __init__(self, connection: socket.socket, on_event: Callable[[Event], None]) -> None:
        self._on_event = on_event
        self.request_count = 0
        self.request_bytes = 0
        self.gone: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Completes with the reason as soon as the connection is lost."""

        self._connection = connection
        self._request_lock = asyncio.Lock()
        self._reading_lock = asyncio.Lock()
        self._has_sent_bye = False
        self._may_greeting_be_stale = False
        self._pending_reply: asyncio.Future[tuple[int, bytes]] | None = None

        connection.setblocking(False)  # noqa: FBT003 - it takes no keywords
        asyncio.get_running_loop().add_reader(connection, self._on_readable)

    async def read_greeting(self) -> PinnedPolicy:
        """Return the helper's pinned options. This must be the first request. Raises HelperRefused with
        EPROTONOSUPPORT if the helper speaks another version."""
        self._pinned = PinnedPolicy.from_json(await self._read(Topic.GREETING))
        self._parser = PeerParser(self._pinned.backend)
        return self._pinned

    async def read_rules(self) -> PinnedPolicy:
        """Return the greeting with the access rules and the guests that are in force now. Root can change those, and
        the helper then sends an event, so this only asks again after one."""
        if self._may_greeting_be_stale:
            self._may_greeting_be_stale = False
            with suppress(HelperRefused):  # the tunnels are gone
                self._pinned = PinnedPolicy.from_json(await self._read(Topic.GREETING))
        return self._pinned

    async def read_active_peers(self) -> list[Peer]:
        """Return the peers that have a tunnel, including those that an earlier agent left behind."""
        records = LAYOUTS[Op.SET_PEER].iter_unpack(await self._read(Topic.PEERS))
        peers = (protocol.decode_peer(fields, has_owner=bool(self._pinned.owners)) for fields in records)
        return [replace(peer, is_reset=False, keeps_endpoint=False) for peer in peers]

    async def read_active_keys(self) -> set[bytes]:
        return {key for key, *_ in LAYOUTS[Op.SET_PEER].iter_unpack(await self._read(Topic.PEERS))}

    async def read_counters(self) -> dict[bytes, PeerStatus]:
        """Return what WireGuard reports about each peer, by public key. Raises HelperRefused if the helper can't read
        the device, or if its description is invalid."""
        description = await self._read(Topic.COUNTERS)
        try:
            return self._parser.parse(description)
        except ValueError:
            raise HelperRefused(Op.READ, EPROTO) from None

    async def read_status(self) -> list[PeerStatus]:
        """Like `read_counters`, but the list is empty if the helper can't read the device."""
        with suppress(HelperRefused):
            return list((await self.read_counters()).values())
        return []

    async def read_names(self) -> dict[str, NameReport]:
        """Return the names that were held or refused when the hosts file was last written."""
        records = protocol.NAME.iter_unpack(await self._read(Topic.NAMES))
        return {name.decode("ascii"): NameReport(key, HostsVerdict(verdict)) for key, name, verdict in records}

    async def read_lans(self) -> list[Network]:
        """Return the networks inside the overlay net that came from DHCP or a router."""
        return [ip_network(text) for text in (await self._read(Topic.LANS)).decode("ascii").split()]

    async def ping(self) -> None:
        """Wait until the helper has answered a request that does nothing."""
        await self._request(Op.READ, Topic.GREETING, 2**64 - 1)

    async def set_address(self, attempt: int) -> Address:
        """Give this node the `attempt`-th overlay address derived from its name, or else the one set by `--address`,
        and return it. Raises HelperRefused with EADDRNOTAVAIL if that address can't be used on this host."""
        return ip_address(await self._request(Op.SET_ADDR, attempt if attempt <= MAX_ATTEMPT else 0))

    async def set_peers(self, *peers: Peer) -> list[PeerVerdict]:
        """Set up to MAX_PEER_RECORDS peers in turn, and return the verdicts. If this raises HelperRefused, the helper
        may have stopped at any of them."""
        return list(map(PeerVerdict, await self._request(Op.SET_PEER, *peers)))

    async def drop_peer(self, public_key: bytes, *, is_forgotten: bool = False) -> None:
        """Remove a peer. Its name is held, unless the node `is_forgotten` and the mesh has no owner."""
        await self._request(Op.DROP_PEER, public_key, is_forgotten)

    async def write_hosts(self) -> None:
        """Have the helper write the hosts file, which ends a series of changes. Raises HelperRefused with ESTALE if
        that file has been replaced."""
        await self._request(Op.WRITE_HOSTS)

    async def revoke(self, public_key: bytes, signature: bytes) -> None:
        """Have the helper refuse `public_key` from now on, even after a restart. `signature` is an owner's."""
        await self._request(Op.REVOKE, public_key, signature)

    async def bye(self) -> None:
        """Remove the link and its routes. Any later request is refused with ENODEV."""
        await self._request(Op.BYE)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()

    async def _read(self, topic: Topic) -> bytes:
        """Return all of the helper's data on `topic`, which arrives in chunks."""
        data = b""
        async with self._reading_lock:  # offset 0 takes a new snapshot, so two readings must not interleave
            while True:
                chunk = await self._request(Op.READ, topic, len(data))
                data += chunk
                if len(chunk) < protocol.CHUNK_BYTES:
                    return data

    async def _request(self, op: Op, *fields: object) -> bytes:
        """Send a request once the previous one has been answered, and return the result in its reply. Raises HelperGone
        if the connection is lost, and HelperRefused if the reply has an errno."""
        async with self._request_lock:
            if self._pending_reply is not None and not self._pending_reply.done():
                # The caller of the previous request was cancelled, and its reply must not be taken for ours.
                await asyncio.shield(self._pending_reply)
            if self.gone.done():
                raise HelperGone(self.gone.result())
            if self._has_sent_bye:
                # `wesher status` can cause a request even now, but the helper's protocol forbids any after BYE.
                raise HelperRefused(op, ENODEV)

            self._has_sent_bye = op is Op.BYE
            reply = self._send_request(encode_request(op, *fields))
            errno, result = await asyncio.shield(reply)

        if errno == _GONE:
            raise HelperGone(self.gone.result())
        if errno:
            raise HelperRefused(op, errno)
        return result

    def _send_request(self, request: bytes) -> asyncio.Future[tuple[int, bytes]]:
        """Send an encoded request, and return the future that gets the errno and the result of its reply."""
        self.request_count += 1
        self.request_bytes += len(request)
        self._pending_reply = asyncio.get_running_loop().create_future()
        try:
            self._connection.send(request)
        except OSError as error:
            self._disconnect(error.strerror or "send failed")
        return self._pending_reply

    def _on_readable(self) -> None:
        """Receive and dispatch one message. Disconnect on end of file, an error or another version."""
        try:
            data = self._connection.recv(protocol.REPLY.size + protocol.CHUNK_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._disconnect(error.strerror or "receive failed")
            return
        if not data:
            self._disconnect("the helper has exited")
            return

        version, subject, errno = protocol.REPLY.unpack_from(data)
        if version != protocol.VERSION:
            self._complete_request(EPROTONOSUPPORT)
            self._disconnect("the helper is running a different version")
        elif subject in LAYOUTS:  # a reply names the operation of its request
            self._complete_request(errno, data[protocol.REPLY.size :])
        else:
            self._may_greeting_be_stale = True
            self._on_event(Event(subject))

    def _complete_request(self, errno: int, result: bytes = b"") -> None:
        if self._pending_reply is not None and not self._pending_reply.done():
            self._pending_reply.set_result((errno, result))

    def _disconnect(self, reason: str) -> None:
        """Stop reading, complete `gone`, and fail the pending request. The socket stays open until `close`."""
        asyncio.get_running_loop().remove_reader(self._connection)
        if not self.gone.done():
            self.gone.set_result(reason)
        self._complete_request(_GONE)
