"""Build the releases to measure, and make them run without installing them.

A release only runs from its own directory in /opt. This process therefore moves into a mount namespace, which the labs
inherit, and lays the releases over /opt there.
"""

import ctypes
import hashlib
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tests.lab.namespaces import LIBC

CHECKOUT: Final = Path(__file__).parents[3]
INPUTS: Final = Path("/var/cache/wesher/bench-inputs")  # the packages that go into a release
CLONE_NEWNS: Final = 0x20000

FIRST_NUMBER: Final = 900_001
"""The build number of the first release. No installed one has it, so each gets a directory of its own."""

_GIT: Final = ("git", "-c", f"safe.directory={CHECKOUT}", "-C", str(CHECKOUT))


class Release(NamedTuple):
    """The path of a `wesher` that can run here, and the .run file that it came from, if that is known."""

    program: str
    installer: Path | None = None


def find_commit(name: str) -> str | None:
    """Return the full hash of a commit, or None if the checkout has no such commit."""
    if not (CHECKOUT / ".git").exists():
        return None
    command = [*_GIT, "rev-parse", "--quiet", "--verify", "--end-of-options", f"{name}^{{commit}}"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip() or None


def export(commit: str, directory: Path) -> Path:
    """Write the files of a commit to a new `directory`, and return that."""
    directory.mkdir()
    subprocess.run(["tar", "-xC", directory], input=subprocess.check_output([*_GIT, "archive", commit]), check=True)
    return directory


def provide_releases(checkouts: Sequence[Path], work: Path) -> list[Release]:
    """Return a release of each checkout. They last as long as this process and the directory `work` do."""
    releases = [build(checkout, number, work) for number, checkout in enumerate(checkouts, FIRST_NUMBER)]
    if LIBC.unshare(CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "unshare")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "-t", "overlay", "-o", f"lowerdir={work}/opt:/opt", "overlay", "/opt"], check=True)
    return releases


def build(checkout: Path, number: int, work: Path) -> Release:
    """Build a release, and unpack it below `work`. It only runs once that is laid over /opt."""
    output = work / f"out-{number}"
    inputs = INPUTS / hash_dependencies(checkout)
    architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    options = ["--output", output, "--inputs", inputs, "--number", str(number)]
    subprocess.run([checkout / "dist/build.sh", *options, architecture, "run"], stdout=subprocess.DEVNULL, check=True)

    (installer,) = output.glob("*.run")
    header, _, archive = installer.read_bytes().partition(b"\n#archive\n")
    (home,) = re.findall(r"^home=(.+)$", header.decode(), re.MULTILINE)
    Path(f"{work}{home}").mkdir(parents=True)
    subprocess.run(["tar", "-xzC", f"{work}{home}"], input=archive, check=True)
    return Release(f"{home}/bin/wesher", installer)


def hash_dependencies(checkout: Path) -> str:
    """Builds with the same hash can share their downloads, and then differ only in wesher's own code."""
    debs = re.findall(r"^suite=.*?^\)$", (checkout / "dist/build.sh").read_text(), re.MULTILINE | re.DOTALL)
    return hashlib.sha256("".join([*debs, (checkout / "dist/requirements.txt").read_text()]).encode()).hexdigest()
