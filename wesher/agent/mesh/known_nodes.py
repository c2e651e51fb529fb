"""Every member that this node has ever seen, with its last state, so that it can search for the missing ones.

Gossip forgets dead and departed members after a minute. After a longer partition, only this list can reconnect the two
halves, so it is kept in the state file.

    added        when gossip first reports the member. The list keeps that order, except that members that never
                 answered a ping come last. If the list is full, a member that answered replaces the last that did not
    revoked      when an owner revokes its key. This node stops searching for it, unless it may have a new key
    forgotten    by `wesher forget`, or after `--forget-after` without a sign of life. A node that is alone, or sees
                 only hidden members, never forgets anyone

Token-admitted nodes are *transient*: most of those that fail have been terminated, and one that does come back will
contact the permanent nodes itself. They are forgotten after ten minutes (or after `--forget-after`, if this node is
alone), and are the first to go if the list is full.

The order decides which member is tried first, and who gets a slot if there are too many (swim/admission.py). A name
that no peer may have is not stored, because long names could make the state file too large to load.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Final

from privhelper.addressing import Address
from wesher.agent.swim.member import Member
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.metadata.node import is_hidden, is_revoked, is_transient, read_overlay_addr
from wesher.common.state.cluster_keys import fingerprint
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.messages import NodeState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S

MIN_SEARCH_S: Final = 3600
"""A run searches this long before it forgets anybody. The time may have expired while this node was switched off, and
its neighbours answer before its Internet connection is up."""

FORGET_TRANSIENT_AFTER_S: Final = 600
"""Longer than a reboot, and than the default of `--retain-failed`."""

_LAST_STATES: dict[NodeState, LastState] = {
    NodeState.ALIVE: LastState.ALIVE,
    NodeState.SUSPECT: LastState.ALIVE,
    NodeState.DEAD: LastState.FAILED,
    NodeState.LEFT: LastState.LEFT,
}


class KnownNodes:
    """Up to `max_nodes` remembered members, starting with those `saved` by an earlier run. A missing member is
    forgotten after `forget_after` seconds. `now` is always in seconds since 2020."""

    def __init__(
        self, saved: Iterable[SavedNode], *, own_name: str, forget_after: float, max_nodes: int, now: int
    ) -> None:
        self._own_name = own_name
        self._forget_after = forget_after
        self._max_nodes = max_nodes
        self._started_at = now
        known = {
            node.name: node
            for node in list(saved)[:max_nodes]
            if node.name != own_name and is_valid_peer_name(node.name)
        }
        # The Go wesher saves no time at all.
        self._nodes = {
            name: replace(node, last_alive_at=_plausible_time_or_now(node.last_alive_at, now))
            for name, node in known.items()
        }

    @property
    def nodes(self) -> tuple[SavedNode, ...]:
        """All remembered nodes. Those that ever answered a ping come first."""
        return tuple(self._nodes.values())

    def seniority(self) -> dict[str, int]:
        """Return the position of each member that ever answered a ping, by name. Position 0 has been known longest."""
        return {name: position for position, (name, node) in enumerate(self._nodes.items()) if node.has_answered}

    def get_needed_keys(self) -> list[bytes]:
        """Return the fingerprints of the keys with which the nodes last answered a ping, in order of seniority."""
        return list(dict.fromkeys(node.working_key for node in self._nodes.values() if node.working_key))

    def get_overlay_addrs(self) -> set[Address]:
        """Return the overlay address that each node last claimed."""
        return {address for node in self._nodes.values() if (address := read_overlay_addr(node.meta)) is not None}

    def observe(
        self,
        members: Iterable[Member],
        now: int,
        answered: Mapping[str, bytes] | None = None,
        changed: Container[str] | None = None,
    ) -> None:
        """Record the state of `members`, which is gossip's full list, and forget nodes that have been missing too long.

        `answered` maps each member that has answered a ping at its address to the cluster key of its last answer, or to
        an empty key (see Node.get_answered_keys). With `changed`, only those names are updated."""
        by_name = {member.name: member for member in members}
        members = by_name.values()
        news = members if changed is None else [member for name, member in by_name.items() if name in changed]
        must_sort = changed is None
        for member in filter(self._is_storable, news):
            known, key = self._nodes.get(member.name), (answered or {}).get(member.name)
            if known is not None or self._make_room(member.meta, has_answered=key is not None):
                self._nodes[member.name] = _make_saved_node(member, known, now, key)
                must_sort |= key is not None and (known is None or not known.has_answered)
        if must_sort:
            self._nodes = dict(sorted(self._nodes.items(), key=lambda known: not known[1].has_answered))
        has_public = any(member.is_live and not is_hidden(member.endpoint.ip, member.meta) for member in members)
        is_connected = has_public and any(member.is_live for member in filter(self._is_storable, members))
        self._forget_expired(by_name, now, is_connected=is_connected)

    def record_addresses(self, working: Mapping[str, Address]) -> None:
        """Remember the addresses at which these nodes have answered, except those inside their tunnels."""
        for name, ip in working.items():
            node = self._nodes.get(name)
            if node is not None and ip != read_overlay_addr(node.meta) and node.proven_addr != str(ip):
                self._nodes[name] = replace(node, proven_addr=str(ip))

    def record_leave(self, name: str) -> None:
        """Record that a missing node has left, which only other members have witnessed."""
        if (node := self._nodes.get(name)) is not None:
            self._nodes[name] = replace(node, last_state=LastState.LEFT)

    def get(self, name: str) -> SavedNode | None:
        return self._nodes.get(name)

    def list_except(self, names: Container[str]) -> list[SavedNode]:
        return [node for name, node in self._nodes.items() if name not in names]

    def get_metadata(self, members: Iterable[Member]) -> dict[str, bytes]:
        """Return the last metadata of these members and of all remembered nodes, by name."""
        remembered = {name: node.meta or b"" for name, node in self._nodes.items()}
        return remembered | {member.name: member.meta for member in members}

    def mark_revoked(self, revoked: Collection[bytes]) -> None:
        """Mark the nodes whose key or token is in `revoked` as REVOKED. They stay in the list."""
        for name, node in self._nodes.items() if revoked else ():
            if is_revoked(node.meta, revoked):
                self._nodes[name] = replace(node, last_state=LastState.REVOKED)

    def forget(self, name: str) -> None:
        self._nodes.pop(name, None)

    def _is_storable(self, member: Member) -> bool:
        return member.name != self._own_name and is_valid_peer_name(member.name)

    def _make_room(self, meta: bytes, *, has_answered: bool) -> bool:
        """Return whether a new member fits. In a full list, a member that stays displaces a transient one, and among
        equals, one that `has_answered` displaces one that never has."""
        if len(self._nodes) < self._max_nodes:
            return True
        rank = is_transient(meta), not has_answered
        if all(rank):  # whoever holds a token can announce any number of these
            return False
        last = max(reversed(self._nodes.values()), key=_rank)
        if _rank(last) <= rank:
            return False
        del self._nodes[last.name]
        return True

    def _forget_expired(self, in_gossip: Container[str], now: int, *, is_connected: bool) -> None:
        """Forget the nodes outside gossip that have been missing too long, and correct implausible times."""
        for node in self.list_except(in_gossip):
            if is_transient(node.meta):
                patience = min(self._forget_after, FORGET_TRANSIENT_AFTER_S if is_connected else inf)
            else:
                patience = self._forget_after if is_connected else inf
            if patience < inf and now >= self._started_at + min(patience, MIN_SEARCH_S):
                seen = _plausible_time_or_now(node.last_alive_at, now)
                self._nodes[node.name] = replace(node, last_alive_at=seen)
                if now - seen > patience:
                    del self._nodes[node.name]


def _rank(node: SavedNode) -> tuple[bool, bool]:
    return is_transient(node.meta), not node.has_answered


def _make_saved_node(member: Member, known: SavedNode | None, now: int, key: bytes | None) -> SavedNode:
    """Merge gossip's view of `member` with its `known` entry. `key` is that of its last answer to a ping, if any."""
    # A member that was alive at the last call counts as alive until now.
    seen = now if member.is_live or known is None or known.last_state is LastState.ALIVE else known.last_alive_at
    meta = member.meta or (known.meta if known is not None else None)  # a Go node has none at first
    answered = key is not None or (known is not None and known.has_answered)
    name = fingerprint(key) if key else known.working_key if known is not None else b""
    # `wesher join` saves a contact without metadata, at the address at which it has answered.
    proven = "" if known is None else known.proven_addr or (known.gossip_addr if known.meta is None else "")
    has_left = member.state is NodeState.DEAD and known is not None and known.last_state is LastState.LEFT
    state = LastState.LEFT if has_left else _LAST_STATES[member.state]  # see `record_leave`
    return SavedNode(member.name, str(member.endpoint.ip), meta, seen, state, answered, name, proven)


def _plausible_time_or_now(seen: int | None, now: int) -> int:
    """Return `seen`, or `now` if it is unknown, in the future, or from before the clock was set."""
    return now if seen is None or seen > now or seen < MIN_VALID_TIME_S <= now else seen
