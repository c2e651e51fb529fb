"""The messages between wesher-owner, which runs as the user, and a node's `wesher rpc`, which runs as root.

Start at protocol.py."""
