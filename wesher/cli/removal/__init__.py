"""The commands that remove a node. The administrator runs them as root. Start at leave.py."""
