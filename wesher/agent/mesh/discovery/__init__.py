"""Which nodes are missing, and when to look for them again.

The agent runs this, without privileges, and it does no I/O. Start at known_nodes.py."""
