"""Every member that this node has ever seen, with its last state, so that it can search for the missing ones.

Gossip forgets dead and departed members after a minute. After a longer partition, only this list can reconnect the two
halves, so it is kept in the state file.

    added        when gossip first reports the member. The list keeps that order, except that members that never
                 answered a ping come last. If the list is full, a member that answered replaces the last that did not
    revoked      when an owner revokes its key. This node stops searching for it, unless it may have a new key
    forgotten    by `wesher forget`, or after `--forget-after` without a sign of life. A node forgets no permanent
                 member while it is alone, or while it and all the members that it sees are hidden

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

from privhelper.bounds import Address
from wesher.agent.swim.member import Member
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.metadata.node import is_hidden, is_revoked, is_transient, read_overlay_addr
from wesher.common.state.cluster_keys import fingerprint
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.messages import NodeState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S

MIN_SEARCH_S: Final = 3600
"""How long the agent searches after it has started, before it forgets anybody. `--forget-after` may have run out while
this node was switched off, and its neighbours answer before its Internet connection is up."""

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

        self._nodes: dict[str, SavedNode] = {}
        for node in list(saved)[:max_nodes]:
            if node.name != own_name and is_valid_peer_name(node.name):
                last_alive_at = _plausible_time_or_now(node.last_alive_at, now)  # the Go wesher saves no time at all
                self._nodes[node.name] = replace(node, last_alive_at=last_alive_at)
        self._merge_unnamed_contacts()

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
        addresses = set()
        for node in self._nodes.values():
            address = read_overlay_addr(node.meta)
            if address is not None:
                addresses.add(address)
        return addresses

    def observe(
        self,
        members: Iterable[Member],
        now: int,
        answered: Mapping[str, bytes] | None = None,
        changed: Container[str] | None = None,
    ) -> None:
        """Record the state of `members`, which is gossip's full list, and forget nodes that have been missing too long.

        answered    for each member that has answered a ping, the cluster key of its last answer. The key is empty if
                    the member has only answered through intermediaries (see Node.get_answered_keys)
        changed     the names of the members to update, or None for all
        """
        by_name = {member.name: member for member in members}
        if changed is None:
            to_record = list(by_name.values())
        else:
            to_record = [member for name, member in by_name.items() if name in changed]

        has_first_answer = self._record_members(to_record, answered or {}, now)
        if has_first_answer or changed is None:
            # Move the nodes that have never answered to the end, since the order decides who is tried first.
            answered_first = sorted(self._nodes.values(), key=lambda node: not node.has_answered)
            self._nodes = {node.name: node for node in answered_first}

        self._merge_unnamed_contacts()
        self._forget_expired(by_name, now, is_connected=self._is_connected(by_name.values()))

    def record_addresses(self, working: Mapping[str, Address]) -> None:
        """Remember the addresses at which these nodes have answered, except those inside their tunnels."""
        for name, ip in working.items():
            node = self._nodes.get(name)
            if node is None or ip == read_overlay_addr(node.meta):
                continue
            if node.proven_addr != str(ip):
                self._nodes[name] = replace(node, proven_addr=str(ip))

    def record_leave(self, name: str) -> None:
        """Record that a missing node has left, which only other members have witnessed."""
        node = self._nodes.get(name)
        if node is not None:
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
        if not revoked:
            return
        for name, node in self._nodes.items():
            if is_revoked(node.meta, revoked):
                self._nodes[name] = replace(node, last_state=LastState.REVOKED)

    def forget(self, name: str) -> None:
        self._nodes.pop(name, None)

    def _merge_unnamed_contacts(self) -> None:
        """Drop each contact that `wesher join` has saved under its address, once a member is known to be there. A node
        that isn't approved yet, as the first one of a new mesh, tells a newcomer no name."""
        unnamed = {name for name, node in self._nodes.items() if node.is_mere_contact and name == node.gossip_addr}
        if not unnamed:
            return

        for node in self.list_except(unnamed):
            for address in unnamed.intersection((node.gossip_addr, node.proven_addr)):
                self._nodes.pop(address, None)
                self._nodes[node.name] = replace(node, proven_addr=node.proven_addr or address)

    def _is_storable(self, member: Member) -> bool:
        return member.name != self._own_name and is_valid_peer_name(member.name)

    def _is_connected(self, members: Collection[Member]) -> bool:
        """Return whether some live member is public, and this node isn't the only live one."""
        if not any(member.is_live and not is_hidden(member.endpoint.ip, member.meta) for member in members):
            return False
        return any(member.is_live and self._is_storable(member) for member in members)

    def _record_members(self, members: Iterable[Member], answered: Mapping[str, bytes], now: int) -> bool:
        """Add or update the entries of `members`, and return whether any has answered a ping for the first time."""
        has_first_answer = False
        for member in members:
            if not self._is_storable(member):
                continue
            known = self._nodes.get(member.name)
            answered_key = answered.get(member.name)
            has_answered = answered_key is not None

            if known is not None:
                self._nodes[member.name] = _update_saved_node(known, member, now, answered_key)
                if has_answered and not known.has_answered:
                    has_first_answer = True
            elif self._make_room(member.meta, has_answered=has_answered):
                self._nodes[member.name] = _make_saved_node(member, now, answered_key)
                if has_answered:
                    has_first_answer = True
        return has_first_answer

    def _make_room(self, meta: bytes, *, has_answered: bool) -> bool:
        """Return whether a new member with this `meta` fits. If the list is full, try to drop an entry for it.

        A newcomer can only displace an entry that is more dispensable than itself. In order, the most dispensable are:

        1. transient (token-admitted) members that have never answered a ping
        2. transient members that have answered
        3. permanent members that have never answered
        4. permanent members that have answered
        """
        if len(self._nodes) < self._max_nodes:
            return True

        is_newcomer_transient = is_transient(meta)
        if is_newcomer_transient and not has_answered:  # whoever holds a token can announce any number of these
            return False

        # Among equally dispensable entries, `reversed` makes `max` pick the last in the list.
        most_dispensable = max(reversed(self._nodes.values()), key=_rank_dispensability)
        entry_dispensability = _rank_dispensability(most_dispensable)
        newcomer_dispensability = (is_newcomer_transient, not has_answered)  # the same pair as `_rank_dispensability`
        if entry_dispensability <= newcomer_dispensability:
            return False
        del self._nodes[most_dispensable.name]
        return True

    def _forget_expired(self, in_gossip: Container[str], now: int, *, is_connected: bool) -> None:
        """Forget the nodes outside gossip that have been missing too long, and correct implausible times."""
        for node in self.list_except(in_gossip):
            patience_s = self._get_patience(node, is_connected=is_connected)
            has_searched_enough = now >= self._started_at + min(patience_s, MIN_SEARCH_S)
            if patience_s == inf or not has_searched_enough:
                continue

            last_alive_at = _plausible_time_or_now(node.last_alive_at, now)
            if now - last_alive_at > patience_s:
                del self._nodes[node.name]
            else:
                self._nodes[node.name] = replace(node, last_alive_at=last_alive_at)

    def _get_patience(self, node: SavedNode, *, is_connected: bool) -> float:
        """Return how many seconds a node may be missing before it is forgotten, or infinity."""
        if not is_transient(node.meta):
            return self._forget_after if is_connected else inf
        if is_connected:
            return min(self._forget_after, FORGET_TRANSIENT_AFTER_S)
        return self._forget_after


def _rank_dispensability(node: SavedNode) -> tuple[bool, bool]:
    """Return a sort key that is higher for the node that a full list gives up first."""
    return is_transient(node.meta), not node.has_answered


def _make_saved_node(member: Member, now: int, answered_key: bytes | None) -> SavedNode:
    """Return the entry for a new member. `answered_key` is the cluster key of its last answer to a ping, if any."""
    return SavedNode(
        name=member.name,
        gossip_addr=str(member.endpoint.ip),
        meta=member.meta or None,  # a Go node has none at first
        last_alive_at=now,
        last_state=_LAST_STATES[member.state],
        has_answered=answered_key is not None,
        working_key=fingerprint(answered_key) if answered_key else b"",
    )


def _update_saved_node(known: SavedNode, member: Member, now: int, answered_key: bytes | None) -> SavedNode:
    """Return the `known` entry, updated with gossip's view of `member`.

    `answered_key` says how the member has answered this node's pings:

    a cluster key    directly, and last with this key
    empty            only through intermediaries, so its key is unknown
    None             not at all
    """
    last_alive_at = known.last_alive_at
    was_alive = known.last_state is LastState.ALIVE
    if member.is_live or was_alive:  # a member that has only just gone counts as alive until now
        last_alive_at = now

    last_state = _LAST_STATES[member.state]
    if member.state is NodeState.DEAD and known.last_state is LastState.LEFT:
        last_state = LastState.LEFT  # gossip has missed the leave, but other members have reported it (`record_leave`)

    # `proven_addr` is where the member has answered. `wesher join` saves a contact that has answered without metadata,
    # and with that address in `gossip_addr`. Copy it, because the new entry takes `gossip_addr` from gossip.
    proven_addr = known.proven_addr
    if not proven_addr and known.meta is None:
        proven_addr = known.gossip_addr

    return SavedNode(
        name=member.name,
        gossip_addr=str(member.endpoint.ip),
        meta=member.meta or known.meta,  # a Go node has none at first
        last_alive_at=last_alive_at,
        last_state=last_state,
        has_answered=answered_key is not None or known.has_answered,
        working_key=fingerprint(answered_key) if answered_key else known.working_key,
        proven_addr=proven_addr,
    )


def _plausible_time_or_now(seen: int | None, now: int) -> int:
    """Return `seen`, or `now` if it is unknown, in the future, or from before the clock was set."""
    if seen is None or seen > now:
        return now
    if seen < MIN_VALID_TIME_S <= now:
        return now
    return seen
