"""Underlay addresses: which one this node advertises, whether it is behind NAT, and where other members are."""
