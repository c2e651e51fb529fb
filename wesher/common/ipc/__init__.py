"""The files and the socket through which the other programs on a host talk to the agent.

The agent is at one end, and a privileged process may be at the other. Start at control_socket.py."""
