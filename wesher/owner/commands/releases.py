"""Release files on this computer: checking them, and installing one on a host that has no wesher yet."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from wesher.common.host.packages import wrap_in_retries
from wesher.common.host.release import find_release
from wesher.common.host.repack import write_installer
from wesher.common.output.messages import CommandError
from wesher.owner import terminal
from wesher.owner.local.project import Project
from wesher.owner.process import exchange
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError

UPLOAD_TIMEOUT_S: Final = 1800.0

_FILE_NAME: Final = re.compile(r"wesher-([0-9]+\.[0-9]+\.[0-9a-z]+-[0-9]+)-((?:amd64|arm64)\.(?:run|deb|rpm))")
_COMPANION: Final = re.compile(r"wesher_owner-.*\.whl|SHA256SUMS.*|wesher-.*-sources\.tar")
"""What else a wildcard finds in the directory of a release."""

_MAX_INSTALLER_BYTES: Final = 1 << 27

_ARCHITECTURES: Final = {b"x86_64": "amd64", b"aarch64": "arm64"}
_MANAGERS: Final = {"deb": ("dpkg", "--install"), "rpm": ("rpm", "--upgrade", "--nodeps")}
_INSTALL_PACKAGE: Final = (
    'dir=$(mktemp -d -p /var/tmp); trap "rm -r $dir" EXIT; cat >"$dir/wesher.$0"; "$@" "$dir/wesher.$0"'
)


@dataclass(frozen=True, slots=True)
class Release:
    """`files` are by how their names end, as in `amd64.run`. They are in memory, so they stay as checked."""

    version: str
    files: Mapping[str, bytes] = field(repr=False)

    @classmethod
    def read(cls, project: Project, paths: Sequence[str], publisher: str) -> Release:
        """With a `publisher`, each file must be in the signed checksums next to it, and otherwise outside the project's
        repository. Raises CommandError or OSError."""
        versions, files = set(), {}
        for path in (Path(one) for one in paths if not _COMPANION.fullmatch(os.path.basename(one))):
            if not publisher:
                project.refuse_in_repository(str(path), "download it again, to a directory such as ~/Downloads")
            content = path.read_bytes()
            if (found := _FILE_NAME.fullmatch(path.name)) is None:
                raise CommandError(f"{path} is not a release file; their names look like wesher-1.0.0-1-amd64.run")
            if publisher and f"{sha256(content).hexdigest()}  {path.name}" not in _read_checksums(
                path.parent, publisher
            ):
                raise CommandError(f"{path} is not the file that the publisher has signed; download it again")
            versions.add(found[1])
            files[found[2]] = content
        if len(versions) != 1:
            raise CommandError(
                f"these files are from {' and '.join(sorted(versions)) or 'no release'}; pick one release"
            )
        return cls(versions.pop(), files)

    @classmethod
    def pack_own(cls) -> Release | None:
        """Return the release that this program runs from, or None if it came from a wheel. Raises OSError."""
        if (directory := find_release()) is None:
            return None
        with terminal.step("this computer", "packing its wesher"):
            write_installer(directory, "", content := io.BytesIO())
        architecture = _ARCHITECTURES[os.uname().machine.encode()]
        return cls(os.path.basename(directory), {f"{architecture}.run": content.getvalue()})

    def install(self, host: Host) -> None:
        """Use the host's own kind of package if there is one, and otherwise the .run file. Raises HostError."""
        system = host.run_ok(["sh", "-c", "uname -m; command -v dpkg || command -v rpm || true"]).output
        architecture = next((ours for theirs, ours in _ARCHITECTURES.items() if theirs in system.split()), None)
        if architecture is None:
            raise HostError("there is no release for its architecture; install wesher there with pip")
        package = "deb" if b"/dpkg\n" in system else "rpm" if b"/rpm\n" in system else ""
        if content := self.files.get(f"{architecture}.{package}"):
            manager = wrap_in_retries(_MANAGERS[package])
            host.run_ok(["sh", "-ec", _INSTALL_PACKAGE, package, *manager], content, UPLOAD_TIMEOUT_S)
        elif content := self.files.get(f"{architecture}.run"):
            host.run_ok(["sh"], content, UPLOAD_TIMEOUT_S)
        else:
            raise HostError(f"it needs: --release wesher-{self.version}-{architecture}.run")


def is_release_file(path: str) -> bool:
    return any(pattern.fullmatch(os.path.basename(path)) for pattern in (_FILE_NAME, _COMPANION))


def _read_checksums(directory: Path, publisher: str) -> list[str]:
    sums, signature = directory / "SHA256SUMS", directory / "SHA256SUMS.sig"
    if not (sums.exists() and signature.exists()):
        raise CommandError(
            f"the mesh file names a publisher, so download SHA256SUMS and {signature.name} to {directory}"
        )
    content = sums.read_bytes()
    with NamedTemporaryFile("w") as signers:
        print("publisher", publisher, file=signers, flush=True)
        options = "-f", signers.name, "-I", "publisher", "-n", "wesher-release", "-s", str(signature.absolute())
        if exchange(["ssh-keygen", "-Y", "verify", *options], content).status:
            raise CommandError(f"{sums} is not signed by the publisher in the mesh file; don't install these files")
    return content.decode("latin-1").splitlines()


def fetch_installer(member: Host) -> bytes:
    """Return the member's own wesher as a .run file that only installs. Raises HostError."""
    done = member.run(["wesher", "invite", "--installer"], b"", CHANGE_TIMEOUT_S, _MAX_INSTALLER_BYTES)
    start = done.output.find(b"#!/bin/sh\n")  # after any greeting
    if done.status or start < 0:
        raise member.explain(done, "it has sent no installer")
    return re.sub(rb"\ntoken=\S*", b"\ntoken=", done.output[start:], count=1)
