"""Finding the other nodes: joining through the contacts, listing each member's addresses, and reconnecting to members
that have gone missing.

The agent runs this, without privileges. Start at discovery.py."""
