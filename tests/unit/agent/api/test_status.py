"""The answers of the daemon: the data of gossip and WireGuard, in a form that scripts rely on."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from ipaddress import IPv4Address, ip_network
from typing import Any

import pytest

from tests.unit.agent.owned_node import TOKEN, Other
from tests.unit.cli import status_answers
from tests.unit.real_helper import OWNED, OWNER
from wesher.agent.api import status as report
from wesher.agent.helper.client import PinnedPolicy
from wesher.agent.helper.session import HelperSession
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.mesh.peers.peer_selection import Refusal
from wesher.agent.mesh.traversal.attempts import RelayReason
from wesher.agent.swim.member import Member
from wesher.common.host.peer_status import PeerStatus
from wesher.common.host.wireguard import Backend
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wire.messages import NodeState
from wesher.warden.owner import PROOF
from wesher.warden.protocol import Peer

NOW, CALENDAR = 1000.0, 1_800_000_000.0
TODAY = 217_000_000
"""Seconds since 2020 in November 2026."""


def key(name: str) -> bytes:
    """Return the public key of the node `name`."""
    return name.encode("utf-8", "surrogateescape").ljust(32, b"k")


def encode_base64(data: bytes) -> str:
    """Return `data` as the answers have it."""
    return base64.b64encode(data).decode()


def member(name: str, state: NodeState = NodeState.ALIVE, *, age: float = 60.0, meta: bytes | None = None) -> Member:
    """Return a member that has been in its state for `age` seconds. Its metadata are valid, unless `meta` is given."""
    valid = encode(NodeMeta(IPv4Address("10.0.0.7"), key(name), MetaFormat.V02, None))
    return Member(name, bytes((192, 0, 2, 9)), 7946, valid if meta is None else meta, 5, state, NOW - age)


def make_retained_peer(name: str) -> Peer:
    """Return the retained peer of a failed member."""
    return Peer(key(name), IPv4Address("192.0.2.9"), IPv4Address("10.0.0.7"), name)


def tunnel(name: str, handshake: int = 0) -> PeerStatus:
    """Return WireGuard's data about a peer."""
    return PeerStatus(key(name), IPv4Address("192.0.2.200"), handshake, 10, 20)


PINNED = PinnedPolicy(
    node_name="node-a",
    interface="wgoverlay",
    overlay_net=ip_network("10.0.0.0/8"),
    wireguard_port=51820,
    mtu=1420,
    max_peers=1000,
    keepalive=0,
    etc_hosts=True,
    backend=Backend.KERNEL,
    public_key=key("node-a"),
    hosts_suffix="",
)


def status(*members: Member, **changes: Any) -> dict[str, Any]:
    """Return the whole answer of node-a, which knows `members`, as a client reads it."""
    remembered = {name: changes.pop(name) for name in ("retained", "known_nodes") if name in changes}
    values: dict[str, Any] = {
        "session": HelperSession(PINNED, IPv4Address("10.9.9.9"), AddressClaim(0, 0), {}),
        "me": member("node-a"),
        "uptime": 12.34,
        "health_score": 1,
        "members": list_members(member("node-a"), *members, **remembered),
        "refused": [],
        "tunnels": [],
        "round_trips": {},
        "missed_pings": {},
        "failed_dials": {},
        "unix_time": CALENDAR,
    }
    answer = json.loads(json.dumps(report.build_status(**values | changes)))
    assert isinstance(answer, dict)
    return answer


def list_members(*known: Member, **changes: Any) -> list[dict[str, Any]]:
    """Return the members in an answer of node-a, which knows `known`, as a client reads them."""
    values: dict[str, Any] = {"me": member("node-a"), "members": known, "now": NOW, "seconds_since_2020": TODAY}
    found = json.loads(json.dumps(report.build_members(**values | changes)))
    assert isinstance(found, list)
    return found


def make_ownership(*statements: SignedStatement) -> Ownership:
    return Ownership(OWNED, key("node-a"), key("gossip"), IPv4Address("10.9.9.9"), statements)


def get_fields(answer: Any) -> Any:
    """Return the answer with all its field names and without values."""
    if isinstance(answer, dict):
        return {name: get_fields(value) for name, value in answer.items()}
    return [get_fields(entry) for entry in answer[:1]] if isinstance(answer, list) else None


def test_the_answers_have_the_same_fields_as_in_the_tests_of_the_commands():
    """Scripts rely on these fields."""
    refused = [Refusal("node-c", "PEER_WEAK_KEY")]
    found = status(member("node-b"), refused=refused, problems=["p"])
    assert get_fields(found) == get_fields(
        status_answers.status(status_answers.peer(), refused=(status_answers.refusal(),), problems=("p",))
    )
    assert get_fields(list_members(member("node-b"))) == get_fields([status_answers.member()])


def test_a_peer_has_the_data_of_gossip_and_of_wireguard():
    """They belong together by the public key. The handshake is an age. The endpoint is the one that WireGuard uses."""
    found = status(
        member("node-b"),
        tunnels=[tunnel("x"), tunnel("node-b", int(CALENDAR) - 42)],
        round_trips={"node-b": 0.00125},
        missed_pings={"node-b": 3, "node-c": 9},
        failed_dials={member("node-b").endpoint: 2},
    )
    assert found["peers"] == [
        {
            "name": "node-b",
            "state": "alive",
            "retained": False,
            "since_s": 60.0,
            "gossip_addr": "192.0.2.9:7946",
            "overlay_addr": "10.0.0.7",
            "public_key": encode_base64(key("node-b")),
            "meta_format": "0.2",
            "version": "go 0.2",
            "approved": None,
            "token": None,
            "endpoint": "192.0.2.200",
            "relay": None,
            "path": "direct",
            "path_reason": "reachable",
            "direct_retry_s": None,
            "last_handshake_s": 42,
            "rx_bytes": 10,
            "tx_bytes": 20,
            "rtt_ms": 1.25,
            "missed_pings": 3,
            "failed_dials": 2,
        }
    ]


def test_a_relay_and_a_hidden_node_are_recognized_by_overlay_addresses():
    """The endpoint of a relayed tunnel is that of the relay. The gossip address of a hidden node is its own one."""
    overlay, local = IPv4Address("10.0.0.8"), IPv4Address("192.168.1.20")
    meta = encode(NodeMeta(overlay, key("node-a"), MetaFormat.V02, AddressClaim(0, 0), local_addr=local))
    hidden = replace(member("node-a", meta=meta), addr=overlay.packed)
    relayed = PeerStatus(key("desk"), IPv4Address("10.0.0.7"), 0, 10, 20)
    other = encode(NodeMeta(IPv4Address("10.0.0.9"), key("desk"), MetaFormat.V02, None))
    found = status(member("desk", meta=other), member("web1"), me=hidden, tunnels=[relayed, tunnel("web1")])
    assert (found["node"]["hidden"], found["node"]["local_addr"]) == (True, str(local))
    assert [(peer["name"], peer["relay"]) for peer in found["peers"]] == [("desk", "web1"), ("web1", None)]
    assert [peer["path_reason"] for peer in found["peers"]] == ["blocked", "reachable"]


@pytest.mark.parametrize(
    ("endpoint", "handshake", "path"),
    [
        ("10.0.0.7", 1, ("relayed", "failed", 60.0)),
        ("44.0.0.1", 1, ("direct", "punched", None)),
        ("192.168.1.5", 1, ("direct", "reachable", None)),
        ("192.168.1.5", 0, (None, None, None)),  # only a guess that the two are neighbours
    ],
)
def test_the_path_between_two_hidden_nodes_has_a_reason(endpoint, handshake, path):
    desk = member("desk", meta=encode(NodeMeta(IPv4Address("10.0.0.9"), key("desk"), MetaFormat.V02, None)))
    tunnels = [PeerStatus(key("desk"), IPv4Address(endpoint), handshake, 10, 20)]
    found = status(desk, member("web1"), tunnels=tunnels, traversals={"desk": (RelayReason.FAILED, 60.0)})["peers"][0]
    assert (found["path"], found["path_reason"], found["direct_retry_s"]) == path


def test_an_endpoint_that_is_only_being_tried_is_no_direct_path():
    tunnels = [PeerStatus(key("desk"), IPv4Address("44.0.0.1"), 1, 10, 20)]
    (found,) = status(member("desk"), tunnels=tunnels, traversals={"desk": (RelayReason.TRYING, None)})["peers"]
    assert (found["path"], found["path_reason"]) == (None, "trying")


@pytest.mark.parametrize(
    ("claim", "announced", "version"),
    [(None, None, "go 0.3"), (AddressClaim(0, 0), None, None), (AddressClaim(0, 0), "1.2.3", "1.2.3")],
)
def test_a_member_has_the_version_that_it_announces(claim, announced, version):
    """A node whose metadata is full announces none. For a Go node, the form of its metadata shows the version."""
    meta = encode(NodeMeta(IPv4Address("10.0.0.7"), key("b"), MetaFormat.V03, claim, version=announced))
    assert status(member("b", meta=meta))["peers"][0]["version"] == version
    assert list_members(member("b", meta=meta))[0]["version"] == version


def test_a_member_without_a_tunnel_or_metadata_is_listed_too():
    """Unknown values are null."""
    (found,) = status(member("node-b", meta=b"\xff"))["peers"]
    assert (found["overlay_addr"], found["public_key"], found["meta_format"], found["endpoint"]) == (None,) * 4
    assert (found["last_handshake_s"], found["rtt_ms"], found["rx_bytes"], found["tx_bytes"]) == (None, None, 0, 0)


@pytest.mark.parametrize("state", NodeState)
def test_only_a_live_member_has_a_round_trip_time(state):
    (found,) = status(member("b", state), round_trips={"b": 0.002})["peers"]
    assert found["rtt_ms"] == (2 if state in (NodeState.ALIVE, NodeState.SUSPECT) else None)


def test_a_handshake_in_the_future_has_the_age_0():
    """The clock was set back after the handshake."""
    assert status(member("b"), tunnels=[tunnel("b", int(CALENDAR) + 9)])["peers"][0]["last_handshake_s"] == 0


def test_the_members_are_counted_by_state_together_with_this_node():
    """The size counts only alive and suspected members."""
    found = status(
        member("b", NodeState.SUSPECT), member("c", NodeState.DEAD), member("d", NodeState.LEFT), member("e")
    )
    assert found["mesh"] == {"size": 3, "alive": 2, "suspect": 1, "failed": 1, "left": 1, "health_score": 1}
    assert [(p["name"], p["state"]) for p in found["peers"]] == [
        ("b", "suspect"),
        ("c", "failed"),
        ("d", "left"),
        ("e", "alive"),
    ]


def test_the_members_include_this_node_and_are_sorted_by_name():
    """Each has its incarnation, and the seconds since its state has changed."""
    found = list_members(member("node-b", age=1.26), member("node-a"))
    assert [(m["name"], m["since_s"], m["incarnation"]) for m in found] == [("node-a", 60.0, 5), ("node-b", 1.3, 5)]


@pytest.mark.parametrize("state", NodeState)
def test_a_tunnel_is_shown_as_retained_only_if_the_member_is_not_live(state):
    """The tunnel of a live member is a normal one."""
    dead = state in (NodeState.DEAD, NodeState.LEFT)
    (found,) = list_members(member("b", state), retained=[make_retained_peer("b")])
    assert (found["state"], found["retained"]) == (report.STATE_NAMES[state], dead)
    (peer,) = status(member("b", state), retained=[make_retained_peer("b")])["peers"]
    assert (peer["state"], peer["retained"]) == (report.STATE_NAMES[state], dead)


def test_a_member_that_gossip_has_forgotten_is_shown_while_its_tunnel_is_retained():
    """It is shown and counted as failed, with the data of its tunnel."""
    found = status(member("z"), retained=[make_retained_peer("b")], tunnels=[tunnel("b", int(CALENDAR) - 3)])
    assert (found["mesh"]["failed"], found["mesh"]["size"]) == (1, 2)
    gone, _ = found["peers"]
    assert (gone["name"], gone["state"], gone["retained"], gone["last_handshake_s"]) == ("b", "failed", True, 3)
    assert (gone["gossip_addr"], gone["since_s"], gone["overlay_addr"]) == (None, None, "10.0.0.7")
    listed, _ = list_members(member("z"), retained=[make_retained_peer("b")])
    assert (listed["name"], listed["state"], listed["incarnation"]) == ("b", "failed", None)
    assert get_fields(listed) == get_fields(status_answers.member())


@pytest.mark.parametrize(
    ("last_state", "state"), [(LastState.FAILED, "failed"), (LastState.LEFT, "left"), (LastState.ALIVE, "failed")]
)
def test_a_remembered_member_has_the_time_since_it_was_last_alive(last_state, state):
    """Gossip has forgotten it. If it was alive last, it has failed since."""
    node = SavedNode("b", "192.0.2.9", member("b").meta, TODAY - 90, last_state)
    own, found = list_members(member("a"), known_nodes=[node])
    assert (own["in_gossip"], own["last_seen_s"]) == (True, 0.0)
    assert found == {
        "name": "b",
        "state": state,
        "retained": False,
        "since_s": 90.0,
        "gossip_addr": "192.0.2.9:7946",
        "overlay_addr": "10.0.0.7",
        "public_key": encode_base64(key("b")),
        "meta_format": "0.2",
        "version": "go 0.2",
        "certificate": None,
        "token": None,
        "approved": None,
        "subnets": [],
        "incarnation": None,
        "last_seen_s": 90.0,
        "in_gossip": False,
    }


@pytest.mark.parametrize("node", [SavedNode("b", "192.0.2.9", None), SavedNode("b", "192.0.2.9", b"\xff", TODAY + 5)])
def test_unknown_values_of_a_remembered_member_are_null(node):
    """The state file of the Go wesher has no times, and not always metadata. Another clock may have been ahead."""
    (found,) = list_members(known_nodes=[node])
    assert (found["overlay_addr"], found["public_key"], found["meta_format"]) == (None, None, None)
    assert found["last_seen_s"] == (None if node.last_alive_at is None else 0.0)


def test_only_a_mesh_with_an_owner_has_signed_and_evicted_members():
    """An evicted member is remembered, but the status does not have it, because nobody should start it."""
    db, gone, web = Other("db"), Other("gone"), Other("web", has_token=True)
    ownership = make_ownership(OWNER.revoke(gone.public_key), OWNER.revoke(TOKEN.public_key))
    nodes = [SavedNode(one.name, "192.0.2.9", one.meta, TODAY - 90) for one in (gone, web)]
    live = member("db", meta=db.meta), member("go1"), member("node-a", meta=db.meta)
    found = list_members(*live, known_nodes=nodes, ownership=ownership)
    assert [(one["name"], one["state"], one["approved"]) for one in found] == [
        ("db", "alive", True),
        ("go1", "alive", False),
        ("gone", "revoked", False),
        ("node-a", "alive", False),  # it shows another node's certificate
        ("web", "revoked", False),
    ]
    assert [peer["name"] for peer in status(members=found)["peers"]] == ["db", "go1"]
    assert {one["approved"] for one in list_members(*live, known_nodes=nodes)} == {None}


def test_a_node_that_has_only_a_certificate_is_listed_as_absent_until_it_is_revoked():
    """So a thief can't hide by having himself forgotten. `status` leaves it out, because nothing is broken."""
    thief = Other("thief")
    ownership = make_ownership(*thief.certificate.chain)
    own, found = list_members(member("node-a"), ownership=ownership)
    assert (found["name"], found["state"], found["approved"], found["in_gossip"]) == ("thief", "absent", True, False)
    assert (found["public_key"], found["overlay_addr"]) == (encode_base64(thief.public_key), str(thief.address))
    assert get_fields(found) == get_fields(status_answers.member())
    answer = status(members=[own, found])
    assert (answer["peers"], answer["mesh"]["failed"]) == ([], 0)

    ownership.merge([OWNER.revoke(thief.public_key)])
    assert list_members(member("node-a"), ownership=ownership) == [own]


def test_the_data_of_gossip_have_priority_over_the_remembered_ones():
    """For a failed member, only the time when it was last alive comes from memory."""
    nodes = [SavedNode(name, "192.0.2.77", None, TODAY - 7, LastState.FAILED) for name in ("dead", "live")]
    dead, live = list_members(member("dead", NodeState.DEAD), member("live"), known_nodes=nodes)
    assert (dead["state"], dead["last_seen_s"], dead["gossip_addr"]) == ("failed", 7.0, "192.0.2.9:7946")
    assert (live["state"], live["last_seen_s"]) == ("alive", 0.0)
    (unknown,) = list_members(member("dead", NodeState.DEAD))
    assert unknown["last_seen_s"] is None


def test_a_remembered_member_with_a_retained_tunnel_is_one_entry():
    """The entry has the data of both."""
    node = SavedNode("b", "192.0.2.9", None, TODAY - 400, LastState.FAILED)
    (found,) = list_members(retained=[make_retained_peer("b")], known_nodes=[node])
    assert (found["state"], found["retained"], found["last_seen_s"]) == ("failed", True, 400.0)
    assert (found["gossip_addr"], found["overlay_addr"]) == ("192.0.2.9:7946", "10.0.0.7")


def test_a_name_that_is_no_valid_text_stays_unchanged():
    """In memberlist, a name may have any bytes."""
    (found,) = status(member("\udcff\n"))["peers"]
    assert found["name"] == "\udcff\n"


@pytest.mark.parametrize("last_state", [LastState.FAILED, LastState.ALIVE])
def test_a_member_that_failed_long_ago_is_still_shown(last_state):
    """Gossip forgets it after a minute, and its tunnel is removed after five. It is shown until it returns, or until an
    operator runs `wesher forget`."""
    (found,) = status(known_nodes=[SavedNode("b", "192.0.2.9", member("b").meta, TODAY - 7200, last_state)])["peers"]
    assert (found["name"], found["state"], found["since_s"], found["retained"]) == ("b", "failed", 7200.0, False)
    assert get_fields(found) == get_fields(status_answers.peer())


def test_a_member_that_has_left_is_still_shown_once_gossip_has_dropped_it():
    """It leaves at every shutdown, and is expected back."""
    (peer,) = status(known_nodes=[SavedNode("b", "192.0.2.9", None, TODAY, LastState.LEFT)])["peers"]
    assert (peer["name"], peer["state"]) == ("b", "left")


def test_a_remembered_member_that_is_live_is_shown_as_alive():
    found = status(member("b"), known_nodes=[SavedNode("b", "192.0.2.9", None, TODAY - 5, LastState.ALIVE)])
    assert [(peer["name"], peer["state"], peer["since_s"]) for peer in found["peers"]] == [("b", "alive", 60.0)]


def test_a_failed_node_of_a_token_is_in_the_status_only_if_a_subnet_depends_on_it():
    """That holds whether gossip still knows it, or only the state file, or only WireGuard."""
    proof = PROOF.pack(b"", b"", b"", b"", len("web-"), 18, 1)
    meta = encode(NodeMeta(IPv4Address("10.0.0.7"), key("web"), MetaFormat.V03, AddressClaim(0, 0), certificate=proof))
    remembered = {
        "known_nodes": [SavedNode("web-b", "192.0.2.9", meta, TODAY, LastState.FAILED)],
        "retained": [replace(make_retained_peer("web-c"), certificate=proof)],
    }
    failed = member("web-a", NodeState.DEAD, meta=meta)
    assert [(one["state"], one["token"]) for one in list_members(failed, **remembered)] == [("failed", "web-*")] * 3
    assert status(failed, **remembered)["peers"] == []
    assert [peer["name"] for peer in status(failed, subnets=[{"gateway": "web-a"}])["peers"]] == ["web-a"]
