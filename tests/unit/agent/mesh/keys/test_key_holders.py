"""The members that have each cluster key. Python nodes announce their keys, and Go nodes do not."""

from __future__ import annotations

from tests.unit.agent.mesh.members import NET, key, member, metadata
from wesher.agent.mesh.keys.key_holders import find_key_holders
from wesher.common.metadata.node import MAX_ANNOUNCED_KEYS, AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.messages import NodeState
from wesher.warden.addressing import derive

OLD, NEW = b"oldk", b"newk"


def python_metadata(name: str, *keys: bytes) -> bytes:
    """Return the metadata of a Python node with these cluster keys."""
    return encode(NodeMeta(derive(NET, name.encode(), 0), key(name), MetaFormat.V03, AddressClaim(0, 5), keys))


def remembered(name: str, meta: bytes | None, last: LastState = LastState.FAILED) -> SavedNode:
    """Return a member that is not there now."""
    return SavedNode(name, "192.0.2.9", meta, 5, last)


def test_members_have_the_keys_that_they_announce():
    """A suspect member still counts. A member without readable metadata counts as one without the key."""
    found = find_key_holders(
        [
            member("a", meta=python_metadata("a", NEW, OLD)),
            member("b", meta=python_metadata("b", OLD, NEW), state=NodeState.SUSPECT),
            member("c", meta=python_metadata("c", OLD)),
            member("d", meta=python_metadata("d")),
            member("e", meta=b"garbage"),
            member("f", meta=python_metadata("f", NEW), state=NodeState.DEAD),
        ],
        [],
    )
    assert found.get_members_without(NEW) == ["c", "d", "e"]
    assert found.get_members_not_using(NEW) == ["b", "c", "d", "e"]
    assert found.get_members_not_using(OLD) == ["a", "d", "e"]
    assert (found.go_nodes, found.failed_nodes) == ((), ())


def test_a_member_with_a_full_list_of_fingerprints_may_have_more_keys():
    """A shorter list is complete."""
    many = [bytes((number,)) * 4 for number in range(MAX_ANNOUNCED_KEYS)]
    found = find_key_holders(
        [member("a", meta=python_metadata("a", *many)), member("b", meta=python_metadata("b", *many[1:]))], []
    )
    assert found.get_members_without(OLD) == ["a", "b"]
    assert found.get_undetermined_members(OLD) == ["a"]
    assert found.get_undetermined_members(many[0]) == []


def test_live_and_remembered_go_nodes_are_found():
    """A node without known metadata may be one, because a Go state file has no metadata of it."""
    found = find_key_holders(
        [member("a", meta=python_metadata("a", OLD)), member("b", meta=metadata("b")), member("g", meta=metadata("g"))],
        [
            remembered("g", metadata("g")),
            remembered("h", metadata("h"), LastState.LEFT),
            remembered("u", None),
            remembered("a", python_metadata("a", OLD), LastState.ALIVE),
        ],
    )
    assert set(found.fingerprints) == {"a"}
    assert found.go_nodes == ("b", "g", "h", "u")
    assert found.failed_nodes == ()


def test_python_nodes_that_have_failed_are_found():
    """A node that has left need not come back."""
    gone = [
        remembered("z", python_metadata("z", OLD)),
        remembered("y", python_metadata("y", OLD), LastState.ALIVE),
        remembered("x", python_metadata("x", OLD), LastState.LEFT),
    ]
    assert find_key_holders([member("a", meta=python_metadata("a", OLD))], gone).failed_nodes == ("y", "z")


def test_no_change_of_the_key_waits_for_an_evicted_node():
    """It must not get the new key."""
    gone = [
        remembered("p", python_metadata("p", OLD), LastState.REVOKED),
        remembered("g", metadata("g"), LastState.REVOKED),
    ]
    found = find_key_holders([], gone)
    assert (found.go_nodes, found.failed_nodes) == ((), ())
