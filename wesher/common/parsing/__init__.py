"""Turning JSON from a process that may be hostile into typed values, without I/O.

Every program runs this, root's included. Start at bounded_json.py."""
