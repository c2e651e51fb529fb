"""One machine changes from a Go node to wesher and back, and keeps its name.

memberlist identifies a member by name, address and port, and compares addresses byte for byte. The name of a failed
member belongs to its address until the member is forgotten. After a leave, the name is free at once. A Go node and a
wesher node observe each change.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.interop.local_cluster import LocalCluster, Peer, events_about, join
from tests.interop.our_peers import QUICK
from tests.lab import until
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState

pytestmark = pytest.mark.go

SHORT_MEMORY = {"gossip_to_the_dead": 1.0, "push_pull_interval": 1.0}
"""Timings with which a failed member is soon forgotten."""
LONG_MEMORY = {"gossip_to_the_dead": 600.0, "push_pull_interval": 1.0}


class ReusedName:
    """Two witnesses, a Go node and a wesher node, and a name that changes its owner."""

    def __init__(self, cluster: LocalCluster, timings: dict[str, float] = LONG_MEMORY) -> None:
        self.cluster = cluster
        self.timings = timings
        self.witnesses = [cluster.start_peer(kind, kind, **timings) for kind in ("go", "ours")]
        join(*self.witnesses)
        self.owner_count = 0

    def start_owner(self, kind: str, endpoint: Endpoint, *, mapped: bool = False, name: str = "x") -> Peer:
        """Start a new owner of the name, which joins through one of the witnesses. The other may not know it yet."""
        self.owner_count += 1
        meta = b"life %d" % self.owner_count
        owner: Peer
        if kind == "go":
            owner = self.cluster.start_go(name, endpoint, meta=meta, mapped=mapped, **self.timings)
        else:
            announced = bytes(10) + b"\xff\xff" + endpoint.ip.packed if mapped else endpoint.ip.packed
            config = replace(QUICK, **self.timings)
            owner = self.cluster.start_ours(name, endpoint, meta=meta, announced=announced, config=config)
        join(owner, self.witnesses[self.owner_count % 2])
        return owner

    def until_known(self, *owners: Peer, within: float = 10) -> None:
        """Wait until all know the owners with their metadata."""
        self.cluster.until_all_know(*self.witnesses, *owners, within=within)


def end(owner: Peer, how: str) -> None:
    """End the owner, with a leave or by a kill."""
    if how == "leaves":
        owner.leave()
    else:
        owner.kill()


@pytest.mark.parametrize("how", ["leaves", "is killed"])
def test_a_machine_can_change_from_go_to_wesher_and_back(cluster: LocalCluster, how: str) -> None:
    """Its address stays the same. A killed program is replaced before the members notice its end."""
    reused_name, endpoint = ReusedName(cluster), cluster.new_endpoint()
    cluster.peers.allow("Refuting")  # the new owner refutes messages about the old one
    cluster.peers.allow("Failed fallback ping|Push/Pull with x failed")
    for kind in ("go", "ours", "go", "ours", "ours", "go"):
        owner = reused_name.start_owner(kind, endpoint)
        reused_name.until_known(owner)
        end(owner, how)
        if how == "leaves":
            cluster.until_state(reused_name.witnesses, "x", NodeState.LEFT)


def test_a_new_owner_at_the_same_address_can_take_the_name_of_a_failed_member(cluster: LocalCluster) -> None:
    """The members already know of the failure."""
    reused_name, endpoint = ReusedName(cluster), cluster.new_endpoint()
    cluster.peers.allow("Refuting|Failed fallback ping|Push/Pull with x failed")
    owner = reused_name.start_owner("go", endpoint)
    for kind in ("ours", "go"):
        reused_name.until_known(owner)
        end(owner, "is killed")
        cluster.until_state(reused_name.witnesses, "x", NodeState.DEAD, within=20)
        owner = reused_name.start_owner(kind, endpoint)
    reused_name.until_known(owner)


@pytest.mark.covers("C-04", "C-12")
def test_a_name_can_move_to_another_address_at_once_after_a_leave(cluster: LocalCluster) -> None:
    """The new owner can begin with any incarnation. wesher first checks that the old address does not answer."""
    reused_name = ReusedName(cluster)
    cluster.peers.allow("Refuting")
    for kind in ("go", "ours", "go", "ours"):
        owner = reused_name.start_owner(kind, cluster.new_endpoint())
        reused_name.until_known(owner)
        end(owner, "leaves")
        cluster.until_state(reused_name.witnesses, "x", NodeState.LEFT)


@pytest.mark.covers("C-06")
@pytest.mark.parametrize("kinds", [("go", "ours"), ("ours", "go")])
def test_a_name_can_move_to_another_address_when_its_failed_owner_is_forgotten(
    cluster: LocalCluster, kinds: tuple[str, str]
) -> None:
    """Until then, there is a conflict between the two owners. Go logs it."""
    reused_name = ReusedName(cluster, SHORT_MEMORY)
    cluster.peers.expect("Conflicting address for x")
    cluster.peers.allow("Refuting|Failed fallback ping|Push/Pull with x failed")
    owner = reused_name.start_owner(kinds[0], cluster.new_endpoint())
    reused_name.until_known(owner)
    end(owner, "is killed")
    reused_name.until_known(reused_name.start_owner(kinds[1], cluster.new_endpoint()), within=30)


FORMS = [
    ("go", True, "ours", False),
    ("ours", False, "go", True),
    ("go", False, "ours", True),
    ("go", True, "ours", True),
]
"""The old owner, and whether it announces 16 bytes, as Go does if it listens on all addresses. The same for the new
owner."""


@pytest.mark.covers("C-05")
@pytest.mark.parametrize(("former", "wide", "new", "new_wide"), FORMS)
def test_a_new_owner_can_use_either_form_of_the_address_after_a_leave(
    cluster: LocalCluster, former: str, wide: bool, new: str, new_wide: bool
) -> None:
    reused_name, endpoint = ReusedName(cluster), cluster.new_endpoint()
    cluster.peers.allow("Refuting")
    owner = reused_name.start_owner(former, endpoint, mapped=wide)
    reused_name.until_known(owner)
    end(owner, "leaves")
    cluster.until_state(reused_name.witnesses, "x", NodeState.LEFT)
    reused_name.until_known(reused_name.start_owner(new, endpoint, mapped=new_wide))


@pytest.mark.parametrize("kinds", [("go", "ours"), ("ours", "go")])
def test_a_new_owner_can_replace_a_killed_one_with_the_same_form_of_the_address(
    cluster: LocalCluster, kinds: tuple[str, str]
) -> None:
    reused_name, endpoint = ReusedName(cluster), cluster.new_endpoint()
    cluster.peers.allow("Refuting|Failed fallback ping|Push/Pull with x failed")
    for kind in kinds:
        owner = reused_name.start_owner(kind, endpoint, mapped=True)
        reused_name.until_known(owner)
        end(owner, "is killed")


def test_another_form_of_the_address_is_a_conflict_until_the_new_owner_has_left_once(cluster: LocalCluster) -> None:
    """The new owner answers pings for the name. So the members keep the old entry, with its old form of the address. A
    leave removes it."""
    reused_name, endpoint = ReusedName(cluster), cluster.new_endpoint()
    cluster.peers.expect("Conflicting address for x")
    cluster.peers.allow("Refuting|Failed fallback ping|Push/Pull with x failed")
    owner = reused_name.start_owner("go", endpoint, mapped=True)
    reused_name.until_known(owner)
    end(owner, "is killed")
    owner = reused_name.start_owner("ours", endpoint, mapped=False)
    for witness in reused_name.witnesses:
        until(lambda: "conflict" in events_about(witness, "x"), 10, f"{witness.name} reports a conflict")  # noqa: B023
        assert b"life 1" == cluster.view(witness)["x"].meta

    end(owner, "leaves")
    cluster.until_state(reused_name.witnesses, "x", NodeState.LEFT)
    reused_name.until_known(reused_name.start_owner("ours", endpoint, mapped=False))
