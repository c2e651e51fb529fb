"""Relaying WireGuard packets for nodes that have no direct path to each other.

The agent runs this, without privileges. Start at forwarding.py."""
