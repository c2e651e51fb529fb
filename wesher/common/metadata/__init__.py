"""The encoding of what a node advertises about itself by gossip. Nothing here does I/O.

The agent runs this, and so do root's commands. Start at node.py."""
