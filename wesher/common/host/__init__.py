"""Access to the host, shared by all processes: addresses, clocks, users, files, processes, programs and systemd."""
