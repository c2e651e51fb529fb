"""Debian packages that only a few tests need, for installing on a running machine, which has no network."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.releases import Layers


@contextmanager
def boot_with_packages(
    factory: MachineFactory, srv: Path, layers: Layers, names: Sequence[str], options: Sequence[str] = ()
) -> Iterator[Machine]:
    with factory.machine(srv, layers, options) as machine:
        install_packages(factory, machine, names)
        yield machine


def install_packages(factory: MachineFactory, machine: Machine, names: Sequence[str]) -> None:
    """Install the packages, which starts their services. They come from this host's mirror, so the machine must have
    the same release of Debian."""

    def download(directory: Path) -> None:
        (directory / "partial").mkdir()
        settings = [f"-oDir::State::status={factory.root}/var/lib/dpkg/status", f"-oDir::Cache::archives={directory}"]
        command = ["apt-get", "-qq", *settings, "-oDir::Cache::pkgcache=", "-oDebug::NoLocking=1", "install"]
        subprocess.run([*command, "--download-only", "--no-install-recommends", *names], check=True)

    directory = factory.get_cached_directory("+".join(("packages", *names)), b"", download)
    shutil.copytree(directory, f"/proc/{machine.pid}/root/packages")
    machine.run_ok("sh", "-ec", "DEBIAN_FRONTEND=noninteractive apt-get -qq install /packages/*.deb; rm -r /packages")
