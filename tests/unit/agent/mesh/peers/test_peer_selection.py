"""The choice of the wanted peers among the members. A bad member harms only itself, and no member can make this node
break the helper's protocol."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from ipaddress import IPv4Address

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tests.lab.owner import Owner
from tests.lab.policies import changed
from tests.unit.agent.mesh.members import NET, POLICY, TINY, a_member, key, member, metadata, rivals
from wesher.agent.helper.client import encode_request
from wesher.agent.mesh.peers.peer_selection import Refusal, select_peers
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import AddressClaim
from wesher.common.wire.messages import NodeState
from wesher.warden.addressing import derive
from wesher.warden.protocol import Op, Peer, decode_request


def list_names(named: Iterable[Peer | Member]) -> list[str]:
    return [item.name for item in named]


def check_unique(peers: Sequence[Peer]) -> None:
    """The helper would let peers with the same key, address or name displace each other."""
    for values in zip(*((one.public_key, one.overlay_addr, one.name.lower()) for one in peers), strict=True):
        assert len(set(values)) == len(peers)


def peer(name: str, **changes: object) -> Peer:
    """Return the peer of `member(name)`."""
    found = select_peers([member(name, **changes)], POLICY, {})
    (only,) = found.peers
    return only


def test_an_honest_member_is_wanted_with_the_data_that_it_announces():
    """The key and the overlay address come from its metadata, and the endpoint from gossip."""
    honest = replace(member("node-b"), addr=b"\xc0\x00\x02\x54")
    assert select_peers([honest], POLICY, {}).peers == (
        Peer(key("node-b"), IPv4Address("192.0.2.84"), derive(NET, b"node-b", 0), "node-b"),
    )


def test_a_mapped_gossip_address_is_an_ipv4_endpoint():
    """The kernel accepts no mapped endpoint on an IPv4 socket."""
    mapped = replace(member("node-b"), addr=bytes(10) + b"\xff\xff\xc0\x00\x02\x05")
    assert select_peers([mapped], POLICY, {}).peers[0].endpoint == IPv4Address("192.0.2.5")


@pytest.mark.parametrize(
    ("state", "wanted"),
    [(NodeState.ALIVE, True), (NodeState.SUSPECT, True), (NodeState.DEAD, False), (NodeState.LEFT, False)],
)
def test_only_live_members_are_wanted(state, wanted):
    """A suspect member keeps its tunnel. A dead or left member is not even reported as refused."""
    found = select_peers([member("node-b", state=state)], POLICY, {})
    assert ([p.name for p in found.peers], found.refused) == (["node-b"] if wanted else [], ())


def test_this_node_is_not_its_own_peer():
    """This node's own record is among the members."""
    found = select_peers([member("me"), member("node-b")], POLICY, {})
    assert ([p.name for p in found.peers], found.refused) == (["node-b"], ())


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (member("bad", meta=b""), "NO_METADATA"),
        (member("bad", meta=b"\xff" * 40), "BAD_METADATA malformed"),
        (member("bad", meta=metadata("bad")[:-1]), "BAD_METADATA malformed"),
        (member("bad", meta=metadata("bad").replace(b"AAAA", b"A!AA", 1)), "BAD_METADATA bad_key"),
        (member("bad", address=IPv4Address("172.16.0.1")), "PEER_OUTSIDE_NET"),
        (member("bad", address=IPv4Address("10.0.0.1")), "PEER_NOT_DERIVED"),
        (member("bad", address=POLICY.own_address), "PEER_OWN_ADDRESS"),
        (member("bad", public_key=POLICY.own_key), "PEER_OWN_KEY"),
        (member("bad", public_key=bytes(32)), "PEER_WEAK_KEY"),
        (replace(member("bad"), addr=b"\x7f\0\0\x01"), "PEER_ENDPOINT_CLASS"),
        (replace(member("bad"), addr=POLICY.own_address.packed), "PEER_ENDPOINT_OVERLAY"),
    ],
)
def test_a_bad_member_harms_only_itself(bad, reason):
    """The bad member is left out, and reported with the reason. The other members are wanted as before."""
    good = [member("a"), member("z")]
    found = select_peers([good[0], bad, good[1]], POLICY, {})
    assert [p.name for p in found.peers] == ["a", "z"]
    assert found.refused == (Refusal("bad", reason),)


@pytest.mark.parametrize(
    "name",
    [
        "evil\n127.0.0.1 bank",
        "evil\ttab",
        "a b",
        "nul\0",
        "esc\x1b[2J",
        "del\x7f",
        "ünïcode",
        "\udcff",
        "١٢٣",
        "x" * 65,
        "x" * 255,
    ],
)
def test_a_member_whose_name_the_helper_does_not_accept_is_left_out(name):
    """The helper's protocol accepts only printable ASCII, up to 64 bytes."""
    found = select_peers([member("a"), member(name, meta=metadata("a"))], POLICY, {})
    assert [p.name for p in found.peers] == ["a"]
    assert found.refused == (Refusal(name, "BAD_NAME"),)


def test_every_printable_name_is_accepted():
    """The helper decides later which names get a line in the hosts file."""
    names = ["x" * 64, "!", "~", "#comment", "localhost", "-"]
    assert [p.name for p in select_peers(map(member, names), POLICY, {}).peers] == sorted(names)


def test_missing_metadata_are_a_transient_reason():
    """A Go node announces itself once without metadata, which needs no warning. Every other reason does."""
    found = select_peers([member("empty", meta=b""), member("bad", meta=b"x")], POLICY, {})
    assert {refusal.name: refusal.is_expected for refusal in found.refused} == {"empty": True, "bad": False}


# --- members with equal claims


def pair_on_one_address() -> tuple[str, str]:
    """Return two names that give the same address in a very small net, the lower name first."""
    holders: dict[object, str] = {}
    for number in range(100):
        name = f"n{number:02}"
        address = derive(TINY, name.encode(), 0)
        if address in holders:
            return holders[address], name
        holders[address] = name
    raise AssertionError("no two of a hundred names give the same address")


TINY_POLICY = changed(POLICY, overlay_net=TINY, own_address=IPv4Address("10.9.8.100"))
LOW, HIGH = pair_on_one_address()


def accepted(members: list[Member]) -> dict[str, Peer]:
    """Return the active peers of the tiny net after a time with exactly these members."""
    return {p.name: p for p in select_peers(members, TINY_POLICY, {}).peers}


TODAY = 200_000_000
OLD, NEW, GO = AddressClaim(0, TODAY), AddressClaim(0, TODAY + 1), None


@pytest.mark.parametrize(
    ("low", "high", "active", "handshake", "holder"),
    [
        (GO, GO, None, "", LOW),
        (GO, GO, HIGH, "", LOW),
        (GO, GO, HIGH, HIGH, HIGH),
        (OLD, OLD, HIGH, "", LOW),
        (OLD, NEW, HIGH, "", LOW),
        (NEW, OLD, LOW, "", HIGH),
        (NEW, OLD, LOW, LOW, LOW),
        (NEW, OLD, LOW, HIGH, HIGH),  # no proof: the member is not active
        (NEW, OLD, None, LOW, HIGH),
        (OLD, GO, LOW, "", HIGH),
        (OLD, GO, LOW, LOW, LOW),
        (GO, OLD, HIGH, "", LOW),
    ],
)
def test_an_address_goes_to_the_member_with_the_better_claim(low, high, active, handshake, holder):
    """The table in address_claims.py decides, with the active peers and the recent handshakes of this node. The order
    of the members does not matter."""
    members = [member(LOW, net=TINY, claim=low), member(HIGH, net=TINY, claim=high)]
    active_peers = accepted([m for m in members if m.name == active])
    assert set(active_peers) == {active} - {None}
    for order in (members, members[::-1]):
        found = select_peers(order, TINY_POLICY, active_peers, (), {key(handshake)})
        assert [p.name for p in found.peers] == [holder]
        loser = HIGH if holder == LOW else LOW
        assert found.refused == (Refusal(loser, f"ADDRESS_CONFLICT {holder}"),)
        assert found.is_contested is (active is not None)


@pytest.mark.parametrize("changes", [{"public_key": b"\x07" * 32}, {"address": derive(TINY, HIGH.encode(), 1)}])
def test_a_handshake_proves_nothing_for_another_key_or_address(changes):
    """The working tunnel belongs to the active key and the active address."""
    claimant = member(HIGH, net=TINY, claim=NEW, **changes)
    active_peers = accepted([member(HIGH, net=TINY, claim=NEW)])
    rival_name = next(
        name
        for i in range(1000)
        if derive(TINY, (name := f"r{i}").encode(), 0) == changes.get("address", derive(TINY, HIGH.encode(), 0))
    )
    found = select_peers(
        [claimant, member(rival_name, net=TINY, claim=OLD)], TINY_POLICY, active_peers, (), {key(HIGH), b"\x07" * 32}
    )
    assert [p.name for p in found.peers] == [rival_name]


def test_a_member_that_announces_a_stolen_key_cannot_take_an_address():
    """The attacker's claim to the address is older, but it does not count without the key."""
    thief = member(LOW, net=TINY, claim=OLD, public_key=key("node-b"))
    members = [thief, member(HIGH, net=TINY, claim=NEW), member("node-b", net=TINY, address=derive(TINY, b"node-b", 0))]
    assert derive(TINY, b"node-b", 0) != derive(TINY, LOW.encode(), 0)
    active_peers = accepted(members[1:])
    assert set(active_peers) == {HIGH, "node-b"}
    assert select_peers(members, TINY_POLICY, active_peers).peers == tuple(
        sorted(active_peers.values(), key=lambda p: p.name)
    )


def test_without_a_rival_no_address_is_contested():
    """The agent then need not read the handshakes. Two members that are not active have none."""
    active_peers = accepted([member(LOW, net=TINY)])
    assert not select_peers([member(LOW, net=TINY)], TINY_POLICY, active_peers).is_contested
    assert not select_peers([member(LOW, net=TINY), member(HIGH, net=TINY)], TINY_POLICY, {}).is_contested
    assert not select_peers([member(HIGH, net=TINY)], TINY_POLICY, active_peers).is_contested  # the holder is gone


@pytest.mark.parametrize("is_active", [True, False])
def test_an_attacker_cannot_claim_an_address_that_does_not_follow_from_its_name(is_active):
    """This holds even if its name comes first, and if the victim is not active yet."""
    victim, attacker = member("victim"), member("aaaa", address=derive(NET, b"victim", 0))
    active_peers = {"victim": peer("victim")} if is_active else {}
    found = select_peers([attacker, victim], POLICY, active_peers)
    assert [p.name for p in found.peers] == ["victim"]
    assert found.refused == (Refusal("aaaa", "PEER_NOT_DERIVED"),)


@pytest.mark.parametrize("thief", ["aaaa", "zzzz"])
def test_a_key_stays_with_the_member_for_which_it_is_active(thief):
    """A member that announces the key of another gets no tunnel."""
    found = select_peers(
        [member(thief, public_key=key("node-b")), member("node-b")], POLICY, {"node-b": peer("node-b")}
    )
    assert [p.name for p in found.peers] == ["node-b"]
    assert found.refused == (Refusal(thief, "KEY_CONFLICT node-b"),)


@pytest.mark.parametrize("twin", ["Node-B", "NODE-B"])
def test_names_that_differ_only_in_case_are_one_name(twin):
    """Host names work in the same way. The active member keeps the name, although the other one comes first."""
    found = select_peers([member(twin), member("node-b")], POLICY, {"node-b": peer("node-b")})
    assert [p.name for p in found.peers] == ["node-b"]
    assert found.refused == (Refusal(twin, "NAME_CONFLICT node-b"),)


def test_a_restarted_node_with_a_new_key_keeps_its_address():
    """The node's claim is older than that of a new member, and only its key has changed."""
    returning = member(HIGH, net=TINY, claim=OLD, public_key=b"\x07" * 32)
    active_peers = accepted([member(HIGH, net=TINY, claim=OLD)])
    found = select_peers([member(LOW, net=TINY, claim=NEW), returning], TINY_POLICY, active_peers)
    assert [(p.name, p.public_key) for p in found.peers] == [(HIGH, b"\x07" * 32)]


def test_a_dead_member_keeps_no_address():
    """Another member whose name gives the address can have it."""
    active_peers = {p.name: p for p in select_peers([member(LOW, net=TINY)], TINY_POLICY, {}).peers}
    members = [member(LOW, net=TINY, state=NodeState.DEAD), member(HIGH, net=TINY)]
    assert [p.name for p in select_peers(members, TINY_POLICY, active_peers).peers] == [HIGH]


@pytest.mark.parametrize("thief", ["aaaa", "zzzz"])
@pytest.mark.parametrize("is_thief_active", [True, False])
def test_a_key_stays_with_a_member_that_moves(thief, is_thief_active):
    """A new address is no reason to lose the key. An active member with a lower name does not get it either."""
    active_peers = {"node-b": peer("node-b")} | ({thief: peer(thief)} if is_thief_active else {})
    moved = member("node-b", address=derive(NET, b"node-b", 1))
    found = select_peers([member(thief, public_key=key("node-b")), moved], POLICY, active_peers)
    assert [(p.name, p.overlay_addr) for p in found.peers] == [("node-b", derive(NET, b"node-b", 1))]
    assert found.refused == (Refusal(thief, "KEY_CONFLICT node-b"),)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_of_two_members_with_the_same_new_key_the_lower_name_gets_it(order):
    """Both are active. Every node decides in the same way, and a second selection gives the same result."""
    both = [member(name, public_key=b"\x07" * 32) for name in order]
    active_peers = {name: peer(name) for name in order}
    first = select_peers(both, POLICY, active_peers)
    assert [p.name for p in first.peers] == ["a"]
    assert select_peers(both, POLICY, {p.name: p for p in first.peers}) == first


def test_an_active_member_gets_a_new_key_before_a_new_member():
    """The name of the new member comes first, but this does not matter."""
    both = [member(name, public_key=b"\x07" * 32) for name in ("a", "b")]
    assert [p.name for p in select_peers(both, POLICY, {"b": peer("b")}).peers] == ["b"]


def select_repeatedly(members: list[Member], active_peers: dict[str, Peer], handshakes: set[bytes]) -> list[set[Peer]]:
    """Return a series of selections, each of which starts with the one before it active."""
    selections = []
    for _ in range(len(members) + 3):
        active_peers = {p.name: p for p in select_peers(members, TINY_POLICY, active_peers, (), handshakes).peers}
        selections.append(set(active_peers.values()))
    return selections


def test_a_name_that_an_active_peer_loses_with_its_address_is_free_in_the_next_selection():
    """So the first selection isn't always the last: the namesake may have the best claim to that address."""
    members = [member(name, net=TINY, address=IPv4Address("10.9.8.7")) for name in ("a", "A", "B")]
    selections = select_repeatedly(members, accepted([member("a", net=TINY)]), set())
    assert [p.name for (p,) in selections[:3]] == ["B", "A", "A"]


@pytest.mark.full
@given(rivals, rivals)
def test_an_active_peer_with_a_working_tunnel_stays_and_the_selection_settles(before, members):
    """The claims of others do not matter. Unless an active peer is refused, the first selection is already final."""
    active_peers = accepted(before)
    proven = {p.public_key for p in active_peers.values()}
    claimed = []
    for rival in members:
        claimed += select_peers([rival], TINY_POLICY, {}).peers
    selection = select_peers(members, TINY_POLICY, active_peers, (), proven)
    assert {p for p in claimed if active_peers.get(p.name) == p} <= set(selection.peers)

    active_member_names = active_peers.keys() & list_names(members)
    for handshakes in (proven, set()):
        first, *_, last_but_one, last = select_repeatedly(members, active_peers, handshakes)
        assert last == last_but_one
        if active_member_names <= set(list_names(first)):
            assert last == first


@pytest.mark.full
@given(rivals, rivals, rivals)
def test_without_handshakes_every_node_gives_an_address_to_the_same_member(members, one, other):
    """The active peers of a node matter only if keys or names are claimed twice, too."""
    keys = [p.public_key for m in members for p in select_peers([m], TINY_POLICY, {}).peers]
    names = [m.name.lower() for m in members]
    assume(len(set(keys)) == len(keys) and len(set(names)) == len(names))
    assert (
        select_peers(members, TINY_POLICY, accepted(one)).peers
        == select_peers(members, TINY_POLICY, accepted(other)).peers
    )


# --- retained peers


def test_a_retained_peer_is_wanted_in_addition_to_live_members():
    """All of them are sorted by name."""
    found = select_peers([member("a"), member("z")], POLICY, {}, [peer("m")])
    assert found.peers == (peer("a"), peer("m"), peer("z"))


@pytest.mark.parametrize(
    "claimant",
    [
        member("M"),
        member("other", public_key=key("m")),
        member("m", public_key=b"\x07" * 32),
        member("m", meta=b"no metadata that parses"),
        replace(member("endpoint"), addr=derive(NET, b"m", 0).packed),
    ],
)
def test_a_retained_peer_is_dropped_if_a_live_member_claims_the_same(claimant):
    """The same thing can be its name or its key. Its overlay address can also be the endpoint of the live member. This
    is not reported as a refusal."""
    alone = select_peers([claimant], POLICY, {"m": peer("m")})
    assert select_peers([claimant], POLICY, {"m": peer("m")}, [peer("m")]) == alone


def test_a_live_member_gets_the_address_of_a_retained_peer():
    """Otherwise it would wait for a dead member."""
    (kept,) = select_peers([member(LOW, net=TINY)], TINY_POLICY, {}).peers
    found = select_peers([member(HIGH, net=TINY)], TINY_POLICY, {LOW: kept}, [kept])
    assert [p.name for p in found.peers] == [HIGH]
    assert found.refused == ()


@pytest.mark.parametrize("has_handshake", [True, False])
def test_a_retained_peer_with_a_working_tunnel_keeps_its_address(has_handshake):
    """Gossip reports that it has failed, but a recent handshake shows that it works. The other member waits."""
    (kept,) = select_peers([member(LOW, net=TINY)], TINY_POLICY, {}).peers
    claimant = member(HIGH, net=TINY, claim=OLD)
    found = select_peers([claimant], TINY_POLICY, {LOW: kept}, [kept], {key(LOW)} if has_handshake else ())
    assert [p.name for p in found.peers] == [LOW if has_handshake else HIGH]
    assert found.refused == ((Refusal(HIGH, f"ADDRESS_CONFLICT {LOW}"),) if has_handshake else ())
    assert found.is_contested


def test_a_retained_peer_that_is_not_active_keeps_no_address():
    """The peer may come from the state file. An earlier tunnel proves nothing."""
    (kept,) = select_peers([member(LOW, net=TINY)], TINY_POLICY, {}).peers
    found = select_peers([member(HIGH, net=TINY)], TINY_POLICY, {}, [kept], {key(LOW)})
    assert [p.name for p in found.peers] == [HIGH]


def test_a_retained_peer_that_loses_its_key_keeps_no_address():
    """Otherwise the address would stay unused, and a live member would wait for it."""
    (kept,) = select_peers([member(LOW, net=TINY)], TINY_POLICY, {}).peers
    thief = member("thief", net=TINY, public_key=key(LOW))
    assert derive(TINY, b"thief", 0) != kept.overlay_addr
    found = select_peers([member(HIGH, net=TINY), thief], TINY_POLICY, {LOW: kept}, [kept], {key(LOW)})
    assert [p.name for p in found.peers] == [HIGH, "thief"]


def test_a_refused_member_takes_nothing_from_a_retained_peer():
    """Otherwise a member could cut off a node that is restarting: it would only have to announce the same key."""
    thief = member("thief", address=POLICY.own_address, public_key=key("m"))
    assert select_peers([thief], POLICY, {"m": peer("m")}, [peer("m")]).peers == (peer("m"),)


@pytest.mark.parametrize(
    "bad",
    [
        replace(peer("m"), overlay_addr=IPv4Address("172.16.0.1")),
        replace(peer("m"), public_key=POLICY.own_key),
        replace(peer("m"), endpoint=IPv4Address("127.0.0.1")),
        replace(peer("m"), name="a b", overlay_addr=derive(NET, b"a b", 0)),
        replace(peer("m"), name="me", overlay_addr=derive(NET, b"me", 1)),
    ],
)
def test_a_retained_peer_that_the_policy_refuses_is_left_out(bad):
    """The peer may come from a state file that was written with other options. This is not reported."""
    assert select_peers([], POLICY, {}, [bad]) == select_peers([], POLICY, {})


def test_a_retained_peer_whose_endpoint_is_a_live_overlay_address_is_left_out():
    """The helper would refuse it, and the log would name a member that is not there."""
    behind = replace(peer("m"), endpoint=peer("a").overlay_addr)
    assert select_peers([member("a")], POLICY, {}, [behind]).peers == (peer("a"),)


def test_in_a_mesh_with_an_owner_only_signed_peers_are_wanted():
    """This also holds for retained peers, so an evicted member loses its tunnel at once."""
    owner, gossip_key = Owner(), key("gossip")
    with_owner = changed(POLICY, owners=(owner.public_key,), unsigned=("go",))
    proofs = {name: gossip_key + owner.approve(name, key(name), gossip_key).signature for name in ("a", "evicted")}
    proofs["b"] = gossip_key
    members = [member(name, claim=AddressClaim(0, 0), certificate=proof) for name, proof in proofs.items()]
    members += [member("c"), member("go")]
    before = select_peers(members, with_owner, {})
    assert [peer.name for peer in before.peers] == ["a", "evicted", "go"]
    assert before.refused == (Refusal("b", "PEER_NOT_SIGNED"), Refusal("c", "PEER_NOT_SIGNED"))

    policy = replace(with_owner, revoked={key("evicted"), key("go")})
    after = select_peers(members, policy, {})
    assert [peer.name for peer in after.peers] == ["a"]
    assert {Refusal("evicted", "PEER_REVOKED"), Refusal("go", "PEER_REVOKED")} < set(after.refused)
    assert [peer.name for peer in select_peers([], policy, {}, retained=before.peers).peers] == ["a"]


def test_live_members_get_places_before_retained_peers():
    """The helper prefers active peers. So a dead one could keep a new member out."""
    few = changed(POLICY, max_peers=2)
    active_peers = {name: peer(name) for name in ("dead-1", "dead-2")}
    living = [member("new")]
    assert [p.name for p in select_peers(living, few, active_peers, active_peers.values()).peers] == ["dead-1", "new"]
    living = [member(name) for name in ("new", "newer", "newest")]
    assert [p.name for p in select_peers(living, few, active_peers, active_peers.values()).peers] == ["new", "newer"]


def test_of_two_retained_peers_the_active_one_is_kept():
    """The state file may be older than the helper's list."""
    older = replace(peer("a"), public_key=key("z"))
    assert select_peers([], POLICY, {"z": peer("z")}, [older, peer("z")]).peers == (peer("z"),)


@pytest.mark.full
@given(rivals, rivals, rivals, st.integers(1, 4))
def test_no_retained_peer_takes_anything_from_a_live_member(before, members, gone, max_peers):
    """With and without it, the same live members are wanted and refused, and the helper has room for them all."""
    policy = changed(TINY_POLICY, max_peers=max_peers)
    active_peers = accepted(before)
    kept = [p for m in gone for p in select_peers([replace(m, state=NodeState.ALIVE)], policy, {}).peers]
    alone, found = select_peers(members, policy, active_peers), select_peers(members, policy, active_peers, kept)
    check_unique(found.peers)
    assert found.refused == alone.refused
    assert set(alone.peers) <= set(found.peers) <= {*alone.peers, *kept}
    assert len(found.peers) <= max_peers


# --- number and order of the peers


FEW = changed(POLICY, max_peers=3)


@pytest.mark.covers("T-47")
@pytest.mark.parametrize("active_names", [("x", "y", "z"), ("a000", "a001", "a002"), ()], ids=["good", "flood", "none"])
def test_if_there_are_too_many_members_the_first_ones_get_the_places(active_names):
    """Neither their names nor the active peers matter. The agent does not ask the helper for the others."""
    good = [member(name) for name in ("z", "x", "y")]
    flood = [member(f"a{number:03}") for number in range(50)]
    active_peers = {name: peer(name) for name in active_names}

    selection = select_peers([*good, *flood], FEW, active_peers)
    assert list_names(selection.peers) == ["x", "y", "z"]
    assert selection.is_over_limit
    refusals = {(refusal.name, refusal.peer_reason, refusal.hosts_reason) for refusal in selection.refused}
    assert refusals == {(f"a{number:03}", "PEER_TOO_MANY", "") for number in range(50)}
    assert not select_peers(good, FEW, active_peers).is_over_limit


def test_a_member_that_the_helper_refuses_takes_no_place():
    """The agent still asks for it, because the reason may end. For example, a local network may disappear. But the
    number of such members is limited, too."""
    members = [member(name) for name in "abcdefgh"]
    found = select_peers(members, FEW, {}, refused_by_helper={"a", "c"})
    assert [p.name for p in found.peers] == ["a", "b", "c", "d", "e"]
    found = select_peers(members, FEW, {}, refused_by_helper=set("abcde"))
    assert [p.name for p in found.peers] == ["a", "b", "c", "f", "g", "h"]
    assert [r.name for r in found.refused] == ["d", "e"]


@given(st.permutations([*"abcdef"]))
def test_the_result_does_not_depend_on_the_order_of_the_members(names):
    """Equal sets give equal tuples, so no set is sent again without a reason."""
    assert select_peers(map(member, names), POLICY, {}) == select_peers(map(member, sorted(names)), POLICY, {})


# --- random members


@pytest.mark.full
@given(
    st.lists(a_member(), max_size=10, unique_by=lambda m: m.name),
    st.lists(a_member(), max_size=5, unique_by=lambda m: m.name),
    st.sampled_from([POLICY, TINY_POLICY, changed(TINY_POLICY, max_peers=2)]),
)
def test_no_member_can_make_this_node_break_the_helpers_protocol(before, members, policy):
    """The wanted set can be encoded and decoded, and has no key, address or lower-case name twice."""
    active_peers = {p.name: p for p in select_peers(before, policy, {}).peers}
    found = select_peers(members, policy, active_peers)
    for one in found.peers:
        assert decode_request(encode_request(Op.SET_PEER, one), has_owner=False) == (Op.SET_PEER, (one,))
    check_unique(found.peers)
    named = [m.name for m in members if m.is_live and m.name != policy.pinned.node_name]
    assert sorted([p.name for p in found.peers] + [r.name for r in found.refused]) == sorted(named)
