"""The helper's real `Mesh` on a fake machine, for the tests of the agent."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterable
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

from tests.contract.fakes import FakeMachine, public_half
from tests.lab.owner import NET, Owner
from wesher.agent.helper.client import HelperClient, HelperRefused, PinnedPolicy, encode_request
from wesher.agent.helper.session import HelperSession
from wesher.common.metadata.node import AddressClaim
from wesher.warden import protocol
from wesher.warden.addressing import derive
from wesher.warden.options import Pinned
from wesher.warden.protocol import Event, Op, Peer

PINNED = Pinned("self", NET, "wgoverlay", 51820, 1420, 1000, 0, True, "/etc/hosts")
OWNER = Owner()
OWNED = replace(PINNED, owners=(OWNER.public_key,))
OWN_KEY = public_half(b"own")


def make_peer(name: str, host: int) -> Peer:
    """Return an acceptable peer at 192.0.2.`host`."""
    return Peer(public_half(name.encode()), ip_address(f"192.0.2.{host}"), derive(NET, name.encode(), 0), name)


class Helper:
    """A helper that has just started. `requests` are those that it has received, decoded."""

    def __init__(self, pinned: Pinned = PINNED, private_gossip_key: bytes = b"") -> None:
        self.pinned = pinned
        self.machine = FakeMachine()
        self.kernel = self.machine.kernel
        self.device = self.machine.device
        self.link = self.machine.link
        self.hosts = self.machine.hosts
        self.requests: list[tuple[Op, tuple[Any, ...]]] = []
        self._private_gossip_key = private_gossip_key
        self.restart()

    def restart(self) -> None:
        """Hand over to the next helper, which inherits the link."""
        self.mesh = self.machine.start_helper(self.pinned, lambda: 0.0, private_gossip_key=self._private_gossip_key)

    def handle(self, request: bytes) -> bytes:
        """Return the result of a request. Raises OSError and Violation."""
        op, arguments = protocol.decode_request(request, has_owner=bool(self.pinned.owners))
        self.requests.append((op, arguments))
        return self.mesh.handle(op, arguments)

    def give_tunnels(self, *peers: Peer) -> None:
        for peer in peers:
            self.mesh.set_peer(peer, self.mesh.host.surroundings())

    def has(self, peers: Iterable[Peer]) -> bool:
        """Return whether the helper, WireGuard and the routes have exactly `peers`, at whatever endpoints."""
        wanted = {peer.public_key: peer for peer in peers}
        allowed = {ip_network(network): key for network, key in self.device.allowed.items()}
        return (
            self.mesh.peers.by_key == wanted
            and self.device.peers.keys() == wanted.keys()
            and allowed == {ip_network(peer.overlay_addr): key for key, peer in wanted.items()}
            and self.link.routes == {peer.overlay_addr for peer in wanted.values()}
        )

    def pop_changes(self) -> list[tuple[Op, bytes]]:
        """Return each SET_PEER and DROP_PEER since the last call, with its public key."""
        requests, self.requests = self.requests, []
        changes: list[tuple[Op, bytes]] = []
        for op, arguments in requests:
            if op is Op.SET_PEER:
                changes += [(op, peer.public_key) for peer in arguments]
            elif op is Op.DROP_PEER:
                changes.append((op, arguments[0]))
        return changes


class DirectClient(HelperClient):
    """A client without a socket. Other tasks run while it waits for a reply, as they would with one."""

    def __init__(self, helper: Helper) -> None:
        self.on_event: Callable[[Event], None] = lambda _: None
        self._helper = helper
        self._reading_lock = asyncio.Lock()

    async def open_session(self) -> HelperSession:
        pinned: PinnedPolicy = await self.read_greeting()
        active_peers = {peer.name: peer for peer in await self.read_active_peers()}
        on_device = frozenset(status.public_key for status in await self.read_status())
        return HelperSession(pinned, await self.set_address(0), AddressClaim(0, 0), active_peers, on_device)

    async def _request(self, op: Op, *fields: object) -> bytes:
        await asyncio.sleep(0)
        try:
            return self._helper.handle(encode_request(op, *fields))
        except OSError as error:
            raise HelperRefused(op, error.errno or errno.EIO) from None
        finally:
            if self._helper.mesh.has_news:
                self._helper.mesh.has_news = False
                self.on_event(Event.CHANGED)
