"""The peers that have a tunnel, indexed so that a request costs the same however many there are."""

from privhelper.addressing import Address
from privhelper.protocol import Peer
from privhelper.rules import may_use_endpoint


class PeerTable:
    """No two of its peers have the same key, address or name, ignoring case."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, Peer] = {}
        self.by_address: dict[Address, Peer] = {}
        self._by_name: dict[str, Peer] = {}
        self._by_endpoint: dict[Address, set[Peer]] = {}

    def find_rivals(self, peer: Peer) -> set[bytes]:
        """Return the keys of the other peers that can't stay beside `peer`: those with its address or its name, and
        those whose endpoint its route would capture."""
        users = self._by_endpoint.get(peer.overlay_addr, ())
        captured = [other for other in users if not may_use_endpoint(other, peer)]
        rivals = (self.by_address.get(peer.overlay_addr), self._by_name.get(peer.name.lower()), *captured)
        return {rival.public_key for rival in rivals if rival is not None} - {peer.public_key}

    def add(self, peer: Peer) -> None:
        """Add a peer whose key is new, and that has no rivals."""
        self.by_key[peer.public_key] = peer
        self.by_address[peer.overlay_addr] = peer
        self._by_name[peer.name.lower()] = peer
        self._by_endpoint.setdefault(peer.endpoint, set()).add(peer)

    def remove(self, peer: Peer) -> None:
        del self.by_key[peer.public_key]
        del self.by_address[peer.overlay_addr]
        del self._by_name[peer.name.lower()]
        users = self._by_endpoint[peer.endpoint]
        users.remove(peer)
        if not users:
            del self._by_endpoint[peer.endpoint]
