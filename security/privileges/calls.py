"""Render the seccomp profiles as one table: calls, arguments, and the answer to each process. Every number has a name.

If rows differ in one argument, they become one row that lists the values. If calls have the same arguments and answers,
they become one row that lists the calls. The last row answers calls and arguments that are not in the table.
"""

from __future__ import annotations

import errno
import fcntl
import socket
import termios
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Final

from wesher.common.host.addresses import IPV6_ADDR_PREFERENCES
from wesher.common.service.running_helper import FIRST_SETTINGS_FD
from wesher.launcher.sandbox import profiles
from wesher.launcher.sandbox.profiles import (
    AGENT_PROFILE,
    ANY_OTHER,
    BUNDLED_WIREGUARD_GO_PROFILE,
    HELPER_PROFILE,
    LOG_PROFILE,
    OWN_PID,
    WARDEN_PROFILE,
    Comparison,
    Profile,
    SyscallRule,
)

PROFILES: Final[Mapping[str, Profile]] = {
    "agent": AGENT_PROFILE,
    "warden": WARDEN_PROFILE,
    "helper": HELPER_PROFILE,
    "log process": LOG_PROFILE,
    "wireguard-go": BUNDLED_WIREGUARD_GO_PROFILE,
}
"""The profiles, in the order of the table's columns."""

KILLED: Final = "killed"
CARRIED_OUT: Final = "yes"
NOT_DONE: Final = "0, not done"


def _named(module: ModuleType, names: str) -> Mapping[int, str]:
    return {getattr(module, name): name for name in names.split()}


_ARGUMENTS: Final = {
    "clone": ("flags", "flags"),  # the architecture decides which of the two it is
    "fcntl": ("fd", "command"),
    "getsockopt": ("fd", "level", "option"),
    "ioctl": ("fd", "request"),
    "mmap": ("address", "length", "protection"),
    "mprotect": ("address", "length", "protection"),
    "open": ("path", "mode"),
    "openat": ("directory", "path", "mode"),
    "prlimit64": ("process",),
    "sendmmsg": ("fd", "messages", "count", "flags"),
    "sendmsg": ("fd", "message", "flags"),
    "sendto": ("fd", "message", "length", "flags"),
    "setsockopt": ("fd", "level", "option"),
    "socket": ("domain", "type", "protocol"),
    "tgkill": ("process",),
    **dict.fromkeys(("pwrite64", "write", "writev"), ("fd",)),
}

_LEVELS: Final = {
    socket.SOL_SOCKET: "SOL_SOCKET",
    socket.IPPROTO_IP: "IPPROTO_IP",
    socket.IPPROTO_IPV6: "IPPROTO_IPV6",
    socket.IPPROTO_TCP: "IPPROTO_TCP",
    socket.IPPROTO_UDP: "IPPROTO_UDP",
}
_OPTIONS: Final = {
    (socket.SOL_SOCKET, socket.SO_ERROR): "SO_ERROR",
    (socket.SOL_SOCKET, socket.SO_PEERCRED): "SO_PEERCRED",
    (socket.SOL_SOCKET, socket.SO_LINGER): "SO_LINGER",
    (socket.SOL_SOCKET, 83): "SO_PASSRIGHTS",
    (socket.SOL_SOCKET, socket.SO_BROADCAST): "SO_BROADCAST",
    (socket.SOL_SOCKET, socket.SO_RCVBUF): "SO_RCVBUF",
    (socket.SOL_SOCKET, socket.SO_SNDBUF): "SO_SNDBUF",
    (socket.IPPROTO_TCP, socket.TCP_NODELAY): "TCP_NODELAY",
    (socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT): "TCP_NOTSENT_LOWAT",
    (socket.IPPROTO_TCP, socket.TCP_QUICKACK): "TCP_QUICKACK",
    (socket.IPPROTO_UDP, 103): "UDP_SEGMENT",
    (socket.IPPROTO_UDP, 104): "UDP_GRO",
    (socket.IPPROTO_IP, 8): "IP_PKTINFO",
    (socket.IPPROTO_IP, 11): "IP_RECVERR",
    (socket.IPPROTO_IPV6, 25): "IPV6_RECVERR",
    (socket.IPPROTO_IPV6, socket.IPV6_V6ONLY): "IPV6_V6ONLY",
    (socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO): "IPV6_RECVPKTINFO",
    (socket.IPPROTO_IPV6, IPV6_ADDR_PREFERENCES): "IPV6_ADDR_PREFERENCES",
}
_NAMES: Final[Mapping[str, Mapping[int, str]]] = {
    "command": _named(fcntl, "F_GETFD F_SETFD F_GETFL F_SETFL F_OFD_SETLK F_DUPFD_CLOEXEC"),
    "fd": {FIRST_SETTINGS_FD: "that of the settings file"},
    "request": {
        **_named(termios, "TCGETS FIONBIO FIONREAD FIOCLEX"),
        **_named(profiles, "TCGETS2"),
        **_named(
            profiles,
            "SIOCGIFCONF SIOCGIFFLAGS SIOCGIFNETMASK SIOCGIFMTU SIOCSIFMTU SIOCGIFINDEX TUNGETIFF TUNSETOFFLOAD",
        ),
    },
    "protection": {4: "PROT_EXEC", 5: "PROT_READ+PROT_EXEC", 21: "these+PROT_BTI"},
    "flags": {socket.MSG_FASTOPEN: "MSG_FASTOPEN", 0x00010000: "CLONE_THREAD", 0x7E020000: "CLONE_NEW*"},
    "mode": {profiles.WRITE_FLAGS: "O_WRONLY O_RDWR O_CREAT O_TRUNC"},
    "process": {0: "itself", OWN_PID: "itself"},
    "level": _LEVELS,
    "domain": _named(
        socket, "AF_INET AF_AX25 AF_IPX AF_APPLETALK AF_NETROM AF_BRIDGE AF_ATMPVC AF_X25 AF_INET6 AF_NETLINK"
    ),
    "protocol": {0: "0", socket.IPPROTO_TCP: "IPPROTO_TCP", socket.IPPROTO_UDP: "IPPROTO_UDP"},
    "type": {
        kind | flags: f"{kind.name}{said}"
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM, socket.SOCK_RAW)
        for flags, said in (
            (0, ""),
            (socket.SOCK_NONBLOCK, "+SOCK_NONBLOCK"),
            (socket.SOCK_CLOEXEC, "+SOCK_CLOEXEC"),
            (socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC, "+both"),
        )
    },
}
_WORDS: Final[Mapping[Comparison, str]] = {"==": "", "<": "below ", ">": "above ", "has": "with ", "lacks": "without "}

Condition = tuple[tuple[str, tuple[str, ...]], ...]
"""The names of arguments, each with its permitted values. All must match. Any other argument may have any value."""


@dataclass(frozen=True, slots=True)
class Line:
    """A row of the table. `answers` has the order of PROFILES."""

    calls: tuple[str, ...]
    condition: Condition
    answers: tuple[str, ...]


def table() -> list[str]:
    """Return the table's lines in Markdown."""
    head = f"| calls | arguments | {' | '.join(PROFILES)} |"
    rule = "|---|---|" + "---|" * len(PROFILES)
    found = lines()
    partly = {call for line in found if line.condition for call in line.calls}
    return [head, rule, *(_markdown(line, "any other" if partly.issuperset(line.calls) else "any") for line in found)]


def lines() -> list[Line]:
    """Return the rows of the table."""
    found: dict[tuple[str, Condition], Line] = {}
    for profile in PROFILES.values():
        for row in profile:
            key = (row.syscall, condition(row))
            found.setdefault(
                key, Line((row.syscall,), key[1], tuple(_answer(other, row) for other in PROFILES.values()))
            )
    alike: list[Line] = []
    for line in found.values():
        _merge(alike, line)
    return sorted(_one_line_a_row(alike), key=lambda line: (line.condition != (), -_told(line), line.calls))


def _told(line: Line) -> int:
    return sum(answer == CARRIED_OUT for answer in line.answers)


def _answer(profile: Profile, told: SyscallRule) -> str:
    """Return the answer of `profile` to a call that matches `told`."""
    row = _find_row(profile, told)
    if row is None:
        return KILLED
    if row.error_number is None:
        return CARRIED_OUT
    if row.error_number == 0:
        return NOT_DONE
    return errno.errorcode[row.error_number]


def _find_row(profile: Profile, told: SyscallRule) -> SyscallRule | None:
    """Return the row of `profile` that decides a call that matches `told`, or None if there is none.

    The profile's identical row comes first, then a row that matches these values, then the row for any other call.
    """
    alike = [row for row in profile if row.syscall == told.syscall]
    for row in alike:
        if row.conditions == told.conditions:
            return row

    values = {position: number for position, test, number in told.conditions if test == "=="}
    for row in alike:
        if holds(row, values):
            return row

    return next((row for row in profile if row.syscall == ANY_OTHER), None)


def holds(row: SyscallRule, values: Mapping[int, int]) -> bool:
    """Return whether the row matches these arguments, by position. A missing argument matches no condition."""
    return all(
        position in values and _compare(values[position], test, number) for position, test, number in row.conditions
    )


def _compare(value: int, test: Comparison, number: int) -> bool:
    match test:
        case "==":
            return value == number
        case "<":
            return value < number
        case ">":
            return value > number
        case "has":
            return value & number == number
        case "lacks":
            return value & number == 0


def condition(row: SyscallRule) -> Condition:
    """Return the conditions of a row in words. Raise LookupError if a number has no name."""
    numbers = {position: number for position, _, number in row.conditions}
    found = []
    for position, test, number in row.conditions:
        argument = _ARGUMENTS[row.syscall][position]
        name = _OPTIONS.get((numbers[1], number)) if argument == "option" else _NAMES[argument].get(number)
        if name is None:
            raise LookupError(f"{argument} {number} of {row.syscall} has no name; add it to {__name__}")
        found.append((argument, (_WORDS[test] + name,)))
    return tuple(found)


def _merge(alike: list[Line], line: Line) -> None:
    """Add `line`. If another line differs only in the values of one argument, merge both and try again."""
    for index, other in enumerate(alike):
        if (other.calls, other.answers) == (line.calls, line.answers) and (both := _joined(other, line)) is not None:
            del alike[index]
            _merge(alike, both)
            return
    alike.append(line)


def _joined(one: Line, other: Line) -> Line | None:
    if [argument for argument, _ in one.condition] != [argument for argument, _ in other.condition]:
        return None
    apart = [index for index, pair in enumerate(zip(one.condition, other.condition, strict=True)) if pair[0] != pair[1]]
    if len(apart) != 1:
        return None
    joined = list(one.condition)
    argument, values = joined[apart[0]]
    joined[apart[0]] = (argument, values + other.condition[apart[0]][1])
    return replace(one, condition=tuple(joined))


def _one_line_a_row(alike: Sequence[Line]) -> list[Line]:
    with_conditions = {line.calls for line in alike if line.condition}
    together: dict[tuple[Condition, tuple[str, ...], bool], tuple[str, ...]] = {}
    for line in alike:
        # If a call has other rows too, it gets its own row, because "any" means "any other" there.
        key = (line.condition, line.answers, line.condition == () and line.calls in with_conditions)
        together[key] = tuple(sorted(together.get(key, ()) + line.calls))
    return [Line(calls, when, answers) for (when, answers, _), calls in together.items()]


def _markdown(line: Line, without_condition: str) -> str:
    calls = " ".join(f"`{call}`" for call in line.calls)
    when = "; ".join(f"{argument} {', '.join(values)}" for argument, values in line.condition) or without_condition
    return f"| {calls} | {when} | {' | '.join(line.answers)} |"
