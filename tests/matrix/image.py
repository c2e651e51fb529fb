"""The disk that every machine of the matrix starts from: Debian 12 after step 1 of the quick start.

Its administrator has done what careful ones do. systemd-networkd configures the network, a firewall drops everything
that the documents don't ask to open, and sysctl.d has the usual hardening.
"""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from tests.deploy.machine import MachineFactory
from tests.deploy.quick_start import SUDO
from tests.deploy.releases import NOW, SOURCES, make_releases, read_files
from tests.lab import pages

SUITE: Final = "bookworm"

FIREWALL: Final = """
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop
        ct state established,related accept
        iifname { lo, wgoverlay, wesher-guests } accept
        meta l4proto { icmp, icmpv6 } accept
        tcp dport 7946 accept
        udp dport { 7946, 51820, 51821 } accept
    }
}
"""
HARDENING: Final = """
net.ipv4.ip_forward = 0
net.ipv4.conf.all.rp_filter = 1
net.ipv4.conf.default.rp_filter = 1
net.ipv4.conf.all.accept_redirects = 0
net.ipv4.conf.all.send_redirects = 0
"""


@dataclass(frozen=True)
class Image:
    """The layers of the disk, and the directory with the release files, which machines see as /srv."""

    layers: tuple[Path, ...]
    srv: Path


def make_image(factory: MachineFactory) -> Image:
    """Return the image, which is cached until the product changes."""
    srv = make_releases(factory, ("run",))
    inputs = read_files(*SOURCES, "tests/matrix/image.py")
    directory = factory.get_cached_directory("matrix", inputs, partial(_fill, factory, srv))
    return Image((directory / "installed", factory.root), srv)


def _fill(factory: MachineFactory, srv: Path, directory: Path) -> None:
    with factory.machine(srv) as machine:
        machine.write("/usr/local/bin/sudo", SUDO, "755")
        machine.write("/etc/nftables.conf", FIREWALL)
        machine.write("/etc/sysctl.d/60-hardening.conf", HARDENING)
        machine.run_ok("sh", "-c", "rm /usr/lib/sysctl.d/*.conf")  # a container may only change `net`
        machine.run_ok("systemctl", "enable", "systemd-networkd", "nftables")
        machine.run_ok("sh", "-ec", f"cd /srv/{NOW}\n{pages.README.find('sudo sh wesher-')}")
        subprocess.run(["cp", "--archive", machine.layer()[0], directory / "installed"], check=True)
