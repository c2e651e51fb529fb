"""The hosts: logging in, becoming root, and asking many at once.

wesher-owner runs this, as the user. Start at session.py."""
