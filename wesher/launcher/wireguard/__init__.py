"""Setting up this host's WireGuard link, in the kernel or with wireguard-go."""
