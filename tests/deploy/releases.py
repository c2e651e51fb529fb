"""The release files that the tests install, built from this checkout as two versions, and the ways to install them."""

from __future__ import annotations

import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import CHECKOUT, SUITES, Machine, MachineFactory, Result
from wesher.version import VERSION

NOW: Final = VERSION
LATER: Final = "99.0.1"
"""The same code with a higher number."""

EARLIER: Final = "1.0.0"
"""The release from which a mesh must be able to upgrade."""

TOO_OLD: Final = "0.9.0"
"""A build from before EARLIER and the record of connections, with a lower number. Only EARLIER may replace it."""

_COMMITS: Final = {EARLIER: "73a6336b", TOO_OLD: "d077ac9e"}
"""Building these needs a clone with its history."""

ROOT: Final = "/opt/wesher"
ARCHITECTURE: Final = {"x86_64": "amd64", "aarch64": "arm64"}[subprocess.getoutput("uname -m")]

SOURCES: Final = (
    *("wesher", "privhelper", "docs", "pyproject.toml", "LICENSE"),
    *(f"dist/{name}" for name in "build.sh requirements.txt release systemd owner".split()),
    *(f"dist/dev/{name}" for name in "apt.sh debian.sh manpages.py".split()),
)
"""Everything that goes into a release."""


def make_releases(factory: MachineFactory, formats: tuple[str, ...] = ("run", "deb", "rpm")) -> Path:
    """Return a machine's /srv, which has a directory of release files for each version."""

    def fill(srv: Path) -> None:
        inputs = get_inputs(factory)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda version: build(version, inputs, srv / version, ARCHITECTURE, *formats), (NOW, LATER)))

    return factory.use_cache("+".join(("releases", *formats)), read_files(*SOURCES), fill)


def make_upgrade_releases(factory: MachineFactory, *versions: str) -> Path:
    """Like `make_releases`, with these `versions` too, each of which is EARLIER or TOO_OLD."""
    releases = make_releases(factory)
    srv = factory.directory(f"releases-since-{min(versions)}")
    subprocess.run(["cp", "--archive", "--link", *releases.iterdir(), srv], check=True)

    def build_earlier(version: str, output: Path) -> None:
        with tempfile.TemporaryDirectory() as checkout:
            archive = subprocess.check_output(["git", "archive", _COMMITS[version]], cwd=CHECKOUT)
            subprocess.run(["tar", "-xC", checkout], input=archive, check=True)
            build(version, get_inputs(factory), output, ARCHITECTURE, "run", "deb", checkout=Path(checkout))

    for version in versions:
        earlier = factory.use_cache(f"earlier+{version}", _COMMITS[version].encode(), partial(build_earlier, version))
        subprocess.run(["cp", "--archive", "--link", earlier, srv / version], check=True)
    return srv


def get_inputs(factory: MachineFactory, architecture: str = ARCHITECTURE) -> Path:
    """Return a directory for `dist/build.sh --inputs` that has the packages for this architecture."""

    def download(inputs: Path) -> None:
        command = [f"{CHECKOUT}/dist/build.sh", "--inputs", str(inputs), architecture, "inputs"]
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL)

    return factory.use_cache(f"inputs+{architecture}", read_files("dist/build.sh", "dist/requirements.txt"), download)


def build(version: str, inputs: Path, output: Path, *targets: str, checkout: Path = CHECKOUT) -> None:
    """Run dist/build.sh on a copy of the sources that has this version number."""
    with tempfile.TemporaryDirectory() as sources:
        subprocess.run(["cp", "--recursive", "--parents", *SOURCES, sources], cwd=checkout, check=True)
        path = Path(sources, "wesher/version.py")
        path.write_text(re.sub(r"(?m)^VERSION = .*", f'VERSION = "{version}"', path.read_text()))
        run = partial(subprocess.run, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        command = [f"{sources}/dist/build.sh", "--inputs", inputs, "--output", output, *targets]
        run(["env", "SOURCE_DATE_EPOCH=1700000000", *command])


def read_files(*names: str) -> bytes:
    """Return the content of these files and directories of the checkout, for a hash."""
    files = [path for name in names for path in (CHECKOUT / name, *sorted((CHECKOUT / name).rglob("*")))]
    return b"\0".join(path.read_bytes() for path in files if path.is_file() and "__pycache__" not in path.parts)


@dataclass(frozen=True)
class Way:
    """One of the release files, and the commands that install and remove it."""

    suffix: str
    installer: str
    remover: str

    def locate(self, version: str = NOW) -> str:
        """Return the file's path on a machine."""
        return f"/srv/{version}/wesher-{version}-1-{ARCHITECTURE}.{self.suffix}"

    def install(self, machine: Machine, version: str = NOW, *arguments: str) -> Result:
        """Install this version, or replace the installed one with it."""
        return machine.run(*self.installer.split(), self.locate(version), *arguments)

    def uninstall(self, machine: Machine) -> Result:
        return machine.run(*self.remover.split())


RUN: Final = Way("run", "sh", "wesher uninstall")
DEB: Final = Way("deb", "dpkg --install", "dpkg --remove wesher")
# Debian's rpm knows of no package that provides /bin/sh.
RPM: Final = Way("rpm", "rpm --upgrade --oldpackage --replacepkgs --nodeps", "rpm --erase wesher")


def assert_one_error(done: Result, text: str) -> None:
    assert (done.status, done.out, len(done.err.splitlines())) == (1, "", 1), done
    assert done.err.startswith("wesher: error: ")
    assert text in done.err


Layers = tuple[Path, ...]

on_each_debian = pytest.mark.parametrize("factory", SUITES, indirect=True)
"""Marks a test whose result depends on the version of systemd or dpkg. All others run on Debian 12 only."""
