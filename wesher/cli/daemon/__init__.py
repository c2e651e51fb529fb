"""The commands that systemd or a container normally runs.

They start as root, or as their unit's user, which may have CAP_NET_ADMIN. Start at run.py."""
