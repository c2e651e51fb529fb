"""The text that people read: faults, their fixes, and formatting. Nothing here does I/O.

Every program runs this, root's included. Start at faults.py."""
