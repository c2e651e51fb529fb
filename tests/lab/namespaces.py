"""Namespaces without names. They disappear when the test process ends, also after SIGKILL.

One process, the holder, keeps a set of namespaces alive. It reads from a pipe whose other end is in the test process.
When the test process ends, the pipe closes, and the holder exits.

The holder is PID 1 of its PID namespace. Therefore the kernel then kills every program in there, and removes mounts,
links and tmpfs. No code has to clean up.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.lab.until import bound

ENV = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/", "LANG": "C.UTF-8"}
"""The environment of programs in the lab. They get other variables only if a test gives them."""

CLONE_NEWNET = 0x40000000
LIBC = ctypes.CDLL(None, use_errno=True)
READY = "ready"
HOLD = f"echo {READY}; exec env --ignore-signal=CHLD cat >/dev/null"  # if SIGCHLD is ignored, the kernel reaps orphans


class Namespaces:
    """Network, mount, UTS and PID namespaces. A shell script that runs inside sets them up."""

    def __init__(self, script: str, *arguments: str) -> None:
        unshare = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]
        self._holder = subprocess.Popen(
            [*unshare, "--propagation", "private", "--", "sh", "-euc", f"{script}\n{HOLD}", "sh", *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=ENV,
            cwd="/",
            start_new_session=True,  # so Ctrl-C reaches only the test process, which then closes the lab
        )
        try:
            assert self._holder.stdout is not None
            if self._holder.stdout.readline().decode().strip() != READY:
                assert self._holder.stderr is not None
                raise RuntimeError(f"cannot make namespaces: {self._holder.stderr.read().decode().strip()}")
            self.pid = direct_children(self._holder.pid)[0]
        except BaseException:
            self.close()
            raise

    @property
    def root(self) -> Path:
        """The path of the directory that a program inside sees as `/`."""
        return Path(f"/proc/{self.pid}/root")

    def enter(self, *argv: str) -> list[str]:
        """Return the command line that runs `argv` inside."""
        return ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts", "--pid", "--", *argv]

    def ip(self, *commands: str) -> None:
        """Run `ip` commands in the network namespace only. So they can contain pids of the host."""
        self._in_network("ip", "-batch", "-", stdin="\n".join(commands))

    def tc(self, *arguments: str) -> None:
        """Run one `tc` command in the network namespace."""
        self._in_network("tc", *arguments)

    def nft(self, rules: str) -> str:
        """Load rules into the firewall of the network namespace, and return the output."""
        return self._in_network("nft", "-f", "-", stdin=rules)

    def _in_network(self, *argv: str, stdin: str = "") -> str:
        command = ["nsenter", f"--target={self.pid}", "--net", "--", *argv]
        done = subprocess.run(
            command, input=stdin, env=ENV, cwd="/", text=True, capture_output=True, timeout=bound(30), check=False
        )
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(argv)}: {done.stderr.strip()} {stdin}")
        return done.stdout

    def processes(self) -> dict[int, list[str]]:
        """Return the host pid and the command line of each program inside, except the holder."""
        found = processes_in(namespace_of(self.pid) or "")
        return {pid: argv for pid, argv in found.items() if pid != self.pid}

    def close(self) -> None:
        """Kill everything inside, and wait until it is gone. The kernel ends PID 1 after all other processes."""
        if self._holder.poll() is None:
            for pid in direct_children(self._holder.pid):
                os.kill(pid, signal.SIGKILL)
        for stream in (self._holder.stdin, self._holder.stdout, self._holder.stderr):
            if stream is not None:
                stream.close()
        self._holder.wait(timeout=bound(30))


@contextlib.contextmanager
def inside(namespaces: Namespaces) -> Iterator[None]:
    """Move this thread into the network of `namespaces` while the block runs. It enters no other namespace of
    theirs."""
    with open(f"/proc/{namespaces.pid}/ns/net", "rb") as network, inside_network(network.fileno()):
        yield


@contextlib.contextmanager
def inside_network(descriptor: int) -> Iterator[None]:
    """Like `inside`, for an open network namespace, which can outlive its processes."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        _enter_network(descriptor)
        assert os.readlink("/proc/thread-self/ns/net") != namespace_of(1, "net")
        yield
    finally:
        _enter_network(home)
        os.close(home)


def _enter_network(descriptor: int) -> None:
    if LIBC.setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns")


def run_to_end(nsenter: list[str], timeout: float, env: Mapping[str, str] = ENV) -> tuple[int, str, str]:
    """Run a command inside, and return its exit status, its output and its errors.

    After the timeout, kill the command, not nsenter. Otherwise the command would become an orphan of the host's init.
    The namespaces stay until their last zombie is reaped.
    """
    process = subprocess.Popen(
        nsenter,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=env,
        cwd="/",
        start_new_session=True,
    )
    with process:
        try:
            out, err = process.communicate(timeout=timeout)
        except BaseException:
            for pid in direct_children(process.pid) or [process.pid]:
                os.kill(pid, signal.SIGKILL)
            raise
        return process.returncode, out, err


def direct_children(pid: int) -> list[int]:
    """Return the host pids of the children of `pid`, from all its threads. If it has ended, return an empty list."""
    found: list[int] = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            found += map(int, listing.read_text().split())
    return found


def children(pid: int) -> dict[int, list[str]]:
    """Return the host pid and the command line of each living descendant of `pid`."""
    found: dict[int, list[str]] = {}
    for child in direct_children(pid):
        if argv := command_line(child):  # a zombie has none
            found[child] = argv
        found |= children(child)
    return found


def command_line(pid: int) -> list[str]:
    """Return the arguments of a process. If it has ended, return an empty list."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")[:-1]
    except OSError:
        return []


def is_stopped(pid: int) -> bool:
    """Return whether SIGSTOP has stopped a process."""
    return _read_state(pid) == "T"


def is_asleep(pid: int) -> bool:
    """Return whether a process is waiting for an event, as opposed to the CPU, the disk or a lock in the kernel."""
    try:
        return _read_state(pid) == "S"
    except OSError:  # it has exited
        return False


def _read_state(pid: int) -> str:
    stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    return stat.rpartition(")")[2].split()[0]  # the name before it can contain spaces and brackets


def processes_in(pid_namespace: str) -> dict[int, list[str]]:
    """Return the host pid and the command line of each living process in a PID namespace.

    The namespace has the kernel's name, such as "pid:[4026532281]".
    """
    return {
        pid: argv
        for pid in map(int, filter(str.isdigit, os.listdir("/proc")))
        if namespace_of(pid) == pid_namespace and (argv := command_line(pid))
    }


def namespace_of(pid: int, kind: str = "pid") -> str | None:
    """Return the kernel's name of a process's namespace, or None if the process has ended."""
    try:
        return os.readlink(f"/proc/{pid}/ns/{kind}")
    except OSError:
        return None
