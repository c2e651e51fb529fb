"""An agent's real core in a mesh with an owner, next to a real helper on a fake kernel. Nothing has a socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import wraps
from hashlib import sha256
from ipaddress import IPv4Address
from typing import Any, ParamSpec

from privhelper.bounds import Address
from tests.contract.fakes import public_half
from tests.lab import bound
from tests.lab.owner import NET, Owner
from tests.unit.agent.configs import KEY, config
from tests.unit.agent.fake_local_node import Disk
from tests.unit.real_helper import OWN_KEY, OWNED, OWNER, DirectClient, Helper
from wesher.agent.core import Core
from wesher.agent.events import EventHistory, LogRateLimit, MemberLog
from wesher.agent.helper.client import PinnedPolicy
from wesher.agent.helper.session import HelperSession
from wesher.agent.keys.keys import Keys
from wesher.common.admission.statements import Certificate, read_chain
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.state.saved_state import SavedState
from wesher.common.wire import codec
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.envelope import NONCE_SIZE, GossipKey
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wire.messages import Alive
from wesher.common.wire.packet import encrypt_packet
from wesher.warden.addressing import derive
from wesher.warden.options import Pinned
from wesher.warden.protocol import Peer

TOKEN = Owner(b"\x05" * 32)

_P = ParamSpec("_P")


def in_event_loop(test: Callable[_P, Coroutine[Any, Any, None]]) -> Callable[_P, None]:
    @wraps(test)
    def run(*args: _P.args, **kwargs: _P.kwargs) -> None:
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), bound(30)))

    return run


@asynccontextmanager
async def running(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run `work` in the background. If it raises, so does the block."""
    async with asyncio.TaskGroup() as group:
        task = group.create_task(work)
        yield
        task.cancel()


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(bound(10)):
        while not condition():
            await asyncio.sleep(0.01)


def address_of(name: str, attempt: int = 0) -> Address:
    return derive(NET, name.encode(), attempt)


@dataclass(frozen=True)
class Other:
    """Another node, whose keys follow from its name. It is hidden if `host` is 0, and otherwise at 192.0.2.`host`."""

    name: str
    host: int = 2
    has_token: bool = False
    given_address: Address | None = None

    @property
    def public_key(self) -> bytes:
        return public_half(f"key of {self.name}".encode())

    @property
    def gossip_key(self) -> GossipKey:
        return GossipKey(sha256(self.name.encode()).digest())

    @property
    def address(self) -> Address:
        return self.given_address or address_of(self.name)

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(IPv4Address(f"192.0.2.{self.host}") if self.host else self.address, 7946)

    @property
    def certificate(self) -> Certificate:
        if self.has_token:
            signer = TOKEN
            grants = [OWNER.grant(TOKEN, self.name[:1], OWNER.net)]
        else:
            signer = OWNER
            grants = []

        approval = signer.approve(self.name, self.public_key, self.gossip_key.public_key, str(self.address))
        certificate = read_chain((approval, *grants))
        assert certificate is not None
        return certificate

    @property
    def meta(self) -> bytes:
        """Its claim to its address is older than any other."""
        claim = AddressClaim(0, seconds_since_2020() - 86_400)
        return encode(
            NodeMeta(self.address, self.public_key, MetaFormat.V03, claim, certificate=self.certificate.proof)
        )

    @property
    def peer(self) -> Peer:
        return OWNER.certify(Peer(self.public_key, self.endpoint.ip, self.address, self.name))


ME = Other("self")


def approve_me(attempt: int = 0, signer: Owner = OWNER) -> SignedStatement:
    return signer.approve(ME.name, OWN_KEY, ME.gossip_key.public_key, str(address_of(ME.name, attempt)))


class OwnedNode:
    """The node `self`, at its first derived address, with these `statements` and `saved` fields in its state file."""

    def __init__(self, *statements: SignedStatement, pinned: Pinned = OWNED, **saved: Any) -> None:
        self.helper = Helper(pinned, private_gossip_key=sha256(ME.name.encode()).digest())
        self.helper.mesh.set_address(0)
        policy = PinnedPolicy.from_json(self.helper.mesh.greeting)
        session = HelperSession(policy, ME.address, AddressClaim(0, seconds_since_2020()), {})
        state = replace(SavedState(KEY, (), None), statements=statements, **saved)
        self.disk: Any = Disk()
        self.calls = DirectClient(self.helper)
        no_sockets: Any = None, None
        self.core = Core(config(meta_format="0.3"), self.disk, state, session, no_sockets, lambda _: None)

        self.node = self.core.node
        self.local_node = self.core.local_node
        self.ownership = self.local_node.ownership
        self.history = EventHistory(list)
        self.keys = Keys(self.core, self.calls, MemberLog(self.history), LogRateLimit(), lambda: None)

    @property
    def others(self) -> list[str]:
        return sorted(member.name for member in self.node.get_live_others())

    def meet(self, *others: Other) -> None:
        """Have each of `others` announce itself in an envelope."""
        for other in others:
            at = other.endpoint
            message = codec.encode(Alive(1, other.name, at.ip.packed, at.port, other.meta))
            envelope = other.gossip_key.seal(
                message, other.certificate.chain, self.ownership.gossip_key, bytes(NONCE_SIZE)
            )
            self.node.receive_datagram(encrypt_packet([bytes(envelope)], self.node.keyring, bytes(12)), at, monotonic())
            assert other.name in self.others
        self.node.drain_actions()
