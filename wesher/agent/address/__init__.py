"""Underlay addresses: which one this node advertises, whether it is behind NAT, and where other members are.

The agent runs this, without privileges. Start at addresses.py."""
