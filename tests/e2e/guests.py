"""Connect a guest with the configuration that `wesher guest` prints."""

from __future__ import annotations

from tests.lab import Node

LINK = "wesher-guests"
FILE = f"/etc/wireguard/{LINK}.conf"


def connect(laptop: Node, settings: str) -> None:
    """Start the WireGuard app with the printed text."""
    laptop.write("/etc/wireguard/office.conf", settings.encode())
    laptop.run("wg-quick", "up", "office")
