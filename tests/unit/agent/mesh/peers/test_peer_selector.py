"""Selecting peers change by change gives the same result as selecting them all afresh."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.lab.owned_nodes import make_keys, make_ownership
from tests.lab.owner import Owner
from tests.unit.agent.mesh.members import POLICY, RIVALS, TINY, a_rival, key, member
from wesher.agent.mesh.peers.peer_selection import PeerSelector, Policy, select_peers
from wesher.agent.swim.member import Member
from wesher.warden.protocol import Peer

some_names = st.sets(st.sampled_from(RIVALS))


def change_a_member(table: dict[str, Member], data: st.DataObject) -> str:
    """Add, replace or remove a random member of the table, and return its name."""
    change = data.draw(a_rival() | st.sampled_from(RIVALS))
    if isinstance(change, Member):
        table[change.name] = change
        return change.name
    table.pop(change, None)
    return change


@pytest.mark.full
@settings(max_examples=200)
@given(st.sampled_from([2, 4, 1000]), st.data())
def test_no_history_of_changes_leads_to_other_peers_than_a_fresh_start(max_peers: int, data: st.DataObject) -> None:
    policy = Policy(replace(POLICY.pinned, overlay_net=TINY, max_peers=max_peers), None, POLICY.own_key)
    table: dict[str, Member] = {}
    wanted: dict[str, Peer] = {}
    selector = PeerSelector(table.get, lambda: list(table.values()))
    for _ in range(data.draw(st.integers(1, 12))):
        changed_name = change_a_member(table, data)
        policy = replace(policy, revoked=data.draw(st.sampled_from([*[policy.revoked] * 8, {key("a")}])))
        refused = data.draw(some_names)
        not_retained = data.draw(some_names)
        working = data.draw(some_names)

        active = {name: peer for name, peer in wanted.items() if name not in refused}
        absent = [peer for name, peer in active.items() if name not in table or not table[name].is_live]
        retained = [peer for peer in absent if peer.name not in not_retained]
        inputs = policy, active, retained, set(map(key, working)), refused

        changes = selector.select({changed_name}, *inputs)
        wanted = {name: peer for name, peer in (wanted | changes).items() if peer is not None}
        afresh = select_peers(table.values(), *inputs)
        assert (set(wanted.values()), selector.refused) == (set(afresh.peers), list(afresh.refused))
        assert (selector.is_contested, selector.is_over_limit) == (afresh.is_contested, afresh.is_over_limit)


def test_members_without_a_rival_are_not_judged_again() -> None:
    table = {name: member(name) for name in "abc"}
    selector = PeerSelector(table.get, lambda: list(table.values()))
    active = selector.select(table.keys(), POLICY, {})
    table["thief"] = member("thief", public_key=key("b"))
    assert selector.select({"thief"}, POLICY, active) == {"b": active["b"], "thief": None}


def test_a_tokens_node_loses_its_tunnel_while_another_node_is_reached_at_its_address() -> None:
    """Nothing about the node itself changes."""
    web, underlay = make_keys("web-1", Owner(b"t" * 32), "web-"), {"192.0.2.9"}
    table = {web.name: Member.from_alive(web.alive(), 0)}
    policy = Policy(make_ownership(make_keys("laptop"))._pinned, None, b"x" * 32)
    selector = PeerSelector(table.get, lambda: list(table.values()), underlay.copy)
    accepted = selector.select(table.keys(), policy, {})
    assert accepted[web.name] is not None
    underlay.add(str(web.address))
    assert selector.select(set(), policy, {}) == {web.name: None}
    underlay.clear()
    assert selector.select(set(), policy, {}) == accepted
