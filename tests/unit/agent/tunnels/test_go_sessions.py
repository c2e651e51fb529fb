"""The requests to Go members after a change, so that their WireGuard begins new sessions with this node."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from tests.unit.agent.fake_local_node import make_session
from tests.unit.agent.swim.single_node import alive, discard_output, make_node_with, sealed, take_messages
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.swim.event import LocalNodeUpdated
from wesher.agent.tunnels import go_sessions
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.wire.messages import IndirectPing
from wesher.warden.protocol import Peer


@pytest.mark.covers("C-95")
def test_only_go_members_with_a_tunnel_are_asked_however_many_changes_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of them gets the same few requests after a hundred changes as after one. So nobody can cause a flood."""
    session, node = make_session(), make_node_with()
    for number, (name, claim) in enumerate({"go": None, "ours": AddressClaim(0, 5), "refused": None}.items(), 2):
        meta = encode(NodeMeta(endpoint(number).ip, bytes([number]) * 32, MetaFormat.V03, claim))
        node.receive_datagram(sealed(alive(name, number, meta=meta)), endpoint(number), START)
    discard_output(node)
    monkeypatch.setattr(go_sessions, "REQUEST_INTERVALS_S", (0.0, 0.001))
    sent: asyncio.Queue[None] = asyncio.Queue()

    async def change_members() -> None:
        gossip, peers = SimpleNamespace(process_output=lambda: sent.put_nowait(None)), {"go": None, "ours": None}
        renewal = go_sessions.GoSessionRenewal(
            node, gossip, SimpleNamespace(session=session), None, SimpleNamespace(active_peers=peers)
        )
        task = asyncio.create_task(renewal.run())
        for _ in range(100):
            renewal.on_event(LocalNodeUpdated())
        await sent.get()
        await sent.get()
        await asyncio.sleep(0)
        task.cancel()

    asyncio.run(change_members())
    requests = take_messages(node, IndirectPing)
    assert [to for to, _ in requests] == [endpoint(2)] * 2
    assert {(message.target, message.port) for _, message in requests} == {(session.address.packed, 9)}


@pytest.mark.covers("C-95")
def test_a_hidden_node_resets_only_the_go_peers_that_do_not_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """It asks for no ping, which the Go member would have nowhere to send."""
    session, node, peers = make_session(), make_node_with(), {}
    for number, (name, claim) in enumerate({"silent": None, "fine": None, "ours": AddressClaim(0, 5)}.items(), 2):
        address, key = endpoint(number).ip, bytes([number]) * 32
        peers[name] = Peer(key, address, address, name)
        meta = encode(NodeMeta(address, key, MetaFormat.V03, claim))
        node.receive_datagram(sealed(alive(name, number, meta=meta)), endpoint(number), START)
    discard_output(node)
    node.identity.is_hidden = True
    received, reset = dict.fromkeys(peers.values(), 92), []

    def send_into_tunnel(to: object, _: object) -> None:
        if to == peers["fine"].overlay_addr:
            received[peers["fine"]] += 96

    async def read_status() -> list[PeerStatus]:
        return [PeerStatus(peer.public_key, peer.endpoint, 0, count, 0) for peer, count in received.items()]

    monkeypatch.setattr(go_sessions, "send_into_tunnel", send_into_tunnel)
    monkeypatch.setattr(go_sessions, "REPLY_TIMEOUT_S", 0.0)
    helper = SimpleNamespace(read_status=read_status)
    peer_sync = SimpleNamespace(active_peers=peers, path_monitor=SimpleNamespace(reset=reset.extend))
    asyncio.run(go_sessions.GoSessionRenewal(node, None, SimpleNamespace(session=session), helper, peer_sync)._renew())
    assert reset == [peers["silent"]]
    assert take_messages(node, IndirectPing) == []
