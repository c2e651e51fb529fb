"""This machine as every process sees it: addresses, clocks, users, files, programs and systemd."""
