"""Finding out how wesher is set up on this host: its units, their settings, and the running helper.

Root's commands, the launcher and the gateway are the main users. Start at instance.py."""
