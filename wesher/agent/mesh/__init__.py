"""Decisions about the members: their peers, paths, addresses, subnets and certificates.

The agent runs this, without privileges, and it does no I/O. Start at peers/."""
