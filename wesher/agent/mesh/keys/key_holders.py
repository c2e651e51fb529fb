"""Which members hold each cluster key, according to their metadata. A key should be used only once all of them do.

A Go node can't follow a rotation, because it only ever has the key it was started with. Even a failed one blocks a
rotation for as long as it is remembered, since it would be locked out if it came back."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from wesher.agent.swim.member import Member
from wesher.common.metadata.node import MAX_ANNOUNCED_KEYS, decode_or_none
from wesher.common.state.saved_state import LastState, SavedNode


@dataclass(frozen=True, slots=True)
class KeyHolders:
    """The members' cluster keys, and the members that would block or miss a rotation.

    fingerprints    the live members except Go nodes, by name, each with the fingerprints of its keys, the primary key
                    first. A member without readable metadata has none
    go_nodes        members, live or remembered, that are or may be Go nodes
    failed_nodes    remembered Python nodes that failed. They get the new key if they return within its grace
    """

    fingerprints: dict[str, tuple[bytes, ...]]
    go_nodes: tuple[str, ...]
    failed_nodes: tuple[str, ...]

    def get_members_without(self, fingerprint: bytes) -> list[str]:
        """Return the names of the live members that don't advertise this key, sorted. Go nodes are left out."""
        return sorted(name for name, keys in self.fingerprints.items() if fingerprint not in keys)

    def get_undetermined_members(self, fingerprint: bytes) -> list[str]:
        """Return those of `get_members_without` that may hold the key after all, as their list of keys is full."""
        names = self.get_members_without(fingerprint)
        return [name for name in names if len(self.fingerprints[name]) >= MAX_ANNOUNCED_KEYS]

    def get_members_not_using(self, fingerprint: bytes) -> list[str]:
        """Return the names of the live members that do not encrypt with this key, sorted. Go nodes are left out."""
        return sorted(name for name, keys in self.fingerprints.items() if keys[:1] != (fingerprint,))


def find_key_holders(members: Iterable[Member], known_nodes: Iterable[SavedNode]) -> KeyHolders:
    """Return the keys that the live `members` advertise, and the Go and failed nodes among them and `known_nodes`."""
    fingerprints, live_go_names = _read_live_members(members)

    live_names = {*fingerprints, *live_go_names}
    absent_go_names = set()
    failed_names = []
    for node in known_nodes:
        if node.name in live_names or node.last_state is LastState.REVOKED:
            continue
        if _may_be_go(node):
            absent_go_names.add(node.name)
        elif node.last_state is not LastState.LEFT:
            failed_names.append(node.name)

    return KeyHolders(
        fingerprints=fingerprints,
        go_nodes=(*sorted(live_go_names), *sorted(absent_go_names)),
        failed_nodes=tuple(sorted(failed_names)),
    )


def _read_live_members(members: Iterable[Member]) -> tuple[dict[str, tuple[bytes, ...]], list[str]]:
    """Return the key fingerprints of the live members by name, and separately the names of the live Go nodes."""
    fingerprints: dict[str, tuple[bytes, ...]] = {}
    go_names = []
    for member in members:
        if not member.is_live:
            continue
        meta = decode_or_none(member.meta)
        if meta is None:  # without readable metadata it counts as a member without the key
            fingerprints[member.name] = ()
        elif meta.claim is None:
            go_names.append(member.name)
        else:
            fingerprints[member.name] = meta.key_fingerprints
    return fingerprints, go_names


def _may_be_go(node: SavedNode) -> bool:
    """Return whether the node is a Go node, or has no readable metadata to show otherwise."""
    meta = decode_or_none(node.meta)
    return meta is None or meta.claim is None
