"""Relaying WireGuard packets for nodes that have no direct path to each other."""
