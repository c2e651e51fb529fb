"""Unpack any of the three release files without installing it, and hand a package to its manager afterwards."""

from __future__ import annotations

import os
import sys
from typing import Final

from wesher.admin.installer import layout
from wesher.common.host.files import read_text
from wesher.common.host.packages import run_package_manager
from wesher.common.host.programs import run_program
from wesher.common.host.release import ROOT
from wesher.common.output.messages import UserError

_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}

_UNPACK: Final = {
    "run": '{ while read -r line && [ "$line" != "#archive" ]; do :; done; tar -xzf - -C "$tree"; } <"$file"',
    "deb": 'dpkg-deb --extract "$file" "$root"',
    # A minimal host with rpm has neither tar nor cpio.
    "rpm": 'rpm --checksig --nosignature "$file"; rpm2archive - <"$file" >"$root.tgz"; '
    '"$python" -I -m tarfile --filter tar --extract "$root.tgz" "$root"; rm "$root.tgz"',
}
"""Shell commands that put the release's directory at $tree, which is below $root. Each fails if $file is damaged."""

_QUERY: Final = {
    "deb": ("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}"),
    "rpm": ("rpm", "--query", "--queryformat=installed %{EVR}"),
}
_INSTALL: Final = {
    "deb": ("dpkg", "--install"),
    # The package depends on nothing but /bin/sh. rpm 6 demands a signature by default, but ours is on SHA256SUMS.
    "rpm": ("rpm", "--upgrade", "--oldpackage", "--replacepkgs", "--nodeps", "--nosignature"),
}


def get_format() -> str:
    return layout.get_package_format() or "run"


def get_suffix() -> str:
    """Return how the name of the file for this host ends, such as `amd64.deb`."""
    return f"{_ARCHITECTURES[os.uname().machine]}.{get_format()}"


def unpack(file: str, name: str) -> str:
    """Unpack the release `name` next to its `file`, and return that directory. Raises UserError or OSError."""
    root = f"{file}.unpacked"
    tree = f"{root}{ROOT}/{name}"
    os.makedirs(tree)
    variables = {"file": file, "root": root, "tree": tree, "python": sys.executable}
    done = run_program("sh", "-ec", _UNPACK[get_format()], variables=variables)

    if "No space left" in done.stderr or "quota" in done.stderr:
        raise UserError("the disk is full; free up 220 MB in /opt and try again")
    if done.returncode != 0:
        raise UserError("the release file is incomplete or damaged; download it again")
    if not read_text(f"{tree}/bin/wesher").startswith(f"#!{ROOT}/{name}/"):
        raise UserError(f"the file does not contain wesher {name}; give it its original name back")
    return tree


def is_registered(name: str) -> bool:
    """Return whether the package manager, if there is one, has completely installed the release `name`."""
    package = layout.get_package_format()
    if not package:
        return True
    status = run_program(*_QUERY[package], "wesher").stdout
    return status.replace("~", "") == f"installed {name}"


def register(file: str) -> None:
    """Install the package `file`, which deletes the previous release. Raises UserError or OSError."""
    run_package_manager(*_INSTALL[get_format()], file)
