"""Turning members into WireGuard tunnels: choosing peers, paths and gateways, and passing them to the helper."""
