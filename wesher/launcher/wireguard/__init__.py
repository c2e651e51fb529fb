"""Setting up this host's WireGuard link, wireguard-go, and the routes and firewall rules that go with them."""
