"""The client side of the control socket, through which commands talk to the agent.

The commands connect as their caller, usually root, and most drop root before they ask. Start at daemon.py."""
