"""Setting up this host's WireGuard link, wireguard-go, and the routes and firewall rules that go with them.

The launcher runs this, as root or with CAP_NET_ADMIN. Start at link_setup.py."""
