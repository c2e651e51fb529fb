"""Which nodes a rollout changes at the same time.

Every node tests all its tunnels after each turn, so a large mesh can't afford many turns. They start small, while a
mistake is still likely, and then grow.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Final

from wesher.common.mesh_file.parser import allows_relaying
from wesher.common.rpc.protocol import Facts

TURN_SIZES: Final = (1, 8, 16, 32, 48)
"""The most nodes in each turn. The last size repeats."""


def list_redundant_groups(nodes: Iterable[Facts]) -> list[set[str]]:
    """Return the groups of two or more `nodes` that stand in for each other: the relays, and each subnet's gateways.

    A subnet's healthy gateways also form a second group, because an unhealthy gateway can't stand in for them.
    """
    groups: defaultdict[Hashable, set[str]] = defaultdict(set)
    for node in nodes:
        if node.running is None:
            continue
        name = node.name.raw
        if not node.running.is_hidden and _is_relay(node.saved_settings):
            groups["relays"].add(name)
        for route in node.running.routes:
            groups["gateways", route.subnet].add(name)
            if route.is_healthy:
                groups["healthy gateways", route.subnet].add(name)
    return [group for group in groups.values() if len(group) > 1]


def _is_relay(settings: Mapping[str, str]) -> bool:
    """Return whether a node's saved settings let it forward other nodes' packets."""
    try:
        return allows_relaying(settings)
    except ValueError:
        # The saved settings are invalid, so the node must be running with others. To be safe, count it as a relay.
        return True


def choose_turn(stages: Iterable[Sequence[str]], groups: Collection[set[str]], number: int) -> list[str]:
    """Return the nodes to change in the turn with this `number`, counting from 0.

    `stages` are the nodes that still wait, divided by priority. We fill the turn from the first stage, and only go on
    to the next if the whole stage is in the turn.

    Each of the `groups` is a set of nodes that stand in for each other, such as the relays. One of them must stay in
    service, so we skip a node if its whole group would otherwise be in the turn.
    """
    size = TURN_SIZES[min(number, len(TURN_SIZES) - 1)]
    turn: list[str] = []
    for stage in stages:
        for name in stage:
            if len(turn) == size:
                return turn
            completes_group = any(group.issubset([*turn, name]) for group in groups)
            if not completes_group:
                turn.append(name)

        if not set(stage).issubset(turn):  # later stages must wait for the nodes that were skipped
            break
    return turn
