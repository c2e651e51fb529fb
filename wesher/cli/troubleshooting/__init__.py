"""The commands that inspect a mesh and find its faults.

Some work for any user, and all drop root before they read the agent's answer. Start at status.py."""
