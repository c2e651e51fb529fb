"""Compile a profile into a seccomp filter with libseccomp, which knows the system call numbers.

Rules for calls that this architecture lacks (`open` on arm64) are skipped, and calls through a foreign ABI (i386, x32)
kill the process. Where 32-bit architectures have another name for a call, that gets the same rules.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from wesher.common.host.syscalls import make_memfd
from wesher.launcher.sandbox.profiles import ANY_OTHER, OWN_PID, Comparison, Profile
from wesher.launcher.sandbox.sonames import skip_library_search

with skip_library_search():
    import pyseccomp

_OPTIMIZE_AS_BINARY_TREE: Final = 2  # a binary tree of the numbers instead of a list
_COMPARISONS: Final[dict[Comparison, int]] = {"==": pyseccomp.EQ, "<": pyseccomp.LT, ">": pyseccomp.GT}

_NATIVE: Final[int] = pyseccomp.Arch.NATIVE

SYSCALL_NAMES_32_BIT: Final[Mapping[str, str]] = {
    "clock_getres": "clock_getres_time64",
    "clock_gettime": "clock_gettime64",
    "clock_nanosleep": "clock_nanosleep_time64",
    "fcntl": "fcntl64",
    "fstat": "fstat64",
    "ftruncate": "ftruncate64",
    "futex": "futex_time64",
    "getegid": "getegid32",
    "geteuid": "geteuid32",
    "getgid": "getgid32",
    "getuid": "getuid32",
    "lseek": "_llseek",
    "lstat": "lstat64",
    "mmap": "mmap2",
    "newfstatat": "fstatat64",
    "ppoll": "ppoll_time64",
    "recvfrom": "recv",
    "rt_sigreturn": "sigreturn",
    "sendto": "send",
    "stat": "stat64",
}
"""The calls that 32-bit architectures have besides or instead of ours. The arguments that profiles compare are in the
same positions."""

_SOCKETCALL_NUMBERS: Final = range(-120, -100)
"""libseccomp's numbers for calls through socketcall(2), on i386 and s390x. No filter can read their arguments."""


class FilterRule(NamedTuple):
    """A rule in libseccomp's terms: the `action` to take for the system call `number` if all `conditions` hold."""

    action: int
    number: int
    conditions: tuple[pyseccomp.Arg, ...]


def is_available() -> bool:
    with open("/proc/self/status", encoding="ascii", errors="replace") as status:
        return any(line.startswith("Seccomp:") for line in status)


def has_glibc() -> bool:
    """Return whether this Python runs on the C library that the profiles are made for."""
    try:
        return bool(os.confstr("CS_GNU_LIBC_VERSION"))
    except (OSError, ValueError):
        return False


def make_filter(profile: Profile) -> int:
    """Return the file descriptor of the BPF program for `profile`. Raises OSError."""
    default_errno = next((rule.error_number for rule in profile if rule.syscall == ANY_OTHER), None)
    default_action = pyseccomp.KILL_PROCESS if default_errno is None else pyseccomp.ERRNO(default_errno)
    filters = pyseccomp.SyscallFilter(default_action)
    filters.set_attr(pyseccomp.Attr.ACT_BADARCH, pyseccomp.KILL_PROCESS)
    filters.set_attr(pyseccomp.Attr.CTL_OPTIMIZE, _OPTIMIZE_AS_BINARY_TREE)
    filters.set_attr(pyseccomp.Attr.API_SYSRAWRC, 1)  # raise errors with the kernel's own number

    for action, number, conditions in make_rules(profile):
        filters.add_rule(action, number, *conditions)

    fd = make_memfd("seccomp")
    with os.fdopen(fd, "wb", closefd=False) as file:
        filters.export_bpf(file)
    return fd


def make_rules(profile: Profile, architecture: int = _NATIVE) -> Iterator[FilterRule]:
    """Yield libseccomp's rules for `profile` on `architecture`. A call through socketcall(2), whose arguments no filter
    can read, gets a single unconditional rule, which allows it if any of its rules does."""
    socketcall_actions: dict[int, int] = {}
    for rule in profile:
        action = pyseccomp.ALLOW if rule.error_number is None else pyseccomp.ERRNO(rule.error_number)
        for number in _resolve_syscall_numbers(rule.syscall, architecture):
            if number not in _SOCKETCALL_NUMBERS:
                conditions = tuple(_make_condition(*condition) for condition in rule.conditions)
                yield FilterRule(action, number, conditions)
            elif socketcall_actions.get(number) != pyseccomp.ALLOW:
                socketcall_actions[number] = action

    for number, action in socketcall_actions.items():
        yield FilterRule(action, number, conditions=())


def list_missing_features() -> list[str]:
    """Return what a filter cannot check on this architecture. `make_filter` omits these checks."""
    uses_socketcall = pyseccomp.resolve_syscall(_NATIVE, "socket") in _SOCKETCALL_NUMBERS
    return ["seccomp for the arguments of socket calls (64-bit systems)"] if uses_socketcall else []


def _resolve_syscall_numbers(call: str, architecture: int) -> list[int]:
    """Return the numbers of `call` and of its 32-bit variant, as far as `architecture` has them."""
    names = (call, SYSCALL_NAMES_32_BIT[call]) if call in SYSCALL_NAMES_32_BIT else (call,)
    numbers = [pyseccomp.resolve_syscall(architecture, name) for name in names]
    existing = [number for number in numbers if number >= 0 or number in _SOCKETCALL_NUMBERS]
    if call == "mmap":  # only mmap2 where there are both: i386's own `mmap` keeps its arguments in memory
        return existing[-1:]
    return existing


def resolve_syscall_number(call: str) -> int | None:
    """Return the number of a system call, or None if this architecture does not have it."""
    number = pyseccomp.resolve_syscall(_NATIVE, call)
    return number if number >= 0 else None


def _make_condition(argument: int, test: Comparison, number: int) -> pyseccomp.Arg:
    if number == OWN_PID:
        number = os.getpid()
    if test in _COMPARISONS:
        return pyseccomp.Arg(argument, _COMPARISONS[test], number)
    expected_bits = number if test == "has" else 0
    return pyseccomp.Arg(argument, pyseccomp.MASKED_EQ, number, expected_bits)
