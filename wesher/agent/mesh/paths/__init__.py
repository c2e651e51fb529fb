"""Whether a tunnel is direct or relayed, and when that changes.

The agent runs this, without privileges, and it does no I/O. Start at order.py, and then read selection.py."""
