"""The sandboxes of the recorder and of the gateway's watcher, which keep CAP_NET_ADMIN for as long as they run.

Both have the helper's user, so file permissions don't keep them from the node's private key. There are three ways to
it, and the sandboxes close each:

    the key's file                   Landlock grants neither its directory, nor those of the cluster key
    the kernel's WireGuard           seccomp allows no generic netlink, only rtnetlink and netfilter
    wireguard-go's UAPI socket       seccomp allows no new Unix socket

The watcher runs nft and a shell, whose system calls change with each release. So a call that no rule matches fails
with ENOSYS, as in the units' own filters.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import sys
import termios
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Final, NoReturn

from privhelper.sandbox import NET_ADMIN, NoSandbox, set_capabilities
from wesher.common.config.options import SANDBOX_AVAILABLE, SANDBOX_STRICT
from wesher.common.host import users
from wesher.common.host.addresses import SIOCGIFINDEX
from wesher.common.host.confinement import CONFIGURATION_FD
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.common.host.syscalls import make_memfd
from wesher.common.output import messages
from wesher.common.wording.advice import get_setup
from wesher.launcher.sandbox.landlock import Grants
from wesher.launcher.sandbox.prepare import check_kernel_support, prepare_sandbox
from wesher.launcher.sandbox.profiles import ANY_OTHER, TCGETS2, Profile, SyscallRule
from wesher.launcher.spawn import block_signals, install_fds

_NETLINK_GENERIC: Final = 16
_SIOCGIFNAME: Final = 0x8910


def _allow(calls: str) -> Profile:
    return tuple(map(SyscallRule, calls.split()))


def _allow_netlink(protocol: int) -> SyscallRule:
    return SyscallRule("socket", ((0, "==", socket.AF_NETLINK), (2, "==", protocol)))


def _allow_ioctls(*requests: int) -> Profile:
    return tuple(SyscallRule("ioctl", ((1, "==", request),)) for request in requests)


def _make_socket_rules(domain: int, kind: int, error_number: int | None = None) -> Profile:
    kinds = (kind, kind | socket.SOCK_CLOEXEC)
    return tuple(SyscallRule("socket", ((0, "==", domain), (1, "==", flags)), error_number) for flags in kinds)


_BASE: Final[Profile] = (
    SyscallRule(ANY_OTHER, error_number=errno.ENOSYS),
    *_allow("brk mmap mprotect munmap mremap madvise futex sched_yield restart_syscall exit exit_group"),
    *_allow("getpid gettid getuid geteuid getgid getegid getrandom uname sysinfo"),
    *_allow("clock_gettime clock_getres gettimeofday time clock_nanosleep nanosleep"),
    *_allow("rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack"),
    *_allow("read readv pread64 write writev close lseek fcntl"),
    *_allow("poll ppoll select _newselect pselect6 pselect6_time64"),
    *_allow("open openat getdents64 stat lstat fstat newfstatat statx readlink readlinkat"),
    *_allow("bind getsockname getsockopt setsockopt sendto sendmsg recvfrom recvmsg"),
    *_allow_ioctls(termios.FIONBIO, termios.FIOCLEX, termios.TCGETS, TCGETS2, termios.TIOCGWINSZ),
)

_WRITING: Final = _allow("rename renameat renameat2 unlink unlinkat fchmod ftruncate fsync fdatasync")
"""Landlock decides where. It doesn't cover chmod(2), or truncate(2) before Linux 6.2, so those are left out."""

_PROGRAMS: Final[Profile] = (
    *_allow("execve fork vfork clone wait4 waitid rt_sigsuspend pipe pipe2 dup dup2 dup3 close_range"),
    *_allow("arch_prctl set_thread_area set_tls set_tid_address set_robust_list rseq sched_getaffinity"),
    *_allow("getppid getpgrp getpgid getcwd access faccessat faccessat2 statfs statfs64 fstatfs fstatfs64"),
    *_allow("getrlimit ugetrlimit setrlimit"),
    SyscallRule("prlimit64", ((0, "==", 0),)),
)

_TABLES_AND_ROUTES: Final = (_allow_netlink(socket.NETLINK_ROUTE), _allow_netlink(NETLINK_NETFILTER))

RECORDER_PROFILE: Final[Profile] = (*_BASE, *_WRITING, *_TABLES_AND_ROUTES, *_allow("accept accept4"))
"""The recorder starts no program, and connects to nothing."""

GUESTS_LISTER_PROFILE: Final[Profile] = (
    *_BASE,
    *_PROGRAMS,
    _allow_netlink(_NETLINK_GENERIC),
    *_make_socket_rules(socket.AF_UNIX, socket.SOCK_STREAM),
    *_allow("connect"),
)
"""For the shell that runs wg(8) on a hub (recorder/guests.py). It is the only one that can ask WireGuard."""

WATCHER_PROFILE: Final[Profile] = (
    *_BASE,
    *_WRITING,
    *_PROGRAMS,
    *_TABLES_AND_ROUTES,
    *_allow("flock umask mkdir mkdirat getrusage kill"),
    # UDP sockets reveal iptables-legacy's tables, the indexes of interfaces, and the source address of a route.
    *_make_socket_rules(socket.AF_INET, socket.SOCK_DGRAM),
    *_make_socket_rules(socket.AF_INET6, socket.SOCK_DGRAM),
    *_allow("connect"),
    *_allow_ioctls(SIOCGIFINDEX, _SIOCGIFNAME),
    # To list iptables' rules, nft loads libxtables, which exits if a raw socket fails with any other error.
    *_make_socket_rules(socket.AF_INET, socket.SOCK_RAW, errno.EPERM),
    *_make_socket_rules(socket.AF_INET6, socket.SOCK_RAW, errno.EPERM),
)

PROGRAM_DIRECTORIES: Final = (
    *BASE_ENVIRONMENT["PATH"].split(":"),
    *(f"{prefix}/{name}" for prefix in ("", "/usr", "/usr/local") for name in ("lib", "lib64", "libexec")),
)
"""Where the host's programs and their libraries are."""

LINKER_FILES: Final = ("/etc/ld.so.cache", "/etc/ld.so.preload")


def choose_mode(setting: str | None) -> str:
    """Return the `sandbox` setting, or without one, the strictest mode that this kernel allows.

    If the kernel lacks a layer, a node only runs because root has relaxed its sandbox, perhaps in a drop-in or on a
    command line that these services don't see.
    """
    if setting is not None:
        return setting
    try:
        check_kernel_support(SANDBOX_STRICT)
    except NoSandbox:
        return SANDBOX_AVAILABLE
    return SANDBOX_STRICT


def limit_privileges() -> None:
    """Rule out new privileges, and keep only the capabilities that a unit would grant. Root also keeps its right to
    bypass file permissions, because its Python may be in a user's home. Raises OSError."""
    if os.geteuid() == 0:
        set_capabilities(list(filter(users.has_capability, (NET_ADMIN, users.DAC_OVERRIDE))))
    users.set_no_new_privs()


def exec_confined(
    module: str,
    profile: Profile,
    grants: Grants,
    *,
    mode: str,
    fds: Mapping[str, int],
    options: Mapping[str, object],
    variables: Mapping[str, str],
) -> NoReturn:
    """Replace this process with `python -I -m module`, which enters its sandbox (common/host/confinement.py).

    Of our file descriptors it only gets the standard ones and `fds`, and of the environment only the `variables`. It
    may also read Python's modules, some of which are imported on first use. Raises OSError or UserError.
    """
    search_path = sys.path if sys.flags.safe_path else sys.path[1:]  # the first may be the working directory
    grants = replace(grants, browse=(*grants.browse, *filter(os.path.isdir, search_path)))
    try:
        prepared = prepare_sandbox(mode, profile, grants)
    except NoSandbox as error:
        raise messages.UserError(str(error)) from None
    if prepared.remark is not None:
        messages.warn(prepared.remark)

    first_fd = CONFIGURATION_FD + 1
    configuration = {
        "options": options,
        "setup": asdict(get_setup()),
        "fds": {name: number for number, name in enumerate(fds, start=first_fd)},
        "sandbox": prepared.to_sandbox(first_fd + len(fds))._asdict(),
    }
    configuration_fd = make_memfd("configuration", json.dumps(configuration).encode())
    environment = {**BASE_ENVIRONMENT, **messages.get_journal_environment(2), **variables}

    block_signals()
    install_fds([0, 1, 2, configuration_fd, *fds.values(), *prepared.list_fds()])
    os.execve(sys.executable, [sys.executable, "-I", "-m", module], environment)  # noqa: S606 - an absolute path
