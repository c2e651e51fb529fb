"""Containers on the machines of the lab. Each machine has its own podman, with its state in memory, so its containers
disappear with it.

All machines read the images from one store. The guide's commands build them if their sources have changed. That needs
no registry: Debian's packages come from the host's mirrors, and the release's inputs from the tests' cache.

Containers use the network of their machine, as with `--network host`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.deploy.machine import CHECKOUT, SUITES, MachineFactory
from tests.deploy.releases import SOURCES, get_inputs, read_files
from tests.lab import Node, pages, until
from tests.lab.ci import needs
from tests.lab.locks import open_lock
from tests.lab.namespaces import ENV
from tests.lab.until import bound

RECIPES: Final = CHECKOUT / "dist" / "container"
CACHE: Final = Path("/var/cache/wesher/containers")
STORE: Final = CACHE / "store"
NAMES: Final = Path("/var/cache/containers")
"""podman notes the long names of images there."""
OTHER_TARGETS: Final = ("wireguard-go", "gateway", "single")
TOOLS: Final = ("podman", "runc", "crun", "catatonit", "mmdebstrap")
READ_ONLY: Final = ("--read-only", "--read-only-tmpfs=false")
"""Read-only containers, also without the directories in memory that podman would add."""

_BASE: Final = "localhost/debian:trixie"

# crun needs cgroups of version 2, and runc also works with version 1. A machine of the lab has the cgroups of the host.
PREPARE: Final = f"""
set -e
mkdir -p /var/lib/containers /etc/containers
install -d -m 1777 /run/wireguard
if [ "$1" = cgroup2 ]; then mount -t cgroup2 cgroup2 /sys/fs/cgroup
else
  mount -t tmpfs -o mode=0755 cgroup /sys/fs/cgroup
  for name in $1; do mkdir /sys/fs/cgroup/$name; mount -t cgroup -o $name cgroup /sys/fs/cgroup/$name; done
  mkdir /sys/fs/cgroup/systemd; mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd
fi
cat >/etc/containers/storage.conf <<END
[storage]
driver = "overlay"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
[storage.options]
additionalimagestores = [$([ ! -d {STORE} ] || echo '"{STORE}"')]
END
cat >/etc/containers/containers.conf <<END
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
image_copy_tmp_dir = "/tmp"
runtime = "$2"
[network]
network_backend = "netavark"
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
END
rm -rf /etc/cni
[ ! -d {NAMES} ] || mount -t tmpfs tmpfs {NAMES}
[ -e /run/tun ] || {{ mknod -m 666 /run/tun c 10 200; mount --bind /run/tun /dev/net/tun; }}
"""


def cgroups() -> tuple[str, str]:
    """Return the cgroup hierarchies that a machine has to mount, and the runtime that works with them."""
    controllers = [line.split()[0] for line in Path("/proc/cgroups").read_text().splitlines()[1:]]
    mounted = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    if ["/sys/fs/cgroup", "cgroup2"] in [fields[1:3] for fields in mounted]:
        return "cgroup2", "crun"

    mount_options: set[str] = set()
    for fields in mounted:
        if fields[2] == "cgroup":
            mount_options.update(fields[3].split(","))
    return " ".join(name for name in controllers if name in mount_options), "runc"


class PodmanMachine:
    """A machine of the lab with podman."""

    def __init__(self, node: Node) -> None:
        self.node = node
        node.run("sh", "-c", PREPARE, "sh", *cgroups())

    def podman(self, *words: str, check: bool = True, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a podman command on the machine, and return its result."""
        return self.node.run(
            "env", "TMPDIR=/tmp", "podman", "--log-level=error", *words, check=check, timeout=bound(timeout)
        )

    def start(self, name: str, image: str, *options: str, command: Sequence[str] = ()) -> None:
        """Start a container on the machine's network. It is read-only, and has only the capabilities in `options`."""
        confined = (*READ_ONLY, "--cap-drop=all", "--security-opt=no-new-privileges")
        self.podman("run", "-d", f"--name={name}", "--network=host", *confined, *options, image, *command)

    def inside(self, name: str, *words: str, user: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command in a container, and return its result. `user` is another user than that of the container."""
        as_user = () if user is None else (f"--user={user}",)
        return self.podman("exec", *as_user, name, *words, check=False)

    def pid(self, name: str) -> int:
        """Return the pid of a container's first process, as the machine sees it."""
        return int(self.podman("inspect", "--format={{.State.Pid}}", name).stdout)

    def read(self, path: str) -> str:
        """Return the content of a file. `path` is its path on the machine."""
        return self.node.run("cat", path).stdout

    def proc_status(self, name: str, module: str = "") -> dict[str, str]:
        """Return the fields of /proc/PID/status for a container's first process, or its child that runs `module`."""
        pid = self.pid(name)
        if module:
            pid = int(self.node.run("pgrep", f"--parent={pid}", "--full", "--", f"-m {module} ").stdout)
        lines = self.read(f"/proc/{pid}/status").splitlines()
        return {field: value.strip() for field, _, value in (line.partition(":") for line in lines)}

    def state(self, name: str) -> str:
        """Return the state and the exit status of a container: "running 0" or "exited 1"."""
        return self.podman("inspect", "--format={{.State.Status}} {{.State.ExitCode}}", name).stdout.strip()

    def get_output(self, name: str) -> str:
        """Return all output of a container."""
        done = self.podman("logs", name)
        return done.stdout + done.stderr

    def wait_for_end(self, name: str, within: float = 30) -> tuple[int, str]:
        """Wait for the end of a container, and return its exit status and its output."""
        until(lambda: self.state(name).startswith("exited"), within, f"{name} ends")
        return int(self.state(name).split()[1]), self.get_output(name)


def missing() -> list[str]:
    """Return the programs that these tests need, but this machine does not have."""
    return [tool for tool in TOOLS if shutil.which(tool, path=ENV["PATH"]) is None]


@contextmanager
def images() -> Iterator[None]:
    """Build the images of this checkout if necessary. No other test run can replace them within this context."""
    needs(not missing(), f"{', '.join(missing())}: dist/test.sh installs them")
    for directory in (CACHE, NAMES):
        directory.mkdir(parents=True, exist_ok=True)
    wanted = hashlib.sha256(read_files(*SOURCES, "dist/container") + repr(_list_builds()).encode()).hexdigest()
    with open_lock("containers") as in_use:
        # Taking turns, a second worker of this run finds the images, and doesn't wait for the first one's tests to end.
        with open_lock("building-containers") as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)
            if not _has_content(CACHE / "built", wanted):
                fcntl.flock(in_use, fcntl.LOCK_EX)
                with MachineFactory(SUITES[0]) as factory:
                    _build(get_inputs(factory))
                (CACHE / "built").write_text(wanted)
            fcntl.flock(in_use, fcntl.LOCK_SH)
        yield


def _list_builds() -> list[list[str]]:
    """Return the arguments of the guide's `podman build` commands, and of the same command for each other target."""
    lines = pages.CONTAINERS.find("sudo podman build").splitlines()
    lines += [lines[0].replace("helper", target) for target in OTHER_TARGETS]
    return [line.removeprefix("sudo podman build ").split() for line in lines]


def _build(inputs: Path) -> None:
    store = ["--root", str(STORE), "--runroot", "/run/wesher-containers", "--cgroup-manager=cgroupfs"]
    podman = ["podman", "--log-level=error", *store, "--runtime", cgroups()[1]]
    _run([*podman, "image", "prune", "--force", "--filter=until=24h"])  # remove what earlier builds have left
    if subprocess.run([*podman, "image", "exists", _BASE], env=_env(), check=False).returncode != 0:
        _run([str(RECIPES / "base.sh")], ENGINE=" ".join(podman))
    for arguments in _list_builds():
        _run([*podman, "build", "--quiet", f"--volume={inputs}:/inputs:ro", f"--build-arg=BASE={_BASE}", *arguments])
    _run([*podman, "pod", "create", "--replace", "--network=none", "--name=any"])  # builds the image for pods
    _run([*podman, "pod", "rm", "any"])


def _run(command: list[str], **environment: str) -> None:
    done = subprocess.run(
        command, cwd=CHECKOUT, env=_env() | environment, capture_output=True, text=True, check=False, timeout=1800
    )
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {done.stdout[-2000:]}{done.stderr[-4000:]}")


def _env() -> dict[str, str]:
    """Return the caller's environment, because it says how apt reaches its packages."""
    return {**os.environ, "PATH": ENV["PATH"], "LC_ALL": "C"}


def _has_content(file: Path, content: str) -> bool:
    return file.is_file() and file.read_text() == content
