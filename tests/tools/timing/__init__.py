"""Measure the gossip's timing profiles in virtual time, for docs/internals/timing.md."""
