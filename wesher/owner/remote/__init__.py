"""The hosts: logging in, becoming root, and asking many at once."""
