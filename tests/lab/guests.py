"""Connect a guest with the configuration that `wesher guest` prints."""

from __future__ import annotations

from tests.lab import Node

LINK = "wesher-guests"
FILE = f"/etc/wireguard/{LINK}.conf"

_RESOLVCONF = b'#!/bin/sh\n[ "$1" != -a ] || cat >/etc/resolv.conf\n'


def connect(laptop: Node, settings: str) -> None:
    """Start the WireGuard app with the printed text."""
    install_resolvconf(laptop)
    laptop.write("/etc/wireguard/office.conf", settings.encode())
    laptop.run("wg-quick", "up", "office")


def install_resolvconf(laptop: Node) -> None:
    """Give wg-quick the program that it passes a `DNS =` line to."""
    laptop.run("mount", "-t", "tmpfs", "tmpfs", "/usr/local/sbin")
    laptop.write("/usr/local/sbin/resolvconf", _RESOLVCONF, 0o755)


def look_up(laptop: Node, name: str, *, over_tcp: bool = False) -> str | None:
    """Return the address that DNS has for a name. The laptop's own hosts file doesn't count."""
    options = f"RES_OPTIONS=timeout:3 attempts:1{' use-vc' if over_tcp else ''}"
    found = laptop.run("env", options, "getent", "--service=dns", "ahosts", name, check=False).stdout
    return found.split()[0] if found else None
