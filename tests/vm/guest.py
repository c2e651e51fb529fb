"""A Debian guest in QEMU, for tests that need another kernel than the host's. It starts for each job, and then ends.

The guest runs the present state of the checkout, which it gets with the job. It uses KVM where the host has it.
Elsewhere it is emulated, starts in about 6 s, and programs need 12 to 16 times as long as on the host. So there are few
jobs, and each of them does much.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import importlib.metadata
import io
import os
import platform
import py_compile
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from py_compile import PycInvalidationMode
from typing import Final

from packaging.requirements import Requirement

from tests.lab.locks import open_lock

CHECKOUT: Final = Path(__file__).parent.parent.parent
JOB_FILES: Final = ("wesher", "privhelper", "security", "tests", "dist", "docs", "README.md", "pyproject.toml")
"""The files of the checkout that a job gets."""

IMAGE: Final = Path(__file__).parent / "image"
CACHE: Final = Path("/var/cache/wesher/vm")
WESHER: Final = "wesher"
PACKAGES: Final = (WESHER, "pytest", "pytest-timeout", "hypothesis")
"""The Python packages in the guest. They and their dependencies are copied from this host."""

SILENT, NO_RESULT = 124, 125
"""Exit statuses of a job without its own: no output for too long, or the guest ended without a status."""

DEBIAN, PYTHON = "bookworm", (3, 11)
TOOLS: Final = {
    "qemu-system-x86_64": "qemu-system-x86",
    "mmdebstrap": "mmdebstrap",
    "mkfs.ext4": "e2fsprogs",
    "depmod": "kmod",
    "cpio": "cpio",
    "setpriv": "util-linux",
}
"""Programs and their Debian packages."""

KERNEL_ARGUMENTS: Final = (
    "console=ttyS0 quiet systemd.unit=job.service systemd.show_status=0 cryptomgr.notests "
    "mitigations=off tsc=reliable no_timer_check rcupdate.rcu_expedited=1 random.trust_cpu=on "
    "norandmaps init_on_alloc=0"
)
"""Chosen for speed under emulation. The last two alone save about a quarter of the CPU time."""


@dataclass(frozen=True)
class Variant:
    """A kind of guest: its name for image/build.sh, and what it adds to the kernel's and QEMU's arguments."""

    name: str
    kernel_arguments: str
    qemu_options: tuple[str, ...] = ()


PLAIN: Final = Variant("plain", "panic=-1 audit=0", ("-no-reboot",))
SELINUX: Final = Variant("selinux", "security=selinux sysctl.kernel.printk_ratelimit=0 systemd.wants=multi-user.target")
"""SELinux enforces, and logs every denial. The job may reboot, and then runs again, alongside the enabled services."""


@dataclass(frozen=True)
class Result:
    """The result of a job: its exit status, and its output and errors together."""

    status: int
    output: str


@functools.cache
def find_missing_requirement() -> str | None:
    """Return what prevents a guest on this host, in a few words, or None."""
    if os.geteuid() != 0:
        return "not root"
    if (platform.machine(), platform.freedesktop_os_release().get("VERSION_CODENAME")) != ("x86_64", DEBIAN):
        return f"not Debian {DEBIAN} on amd64, of which the guest is made"
    if sys.version_info[:2] != PYTHON:
        return "this Python's packages are not for the guest's, which is {}.{}".format(*PYTHON)
    absent = {package for program, package in TOOLS.items() if shutil.which(program) is None}
    return f"not installed: {', '.join(sorted(absent))}" if absent else None


class Guest:
    """An image for jobs: `with Guest() as guest:`. If its sources have changed, a new one is built in half a minute.

    Raise RuntimeError if the image cannot be built.
    """

    def __init__(self, variant: Variant = PLAIN) -> None:
        self._variant = variant

    def __enter__(self) -> Guest:
        CACHE.mkdir(parents=True, exist_ok=True)
        self._lock = open_lock("vm")
        self._image = CACHE / f"{_fingerprint()}.{self._variant.name}"
        fcntl.flock(self._lock, fcntl.LOCK_SH)
        while not self._image.is_dir():
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            if not self._image.is_dir():
                _build_image(self._image, self._variant)
            fcntl.flock(self._lock, fcntl.LOCK_SH)
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.close()

    def run(self, script: str, longest_silence: float, files: Sequence[Path] = ()) -> Result:
        """Start the guest, run `script` with sh as root in the checkout, and switch the guest off. `files` are in
        the checkout's parent directory.

        A job may take any time as long as it writes something. After `longest_silence` seconds without output, the
        guest is killed. On a busy machine, each job is slow, but only a stuck job is silent. The console doesn't
        count, because a kernel that has locked up keeps reporting that there.
        """
        with tempfile.TemporaryDirectory(prefix="wesher-guest-") as directory:
            work = Path(directory)
            _write_job(work / "job.tar", script, files)
            for name in ("output", "status", "console", "errors"):
                (work / name).touch()
            with (work / "errors").open("w") as errors:
                # With PDEATHSIG, the guest ends when the tests end, whatever the reason is.
                command = ["setpriv", "--pdeathsig", "KILL", "--", *_qemu(self._image, self._variant, work)]
                # Linux shares the CPUs fairly among sessions, and a run cannot finish before the guest does.
                qemu = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=errors, stderr=errors, start_new_session=True
                )
                try:
                    has_ended = wait_while_it_writes(qemu, work / "output", longest_silence)
                finally:
                    qemu.kill()
                    qemu.wait()
            output = (work / "output").read_text(errors="replace")
            if status := (work / "status").read_text().strip():
                return Result(int(status), output)
            logs = "\n".join((work / name).read_text(errors="replace")[-4000:] for name in ("console", "errors"))
            return Result(NO_RESULT if has_ended else SILENT, f"{output}\n--- the guest's console\n{logs}")


def wait_while_it_writes(process: subprocess.Popen[bytes], file: Path, longest_silence: float) -> bool:
    """Return True when `process` has ended, or False when `file` has not grown for `longest_silence` seconds."""
    written = 0
    since = time.monotonic()
    while time.monotonic() - since < longest_silence:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(1)
            return True
        now_written = file.stat().st_size
        if now_written != written:
            written = now_written
            since = time.monotonic()
    return False


def _qemu(image: Path, variant: Variant, work: Path) -> list[str]:
    def drive(name: str, path: Path, options: str) -> list[str]:
        file = f"file={path},format=raw,if=none,id={name},{options}"
        return ["-drive", file, "-device", f"virtio-blk-pci,drive={name}"]

    def port(number: int, path: Path) -> list[str]:
        return [
            "-chardev",
            f"file,id=c{number},path={path}",
            "-device",
            f"virtserialport,chardev=c{number},nr={number}",
        ]

    return [
        *("qemu-system-x86_64", "-nodefaults", "-no-user-config", "-display", "none", "-nic", "none"),
        *variant.qemu_options,
        *("-M", "q35,usb=off,vmport=off,hpet=off,sata=off,smbus=off"),
        *(("-accel", "kvm") if _has_hardware_virtualization() else ()),
        *("-accel", "tcg,thread=multi,tb-size=512"),  # QEMU takes the first that works
        *("-cpu", "Nehalem", "-smp", "2", "-m", "2048"),  # with later CPU models, programs in the guest failed
        *("-kernel", str(image / "vmlinuz"), "-initrd", str(image / "initrd.img")),
        *("-append", f"{KERNEL_ARGUMENTS} tsc_early_khz={_read_tsc_khz()} {variant.kernel_arguments}"),
        *drive("root", image / "root.img", "snapshot=on,cache=unsafe"),
        *drive("job", work / "job.tar", "readonly=on"),
        *("-serial", f"file:{work / 'console'}", "-device", "virtio-serial-pci"),
        *port(1, work / "output"),
        *port(2, work / "status"),
    ]


def _has_hardware_virtualization() -> bool:
    """Without it, a cloud machine may still have a /dev/kvm, from PVM. QEMU accepts that, but only a kernel that was
    built for PVM ever boots there."""
    return not {"vmx", "svm"}.isdisjoint(Path("/proc/cpuinfo").read_text().split())


def _read_tsc_khz() -> int:
    """Return the frequency of this host's time stamp counter, which QEMU passes through to the guest.

    The guest would measure it in a few milliseconds at boot. On a busy host the result can be far off, and then every
    timeout in the guest is too. On x86, Linux derives its BogoMIPS from the same counter, at two per MHz.
    """
    line = next(line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("bogomips"))
    return round(float(line.partition(":")[2]) / 2 * 1000)


def _write_job(path: Path, script: str, files: Sequence[Path]) -> None:
    """Write the archive of a job. It has the bytecode of wesher, because the guest would need half a minute for it."""
    with tarfile.open(path, "w") as tar:
        encoded = script.encode()
        entry = tarfile.TarInfo("run.sh")
        entry.size = len(encoded)
        tar.addfile(entry, io.BytesIO(encoded))
        for file in files:
            tar.add(file, file.name, filter=_make_readable)
        for name in JOB_FILES:
            tar.add(CHECKOUT / name, f"checkout/{name}", filter=_make_readable)
        for source in (*CHECKOUT.glob("wesher/**/*.py"), *CHECKOUT.glob("privhelper/*.py")):
            py_compile.compile(
                str(source), f"{path}.pyc", doraise=True, invalidation_mode=PycInvalidationMode.UNCHECKED_HASH
            )
            module = source.relative_to(CHECKOUT)
            cached = module.parent / "__pycache__" / f"{module.stem}.{sys.implementation.cache_tag}.pyc"
            tar.add(f"{path}.pyc", f"checkout/{cached}", filter=_make_readable)


def _make_readable(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    entry.mode |= 0o444 | (0o111 if entry.isdir() else 0)  # so that processes without root can read it
    return None if entry.name.endswith(("/__pycache__", "/dist/out")) else entry


def _fingerprint() -> str:
    """Return 16 digits that change with the sources of the image."""
    sources = [path.read_bytes() for path in (*sorted(IMAGE.iterdir()), CHECKOUT / "dist/dev/debian.sh")]
    versions = sorted(f"{package.name} {package.version}" for package in _packages())
    return hashlib.sha256(b"\0".join([*sources, *map(str.encode, versions)])).hexdigest()[:16]


def _build_image(image: Path, variant: Variant) -> None:
    for old in CACHE.iterdir():
        if old.is_dir() and old.stem not in ("archives", image.stem):
            shutil.rmtree(old)

    building = CACHE / "building"
    building.mkdir()
    for package in _packages():
        for file in package.files or ():
            source = Path(str(package.locate_file(file)))
            is_checkout = package.name == WESHER and not file.parts[0].endswith(".dist-info")  # comes with each job
            if not is_checkout and ".." not in file.parts and source.is_file():
                target = building / "site-packages" / file
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(source, target)

    command = [str(IMAGE / "build.sh"), str(building), variant.name]
    build = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if build.returncode != 0:
        raise RuntimeError(f"cannot make a guest: build.sh ended with {build.returncode}: {build.stderr[-4000:]}")
    building.rename(image)


def _packages() -> Iterator[importlib.metadata.Distribution]:
    """Yield PACKAGES and their dependencies, each once."""
    seen: set[str] = set()
    pending = list(PACKAGES)
    while pending:
        name = pending.pop().lower().replace("_", "-")
        if name in seen:
            continue
        seen.add(name)
        package = importlib.metadata.distribution(name)
        yield package
        needs = map(Requirement, package.requires or ())
        pending += [need.name for need in needs if need.marker is None or need.marker.evaluate({"extra": ""})]
