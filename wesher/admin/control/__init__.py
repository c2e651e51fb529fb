"""The client side of the control socket, through which commands talk to the agent."""
