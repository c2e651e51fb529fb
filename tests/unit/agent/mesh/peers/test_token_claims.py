"""A token's node against an approved one, on a node that has seen the latter's certificate only in its metadata."""

from __future__ import annotations

from dataclasses import replace

from tests.lab.owned_nodes import OWNER, make_keys, make_ownership
from tests.lab.owner import Owner
from wesher.agent.mesh.peers.peer_selection import Policy, select_peers
from wesher.agent.swim.member import Member
from wesher.common.metadata import node as metadata
from wesher.common.wire.timestamps import MIN_VALID_TIME_S


def test_an_approved_node_keeps_its_address_against_any_claim_of_a_tokens_node() -> None:
    db, web = make_keys("db"), make_keys("web-1", Owner(b"t" * 32), "web-")
    db = replace(db, chain=(OWNER.approve("db", db.public_key, db.gossip.public_key, str(web.address)),))
    best_claim = metadata.AddressClaim(metadata.PINNED_ATTEMPT, MIN_VALID_TIME_S)
    metas = {
        db: replace(metadata.decode(db.meta), overlay_addr=web.address),
        web: replace(metadata.decode(web.meta), claim=best_claim),
    }
    members = [Member.from_alive(replace(keys.alive(), meta=metadata.encode(meta)), 0) for keys, meta in metas.items()]
    pinned = replace(make_ownership(make_keys("laptop"))._pinned, static_addresses=True)
    assert [peer.name for peer in select_peers(members, Policy(pinned, None, b"x" * 32), {}).peers] == ["db"]
