"""Turning members into WireGuard tunnels: choosing peers, paths and gateways, and passing them to the helper.

The agent runs this, without privileges. Start at tunnels.py."""
