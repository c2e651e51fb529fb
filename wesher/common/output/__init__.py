"""Writing to the terminal, the log and the journal.

Every program runs this, root's included. Start at messages.py."""
