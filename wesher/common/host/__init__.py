"""Access to the operating system: addresses, clocks, users, files, processes and programs.

Every program runs this, root's included. Start at users.py and reader.py, which drop privileges."""
