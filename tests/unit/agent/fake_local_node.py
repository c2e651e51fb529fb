"""A `LocalNode` for tests. Its transport has no sockets, and the writes of its state file can wait or fail."""

from __future__ import annotations

import errno
import os
import threading
from ipaddress import IPv4Address
from types import SimpleNamespace
from typing import Any

from tests.lab.owner import NET, Owner
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.mesh.keys.revocation_sources import RevocationSources
from wesher.agent.mesh.reports.metadata_format_selection import MetaFormatSelector
from wesher.agent.swim.io import Connect
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.metadata.node import AddressClaim, MetaFormat
from wesher.common.state.cluster_keys import ClusterKeys
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.common.wire.endpoint import Endpoint

TODAY = 217_000_000
GOSSIP_KEY = b"\x02" * 32


class Transport(GossipTransport):
    """Notes the endpoints that the node dials. The test reports the results by `finish`."""

    def __init__(self, node: Node) -> None:
        nothing: Any = None
        super().__init__(node, nothing, nothing, lambda _: None)
        self.dialled: list[Endpoint] = []
        self.finish = self._record_exchange_result

    def process_output(self) -> None:
        """Take the node's actions."""
        self.dialled += [action.to for action in self._node.drain_actions() if isinstance(action, Connect)]


class Disk:
    """The state file. While `free` is not set, a write waits. If `is_full`, it fails. `saved` is the last content."""

    path = "/state.json"
    write_error: int | None = None

    def __init__(self) -> None:
        self.saved: SavedState | None = None
        self.is_full = False
        self.free = threading.Event()
        self.free.set()

    def save(self, state: SavedState) -> None:
        """Write `state`, in a worker thread."""
        self.free.wait(10)
        if self.is_full:
            self.write_error = errno.ENOSPC
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.saved = state


def make_session(address: str = "10.0.0.7", owner: Owner | None = None) -> Any:
    """Return a session with the helper, as far as the agent reads it. With an owner, the member `go` is not signed."""
    owners = () if owner is None else (owner.public_key,)
    pinned = SimpleNamespace(
        public_key=b"\x01" * 32,
        node_name="me",
        owners=owners,
        unsigned=("go",),
        overlay_net=NET,
        max_peers=10,
    )
    return SimpleNamespace(pinned=pinned, address=IPv4Address(address), claim=AddressClaim(0, TODAY), active_peers={})


def make_local_node(
    node: Node,
    gossip: Any,
    disk: Disk,
    keys: ClusterKeys,
    setting: MetaFormat | None = MetaFormat.V03,
    owner: Owner | None = None,
    remembered: tuple[SavedNode, ...] = (),
) -> LocalNode:
    """`setting` None lets the Go members decide the format."""
    known = KnownNodes(remembered, own_name="me", forget_after=60, max_nodes=10, now=TODAY)
    file: Any = disk
    session = make_session(owner=owner)
    ownership = Ownership(session.pinned, session.pinned.public_key, GOSSIP_KEY if owner else b"", session.address, ())
    return LocalNode(
        node, gossip, file, known, session, keys, MetaFormatSelector(setting, None), ownership, RevocationSources()
    )
