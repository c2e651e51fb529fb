"""The overlay nets that a new mesh may get. The default, 10.0.0.0/8, is the Go wesher's. It would send most private
networks into the tunnels, and a phone's office along with them."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Network
from typing import Final

from privhelper.bounds import Network

_NETS: Final = [IPv4Network(f"10.{number}.0.0/16") for number in range(65, 88)]
"""Clouds, k3s, Podman and Kubernetes start with ranges below or above these."""


def list_free_nets(used_nets: Collection[Network]) -> list[IPv4Network]:
    """Return the nets that overlap none of the `used_nets`. Choose among them at random, because a net of its own also
    keeps the signatures of a mesh from being valid in another."""
    used_ipv4_nets = [used for used in used_nets if used.version == 4]
    return [net for net in _NETS if not any(net.overlaps(used) for used in used_ipv4_nets)]
