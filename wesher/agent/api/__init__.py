"""The control socket, through which commands such as `wesher status` talk to the running agent.

The agent runs this, without privileges. Start at handlers.py."""
