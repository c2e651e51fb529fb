"""The TCP connections that carry WireGuard's packets to a relay.

The agent runs this, without privileges, and it does no I/O. Start at carrier_format.py."""
