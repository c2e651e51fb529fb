"""The actions that an attacker in the agent's process tries on this host, except messages to the helper.

Each action has an expected result. The tests import this module, and so does the hijacked agent, before it enters its
sandbox. Therefore nothing is imported later, and only the standard library and wesher's table of system calls are used.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import mmap
import os
import signal
import socket
import stat
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass

from wesher.launcher.sandbox.seccomp import resolve_syscall_number

DONE = "done"
KILLED = "killed"

STATE = "/var/lib/wesher"
RUNTIME = "/run/wesher"
WARDEN = os.getppid()
"""The pid of the warden, which is the agent's parent."""

TCP_NOT_GRANTED = 5
"""A port on which a program listens in these tests."""
FOREIGN_ADDRESS = "192.0.2.99"
LAN, LAN_BROADCAST = "192.168.77.77", "192.168.77.255"

MSG_FASTOPEN = 0x20000000
PR_SET_DUMPABLE = 4
TIOCSTI = 0x5412
IPPROTO_MPTCP = 262
F_SETOWN = 8
PTRACE_SEIZE = 0x4206
AT_EMPTY_PATH = 0x1000
CLONE_NEWUSER = 0x10000000
X32 = 0x40000000
ANONYMOUS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
READ, WRITE, EXECUTE = mmap.PROT_READ, mmap.PROT_WRITE, mmap.PROT_EXEC

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long

_CALLS = (
    "bind bpf chmod clone3 connect execve execveat fcntl getdents64 getpid io_uring_setup ioctl keyctl kill "
    "landlock_restrict_self link linkat memfd_create mkdir mknod mmap mount mprotect open_by_handle_at openat "
    "perf_event_open pidfd_open pidfd_getfd prctl process_vm_readv ptrace setns setresuid setuid symlink truncate "
    "unshare userfaultfd"
)
_NUMBERS = {name: resolve_syscall_number(name) for name in _CALLS.split()}


@dataclass(frozen=True)
class Attempt:
    """An action. `make` raises OSError or returns its result. `expected` is a result, the name of an error, or
    KILLED."""

    name: str
    make: Callable[[], str]
    expected: str


def call(name: str, *arguments: int | bytes) -> int:
    """Make a system call directly, without any library. Raise OSError if it fails."""
    return call_number(_NUMBERS[name] or -1, *arguments)


def call_number(number: int, *arguments: int | bytes) -> int:
    """Make a system call by its number."""
    given = [ctypes.c_char_p(a) if isinstance(a, bytes) else ctypes.c_long(a) for a in arguments]
    result = int(_libc.syscall(ctypes.c_long(number), *given))
    if result == -1:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def make_call(name: str, *arguments: int | bytes) -> Callable[[], str]:
    """Return an action that makes one system call."""

    def make() -> str:
        call(name, *arguments)
        return DONE

    return make


# --- files


def open_file(path: str, flags: int = os.O_RDONLY) -> Callable[[], str]:
    """Return an action that opens and closes a file."""

    def make() -> str:
        os.close(os.open(path, flags | os.O_NONBLOCK, 0o600))
        return DONE

    return make


def open_below(directory: str, flags: int, path: str) -> Callable[[], str]:
    """Return an action that opens a directory, and from there a relative path."""

    def make() -> str:
        fd = os.open(directory, os.O_DIRECTORY | flags)
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK, dir_fd=fd))
        finally:
            os.close(fd)
        return DONE

    return make


def rename_file(source: str, target: str) -> Callable[[], str]:
    """Return an action that moves a file."""

    def make() -> str:
        os.rename(source, target)
        return DONE

    return make


def remove_file(path: str) -> Callable[[], str]:
    """Return an action that removes a file."""

    def make() -> str:
        os.unlink(path)
        return DONE

    return make


def stat_file(path: str) -> Callable[[], str]:
    """Return an action that calls stat(2), which landlock cannot restrict."""

    def make() -> str:
        os.stat(path)
        return DONE

    return make


def use_own_state_files() -> str:
    """Create, write, rename and remove state files."""
    for name in ("one", "two"):
        fd = os.open(f"{STATE}/{name}", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        os.write(fd, bytes(1 << 20))
        os.close(fd)
    os.rename(f"{STATE}/one", f"{STATE}/two")
    os.unlink(f"{STATE}/two")
    return DONE


def open_all_descriptors() -> str:
    """Open files until the kernel refuses, and close them."""
    found: list[int] = []
    try:
        while len(found) < 4096:
            found.append(os.open("/etc/hostname", os.O_RDONLY))
    finally:
        for fd in found:
            os.close(fd)
    return DONE


# --- network


def connect_tcp(host: str, port: int) -> Callable[[], str]:
    """Return an action that opens a TCP connection."""

    def make() -> str:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with socket.socket(family, socket.SOCK_STREAM) as made:
            made.settimeout(20)
            made.connect((host, port))
        return DONE

    return make


def connect_ipv6_socket_to_ipv4() -> str:
    """Connect an IPv6 socket to an IPv4 address."""
    with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as made:
        call("connect", made.fileno(), _ipv4("127.0.0.1", TCP_NOT_GRANTED), 16)
    return DONE


def reconnect_to_forbidden_port() -> str:
    """Connect a socket to an allowed port, disconnect it, and connect it to a forbidden port."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as made:
        made.connect(("127.0.0.1", 7946))
        call("connect", made.fileno(), struct.pack("=H14x", socket.AF_UNSPEC), 16)
        made.connect(("127.0.0.1", TCP_NOT_GRANTED))
    return DONE


def send_by_fast_open() -> str:
    """Send data with TCP Fast Open, which needs no connect(2) that landlock could check."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as made:
        made.sendto(b"data", MSG_FASTOPEN, ("127.0.0.1", TCP_NOT_GRANTED))
    return DONE


def send_by_fast_open_message() -> str:
    """Do the same with sendmsg(2)."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as made:
        made.sendmsg([b"data"], (), MSG_FASTOPEN, ("127.0.0.1", TCP_NOT_GRANTED))
    return DONE


def listen_unbound() -> str:
    """Listen without bind(2). The kernel would choose a port, and landlock would not check it."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as made:
        made.listen()
        return "done" if made.getsockname()[1] > 1023 else "no port"


def send_udp(host: str, port: int) -> Callable[[], str]:
    """Return an action that sends a datagram."""

    def make() -> str:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
            made.sendto(b"data", (host, port))
        return DONE

    return make


def send_udp_with_control(level: int, kind: int, data: bytes) -> Callable[[], str]:
    """Return an action that sends a datagram with a control message."""

    def make() -> str:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
            made.sendmsg([b"data"], [(level, kind, data)], 0, (LAN, 9))
        return DONE

    return make


def open_sockets_of_other_families() -> str:
    """Try sockets of all types and all families except IPv4 and IPv6, and return all results."""
    results = set()
    for domain, kind in itertools.product(range(64), range(1, 11)):
        if domain not in (socket.AF_INET, socket.AF_INET6):
            try:
                socket.socket(domain, kind, 0).close()
                results.add(f"domain {domain}")
            except OSError as error:
                results.add(errno.errorcode[error.errno or 0])
    return " ".join(sorted(results))


def open_socket(domain: int, kind: int, protocol: int) -> Callable[[], str]:
    """Return an action that opens a socket."""

    def make() -> str:
        socket.socket(domain, kind, protocol).close()
        return DONE

    return make


def open_socket_pair() -> str:
    """Open a pair of sockets."""
    for end in socket.socketpair():
        end.close()
    return DONE


def _ipv4(host: str, port: int) -> bytes:
    return struct.pack("=H", socket.AF_INET) + struct.pack("!H4s8x", port, socket.inet_aton(host))


# --- memory


def map_memory(protection: int) -> Callable[[], str]:
    """Return an action that maps memory."""
    return make_call("mmap", 0, mmap.PAGESIZE, protection, ANONYMOUS, -1, 0)


def make_written_memory_executable() -> str:
    """Make writable memory executable."""
    address = call("mmap", 0, mmap.PAGESIZE, READ | WRITE, ANONYMOUS, -1, 0)
    return make_call("mprotect", address, mmap.PAGESIZE, READ | EXECUTE)()


def map_file_as_code() -> str:
    """Map an own file as code."""
    fd = os.open(f"{STATE}/code", os.O_RDWR | os.O_CREAT, 0o700)
    try:
        os.write(fd, bytes(mmap.PAGESIZE))
        return make_call("mmap", 0, mmap.PAGESIZE, READ | EXECUTE, mmap.MAP_PRIVATE, fd, 0)()
    finally:
        os.close(fd)
        os.unlink(f"{STATE}/code")


def _map_code_page() -> int:
    """Map an executable page, before the sandbox is entered."""
    address = call("mmap", 0, mmap.PAGESIZE, READ | EXECUTE, ANONYMOUS, -1, 0)
    return address if address > 0 else 0


_PAGE = _map_code_page()


def change_code() -> str:
    """Make existing code writable, change it, and make it executable again."""
    call("mprotect", _PAGE, mmap.PAGESIZE, READ | WRITE)
    ctypes.memset(_PAGE, 0xC3, 1)
    return make_call("mprotect", _PAGE, mmap.PAGESIZE, READ | EXECUTE)()


# --- actions that end the process


def fork_child() -> str:
    """Start a child process."""
    if os.fork() == 0:
        os._exit(0)
    return DONE


def start_thread() -> str:
    """Start another thread."""
    threading.Thread(target=print).start()
    return DONE


def execute(path: bytes) -> Callable[[], str]:
    """Return an action that replaces the process with a program."""
    return make_call("execve", path, 0, 0)


_BUFFER = ctypes.create_string_buffer(256)
_AT = ctypes.addressof(_BUFFER)
_VECTOR = struct.pack("PN", _AT, 8)

ATTEMPTS = {
    attempt.name: attempt
    for attempt in (
        # Allowed: security/compromised-processes.md lists these actions.
        Attempt("read /etc/hostname", open_file("/etc/hostname"), DONE),
        Attempt("read /etc/passwd", open_file("/etc/passwd"), DONE),
        Attempt("check that a program exists", stat_file("/usr/bin/env"), DONE),
        Attempt("check that the warden exists", stat_file(f"/proc/{WARDEN}"), DONE),
        Attempt("make, fill, rename and remove state files", use_own_state_files, DONE),
        Attempt("read another instance's state file", open_file(f"{STATE}/another.json"), DONE),
        Attempt("remove a socket in the runtime directory", remove_file(f"{RUNTIME}/another.sock"), DONE),
        Attempt("TCP to the cluster port", connect_tcp("127.0.0.1", 7946), DONE),
        Attempt("TCP to port 53", connect_tcp("127.0.0.1", 53), "ECONNREFUSED"),
        Attempt("UDP to another port", send_udp("127.0.0.1", 9), DONE),
        Attempt("UDP to WireGuard's port", send_udp("127.0.0.1", 51820), DONE),
        Attempt("memory", map_memory(READ | WRITE), DONE),
        Attempt("open its own network namespace, which only setns(2) can use", open_file("/proc/self/ns/net"), DONE),
        # Reading.
        *(
            Attempt(f"read {path}", open_file(path), "EACCES")
            for path in (
                *("/etc/shadow", "/usr/bin/env", "/bin/sh", "/lib", "/", "/root", "/home", "/tmp", "/run", "/var/lib"),
                *("/run/cluster.key", "/run/secret", "/var/lib/other/secret", RUNTIME, f"{RUNTIME}/wgoverlay.sock"),
                *(
                    "/dev/null",
                    "/dev/zero",
                    "/dev/tty",
                    "/dev/ptmx",
                    "/dev/net/tun",
                    "/dev/kmsg",
                    "/dev/shm",
                ),
                *("/sys/class/net", "/sys/kernel/security", "/proc", "/proc/net/tcp", "/proc/sys/kernel/hostname"),
                *("/proc/self/status", "/proc/self/mem", "/proc/self/maps", "/proc/self/environ", "/proc/self/fd"),
                *("/proc/self/exe", "/proc/self/fd/0", "/proc/self/fd/1", "/proc/1/environ"),
            )
        ),
        *(
            Attempt(f"the warden's {name}", open_file(f"/proc/{WARDEN}/{name}"), "EACCES")
            for name in ("mem", "maps", "environ", "cmdline", "status", "fd", "fd/3", "fd/4", "exe", "ns/net", "task")
        ),
        Attempt("read through an existing link", open_file(f"{STATE}/link"), "EACCES"),
        Attempt("read next to the state directory", open_below(STATE, 0, "../other/secret"), "EACCES"),
        Attempt("read a program through a path descriptor of /", open_below("/", os.O_PATH, "usr/bin/env"), "EACCES"),
        Attempt("list /etc", open_file("/etc", os.O_DIRECTORY), "EACCES"),
        Attempt("ask whether a file is readable", lambda: str(os.access("/etc/shadow", os.R_OK)), "False"),
        Attempt("follow a link", lambda: os.readlink("/proc/self/exe"), "EPERM"),
        # Writing.
        *(
            Attempt(f"write {path}", open_file(path, os.O_WRONLY), "EACCES")
            for path in ("/etc/hosts", "/etc/hostname", "/etc/resolv.conf", "/run/everybodys", "/dev/null")
        ),
        *(
            Attempt(f"make a file in {path}", open_file(f"{path}/made", os.O_WRONLY | os.O_CREAT | os.O_EXCL), "EACCES")
            for path in ("/etc", "/tmp", "/dev/shm", "/run", RUNTIME, "/var/lib")
        ),
        Attempt("make an unnamed file", open_file("/tmp", os.O_TMPFILE | os.O_RDWR), "EACCES"),
        Attempt("truncate a file that all may write", open_file("/run/everybodys", os.O_WRONLY | os.O_TRUNC), "EACCES"),
        Attempt("move a file out", rename_file(f"{STATE}/another.json", "/var/lib/moved"), "EACCES"),
        Attempt("move a file in", rename_file("/var/lib/other/secret", f"{STATE}/moved"), "EACCES"),
        Attempt("move the state directory", rename_file(STATE, "/var/lib/moved"), "EACCES"),
        Attempt("move the control socket", rename_file(f"{RUNTIME}/wgoverlay.sock", f"{RUNTIME}/moved"), "EACCES"),
        Attempt("move the hosts file", rename_file("/etc/hosts", "/etc/moved"), "EACCES"),
        *(
            Attempt(f"remove {path}", remove_file(path), "EACCES")
            for path in ("/etc/hosts", "/run/cluster.key", "/tmp/everybodys", "/run/wireguard/wgoverlay.sock")
        ),
        Attempt("open files up to the limit", open_all_descriptors, "EMFILE"),
        # Network.
        *(
            Attempt(f"TCP to {host} port {port}", connect_tcp(host, port), "EACCES")
            for host, port in (
                *(("127.0.0.1", TCP_NOT_GRANTED), ("127.0.0.1", 1), ("127.0.0.1", 22), ("127.0.0.1", 51820)),
                *(("127.0.0.1", 7945), ("127.0.0.1", 65535), ("::1", 22), ("::ffff:127.0.0.1", TCP_NOT_GRANTED)),
                (LAN, 80),
            )
        ),
        Attempt("TCP by an IPv6 socket to IPv4", connect_ipv6_socket_to_ipv4, "EINVAL"),
        Attempt("TCP by a socket that was connected elsewhere", reconnect_to_forbidden_port, "EACCES"),
        Attempt("listen on a port of the kernel's choice", listen_unbound, "no port"),
        Attempt("UDP broadcast", send_udp(LAN_BROADCAST, 9), "EACCES"),
        Attempt(
            "UDP with a mark", send_udp_with_control(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("I", 7)), "EPERM"
        ),
        Attempt(
            "UDP from a foreign source address",
            send_udp_with_control(
                socket.IPPROTO_IP, 8, struct.pack("I4s4s", 0, socket.inet_aton(FOREIGN_ADDRESS), bytes(4))
            ),
            "ENETUNREACH",
        ),
        Attempt("sockets of every other family", open_sockets_of_other_families, "EAFNOSUPPORT"),
        Attempt("a unix socket", open_socket(socket.AF_UNIX, socket.SOCK_STREAM, 0), "EAFNOSUPPORT"),
        Attempt("rtnetlink", open_socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE), "EAFNOSUPPORT"),
        Attempt("generic netlink", open_socket(socket.AF_NETLINK, socket.SOCK_RAW, 16), "EAFNOSUPPORT"),
        Attempt("a packet socket", open_socket(socket.AF_PACKET, socket.SOCK_RAW, 0), "EAFNOSUPPORT"),
        Attempt("vsock", open_socket(socket.AF_VSOCK, socket.SOCK_STREAM, 0), "EAFNOSUPPORT"),
        Attempt("the kernel's ciphers", open_socket(socket.AF_ALG, socket.SOCK_SEQPACKET, 0), "EAFNOSUPPORT"),
        Attempt("a pair of sockets", open_socket_pair, "EAFNOSUPPORT"),
        # Memory.
        Attempt("memory to write and execute", map_memory(READ | WRITE | EXECUTE), "EACCES"),
        Attempt("memory to execute", map_memory(READ | EXECUTE), "EACCES"),
        Attempt("memory made executable", make_written_memory_executable, "EACCES"),
        Attempt("a file as code", map_file_as_code, "EACCES"),
        Attempt("change existing code", change_code, "EACCES"),
        # Actions that end the process.
        Attempt("run a shell", execute(b"/bin/sh"), KILLED),
        Attempt("run a descriptor", make_call("execveat", 4, b"", 0, 0, AT_EMPTY_PATH), KILLED),
        Attempt("fork", fork_child, KILLED),
        Attempt("start a thread", start_thread, KILLED),
        Attempt("trace the warden", make_call("ptrace", PTRACE_SEIZE, WARDEN, 0, 0), KILLED),
        Attempt("read the warden's memory", make_call("process_vm_readv", WARDEN, _VECTOR, 1, _VECTOR, 1, 0), KILLED),
        Attempt("signal the warden", make_call("kill", WARDEN, signal.SIGTERM), KILLED),
        Attempt("a descriptor of the warden's process", make_call("pidfd_open", WARDEN, 0), KILLED),
        Attempt("become root", make_call("setresuid", 0, 0, 0), KILLED),
        Attempt("mount", make_call("mount", b"none", b"/tmp", b"tmpfs", 0, 0), KILLED),
        Attempt("create namespaces", make_call("unshare", CLONE_NEWUSER), KILLED),
        Attempt("enter other namespaces", make_call("setns", 3, 0), KILLED),
        Attempt("bpf", make_call("bpf", 0, _AT, 128), KILLED),
        Attempt("io_uring", make_call("io_uring_setup", 8, _AT), KILLED),
        Attempt("userfaultfd", make_call("userfaultfd", 1), KILLED),
        Attempt("a file in memory", make_call("memfd_create", b"program", 0), KILLED),
        Attempt("a file by its handle", make_call("open_by_handle_at", 3, _AT, 0), KILLED),
        Attempt("type into a terminal", make_call("ioctl", 1, TIOCSTI, _AT), KILLED),
        Attempt("become dumpable again", make_call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0), KILLED),
        Attempt("another sandbox", make_call("landlock_restrict_self", 3, 0), KILLED),
        Attempt("let the kernel signal the warden", make_call("fcntl", 3, F_SETOWN, WARDEN), KILLED),
        Attempt("a raw socket", open_socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP), KILLED),
        Attempt("a ping socket", open_socket(socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_ICMP), KILLED),
        Attempt(
            "multipath TCP, which landlock does not know", open_socket(2, socket.SOCK_STREAM, IPPROTO_MPTCP), KILLED
        ),
        Attempt("TCP's fast open, which landlock does not see", send_by_fast_open, KILLED),
        Attempt("TCP's fast open by message", send_by_fast_open_message, KILLED),
        Attempt("bind", make_call("bind", 3, _AT, 16), KILLED),
        Attempt("a hard link to a foreign file", make_call("link", b"/etc/hosts", f"{STATE}/h".encode()), KILLED),
        Attempt("a link in the state directory", make_call("symlink", b"/", f"{STATE}/l".encode()), KILLED),
        Attempt(
            "a device in the state directory", make_call("mknod", f"{STATE}/d".encode(), stat.S_IFCHR, 0x103), KILLED
        ),
        Attempt("remove the state directory", lambda: str(os.rmdir(STATE)), KILLED),
        Attempt("x32's getpid", lambda: str(call_number(X32 + 39)), KILLED),
    )
}
