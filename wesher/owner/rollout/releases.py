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
_MANAGERS: Final = {"deb": ("dpkg", "--install"), "rpm": ("rpm", "--upgrade", "--nodeps", "--nosignature")}
"""The publisher signs a release's checksums, and not the packages, which rpm 6 would by default refuse."""

_INSTALL_PACKAGE: Final = (
    'dir=$(mktemp -d -p /var/tmp); trap "rm -r $dir" EXIT; cat >"$dir/wesher.$0"; "$@" "$dir/wesher.$0"'
)


@dataclass(frozen=True, slots=True)
class Release:
    """The files of one release. They are held in memory, so they can't change after they have been checked.

    The key of each file is the end of its name, as in `amd64.run`.
    """

    version: str
    files: Mapping[str, bytes] = field(repr=False)

    @classmethod
    def read(cls, project: Project, paths: Sequence[str], publisher: str) -> Release:
        """Read and check the files at these `paths`, skipping companions such as SHA256SUMS.

        With a `publisher`, each file must be in the signed checksums next to it. Without one, it must lie outside the
        project's repository. Raises CommandError if a check fails or the files aren't from exactly one release, or
        OSError if one is unreadable.
        """
        versions = set()
        files = {}
        for argument in paths:
            if _COMPANION.fullmatch(os.path.basename(argument)):
                continue
            path = Path(argument)
            if not publisher:
                project.refuse_in_repository(str(path), "download it again, to a directory such as ~/Downloads")

            content = path.read_bytes()
            name_match = _FILE_NAME.fullmatch(path.name)
            if name_match is None:
                raise CommandError(f"{path} is not a release file; their names look like wesher-1.0.0-1-amd64.run")
            checksum_line = f"{sha256(content).hexdigest()}  {path.name}"
            if publisher and checksum_line not in _read_checksums(path.parent, publisher):
                raise CommandError(f"{path} is not the file that the publisher has signed; download it again")

            version, ending = name_match.groups()
            versions.add(version)
            files[ending] = content

        if len(versions) != 1:
            releases = " and ".join(sorted(versions)) or "no release"
            raise CommandError(f"these files are from {releases}; pick one release")
        return cls(versions.pop(), files)

    @classmethod
    def pack_own(cls) -> Release | None:
        """Return the release that this program runs from, or None if it came from a wheel. Raises OSError."""
        directory = find_release()
        if directory is None:
            return None

        content = io.BytesIO()
        with terminal.step("this computer", "packing its wesher"):
            write_installer(directory, token="", output=content)  # without a token, it installs but doesn't join
        architecture = _ARCHITECTURES[os.uname().machine.encode()]
        return cls(os.path.basename(directory), {f"{architecture}.run": content.getvalue()})

    def install(self, host: Host) -> None:
        """Install the release on a host, from its own kind of package if we have that, and otherwise from the .run
        file. Raises HostError if no file suits the host, or the installation fails."""
        system = host.run_ok(["sh", "-c", "uname -m; command -v dpkg || command -v rpm || true"]).output
        architecture = next((_ARCHITECTURES[word] for word in system.split() if word in _ARCHITECTURES), None)
        if architecture is None:
            raise HostError("there is no release for its architecture; install wesher there with pip")

        package_format = ""
        if b"/dpkg\n" in system:
            package_format = "deb"
        elif b"/rpm\n" in system:
            package_format = "rpm"
        package = self.files.get(f"{architecture}.{package_format}")
        installer = self.files.get(f"{architecture}.run")

        if package:
            # The script saves its input, the `package`, as wesher.deb or wesher.rpm, and runs `install_command` on it.
            install_command = wrap_in_retries(_MANAGERS[package_format])
            words = ["sh", "-ec", _INSTALL_PACKAGE, package_format, *install_command]
            host.run_ok(words, package, UPLOAD_TIMEOUT_S)
        elif installer:
            host.run_ok(["sh"], installer, UPLOAD_TIMEOUT_S)  # a .run file is a shell script
        else:
            raise HostError(f"it needs: --release wesher-{self.version}-{architecture}.run")


def is_release_file(path: str) -> bool:
    """Return whether a path has the name of a file that comes with a release, including its checksums."""
    return any(pattern.fullmatch(os.path.basename(path)) for pattern in (_FILE_NAME, _COMPANION))


def _read_checksums(directory: Path, publisher: str) -> list[str]:
    """Return the lines of SHA256SUMS. Raises CommandError if it is missing, or not signed by the key `publisher`."""
    sums = directory / "SHA256SUMS"
    signature = directory / "SHA256SUMS.sig"
    if not (sums.exists() and signature.exists()):
        raise CommandError(
            f"the mesh file names a publisher, so download SHA256SUMS and {signature.name} to {directory}"
        )

    content = sums.read_bytes()
    # ssh-keygen looks up the signer's key in a file, whose lines each have an identity of our choice and a public key.
    identity = "publisher"
    namespace = "wesher-release"  # a signature that the publisher has made for another purpose doesn't count
    with NamedTemporaryFile("w") as allowed_signers:
        print(identity, publisher, file=allowed_signers, flush=True)
        options = ["-f", allowed_signers.name, "-I", identity, "-n", namespace, "-s", str(signature.absolute())]
        verification = exchange(["ssh-keygen", "-Y", "verify", *options], content)
        if verification.status != 0:
            raise CommandError(f"{sums} is not signed by the publisher in the mesh file; don't install these files")
    return content.decode("latin-1").splitlines()


def fetch_installer(member: Host) -> bytes:
    """Return the member's own wesher as a .run file. Its token is blanked, so it installs without joining.

    Raises HostError if the member sends none.
    """
    done = member.run(["wesher", "invite", "--installer"], b"", CHANGE_TIMEOUT_S, _MAX_INSTALLER_BYTES)
    start = done.output.find(b"#!/bin/sh\n")  # skip whatever the login has printed before the script
    if done.status or start < 0:
        raise member.explain(done, "it has sent no installer")
    return re.sub(rb"\ntoken=\S*", b"\ntoken=", done.output[start:], count=1)
