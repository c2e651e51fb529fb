"""Changes of the cluster key in a mesh with an owner: members get the new key, and evicted nodes never do."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from tests.e2e.mesh import CLUSTER_KEY_TEXT, ask, await_mesh, send, start, status
from tests.e2e.owned_mesh import OWNED, OWNER, key_of, problems, publish, start_signed
from tests.lab import Lab, Node, until
from wesher.control.answers import Key, Keys, NewKey, Rotation
from wesher.faults import Fault
from wesher.messages import CommandError
from wesher.wire.extensions import SignedStatement

pytestmark = pytest.mark.root

IS_UNSAFE = Fault.KEY_BEFORE_EVICTION.cause


def sign_order(new: NewKey) -> SignedStatement:
    """Return the owner's order to use this key."""
    return OWNER.order(new.epoch, bytes.fromhex(new.digest), new.revocations)


def get_cluster_key(node: Node) -> str:
    """Return the cluster key with which the node encrypts, as text."""
    return str(ask(node, Key)["cluster_key"])


def await_key(nodes: Sequence[Node], new: NewKey) -> str:
    """Wait until all nodes encrypt with the new key, and return it."""
    name = new.digest[:8]
    for node in nodes:
        until(lambda n=node: ask(n, Keys)["keys"][0]["fingerprint"] == name, 10, f"{node.name} has the key")
        until(lambda n=node: not ask(n, Keys)["keys"][0]["not_sealing"], 10, f"{node.name} sees that all use it")
    (key,) = {get_cluster_key(node) for node in nodes}
    return key


@pytest.mark.guards("T-62")
@pytest.mark.smoke
def test_members_get_the_new_cluster_key_and_an_evicted_node_does_not(make_lab: Callable[[int], Lab]) -> None:
    """The eviction alone leaves the old key in use, and the status says so. The node that has made the key restarts
    before the owner signs the order."""
    *members, thief = nodes = make_lab(3).nodes
    running = start_signed(nodes)
    publish(members[1], OWNER.revoke(key_of(thief)))
    for node in members:
        until(lambda n=node: IS_UNSAFE in problems(n), 10, f"{node.name} says so")

    new = send(members[0], NewKey)
    assert new.revocations == 1
    assert get_cluster_key(members[0]) == CLUSTER_KEY_TEXT
    running[0].kill()
    running[0] = start(members[0], *OWNED)
    until(lambda: status(members[0]), 10, "the node is back")
    await_mesh(members)
    publish(members[0], sign_order(new))

    key = await_key(members, new)
    assert key != CLUSTER_KEY_TEXT
    assert not any(IS_UNSAFE in problems(node) for node in members)
    await_mesh(members)
    assert get_cluster_key(thief) == CLUSTER_KEY_TEXT
    for daemon in running:
        assert key not in daemon.stderr_text()


def test_a_key_without_an_order_is_refused_in_a_mesh_with_an_owner(make_lab: Callable[[int], Lab]) -> None:
    """Everyone with the old key could read a key that members send in clear."""
    (node,) = make_lab(1).nodes
    start(node, *OWNED)
    until(lambda: status(node), 10, "the node is up")
    with pytest.raises(CommandError, match="this mesh has an owner"):
        send(node, Rotation, grace=3600)
