"""Faults of this host that the agent can't see, one in each module.

`sudo wesher` runs this, as root. Start at disks.py, the simplest."""
