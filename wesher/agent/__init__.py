"""The agent: the unprivileged process that gossips with the other nodes and asks the helper for tunnels."""
