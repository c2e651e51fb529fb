"""This host as every process sees it: addresses, clocks, users, files, processes, programs and systemd."""
