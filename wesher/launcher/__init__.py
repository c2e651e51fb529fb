"""The launcher: it sets up a start with privilege, reads nothing from the network, and execs the helper or the
agent."""
