"""The virtual network of `tests.sim`, for the unit tests of the gossip."""

from tests.sim.network import KEY, PORT, START, TODAY, Host, VirtualNetwork, Weather, endpoint, make_node

__all__ = ["KEY", "PORT", "START", "TODAY", "Host", "VirtualNetwork", "Weather", "endpoint", "make_node"]
