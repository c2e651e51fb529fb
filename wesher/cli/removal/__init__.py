"""The commands that remove a node."""
