"""The relays that a hidden node can use."""

from __future__ import annotations

import asyncio
from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from tests.unit.agent.mesh.members import POLICY, hide, member, metadata
from tests.unit.agent.swim.single_node import make_node_with, sealed
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.dialler import Dialler
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.paths.selection import HIGHER_KEY_PATH_DELAY_S
from wesher.agent.mesh.peers.peer_selection import select_peers
from wesher.agent.swim.member import Member
from wesher.agent.tunnels import path_monitor
from wesher.agent.tunnels.path_monitor import SUSPECT_RELAY_S, PathMonitor
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import RELAY_FLAG, AddressClaim
from wesher.common.wire.messages import Suspect


def make_relay(name: str) -> Member:
    """Return a public member that announces itself as a relay."""
    return member(name, meta=metadata(name, claim=AddressClaim(0, 1, RELAY_FLAG)))


def test_a_hidden_member_is_no_relay() -> None:
    """The helper would refuse it, and the tunnel would have to wait for the next relay."""
    assert Client(bytes(32), "a-liar").choose_relay() == "r1"


class Client:
    """A hidden node that knows two relays, and a hidden peer to which WireGuard sends through `in_use`."""

    def __init__(self, own_key: bytes, in_use: str) -> None:
        self.node = make_node_with()
        self.node.identity.is_hidden = True
        self.members = {
            one.name: one
            for one in (hide(make_relay("a-liar")), make_relay("r1"), make_relay("r2"), hide(make_relay("peer")))
        }
        for one in self.members.values():
            self.node.receive_datagram(sealed(one.as_alive()), endpoint(2), START)
        self.peers = {peer.name: peer for peer in select_peers(list(self.members.values()), POLICY, {}).peers}
        status = PeerStatus(self.peers["peer"].public_key, self.peers[in_use].overlay_addr, 0, 0, 0)
        helper = SimpleNamespace(read_status=lambda: asyncio.sleep(0, [status]))
        session = SimpleNamespace(
            pinned=SimpleNamespace(
                public_key=own_key,
                accepted_subnets=[],
                wireguard_port=51820,
                owners=(),
                overlay_net=ip_network("10.0.0.0/8"),
            ),
            active_peers=self.peers,
        )
        known_nodes = KnownNodes((), own_name="me", forget_after=60, max_nodes=10, now=0)
        gossip = SimpleNamespace(
            process_output=lambda: None, dialler=Dialler(7946), demands={}, packet_watches={}, stream_addrs={}
        )
        self.path_monitor = PathMonitor(
            self.node, SimpleNamespace(session=session), helper, gossip, known_nodes, lambda: None
        )

    def suspect(self, name: str) -> None:
        """Let gossip report at START that the member does not answer."""
        message = Suspect(self.members[name].incarnation, name, "peer")
        self.node.receive_datagram(sealed(message), endpoint(2), START)

    def choose_relay(self) -> str | None:
        """Return the name of the relay that the node chooses for the peer."""
        chosen = asyncio.run(self.path_monitor.choose(self.peers))["peer"]
        return next((peer.name for peer in self.peers.values() if peer.overlay_addr == chosen.endpoint), None)


EITHER_END = pytest.mark.parametrize("own_key", [bytes(32), b"\xff" * 32], ids=["lower", "higher"])


@EITHER_END
@pytest.mark.parametrize("in_use", ["r1", "r2"])
def test_a_restarted_agent_keeps_the_relay_that_a_tunnel_uses(own_key: bytes, in_use: str) -> None:
    """Another relay would need a new session."""
    assert Client(own_key, in_use).choose_relay() == in_use


@EITHER_END
def test_both_ends_leave_a_silent_relay_before_gossip_declares_it_dead(
    own_key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So the time does not grow with the mesh, and it does not matter which end has something to send."""
    client = Client(own_key, "r1")
    client.suspect("r1")
    monkeypatch.setattr(path_monitor, "monotonic", lambda: START + SUSPECT_RELAY_S - 0.1)
    assert client.choose_relay() == "r1"
    monkeypatch.setattr(path_monitor, "monotonic", lambda: START + SUSPECT_RELAY_S)
    if own_key != bytes(32):
        assert client.choose_relay() is None, "WireGuard's endpoint is left alone, so that the other end can move first"
        monkeypatch.setattr(path_monitor, "monotonic", lambda: START + SUSPECT_RELAY_S + HIGHER_KEY_PATH_DELAY_S)
    assert client.choose_relay() == "r2"
    client.suspect("r2")
    assert client.choose_relay() is not None, "a suspect relay is better than none"
