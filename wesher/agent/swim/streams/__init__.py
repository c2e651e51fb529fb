"""The gossip's exchanges over TCP.

The agent runs this, without privileges, and it does no I/O. Start at client.py."""
