"""The agent: the process that gossips with the other nodes and asks the helper for tunnels.

It faces the network, so it runs in a sandbox without privileges, and no other program imports it. swim/ and mesh/
decide, without any I/O, and the rest acts. Start at agent.py."""
