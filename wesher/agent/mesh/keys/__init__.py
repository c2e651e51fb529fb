"""Who holds which cluster key, and whom the owners have approved or revoked.

The agent runs this, without privileges, and it does no I/O. Start at ownership.py."""
