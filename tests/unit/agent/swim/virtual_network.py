"""The virtual network of `tests.sim`, and questions about its hosts, for the unit tests of the gossip."""

from collections.abc import Iterable

from tests.sim.network import KEY, PORT, START, TODAY, Host, VirtualNetwork, Weather, endpoint, make_node
from wesher.common.wire.messages import NodeState

__all__ = [
    "KEY",
    "PORT",
    "START",
    "TODAY",
    "Host",
    "VirtualNetwork",
    "Weather",
    "all_count_live",
    "all_see_live",
    "all_see_state",
    "endpoint",
    "make_node",
]


def all_see_state(hosts: Iterable[Host], name: str, state: NodeState) -> bool:
    """Return whether the member `name` has this state at each of the hosts."""
    return all(host.state_of(name) is state for host in hosts)


def all_see_live(hosts: Iterable[Host], name: str) -> bool:
    """Return whether each of the hosts considers the member `name` alive or suspect."""
    return all(name in host.live() for host in hosts)


def all_count_live(hosts: Iterable[Host], count: int) -> bool:
    """Return whether each of the hosts knows exactly `count` live members, itself included."""
    return all(len(host.live()) == count for host in hosts)
