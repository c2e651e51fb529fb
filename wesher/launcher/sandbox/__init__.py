"""The seccomp filters and Landlock rules of each process, prepared before it starts.

The launcher runs this, as root or with CAP_NET_ADMIN. Start at profiles.py."""
