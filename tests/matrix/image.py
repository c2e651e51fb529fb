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
from tests.deploy.releases import HANDED_OVER, LATER, NOW, WHEELS, copy_sources, read_files
from tests.matrix.pages import find_commands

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
    """The layers of the disk, and the directory with the sources, which machines see as /srv."""

    layers: tuple[Path, ...]
    srv: Path


def make_image(factory: MachineFactory) -> Image:
    """Return the image, which is cached until the product changes."""
    inputs = read_files(*HANDED_OVER, "tests/matrix/image.py")
    directory = factory.get_cached_directory("matrix", inputs, partial(_fill, factory))
    return Image((directory / "installed", factory.root), directory / "srv")


def _fill(factory: MachineFactory, directory: Path) -> None:
    srv = directory / "srv"
    copy_sources(factory, srv)
    installed, upgraded = (_install(factory, srv, version) for version in (NOW, LATER))
    # Most of an upgrade's time goes into building the new version's directory. The installer uses one that it finds,
    # so building it once here saves that time on every machine.
    tree = f"usr/local/lib/wesher/{LATER}"
    (upgraded / tree).rename(installed / tree)
    subprocess.run(["cp", "--archive", installed, directory / "installed"], check=True)


def _install(factory: MachineFactory, srv: Path, version: str) -> Path:
    """Set up a new machine with this version, and return the directory with the files that it wrote."""
    with factory.machine(srv) as machine:
        machine.write("/usr/local/bin/sudo", SUDO, "755")
        machine.write("/etc/nftables.conf", FIREWALL)
        machine.write("/etc/sysctl.d/60-hardening.conf", HARDENING)
        machine.run_ok("sh", "-c", "rm /usr/lib/sysctl.d/*.conf")  # a container may only change `net`
        machine.run_ok("systemctl", "enable", "systemd-networkd", "nftables")
        install = find_commands("README.md", "sudo dist/install.sh")
        machine.run_ok("sh", "-ec", f"cd /srv/{version}\n{install}", environment=WHEELS)
        return machine.layer()[0]
