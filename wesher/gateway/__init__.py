"""Forwarding on a node that is a gateway (subnet router) or serves guests.

`wesher gateway` runs this as root, and its watcher permanently, with CAP_NET_ADMIN under systemd. Root's other commands
borrow its reader of foreign firewalls. Only names/ reads from the network. Start at upkeep.py."""
