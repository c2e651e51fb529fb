"""The helper's indexes of its peers."""

from ipaddress import ip_address

from wesher.warden.peer_table import PeerTable
from wesher.warden.protocol import Peer


def test_a_removed_peer_leaves_nothing_behind() -> None:
    """Otherwise an agent could fill the helper's memory by naming ever new endpoints."""
    table, peer = PeerTable(), Peer(b"\x01" * 32, ip_address("44.0.0.2"), ip_address("10.59.0.2"), "Web")
    table.add(peer)
    table.remove(peer)
    assert vars(table) == vars(PeerTable())
