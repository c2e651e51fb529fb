"""Cluster keys and the owner's signed statements, as they travel between members.

The agent runs this, without privileges. Start at keys.py."""
