"""dist/build.sh is reproducible, and accounts for everything that it ships."""

from __future__ import annotations

import io
import shlex
import shutil
import subprocess
import tarfile
import tempfile
import zipfile
from pathlib import Path

import pytest

from tests.deploy.machine import CHECKOUT, MachineFactory
from tests.deploy.releases import ARCHITECTURE, NOW, RUN, get_inputs
from tests.lab import pages

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

OWN_FILES = ("./lib/packages/wesher/", "./lib/packages/privhelper/", "./bin/wesher", "./system/", "./licenses/")


def test_another_user_gets_the_same_bytes_from_the_archive_of_sources(factory: MachineFactory) -> None:
    """The second build follows the archive's README, in another directory and without a network. A stand-in replaces
    Debian's source packages, which are large, and which the build only copies."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
        first, inputs = Path(work, "first"), Path(work, "inputs")
        shutil.copytree(get_inputs(factory), inputs)
        (inputs / "sources").mkdir()
        (inputs / "sources/glibc.dsc").write_text("stand-in")
        subprocess.run([CHECKOUT / "dist/build.sh", "--inputs", inputs, "--output", first, ARCHITECTURE], check=True)
        subprocess.run(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=first, check=True)
        subprocess.run(["tar", "-xf", *first.glob("*-sources.tar"), "-C", work], check=True)
        (top,) = Path(work).glob("*-sources")
        assert (top / "inputs/sources/glibc.dsc").exists()
        subprocess.run(["chown", "-R", "nobody:", work], check=True)
        command = shlex.split((top / "README").read_text().partition("run: ")[2])
        offline = ["unshare", "--net", "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "env", "-i"]
        subprocess.run([*offline, "PATH=/usr/bin", *command], cwd=top, check=True)
        again = (top / "wesher/dist/out/SHA256SUMS").read_text().splitlines()
        assert len(again) == 5
        assert again == (first / "SHA256SUMS").read_text().splitlines()


def test_a_signed_release_passes_the_documented_check_and_a_forged_one_does_not(
    factory: MachineFactory, tmp_path: Path
) -> None:
    def run(commands: str) -> int:
        return subprocess.run(["sh", "-c", commands], cwd=tmp_path, check=False).returncode

    verify = pages.INSTALLATION.find('echo "publisher')
    assert run("ssh-keygen -qt ed25519 -N '' -f publisher && echo stale >SHA256SUMS.sig") == 0
    build = f"{CHECKOUT}/dist/build.sh --inputs {get_inputs(factory)} --output . {ARCHITECTURE} run --sign"
    assert (run(f"{build} SHA256SUMS.sig"), list(tmp_path.glob("*.run"))) == (1, [])
    assert (run(f"{build} publisher"), run(verify)) == (0, 0)
    for forgery in ("echo | tee -a *.whl", "sha256sum wesher-* >SHA256SUMS"):
        assert (run(forgery), run(verify) != 0) == (0, True)


@pytest.mark.parametrize("source", ["release", "checkout"])
def test_pip_installs_the_owners_wheel_without_a_compiler(releases: Path, tmp_path: Path, source: str) -> None:
    (wheel,) = (releases / NOW).glob("*.whl")
    subprocess.run(["/usr/bin/python3", "-m", "venv", tmp_path], check=True)
    pip = [f"{tmp_path}/bin/pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", wheel if source == "release" else CHECKOUT / "dist/owner"], check=True)
    assert subprocess.check_output([tmp_path / "bin/wesher-owner", "--version"], text=True) == f"v{NOW}\n"

    if source == "release":
        for platform in ("macosx_11_0_arm64", "macosx_11_0_x86_64", "manylinux2014_aarch64"):
            options = "--only-binary=:all:", f"--platform={platform}", "--python-version=3.12", f"--dest={tmp_path}"
            subprocess.run([*pip, "download", *options, wheel], check=True)


def read_bundled_files(script: bytes) -> dict[str, bytes]:
    """Return the contents of the files in the archive at the end of a release's script, by name."""
    files = {}
    with tarfile.open(fileobj=io.BytesIO(script.partition(b"\n#archive\n")[2])) as archive:
        for member in archive:
            file = archive.extractfile(member)
            if file:
                files[member.name] = file.read()
    return files


def collect_package_contents(inputs: Path, packages: dict[str, str]) -> set[bytes]:
    """Return the contents of all files of these packages, except Go's."""
    contents: set[bytes] = set()
    for path in inputs.iterdir():
        separator = "_" if path.suffix == ".deb" else "-"
        package = path.name.split(separator)[0]
        if package in packages and not path.name.startswith("golang-"):
            contents.update(read_contents(path))
    return contents


def test_every_bundled_file_comes_from_a_listed_package_with_a_license(factory: MachineFactory, releases: Path) -> None:
    script = (releases / RUN.locate(NOW).removeprefix("/srv/")).read_bytes()
    files = read_bundled_files(script)
    packages = {line.split()[0]: line.split()[2] for line in files["./licenses/PACKAGES"].decode().splitlines()}
    for source in packages.values():
        assert len(files[f"./licenses/{source}"]) > 500, source
    assert any(name.startswith("golang-") for name in packages)

    known = collect_package_contents(get_inputs(factory) / ARCHITECTURE, packages)
    foreign = {name for name in files if name.count("/") > 1 and not name.startswith(OWN_FILES)}
    unknown = {name for name in foreign if files[name] not in known and not name.endswith(".pyc")}
    assert unknown == {"./bin/python", "./bin/wireguard-go", "./bin/python._pth"}  # changed or made by the build
    assert not [name for name, content in files.items() if b"/tmp/tmp." in content]


@pytest.mark.parametrize(
    ("package", "old", "status"),
    [("libc6", "2.36-1", 1), ("golang-golang-x-net-dev", "0.1-1", 1), ("libc6", "99:1", 0)],
)
def test_a_release_is_outdated_if_debian_has_a_newer_package(
    factory: MachineFactory, tmp_path: Path, package: str, old: str, status: int
) -> None:
    """The other versions are from the future, because the cached inputs may really be outdated."""
    versions = {deb.name.split("_")[0]: "99:1" for deb in get_inputs(factory).glob("*/*.deb")} | {package: old}
    (tmp_path / "licenses").mkdir()
    (tmp_path / "licenses/PACKAGES").write_text("".join(f"{name} {version}\n" for name, version in versions.items()))
    file = tmp_path / f"wesher-{NOW}-1-{ARCHITECTURE}.run"
    file.write_bytes(b"#!/bin/sh\n#archive\n" + subprocess.check_output(["tar", "-cz", "./licenses"], cwd=tmp_path))
    done = subprocess.run([CHECKOUT / "dist/dev/outdated.sh", file], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (status, "")
    assert [line.partition(",")[0] for line in done.stdout.splitlines()] == [
        f"{file.name} has {package} {old}"
    ] * status


def read_contents(package: Path) -> list[bytes]:
    if package.suffix == ".whl":
        with zipfile.ZipFile(package) as wheel:
            return [wheel.read(name) for name in wheel.namelist()]
    content = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package])
    with tarfile.open(fileobj=io.BytesIO(content)) as deb:
        return [file.read() for one in deb if one.isfile() and (file := deb.extractfile(one))]
