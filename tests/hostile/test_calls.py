"""Every system call under each seccomp profile. A call without a rule ends the process, and so do forbidden arguments.

wireguard-go, the shell and cat are programs of other projects. For them, the call fails with ENOSYS instead. The
allowed arguments are listed here again, independently of the profiles.
"""

from __future__ import annotations

import json
import platform
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

import pytest

from tests.lab.installation import find_python
from wesher.launcher.sandbox import profiles, seccomp
from wesher.launcher.sandbox.seccomp import resolve_syscall_number

pytestmark = pytest.mark.needs(seccomp.is_available(), "seccomp")

SOURCE = (Path(__file__).parent / "calls_under_profile.py").read_text()
PROFILES = ("HELPER", "WARDEN", "AGENT", "LOG", "WIREGUARD_GO")
NUMBERS = range(601)
X32 = 0x40000000
I386_GETPID = 20

KILLED, DONE = "SIGSYS", "done"
NOT_ALLOWED = {"HELPER": KILLED, "WARDEN": KILLED, "AGENT": KILLED, "LOG": "ENOSYS", "WIREGUARD_GO": "ENOSYS"}
"""The result of a call that no rule allows."""
CARRIED_OUT = "carried out"
"""`done`, or an error from the kernel itself."""

UNFILTERED = (335, 336) if platform.machine() == "x86_64" else ()
"""uretprobe and uprobe, which newer kernels exempt from every filter. Outside a probe they fail, in a way that depends
on the kernel."""

Call = Sequence[int | str]


def run_calls(profile: str, calls: Sequence[Call]) -> list[str]:
    """Return the result of each call in a process with this profile, or without a filter for "none"."""
    command = [find_python(), "-Ic", SOURCE, profile]
    done = subprocess.run(command, input=json.dumps(calls), capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr
    return list(json.loads(done.stdout))


def numbers_with_a_row(profile: str) -> set[int]:
    """Return the numbers of all calls that have a rule in this profile."""
    rows = getattr(profiles, f"{profile}_PROFILE")
    return {number for row in rows if (number := resolve_syscall_number(row.syscall)) is not None}


def find_survivors(profile: str, calls: Sequence[Call]) -> dict[int | str, str]:
    """Return the calls that did not end their process, with their results."""
    return find_other_results(KILLED, profile, calls)


def find_other_results(expected: str, profile: str, calls: Sequence[Call]) -> dict[int | str, str]:
    """Return the calls with another result than `expected`, and these results."""
    found = zip(calls, run_calls(profile, calls), strict=True)
    return {call[-1] if call[0] == "int80" else call[0]: outcome for call, outcome in found if outcome != expected}


@pytest.mark.covers("T-26")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("profile", PROFILES)
def test_a_system_call_without_a_rule_is_never_executed(profile: str) -> None:
    """The numbers from 0 to 600. Linux does not use the last hundred yet."""
    calls = [(number, *[0] * 6) for number in NUMBERS if number not in numbers_with_a_row(profile)]
    assert len(calls) > 500
    left = find_other_results(NOT_ALLOWED[profile], profile, calls)
    exempt = [call for call in calls if call[0] in UNFILTERED and call[0] in left]
    assert left == find_other_results(DONE, "none", exempt), "only these may get through, and only to fail"


@pytest.mark.covers("T-26")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="numbers of another architecture to try are x86's")
@pytest.mark.parametrize("profile", PROFILES)
def test_system_calls_of_other_architectures_end_the_process(profile: str) -> None:
    """The numbers of x32 are wesher's own with one more bit. Those of i386 have their own instruction, if the kernel
    has it."""
    x32 = [(X32 + number, *[0] * 6) for number in (*sorted(numbers_with_a_row(profile)), *range(512, 548))]
    assert {} == find_survivors(profile, x32)
    has_i386 = run_calls("none", [("int80", I386_GETPID)]) == [DONE]
    i386 = [("int80", number) for number in (*range(1, 48), 102, 120, 192, 295, 322, 359, 361, 362, 369)]
    assert (
        {} == find_survivors(profile, i386) if has_i386 else {"SIGSEGV"} == set(find_survivors(profile, i386).values())
    )


# --- arguments: the expected result of each call, by profile. All other arguments give NOT_ALLOWED

AGENTS_SOCKETS = frozenset(
    (domain, kind | flags, protocol)
    for domain in (2, 10)
    for kind, protocols in ((1, (0, 6)), (2, (0, 17)))
    for flags in (0, 0o4000, 0o2000000, 0o2004000)
    for protocol in protocols
)
WIREGUARDS_SOCKETS = frozenset(
    (domain, kind | flags, protocol)
    for domain, kind, protocols in ((2, 2, (0, 17)), (10, 2, (0, 17)), (16, 3, (0,)))
    for flags in (0, 0o4000, 0o2000000, 0o2004000)
    for protocol in protocols
)
HIGH = 1 << 32
"""A bit that the kernel ignores in an int. A filter must not ignore it."""


def sockets() -> Iterator[tuple[int, ...]]:
    """Yield domain, type and protocol: all domains, and all types and protocols of IPv4 and IPv6."""
    yield from product((*range(-1, 48), 255, HIGH, HIGH + 2, HIGH + 10), (1, 3), (0,))
    yield from product((2, 10), range(12), (0, 1, 6, 17, 58, 132, 136, 255, 262))
    yield from product((2, 10), (kind | flags for kind in (1, 2, 3) for flags in (0o4000, 0o2000000, 0o2004000)), (0,))
    yield from product((2, 10), (1 | 0o100, 2 | 1 << 20, 1 | HIGH), (0, HIGH + 6))


def expected_socket(profile: str, arguments: tuple[int, ...]) -> str:
    """Return the expected result. The agent may use TCP and UDP, wireguard-go may use UDP and rtnetlink."""
    if profile == "LOG":
        return "ENOSYS"
    if profile == "WIREGUARD_GO":
        return CARRIED_OUT if arguments in WIREGUARDS_SOCKETS else NOT_ALLOWED[profile]
    if profile == "AGENT" and arguments[0] in (2, 10):
        return CARRIED_OUT if arguments in AGENTS_SOCKETS else KILLED
    return "EAFNOSUPPORT"


IOCTLS = (0x5401, 0x5421, 0x541B, 0x5451)  # TCGETS, FIONBIO, FIONREAD, FIOCLEX
TCGETS2 = 0x802C542A
OTHER_IOCTLS = (
    *(0, 0x5402, 0x5403, 0x5404, 0x540E, 0x5412, 0x5413, 0x5414, 0x541C, 0x541D, 0x5423, 0x5450, 0x5452, 0x5460),
    *(
        0x8901,
        0x8902,
        0x890B,
        0x8912,
        0x8914,
        0x8915,
        0x8916,
        0x8933,
        0x8946,
        0x89A0,
        0x89F0,
    ),  # sockets, links, bridges
    *(0x400454CA, 0x400454CD, 0x40049409, 0x40086602, 0xB701, 0xC0189436, 0x5412 + HIGH, 0x5421 + HIGH, 0x5401 + HIGH),
)


WIREGUARDS_IOCTLS = (0x800454D2, 0x400454D0, 0x8921, 0x8933)  # TUNGETIFF, TUNSETOFFLOAD, SIOCGIFMTU, SIOCGIFINDEX
INTERFACES_ADDRESS = {
    "AGENT": (0x8912, 0x8913, 0x891B, 0x8933),  # SIOCGIFCONF, SIOCGIFFLAGS, SIOCGIFNETMASK, SIOCGIFINDEX
    "WARDEN": (),
    "HELPER": (),
}


def expected_ioctl(profile: str, arguments: tuple[int, ...]) -> str:
    """Return the expected result of an ioctl.

    Python checks whether a file is a terminal, and sets and reads the state of sockets. The agent also reads the
    address of an interface. wireguard-go reads its interface. If it sets the MTU, the filter reports success without
    doing it.
    """
    if profile == "WIREGUARD_GO":
        return {0x8922: DONE}.get(arguments[1], CARRIED_OUT if arguments[1] in WIREGUARDS_IOCTLS else "ENOSYS")
    if profile == "LOG":  # a terminal must not be read, changed, or get input
        return CARRIED_OUT if arguments[1] == IOCTLS[2] else "ENOSYS"
    if arguments[1] in (IOCTLS[0], TCGETS2):
        return "ENOTTY"
    return CARRIED_OUT if arguments[1] in (*IOCTLS, *INTERFACES_ADDRESS[profile]) else KILLED


FCNTLS = {
    "AGENT": (1, 2, 3, 4),
    "WARDEN": (1, 2, 3, 4),
    "HELPER": (1, 2, 3, 4, 37),
    "LOG": (1, 2, 3, 4),
    "WIREGUARD_GO": (1, 2, 3, 4, 1030),
}
LEVELS = (0, 1, 6, 17, 41, 255, HIGH + 6)
OPTIONS = (1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 13, 17, 23, 25, 26, 30, 32, 33, 36, 49, 50, 83, 103, 104, HIGH + 1)
GETSOCKOPTS = {  # SO_ERROR and UDP_SEGMENT; SO_PEERCRED; any of SOL_SOCKET
    "AGENT": ((1, 4), (17, 103)),
    "WARDEN": ((1, 17),),
    "HELPER": (),
    "LOG": (),
    "WIREGUARD_GO": tuple(product((1,), OPTIONS)),
}
SETSOCKOPTS = {
    "AGENT": ((6, 1), (6, 12), (6, 25), (1, 13), (0, 11), (41, 25), (17, 104)),
    "WARDEN": ((1, 83),),
    "HELPER": (),
    "LOG": (),
    "WIREGUARD_GO": ((1, 6), (1, 7), (1, 8), (0, 8), (41, 26), (41, 49)),
}


def expected_memory(profile: str, call: str, protection: int) -> str:
    """Return the expected result. Only programs of other projects may load code, and no program may write to it."""
    if profile in FOREIGN_PROGRAMS:
        is_loading = call == "mmap" and protection in (5, 21)
        return "ENOSYS" if protection & 4 and not is_loading else CARRIED_OUT
    return "EACCES" if protection & 4 else CARRIED_OUT


FOREIGN_PROGRAMS = ("LOG", "WIREGUARD_GO")
READING = (
    *(("openat", (-100, 0, flags, 0), "EFAULT") for flags in (0, 0o2000000, 0o4000, 0o200000)),
    *(("openat", (-100, 0, flags, 0), "ENOSYS") for flags in (1, 2, 0o100, 0o1000, 0o20200002)),  # for writing
    ("prlimit64", (0, 7, 0, 0), DONE),
    ("prlimit64", (1, 7, 0, 0), "ENOSYS"),
)
WIREGUARDS_OTHERS = (
    *READING,
    *(("clone", (flags, 0, 0, 0, 0), "ENOSYS") for flags in (0, 17, 0x4111, 0x10000000, HIGH)),  # no thread
    *(("tgkill", (pid, pid, 0), "ENOSYS") for pid in (1, 2**22)),
)
LOGS_OTHERS = (
    *READING,
    *(("clone", (1 << bit, 0, 0, 0, 0), "ENOSYS") for bit in (17, 25, 26, 27, 28, 29, 30)),  # no namespace
)
"""Calls without a rule in the profiles of wesher's own processes."""


def list_expected_results(profile: str) -> Iterator[tuple[str, tuple[int, ...], str]]:
    """Yield calls with their arguments and expected results."""
    for arguments in sockets():
        yield "socket", arguments, expected_socket(profile, arguments)
    yield from {"WIREGUARD_GO": WIREGUARDS_OTHERS, "LOG": LOGS_OTHERS}.get(profile, ())
    for domain in (1, 2, 16, 40):
        yield "socketpair", (domain, 1, 0, 0), "ENOSYS" if profile in FOREIGN_PROGRAMS else "EAFNOSUPPORT"
    for request in (*IOCTLS, TCGETS2, *OTHER_IOCTLS, *WIREGUARDS_IOCTLS, 0x8922):
        arguments = (0, request, 0)
        yield "ioctl", arguments, expected_ioctl(profile, arguments)
    for command in (*range(17), 36, 37, 38, *range(1024, 1043), HIGH + 3):
        yield "fcntl", (0, command, 0), CARRIED_OUT if command in FCNTLS[profile] else NOT_ALLOWED[profile]
    for call, allowed in (("getsockopt", GETSOCKOPTS[profile]), ("setsockopt", SETSOCKOPTS[profile])):
        for pair in product(LEVELS, OPTIONS):
            yield call, (0, *pair, 0, 0), CARRIED_OUT if pair in allowed else NOT_ALLOWED[profile]
    for protection in (*range(24), 0x01000000, 0x01000007, HIGH + 4, 2**63 + 4):
        for call in ("mmap", "mprotect"):
            arguments = (0, 4096, protection, 0x22, 2**64 - 1, 0)
            yield call, arguments, expected_memory(profile, call, protection)


def test_the_bundled_wireguard_go_gains_only_the_options_for_udp_batches() -> None:
    rows = list(product(("getsockopt", "setsockopt"), LEVELS, OPTIONS))
    calls = [(_number(call), 0, level, option, 0, 0) for call, level, option in rows]
    results = zip(rows, run_calls("WIREGUARD_GO", calls), run_calls("BUNDLED_WIREGUARD_GO", calls), strict=True)
    gained = [row for row, foreign, bundled in results if foreign != bundled]
    assert gained == [("getsockopt", 17, 103), ("getsockopt", 17, 104), ("setsockopt", 17, 104)]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("profile", PROFILES)
def test_a_rule_allows_only_its_own_arguments(profile: str) -> None:
    """For each call with a rule, both allowed and forbidden arguments are tried."""
    rows = list(list_expected_results(profile))
    found = run_calls(profile, [(_number(call), *arguments) for call, arguments, _ in rows])
    wrong = [
        (call, arguments, expected, outcome)
        for (call, arguments, expected), outcome in zip(rows, found, strict=True)
        if (outcome.startswith("SIG") if expected == CARRIED_OUT else outcome != expected)
    ]
    assert [] == wrong
    assert Counter(found)[NOT_ALLOWED[profile]] > 100, "too few forbidden arguments were tried"


OPENS_NOTHING = {
    "EPERM": "open openat openat2 creat access faccessat faccessat2 readlink readlinkat",
    "EAFNOSUPPORT": "socket socketpair",
}
REFUSED_WITH = {
    "HELPER": OPENS_NOTHING,
    "WARDEN": OPENS_NOTHING,
    "AGENT": {"EPERM": "access faccessat faccessat2 readlink readlinkat", "EAFNOSUPPORT": "socketpair", DONE: "listen"},
}
"""Calls that fail with these errors whatever their arguments are."""


@pytest.mark.parametrize("profile", REFUSED_WITH)
def test_some_system_calls_always_fail_with_the_same_error(profile: str) -> None:
    """Libraries try these calls, and continue without them. An attacker learns nothing from the error."""
    rows = [(call, error) for error, calls in REFUSED_WITH[profile].items() for call in calls.split()]
    rows = [(call, error) for call, error in rows if resolve_syscall_number(call) is not None]
    found = run_calls(profile, [(_number(call), *[0] * 6) for call, _ in rows])
    assert [error for _, error in rows] == found


def _number(call: str) -> int:
    number = resolve_syscall_number(call)
    assert number is not None, call
    return number
