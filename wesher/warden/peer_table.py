"""The peers that have a tunnel, indexed so that a request costs the same however many there are."""

from privhelper.bounds import Address
from wesher.warden.protocol import Peer
from wesher.warden.rules import may_use_endpoint


class PeerTable:
    """The accepted peers. No two of them have the same key, address or name, ignoring case."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, Peer] = {}
        self.by_address: dict[Address, Peer] = {}
        self._by_name: dict[str, Peer] = {}
        self._by_endpoint: dict[Address, set[Peer]] = {}

    def find_rivals(self, peer: Peer) -> set[bytes]:
        """Return the keys of the other peers that can't stay beside `peer`: those with its address or its name, and
        those whose endpoint is its address, unless it can be their relay."""
        same_address = self.by_address.get(peer.overlay_addr)
        same_name = self._by_name.get(peer.name.lower())
        rivals = [rival for rival in (same_address, same_name) if rival is not None]

        for sender in self._by_endpoint.get(peer.overlay_addr, ()):
            if not may_use_endpoint(sender, peer):  # the route to `peer` would capture the packets for that endpoint
                rivals.append(sender)
        return {rival.public_key for rival in rivals} - {peer.public_key}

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

        senders = self._by_endpoint[peer.endpoint]
        senders.remove(peer)
        if not senders:
            del self._by_endpoint[peer.endpoint]
