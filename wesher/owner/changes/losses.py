"""Tell whether a change has cost any tunnels, or a laptop has merely fallen asleep meanwhile.

To the nodes that were just changed, the two look alike. So a node that has vanished only counts as asleep if all of
this holds:

- The command hasn't changed that node itself.
- It doesn't answer its login, and no node has a tunnel to it any more.
- An unchanged node has lost it too, although that tunnel depended on no changed node. A node that has rolled back is
  unchanged again.
- So has a node outside the latest turn, although that tunnel depended on no node in the turn. This is usually the same
  node, and matters because even a change that was rolled back has restarted its node.

So the command has to stop if it has just changed the only public node, or if no unchanged node is left.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Tunnels:
    """One node's test of its tunnels.

    working        the peers that have answered
    gone           those that have left or been revoked, which no change on another node can cause
    independent    the working ones whose tunnels need no third node
    relays         for each working one whose tunnel is relayed, the relay
    """

    working: Collection[str] = frozenset()
    gone: Collection[str] = frozenset()
    independent: Collection[str] = frozenset()
    relays: Mapping[str, str] = field(default_factory=dict)

    def avoids(self, peer: str, nodes: Collection[str]) -> bool:
        """Return whether the tunnel to `peer` is known to work without any of these `nodes`."""
        if peer in self.relays:
            return self.relays[peer] not in nodes
        return peer in self.independent


@dataclass(frozen=True, slots=True)
class Survey:
    """One round of tests. `tunnels` has the result of each node that has run its test. The other nodes are
    `unreachable` over ssh, or have `failed` in another way."""

    tunnels: Mapping[str, Tunnels]
    unreachable: Collection[str] = ()
    failed: Collection[str] = ()

    def has_sign_of(self, name: str) -> bool:
        """Return whether the node shows a sign of life: it has answered its login, or any node through a tunnel."""
        if name in self.tunnels or name in self.failed:
            return True
        return any(name in tunnels.working for tunnels in self.tunnels.values())


@dataclass(frozen=True, slots=True)
class Losses:
    """What has stopped working.

    lost        for each node, the peers that it has lost, apart from those that are asleep
    silent      the nodes that no longer test their tunnels, also apart from those that are asleep
    asleep      the nodes that have vanished, but not because of the change
    doubtful    the other nodes that have vanished, which may be either asleep or cut off
    """

    lost: Mapping[str, Collection[str]] = field(default_factory=dict)
    silent: Collection[str] = ()
    asleep: Collection[str] = ()
    doubtful: Collection[str] = ()

    @property
    def may_be_due_to_change(self) -> bool:
        return bool(self.lost or self.silent)

    @property
    def is_only_sleep(self) -> bool:
        return bool(self.asleep) and not self.may_be_due_to_change

    @property
    def is_empty(self) -> bool:
        return not (self.may_be_due_to_change or self.asleep)


def find_losses(
    before: Mapping[str, Tunnels], after: Survey, turn: Collection[str], changed: Collection[str]
) -> Losses:
    """Return what has stopped working, given the tunnels from `before` and `after` the latest change.

    A rollout changes the nodes in turns, a few at a time. `turn` has the nodes of the latest turn, including those that
    have rolled back. `changed` has the nodes of all turns so far that have kept their change, or may have.

    A node that has vanished for reasons of its own, as when a laptop is closed, is `asleep`, and doesn't count as a
    loss. If a change may be why it has vanished, it is `doubtful`.
    """
    lost_peers = {name: _list_lost(before[name], tunnels) for name, tunnels in after.tunnels.items()}
    silent = {*after.unreachable, *after.failed}  # these haven't run their test
    vanished = _list_vanished(after, silent, lost_peers)

    asleep = set()
    for name in vanished:
        if name in changed or name in turn:
            continue
        former_peers = _list_former_peers(name, before, lost_peers)
        is_unrelated_to_changes = _is_loss_unrelated(name, former_peers, changed=changed)
        # A node that has rolled back isn't in `changed`. But it has restarted in this turn, which can cost tunnels too.
        if is_unrelated_to_changes and _is_loss_unrelated(name, former_peers, changed=turn):
            asleep.add(name)

    unexplained_losses = {}
    for name, peers in lost_peers.items():
        unexplained_peers = peers - asleep
        if unexplained_peers:
            unexplained_losses[name] = sorted(unexplained_peers)

    return Losses(
        lost=unexplained_losses,
        silent=sorted(silent - asleep),
        asleep=sorted(asleep),
        doubtful=sorted(vanished - asleep),
    )


def _list_vanished(survey: Survey, silent: set[str], lost_peers: Mapping[str, set[str]]) -> set[str]:
    """Return the nodes that show no sign of life at all. The candidates are the `silent` ones, which haven't run their
    test, and the peers that any node has lost."""
    candidates = set(silent)
    for peers in lost_peers.values():
        candidates.update(peers)
    return {name for name in candidates if not survey.has_sign_of(name)}


def _list_former_peers(
    name: str, before: Mapping[str, Tunnels], lost_peers: Mapping[str, set[str]]
) -> dict[str, Tunnels]:
    """Return the nodes that have lost their tunnel to `name`, each with the tunnels that it had `before`."""
    return {node: before[node] for node, peers in lost_peers.items() if name in peers}


def _is_loss_unrelated(name: str, former_peers: Mapping[str, Tunnels], changed: Collection[str]) -> bool:
    """Return whether any of the `former_peers` has lost a tunnel to `name` in which no `changed` node had a part.

    That peer must not have been changed itself, and its tunnel must have worked without any such node.
    """
    return any(peer not in changed and tunnels.avoids(name, changed) for peer, tunnels in former_peers.items())


def _list_lost(before: Tunnels, after: Tunnels) -> set[str]:
    return set(before.working).difference(after.working, after.gone)
