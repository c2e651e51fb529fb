"""This node's record of connections: its files, and what root's commands find in them. wesher/recorder writes it."""
