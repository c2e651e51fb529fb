"""Bound what one node can add to the page. Its answer has room for 200,000 invented members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final, TypeVar

from wesher.common.config.options import MAX_PEERS_LIMIT
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.metadata.advertised_subnets import MAX_ADVERTISED_SUBNETS
from wesher.common.rpc.protocol import Facts, Guest, Member

MAX_STRANGERS: Final = 250
"""For the members that only one node knows of, and again for its guests that the file doesn't have."""

_MAX_REACHES: Final = 16  # that differ among one node's guests, since each can add columns to the matrix
_MAX_REACHED_NETS: Final = 64  # per guest

_T = TypeVar("_T", Guest, Member)


@dataclass(slots=True)
class Limits:
    """`exceeded` are the nodes whose facts `restrict` has cut short."""

    exceeded: set[str] = field(default_factory=set)

    def restrict(self, inventory: Inventory, facts: dict[str, Facts]) -> dict[str, Facts]:
        running = (one.running for one in facts.values() if one.running)
        witnesses = Counter(name for node in running for name in {one.name.raw for one in node.members})
        known = {*inventory.nodes, *(name for name, number in witnesses.most_common(MAX_PEERS_LIMIT) if number > 1)}
        kept = {name: _restrict(one, known, inventory) for name, one in facts.items()}
        self.exceeded = {name for name in facts if kept[name] != facts[name]}
        return kept


def _restrict(facts: Facts, known: set[str], inventory: Inventory) -> Facts:
    reaches = Counter(one.reach for one in facts.guests if len(one.reach) <= _MAX_REACHED_NETS)
    usual, listed = dict(reaches.most_common(_MAX_REACHES)), inventory.list_guests_of(facts.name.raw)
    facts = replace(facts, guests=_keep((one for one in facts.guests if one.reach in usual), listed))
    if (node := facts.running) is None:
        return facts
    members = _keep((one for one in node.members if len(one.subnets) <= MAX_ADVERTISED_SUBNETS), known)
    return replace(facts, running=replace(node, members=members, routes=node.routes[:MAX_ADVERTISED_SUBNETS]))


def _keep(devices: Iterable[_T], known: Container[str]) -> tuple[_T, ...]:
    strangers, unique = count(), {one.name.raw: one for one in devices}
    return tuple(one for name, one in unique.items() if name in known or next(strangers) < MAX_STRANGERS)
