"""What the commands of `wesher` do to a node. Start in wesher/cli, at the command that you are interested in.

This runs as root, except that most commands drop root before they read the agent's answer (host/reader.py)."""
