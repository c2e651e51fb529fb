"""A node that already knows some members."""

from __future__ import annotations

from tests.unit.agent.swim.single_node import alive, sealed
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.swim.node import Node


def make_node_with_members(*numbers: int) -> Node:
    """Return the node `me`, which knows the members n2, n3, … at the endpoints with these numbers."""
    node = make_node("me", endpoint(1))
    for number in numbers:
        node.receive_datagram(sealed(alive(f"n{number}", number)), endpoint(number), START)
    node.drain_actions()
    return node
