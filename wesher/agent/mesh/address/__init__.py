"""This node's own addresses: the one that it advertises, and the one that it has in the overlay.

The agent runs this, without privileges, and it does no I/O. Start at nat.py or own_address.py."""
