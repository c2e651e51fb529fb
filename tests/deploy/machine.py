"""A Debian with its own systemd, on this kernel. systemd-nspawn runs it with an empty network.

The files that a machine writes disappear with it, or stay as a layer for other machines. So an installation runs only
once, and each test begins with its result. A machine boots in a second.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
import signal
import stat
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.deploy.cgroup import Cgroup
from tests.deploy.small_disk import SmallDisk
from tests.lab import bound, until
from tests.lab.locks import open_lock

CHECKOUT: Final = Path(__file__).parents[2]
CACHE: Final = Path("/var/cache/wesher/deploy")
HERE: Final = Path(__file__).parent
TOOLS: Final = {"systemd-nspawn": "systemd-container", "mmdebstrap": "mmdebstrap", "nsenter": "util-linux"}
"""Each program with its Debian package."""

SUITES: Final = ("bookworm", "bullseye", "trixie")

# The namespaces of mounts and processes end with the machine. $1 is the directory of the machine, $2 has the layers, $3
# becomes /srv, $4 is its cgroup, and the rest are options. An older systemd-nspawn does not know landlock's system
# calls, and its filter would refuse them. Like udev on a Debian, this makes a TUN device that all users can open. The
# host may have none.
_ENTER: Final = """
echo 0 >"$4/cgroup.procs"
mkdir -p "$1/upper" "$1/work" "$1/merged"
mount -t proc proc /proc
mount -t overlay -o "lowerdir=$2,upperdir=$1/upper,workdir=$1/work" overlay "$1/merged"
mkdir -p "$1/merged/srv"
mount --bind "$3" "$1/merged/srv"
mount -o remount,bind,ro "$1/merged/srv"
mknod -m 666 "$1/tun" c 10 200
export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
exec systemd-nspawn --quiet --register=no --keep-unit --private-network --capability=CAP_NET_ADMIN --machine=node1 \
  --system-call-filter="landlock_create_ruleset landlock_add_rule landlock_restrict_self" --hostname=node1 \
  --resolv-conf=off --timezone=off --link-journal=no --bind="$1/tun:/dev/net/tun" \
  "${@:5}" --directory "$1/merged" --boot
"""

LEFT_OUT: Final = (
    *("/proc", "/sys", "/dev", "/run", "/tmp", "/srv"),  # not on the disk, or made by the test
    *("/var/log", "/var/cache", "/var/tmp", "/var/lib/systemd", "/var/lib/apt"),  # changes on every machine
    *("/var/lib/dpkg", "/var/lib/rpm", "/root/.rpmdb"),  # the list of installed packages
    *(f"/etc/{name}-" for name in ("passwd", "group", "shadow", "gshadow", "subuid", "subgid")),  # backups of the files
    "/etc/.pwd.lock",
)
"""Paths that a snapshot does not contain."""

_PROGRESS: Final = re.compile(r"(?m)^(?:Unpacking wesher|contacting|waiting for|restarting) .* \.\.\.\n")

Snapshot = dict[str, list[object]]
Environment = Mapping[str, str]
NOTHING: Final[Environment] = {}


@dataclass(frozen=True)
class Result:
    """The result of a command: its exit status and both outputs, apart from the lines that say what it waits for."""

    status: int
    out: str
    err: str
    progress: Sequence[str] = field(default=(), compare=False)

    @classmethod
    def of(cls, done: subprocess.CompletedProcess[str]) -> Result:
        out, err = (_PROGRESS.sub("", text) for text in (done.stdout, done.stderr))
        return cls(done.returncode, out, err, _PROGRESS.findall(done.stdout + done.stderr))


class Machine:
    """A running machine. `layers` are directories, with the topmost first. The last one is a complete root directory.

    `options` are for systemd-nspawn. `on_start` is called with the host pid of the machine's systemd as soon as that
    exists, so that a test can plug in a cable during the boot. The directories on `disk` hide those of the layers.
    """

    def __init__(
        self,
        directory: Path,
        layers: tuple[Path, ...],
        srv: Path,
        options: Sequence[str] = (),
        on_start: Callable[[int], None] | None = None,
        *,
        disk: SmallDisk | None = None,
    ) -> None:
        self._directory = directory
        self.layers = layers
        self.srv = srv
        self._log = (directory / "console").open("w")
        self._cgroup = Cgroup()
        self._outer = subprocess.Popen(
            ["setpriv", "--pdeathsig=KILL",  # the machine ends with the test process, however that ends
             *(disk.enter if disk else ()),
             "unshare", "--mount", "--pid", "--propagation", "private", "--fork", "--kill-child=KILL", "--",
             "bash", "-euc", _ENTER, "machine", directory, ":".join(map(str, layers)), srv, self._cgroup.path,
             *options, *(disk.bind_options if disk else ())],
            stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log,
        )  # fmt: skip

        self._first = 0
        try:
            if on_start is not None:
                until(self._has_started, 60, "the machine has started")
                on_start(self._first)
            until(self._has_booted, 60, "the machine has booted")
        except BaseException as error:
            self.kill()
            if not isinstance(error, AssertionError):
                raise
            raise AssertionError(f"no machine: {(directory / 'console').read_text()[-4000:]}") from error

    @property
    def pid(self) -> int:
        """Host pid of the machine's first process."""
        return self._first

    @property
    def written_files(self) -> Path:
        """The directory on the host with all files that the machine has written."""
        return self._directory / "upper"

    def _has_started(self) -> bool:
        self._first = self._first or _find_first_process(self._outer.pid)
        return self._first != 0

    def _has_booted(self) -> bool:
        # "degraded" is fine too, because some units are masked
        return self._has_started() and self.run("systemctl", "is-system-running").out.strip() in ("running", "degraded")

    def command(self, *words: str, environment: Environment = NOTHING) -> list[str]:
        """Return the command line on the host that runs `words` in the machine, without the host's environment."""
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        variables = [f"{name}={value}" for name, value in environment.items()]
        enter = [
            "nsenter",
            f"--target={self._first}",
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "--root",
            "--wd=/",
        ]
        return [*enter, "--", "env", "-i", "--chdir=/", path, "HOME=/root", "LANG=C.UTF-8", *variables, *words]

    def run(self, *words: str, stdin: str = "", seconds: float = 300, environment: Environment = NOTHING) -> Result:
        """Run a command in the machine as root, and return its result."""
        done = subprocess.run(
            self.command(*words, environment=environment),
            input=stdin, capture_output=True, text=True, check=False, timeout=seconds,
        )  # fmt: skip
        return Result.of(done)

    def run_ok(self, *words: str, stdin: str = "", environment: Environment = NOTHING) -> str:
        """Run a command in the machine, and return its output. Raise AssertionError if it fails."""
        done = self.run(*words, stdin=stdin, environment=environment)
        assert done.status == 0, f"{words}: {done}\n{self.journal()}"
        return done.out

    def journal(self) -> str:
        """Return the last lines of the journal."""
        return self.run("journalctl", "--no-pager", "-n", "60").out

    def write(self, path: str, text: str, mode: str = "644") -> None:
        """Write a file that belongs to root."""
        self.run_ok("install", "-D", "-m", mode, "/dev/stdin", path, stdin=text)

    def snapshot(self, *left_out: str) -> Snapshot:
        """Return the properties of every file on the disk: type and mode, owner and group, and a hash or the target of
        a link."""
        root = f"/proc/{self._first}/root"
        snapshot = {}
        pending = [""]

        for directory in pending:
            for path in {f"{directory}/{name}" for name in os.listdir(root + directory)} - {*LEFT_OUT, *left_out}:
                file = Path(root + path)
                info = file.lstat()
                snapshot[path] = properties = list[object]((stat.filemode(info.st_mode), info.st_uid, info.st_gid))
                if stat.S_ISDIR(info.st_mode):
                    pending.append(path)
                elif stat.S_ISLNK(info.st_mode):
                    properties.append(os.readlink(file))
                elif stat.S_ISREG(info.st_mode):
                    properties.append(hashlib.sha256(file.read_bytes()).hexdigest())
        return snapshot

    def shut_down(self) -> None:
        """Power the machine off in an orderly way, and wait until it is off."""
        os.kill(self._first, signal.SIGRTMIN + 4)  # systemd starts poweroff.target
        self._outer.wait(bound(30))

    def kill(self) -> None:
        """Kill all processes. The files that the machine has written stay in its layer."""
        self._outer.kill()
        self._outer.wait()
        self._cgroup.remove()
        self._log.close()

    def layer(self) -> tuple[Path, ...]:
        """End the machine, and return layers for other machines that begin with its files."""
        self.run_ok("sync")
        self.kill()
        return (self.written_files, *self.layers)


def _lock_directory(directory: Path) -> int:
    """Lock a directory for the life of this process, and return its descriptor. Raise BlockingIOError if another
    process has the lock."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _remove_killed_runs() -> None:
    """Remove the directories of killed test runs, which have a gigabyte each. Their locks have ended with them."""
    for directory in CACHE.glob("run-*"):
        with contextlib.suppress(BlockingIOError, FileNotFoundError):
            os.close(_lock_directory(directory))
            shutil.rmtree(directory)


def _remove_unless_in_use(directory: Path) -> None:
    with open_lock(directory.name) as lock, contextlib.suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(directory)
        os.unlink(lock.name)


def differences(before: Snapshot, after: Snapshot) -> dict[str, tuple[object, object]]:
    """Return the values before and after of each path that has changed. The value of a missing path is None."""
    return {
        name: (before.get(name), after.get(name))
        for name in sorted(before.keys() | after.keys())
        if before.get(name) != after.get(name)
    }


def _find_first_process(outer: int) -> int:
    """Return the host pid of the machine's first process. It is a descendant of `outer`, and has the pid 1 in its own
    namespace."""
    below = [outer]
    for pid in below:
        with contextlib.suppress(OSError):
            for task in Path(f"/proc/{pid}/task").iterdir():
                below += map(int, (task / "children").read_text().split())
            status = Path(f"/proc/{pid}/status").read_text()
            numbers = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()
            if numbers[-1] == "1" and Path(f"/proc/{pid}/comm").read_text().strip() == "systemd":
                return pid
    return 0


class MachineFactory:
    """Make machines with one release of Debian: `with MachineFactory("bookworm") as factory:`.

    It has the root directory for this release, which is made again if its inputs have changed. This takes a minute.
    At the end, all machines disappear.
    """

    def __init__(self, suite: str) -> None:
        self.suite = suite
        self._count = 0
        self._in_use = contextlib.ExitStack()
        self._disks = contextlib.ExitStack()

    def __enter__(self) -> MachineFactory:
        CACHE.mkdir(parents=True, exist_ok=True)
        inputs = [HERE / "root.sh", CHECKOUT / "dist/dev/debian.sh"]
        self._base = self.use_cache(self.suite, b"\0".join(path.read_bytes() for path in inputs), self._make_base)
        with open_lock("deploy-runs") as runs:
            fcntl.flock(runs, fcntl.LOCK_EX)  # so no other run removes this directory before it is locked
            _remove_killed_runs()
            self._directory = Path(tempfile.mkdtemp(prefix="run-", dir=CACHE))
            self._mine = _lock_directory(self._directory)
        return self

    def __exit__(self, *_: object) -> None:
        self._disks.close()
        shutil.rmtree(self._directory)
        os.close(self._mine)
        self._in_use.close()

    def use_cache(self, name: str, inputs: bytes, make: Callable[[Path], None]) -> Path:
        """Return the directory for these inputs, and keep other processes from removing it while the factory lives.

        A process waits for another one that is building, but never for one that merely uses a directory: the workers of
        one run keep theirs until the run ends, and would deadlock.
        """
        wanted = CACHE / f"{name}-{hashlib.sha256(inputs).hexdigest()[:16]}"
        with open_lock(f"building-{name}") as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)
            if not wanted.is_dir():
                for old in CACHE.glob(f"{name}-*"):
                    _remove_unless_in_use(old)
                building = CACHE / f"building-{name}"
                shutil.rmtree(building, ignore_errors=True)
                building.mkdir()
                make(building)
                building.rename(wanted)
            fcntl.flock(self._in_use.enter_context(open_lock(wanted.name)), fcntl.LOCK_SH)
        return wanted

    def _make_base(self, directory: Path) -> None:
        done = subprocess.run(
            [HERE / "root.sh", directory, self.suite],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False,
        )  # fmt: skip
        if done.returncode != 0:
            raise RuntimeError(
                f"cannot make a {self.suite}: root.sh ended with {done.returncode}: {done.stderr[-4000:]}"
            )

    @property
    def root(self) -> Path:
        """The root directory of a new machine, which is the last layer of every machine."""
        return self._base / "root"

    def get_cached_directory(self, name: str, inputs: bytes, make: Callable[[Path], None]) -> Path:
        """Return a directory that `make` has filled. It stays for later runs until `inputs` change."""
        return self.use_cache(f"{name}-of-{self.suite}", self._base.name.encode() + inputs, make)

    def directory(self, name: str) -> Path:
        """Make a directory on the host, which disappears with the factory."""
        made = self._directory / name
        made.mkdir()
        return made

    def copy_to_small_disk(self, machine: Machine, directories: Sequence[str] = ("/etc", "/var", "/tmp")) -> SmallDisk:
        """Return a disk with a copy of these directories, for the next boot. It disappears with the factory."""
        self._count += 1
        disk = SmallDisk(self.directory(f"disk-{self._count}"), Path(f"/proc/{machine.pid}/root"), directories)
        return self._disks.enter_context(contextlib.closing(disk))

    @contextlib.contextmanager
    def machine(
        self, srv: Path, layers: tuple[Path, ...] = (), options: Sequence[str] = (), disk: SmallDisk | None = None
    ) -> Iterator[Machine]:
        """Start a machine with these layers, or a new one.

        `srv` is the directory on the host that becomes /srv. `options` are for systemd-nspawn.
        """
        self._count += 1
        made = Machine(self.directory(f"machine-{self._count}"), layers or (self.root,), srv, options, disk=disk)
        try:
            yield made
        finally:
            made.kill()
