"""Which members become WireGuard peers, with which addresses, subnets and names, and for how long.

The agent runs this, without privileges, and it does no I/O. Start at peer_selection.py."""
