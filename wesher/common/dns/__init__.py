"""Asking this host's resolvers directly, without the C library.

The agent, the guests' name server and the commands run this, but root only needs files.py. The other modules load
dnspython, which takes 3 MB, so import them on demand. Start at contacts.py."""
