"""The commands that systemd or a container normally runs."""
