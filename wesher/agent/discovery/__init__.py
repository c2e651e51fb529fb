"""Finding the other nodes: joining through the contacts, and reconnecting to members that have gone missing.

The agent runs this, without privileges. Start at discovery.py."""
