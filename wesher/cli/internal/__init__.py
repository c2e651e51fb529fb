"""The commands that --help leaves out, because only wesher's units, installers and wesher-owner run them.

They run as root, or with CAP_NET_ADMIN. Start at service.py for the units, and at rpc.py for wesher-owner."""
