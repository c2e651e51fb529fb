"""Underlay addresses: which one this node advertises, and whether it is behind NAT.

The agent runs this, without privileges. Start at addresses.py."""
