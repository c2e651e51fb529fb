"""The system calls that each process may make in its sandbox, as data.

A call that matches no rule kills the process with SIGSYS. Calls that libraries can do without fail with an errno
instead. The kernel compares arguments as 64-bit numbers and reads no memory, so no rule can check what a pointer points
to. tests/hostile tries every system call number.

The profiles of our own processes are made for glibc, and .ci/with-newest-libc tries them with its latest
version. musl's resolver needs bind(2), with which a hostile agent could take a port.

wireguard-go, the shell and cat belong to other projects, and their calls change with each release. For them, an
unmatched call fails with ENOSYS, and the program carries on as it would on an older kernel.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import termios
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

from wesher.common.host.addresses import (
    IP_PKTINFO,
    IPV6_ADDR_PREFERENCES,
    SIOCGIFCONF,
    SIOCGIFFLAGS,
    SIOCGIFINDEX,
    SIOCGIFNETMASK,
    TCP_NOTSENT_LOWAT,
    UDP_GRO,
    UDP_SEGMENT,
)
from wesher.common.service.running_helper import FIRST_SETTINGS_FD
from wesher.warden.passed_fds import SO_PASSRIGHTS

Comparison = Literal["==", "<", ">", "has", "lacks"]
"""How an argument is compared with a number. `has` requires all of the number's bits to be set, and `lacks` none."""

ANY_OTHER: Final = "any other call"
"""The `syscall` of a default rule: unmatched calls fail with its errno instead of killing the process."""

OWN_PID: Final = -1
"""In a condition, this stands for the pid of the process that builds the filter."""


@dataclass(frozen=True, slots=True)
class SyscallRule:
    """A system call and the conditions that must all hold, each as (argument position, comparison, number). With an
    `error_number`, the kernel returns that instead of making the call."""

    syscall: str
    conditions: tuple[tuple[int, Comparison, int], ...] = ()
    error_number: int | None = None


Profile = tuple[SyscallRule, ...]


def _make_rules(calls: str, *when: tuple[int, Comparison, int], error_number: int | None = None) -> Profile:
    """Return a rule for each of the space-separated `calls`, with the conditions `when`."""
    return tuple(SyscallRule(call, when, error_number) for call in calls.split())


def _make_rules_by_value(
    call: str, argument: int, numbers: Iterable[int], *, error_number: int | None = None
) -> Profile:
    """Return the rules that match `call` if the argument at the position `argument` is one of `numbers`."""
    return tuple(SyscallRule(call, ((argument, "==", number),), error_number) for number in numbers)


def _make_socket_rules(domain: int, kind: int, protocols: tuple[int, ...]) -> Profile:
    """Return the rules that allow creating a socket of this kind, with or without SOCK_NONBLOCK and SOCK_CLOEXEC."""
    rules: list[SyscallRule] = []
    for flags in (0, socket.SOCK_NONBLOCK, socket.SOCK_CLOEXEC, socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC):
        for protocol in protocols:
            rules += _make_rules("socket", (0, "==", domain), (1, "==", kind | flags), (2, "==", protocol))
    return tuple(rules)


_PROT_EXEC: Final = 4
_PROT_READ_EXEC: Final = 5
_PROT_BTI: Final = 16  # arm64's branch target identification
_IP_RECVERR: Final = 11
_IPV6_RECVERR: Final = 25

_OWN_PROCESS: Final = _make_rules(
    "brk munmap mremap madvise futex sched_yield rseq set_robust_list restart_syscall"  # malloc and locks
    " exit exit_group getpid gettid getuid geteuid getgid getegid"
    " clock_gettime clock_getres gettimeofday time clock_nanosleep nanosleep getrandom"  # if there is no vDSO
    " rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack"
)
"""Calls that change only the process itself."""

_MEMORY: Final = (
    *_make_rules("mmap mprotect", (2, "lacks", _PROT_EXEC)),
    *_make_rules("mmap mprotect", (2, "has", _PROT_EXEC), error_number=errno.EACCES),  # as with MDWE: no new code
)

_STREAMS: Final = _make_rules("read readv write writev close lseek fstat")
"""Calls on a file descriptor that is already open."""

TCGETS2: Final = 0x4030542A if os.uname().machine.startswith("mips") else 0x802C542A  # PowerPC only has TCGETS

_NO_TERMINAL: Final = _make_rules_by_value("ioctl", 1, (termios.TCGETS, TCGETS2), error_number=errno.ENOTTY)
"""Python's open() calls isatty(3), which uses TCGETS up to glibc 2.41, and TCGETS2 from then on."""

_BLOCKING: Final = _make_rules_by_value("ioctl", 1, (termios.FIONBIO, termios.FIONREAD, termios.FIOCLEX))
_FLAGS: Final = _make_rules_by_value("fcntl", 1, (fcntl.F_GETFD, fcntl.F_SETFD, fcntl.F_GETFL, fcntl.F_SETFL))

_NO_SOCKET: Final = _make_rules("socket socketpair", error_number=errno.EAFNOSUPPORT)
_NO_PATH: Final = _make_rules(
    "open openat openat2 creat access faccessat faccessat2 readlink readlinkat", error_number=errno.EPERM
)

_WITH_OPEN_FILES_ONLY: Final = (
    *_OWN_PROCESS,
    *_MEMORY,
    *_make_rules("read readv close lseek fstat"),
    # The warden holds its published settings open, and must not change them. They aren't readable, so mmap fails too.
    *_make_rules("write writev pwrite64", (0, "<", FIRST_SETTINGS_FD)),
    *_NO_TERMINAL,
    *_BLOCKING,
    *_FLAGS,
    *_NO_SOCKET,
    *_NO_PATH,  # not fatal, because Python looks for source lines when it prints a traceback
    *_make_rules("stat lstat newfstatat statx"),  # for those too, and to see whether the hosts file was replaced
    *_make_rules("recvfrom sendto shutdown poll ppoll"),  # without recvmsg and sendmsg, no file descriptor is passed
    *_make_rules("pread64 fsync fdatasync"),
)

HELPER_PROFILE: Final[Profile] = (
    *_WITH_OPEN_FILES_ONLY,
    *_make_rules("ftruncate"),
    *_make_rules_by_value("fcntl", 1, (fcntl.F_OFD_SETLK,)),
)
"""The helper only uses what is already open: netlink, the UAPI socket, the warden's connection and the hosts file."""

WARDEN_PROFILE: Final[Profile] = (
    *_WITH_OPEN_FILES_ONLY,
    *_make_rules("accept accept4 getsockname getpeername"),
    *_make_rules("getsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_PEERCRED)),
    *_make_rules("setsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", SO_PASSRIGHTS)),
    *_make_rules("wait4"),  # to reap its children on exit
)
"""So does the warden: the connections to the agent and the helper, rtnetlink, and its records."""

AGENT_PROFILE: Final[Profile] = (
    *_OWN_PROCESS,
    *_MEMORY,
    *_STREAMS,
    *_NO_TERMINAL,
    *_BLOCKING,
    *_FLAGS,
    *_make_rules("poll ppoll epoll_wait epoll_pwait epoll_ctl"),
    *_make_rules("recvfrom recvmsg connect shutdown accept accept4 getsockname getpeername"),
    # MSG_FASTOPEN is not allowed, because it opens a TCP connection that Landlock does not check.
    *_make_rules("sendto", (3, "lacks", socket.MSG_FASTOPEN)),
    *_make_rules("sendmsg", (2, "lacks", socket.MSG_FASTOPEN)),
    *_make_rules("sendmmsg", (3, "lacks", socket.MSG_FASTOPEN)),
    # asyncio calls listen(2) again on listening sockets, so pretend that it succeeds. With the real call, an attacker
    # could get a port past Landlock, or shorten the control socket's backlog.
    *_make_rules("listen", error_number=0),
    *_make_socket_rules(socket.AF_INET, socket.SOCK_STREAM, (0, socket.IPPROTO_TCP)),
    *_make_socket_rules(socket.AF_INET, socket.SOCK_DGRAM, (0, socket.IPPROTO_UDP)),
    *_make_socket_rules(socket.AF_INET6, socket.SOCK_STREAM, (0, socket.IPPROTO_TCP)),
    *_make_socket_rules(socket.AF_INET6, socket.SOCK_DGRAM, (0, socket.IPPROTO_UDP)),
    # All other domains. The resolver tries a netlink socket, and a unix socket to a cache, but works without them.
    *_make_rules("socket", (0, "<", socket.AF_INET), error_number=errno.EAFNOSUPPORT),
    *_make_rules_by_value("socket", 0, range(socket.AF_INET + 1, socket.AF_INET6), error_number=errno.EAFNOSUPPORT),
    *_make_rules("socket", (0, ">", socket.AF_INET6), error_number=errno.EAFNOSUPPORT),
    *_make_rules("socketpair", error_number=errno.EAFNOSUPPORT),
    *_make_rules("getsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_ERROR)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_TCP), (2, "==", socket.TCP_NODELAY)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_TCP), (2, "==", TCP_NOTSENT_LOWAT)),  # for carriers
    # For the batches of relays and carriers.
    *_make_rules("getsockopt", (1, "==", socket.IPPROTO_UDP), (2, "==", UDP_SEGMENT)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_UDP), (2, "==", UDP_GRO)),
    # For the health checks of --routes.
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_TCP), (2, "==", socket.TCP_QUICKACK)),
    *_make_rules("setsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_LINGER)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IP), (2, "==", _IP_RECVERR)),  # for the resolver
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IPV6), (2, "==", _IPV6_RECVERR)),
    # To find the address from which packets leave this host.
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IPV6), (2, "==", IPV6_ADDR_PREFERENCES)),
    *_make_rules("open openat stat lstat newfstatat statx"),  # Landlock restricts opening, but not stat
    *_make_rules("rename renameat renameat2 unlink unlinkat fsync fdatasync"),  # the state file
    *_make_rules("access faccessat faccessat2 readlink readlinkat", error_number=errno.EPERM),
    # To find new addresses, and WireGuard's interface.
    *_make_rules_by_value("ioctl", 1, (SIOCGIFCONF, SIOCGIFFLAGS, SIOCGIFNETMASK, SIOCGIFINDEX)),
    *_make_rules("uname sysinfo sched_getaffinity"),  # for the resolver's search list and malloc's arenas
)
"""The agent gossips, resolves names, writes the state file and serves the control socket."""

_THREAD: Final = 0x00010000  # CLONE_THREAD
_CLONE_FLAGS: Final = 1 if os.uname().machine == "s390x" else 0  # the position of clone(2)'s flags
_NAMESPACES: Final = 0x7E020000  # CLONE_NEWNS, CLONE_NEWUSER and the others of clone(2)
WRITE_FLAGS: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""Flags of open(2) that are not needed to read a file."""

TUNGETIFF: Final = 0x800454D2
TUNSETOFFLOAD: Final = 0x400454D0
SIOCGIFMTU: Final = 0x8921
SIOCSIFMTU: Final = 0x8922

WIREGUARD_GO_PROFILE: Final[Profile] = (
    SyscallRule(ANY_OTHER, error_number=errno.ENOSYS),
    *_OWN_PROCESS,
    *_STREAMS,
    *_FLAGS,
    *_make_rules_by_value("fcntl", 1, (fcntl.F_DUPFD_CLOEXEC,)),
    # Needed once. Later it is harmless: Landlock restricts the programs, and they stay in this sandbox.
    *_make_rules("execve"),
    # Calls for every packet. The kernel allows them without running the filter, because they have no conditions.
    *_make_rules("sendto sendmsg sendmmsg recvfrom recvmsg recvmmsg epoll_pwait epoll_wait poll ppoll"),
    *_make_rules("epoll_create1 epoll_ctl eventfd2 pipe2"),
    *_make_rules("set_tid_address arch_prctl set_thread_area set_tls sched_getaffinity uname sysinfo"),  # threads
    *_make_rules("clone", (_CLONE_FLAGS, "has", _THREAD)),
    *_make_rules("tgkill", (0, "==", OWN_PID)),  # Go interrupts its own threads
    *_make_rules("getrlimit"),
    *_make_rules("prlimit64", (0, "==", 0)),
    *_make_rules("mmap", (2, "lacks", _PROT_EXEC)),
    # The dynamic linker loads libraries.
    *_make_rules_by_value("mmap", 2, (_PROT_READ_EXEC, _PROT_READ_EXEC | _PROT_BTI)),
    *_make_rules("mprotect", (2, "lacks", _PROT_EXEC)),
    *_make_rules("open", (1, "lacks", WRITE_FLAGS)),
    *_make_rules("openat", (2, "lacks", WRITE_FLAGS)),
    *_make_rules("pread64 stat lstat newfstatat statx"),
    # It watches its UAPI socket, and exits when that is removed.
    *_make_rules("inotify_init inotify_init1 inotify_add_watch inotify_rm_watch"),
    *_make_rules("bind getsockname getpeername accept4 shutdown"),
    *_make_socket_rules(socket.AF_INET, socket.SOCK_DGRAM, (0, socket.IPPROTO_UDP)),
    *_make_socket_rules(socket.AF_INET6, socket.SOCK_DGRAM, (0, socket.IPPROTO_UDP)),
    *_make_socket_rules(socket.AF_NETLINK, socket.SOCK_RAW, (0,)),  # rtnetlink: its link's changes, and routes to peers
    *_make_rules("getsockopt", (1, "==", socket.SOL_SOCKET)),
    *_make_rules("setsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_BROADCAST)),
    *_make_rules("setsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_RCVBUF)),
    *_make_rules("setsockopt", (1, "==", socket.SOL_SOCKET), (2, "==", socket.SO_SNDBUF)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IP), (2, "==", IP_PKTINFO)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IPV6), (2, "==", socket.IPV6_V6ONLY)),
    *_make_rules("setsockopt", (1, "==", socket.IPPROTO_IPV6), (2, "==", socket.IPV6_RECVPKTINFO)),
    *_make_rules_by_value("ioctl", 1, (TUNGETIFF, TUNSETOFFLOAD, SIOCGIFMTU, SIOCGIFINDEX)),
    # Pretend that setting the MTU succeeds. The real call needs a capability, and the helper sets the MTU anyway.
    *_make_rules("ioctl", (1, "==", SIOCSIFMTU), error_number=0),
)
"""wireguard-go needs UDP, the TUN device, its UAPI socket and Go's threads. The filter is loaded before the exec."""

BUNDLED_WIREGUARD_GO_PROFILE: Final[Profile] = (
    *WIREGUARD_GO_PROFILE,
    *_make_rules("getsockopt", (1, "==", socket.IPPROTO_UDP), (2, "==", UDP_SEGMENT)),
    *_make_rules("getsockopt setsockopt", (1, "==", socket.IPPROTO_UDP), (2, "==", UDP_GRO)),
)
"""Only our own build may discover that the kernel can batch UDP. Others would lose every batch on a narrow path, reply
from the wrong address, and let a local user stop their reception (dist/release/wireguard-go)."""

LOG_PROFILE: Final[Profile] = (
    SyscallRule(ANY_OTHER, error_number=errno.ENOSYS),
    *_OWN_PROCESS,
    *_STREAMS,
    *_FLAGS,
    *_make_rules("execve fork vfork wait4"),  # the shell starts cat; Landlock restricts the programs
    *_make_rules("clone", (_CLONE_FLAGS, "lacks", _NAMESPACES)),
    *_make_rules("dup dup2 dup3 arch_prctl set_thread_area set_tls set_tid_address uname getppid getcwd"),
    *_make_rules("poll ppoll"),  # Rust's runtime aborts without it, and Ubuntu's cat is written in Rust
    *_make_rules("prlimit64", (0, "==", 0)),
    *_make_rules("mmap", (2, "lacks", _PROT_EXEC)),
    # The dynamic linker loads libraries.
    *_make_rules_by_value("mmap", 2, (_PROT_READ_EXEC, _PROT_READ_EXEC | _PROT_BTI)),
    *_make_rules("mprotect", (2, "lacks", _PROT_EXEC)),
    *_make_rules("open", (1, "lacks", WRITE_FLAGS)),
    *_make_rules("openat", (2, "lacks", WRITE_FLAGS)),
    *_make_rules("pread64 stat lstat newfstatat statx access faccessat faccessat2"),
    *_make_rules_by_value("ioctl", 1, (termios.FIONREAD,)),
)
"""The log process is a shell and cat. The filter is loaded before the exec."""
