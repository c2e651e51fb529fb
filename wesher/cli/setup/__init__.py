"""The commands that set up a mesh. The administrator runs them as root. Start at join.py."""
