"""The daemon's options, and the rules for their values. Nothing here does I/O.

Every program runs this, root's included. Start at options.py."""
