"""The versions that the tests install, as sources and as Debian packages: this checkout, and a later version.

There are two ways to install them, and the same tests for both.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final, Protocol

import pytest

from tests.deploy.machine import CHECKOUT, SUITES, Machine, MachineFactory, Result

NOW: Final = "0.1.0"
LATER: Final = "99.0.1"
"""This version with a higher number."""

EPOCH: Final = "1700000000"
WHEELS: Final = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/srv/wheels", "SOURCE_DATE_EPOCH": EPOCH}
LIB: Final = "/usr/local/lib/wesher"
"""Where the script keeps a directory for each version."""

HANDED_OVER: Final = ("wesher", "privhelper", "dist", "pyproject.toml", "README.md", "CHANGELOG.md", "LICENSE")


def make_releases(factory: MachineFactory) -> Path:
    """Return a machine's /srv: the wheels, and each version as sources, as a package, and as the script builds it."""
    return factory.get_cached_directory("releases", read_files(*HANDED_OVER), lambda srv: _fill(factory, srv))


def read_files(*names: str) -> bytes:
    """Return the content of these files and directories of the checkout, for a hash."""
    files = [path for name in names for path in (CHECKOUT / name, *sorted((CHECKOUT / name).rglob("*")))]
    return b"\0".join(path.read_bytes() for path in files if path.is_file() and "__pycache__" not in path.parts)


def copy_sources(factory: MachineFactory, srv: Path) -> None:
    """Put the sources of both versions into `srv`, along with the wheels that they need."""
    shutil.copytree(factory.wheels, srv / "wheels")
    for version in (NOW, LATER):
        sources = srv / version
        sources.mkdir()
        for name in HANDED_OVER:
            copy(CHECKOUT / name, sources / name)
        replace_text(sources / "wesher/version.py", f'\nVERSION = "{NOW}"\n', f'\nVERSION = "{version}"\n')


def _fill(factory: MachineFactory, srv: Path) -> None:
    copy_sources(factory, srv)
    packages = srv / "packages"
    packages.mkdir()
    (srv / "built").mkdir()
    with factory.machine(srv) as machine:
        for version in (NOW, LATER):
            machine.run_ok(f"/srv/{version}/dist/build.sh", "--output", "/var/tmp/out", environment=WHEELS)
            machine.run_ok(f"/srv/{version}/dist/install.sh", environment=WHEELS)
            subprocess.run(["cp", "--archive", machine.written_files / LIB[1:] / version, srv / "built"], check=True)
        for path in (machine.written_files / "var/tmp/out").iterdir():
            shutil.copy2(path, packages)


def copy(source: Path, target: Path) -> None:
    """Copy a file or a directory, without the files that a run of it has made."""
    if source.is_dir():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__", "out"))
    else:
        shutil.copy2(source, target)


def replace_text(path: Path, old: str, new: str) -> None:
    """Replace a text that occurs once in a file."""
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


class Way(Protocol):
    """A way to install wesher."""

    prefix: str

    def install(self, machine: Machine, version: str) -> Result:
        """Install this version, or replace the installed one by it."""

    def uninstall(self, machine: Machine) -> Result:
        """Remove wesher, but keep its state and its settings."""

    def purge(self, machine: Machine) -> Result:
        """Remove everything."""


class Script:
    """The scripts dist/install.sh and dist/uninstall.sh."""

    prefix = "/usr/local"

    def install(self, machine: Machine, version: str, *options: str) -> Result:
        """Install this version quickly. The script spends most of its time building the version's directory, but uses
        one that it finds."""
        machine.run_ok("sh", "-ec", f"mkdir -p {LIB}; test -d {LIB}/{version} || cp -a /srv/built/{version} {LIB}")
        return self.run(machine, version, *options)

    def run(self, machine: Machine, version: str, *options: str) -> Result:
        """Run the script as an operator does, with nothing prepared."""
        return machine.run(f"/srv/{version}/dist/install.sh", *options, environment=WHEELS)

    def uninstall(self, machine: Machine) -> Result:
        """Run the script that was installed with wesher."""
        return machine.run(f"{self.prefix}/lib/wesher/current/uninstall.sh")

    def purge(self, machine: Machine) -> Result:
        """Run the script of the sources, because the installed one may be gone."""
        return machine.run(f"/srv/{NOW}/dist/uninstall.sh", "--purge")


class Package:
    """The Debian package."""

    prefix = "/usr"

    def install(self, machine: Machine, version: str) -> Result:
        """Install the package with dpkg, as apt does."""
        (package,) = (machine.srv / "packages").glob(f"wesher_{version}+*.deb")
        return machine.run("dpkg", "--install", f"/srv/packages/{package.name}")

    def uninstall(self, machine: Machine) -> Result:
        """Remove the package, but not its configuration."""
        return machine.run("dpkg", "--remove", "wesher")

    def purge(self, machine: Machine) -> Result:
        """Remove the package and its configuration."""
        return machine.run("dpkg", "--purge", "wesher")


SCRIPT: Final = Script()
PACKAGE: Final = Package()
WAYS: Final[dict[str, Way]] = {"script": SCRIPT, "package": PACKAGE}

Layers = tuple[Path, ...]

on_each_debian = pytest.mark.parametrize("factory", SUITES, indirect=True)
"""Marks a test whose result depends on the version of Python, systemd or dpkg. All others run on Debian 12 only."""
