"""Failure detection: whom to ping, how long to wait, and when to give a member up.

The agent runs this, without privileges, and it does no I/O. Start at prober.py."""
