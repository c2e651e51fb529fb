"""The owner of the soak test's mesh, who approves every new key and revokes nodes on request."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from typing import Final

from privhelper.bounds import Network
from tests.lab import Node, until
from tests.lab.mesh import INTERFACE, peer_keys
from tests.lab.owned_daemons import gossip_key_of, key_of, publish
from tests.lab.owner import Owner
from wesher.warden.addressing import MAX_ATTEMPT, derive, is_edge

NODE_KEY_FILE: Final = f"/var/lib/wesher-priv/{INTERFACE}.key"
REVOKED_FILE: Final = f"/var/lib/wesher-priv/{INTERFACE}.revoked"


class MeshOwner:
    """Signs statements and hands them to the daemons directly, without `wesher-owner` and ssh."""

    def __init__(self, net: Network) -> None:
        self._signer = Owner(net=net)
        self._addresses: dict[str, str] = {}
        self._approved: set[bytes] = set()
        self._revoked: list[bytes] = []
        self.options = ("--owner", self._signer.option)

    def approve(self, node: Node) -> None:
        """Give a running node a certificate, unless its key already has one."""
        if (key := key_of(node)) not in self._approved:
            publish(node, self._signer.approve(node.name, key, gossip_key_of(node), self._assign_address(node.name)))
            self._approved.add(key)

    def _assign_address(self, name: str) -> str:
        if name not in self._addresses:
            net = self._signer.net
            taken = set(self._addresses.values())
            derived = (derive(net, name.encode(), attempt) for attempt in range(MAX_ATTEMPT + 1))
            self._addresses[name] = next(str(a) for a in derived if str(a) not in taken and not is_edge(net, a))
        return self._addresses[name]

    def revoke(self, node: Node, through: Node) -> None:
        """Revoke a running node, and wait until the node that was told has removed its tunnel."""
        key = key_of(node)
        publish(through, self._signer.revoke(key))
        self._revoked.append(key)
        peer = base64.b64encode(key).decode()
        until(lambda: peer not in peer_keys(through), 10, f"{through.name} has dropped {node.name}")

    def find_missed_revocations(self, node: Node) -> Iterator[str]:
        """Report the revocations that the node's helper hasn't stored."""
        stored = node.read(REVOKED_FILE).decode()
        if missed := [key.hex()[:8] for key in self._revoked if key.hex() not in stored]:
            yield f"{node.name} has missed the revocation of {', '.join(missed)}"
