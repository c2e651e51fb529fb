"""What a node remembers across restarts: its cluster keys, and the other nodes.

The agent writes the file, so the launcher and root's commands distrust it. Start at saved_state.py."""
