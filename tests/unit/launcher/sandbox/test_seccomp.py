"""Filters that are made from rows of a profile, each in a child process. tests/hostile tests all numbers of the real
profiles."""

import errno
import functools
import platform

import pyseccomp
import pytest

from tests.unit.launcher.child_process import run_in_child
from wesher.launcher.sandbox import profiles, seccomp

OURS = ("HELPER", "WARDEN", "AGENT")

pytestmark = pytest.mark.needs(seccomp.is_available(), "seccomp")


def run_with_rows(rows: str, then: str) -> str:
    """Load the helper's profile and `rows`, run `then`, and return its output."""
    return run_in_child(
        f"""
        from wesher.launcher.sandbox.profiles import SyscallRule
        drop_privileges()
        load((*profiles.HELPER_PROFILE, {rows}))
        {then}
        """
    )


@pytest.mark.parametrize(
    ("condition", "number", "expected"),
    [
        ('(0, "==", 5)', 5, "EBADF"),
        ('(0, "==", 5)', 6, "SIGSYS"),
        ('(0, "==", 5)', 5 + 2**32, "SIGSYS"),
        ('(0, "<", 5)', 4, "EBADF"),
        ('(0, "<", 5)', 5, "SIGSYS"),
        ('(0, ">", 50)', 51, "EBADF"),
        ('(0, ">", 50)', 50, "SIGSYS"),
        ('(0, "has", 6)', 70, "EBADF"),
        ('(0, "has", 6)', 66, "SIGSYS"),
        ('(0, "lacks", 6)', 72, "EBADF"),
        ('(0, "lacks", 6)', 74, "SIGSYS"),
    ],
)
def test_each_kind_of_condition_works(condition: str, number: int, expected: str) -> None:
    """It compares all 64 bits of the argument."""
    code = f'print(call(seccomp.resolve_syscall_number("fchdir"), ctypes.c_ulong({number})))'
    assert expected == run_with_rows(f'SyscallRule("fchdir", ({condition},))', code).strip()


def test_all_conditions_of_a_row_must_hold_and_one_row_is_enough() -> None:
    """So a profile can allow several combinations of a socket's domain, type and protocol."""
    rows = 'SyscallRule("dup2", ((0, "==", 90), (1, "==", 91))), SyscallRule("dup2", ((0, "==", 92),))'
    if seccomp.resolve_syscall_number("dup2") is None:
        pytest.skip("this architecture has no dup2")
    for arguments, expected in (("90, 91", "EBADF"), ("92, 1", "EBADF"), ("90, 92", "SIGSYS")):
        assert (
            expected == run_with_rows(rows, f'print(call(seccomp.resolve_syscall_number("dup2"), {arguments}))').strip()
        )


def test_a_row_with_an_error_replaces_the_call() -> None:
    """The kernel does not carry out the call."""
    code = 'print(call(seccomp.resolve_syscall_number("getppid")))'
    assert "ENOTTY" == run_with_rows('SyscallRule("getppid", (), errno.ENOTTY)', code)


def test_a_call_that_this_architecture_lacks_is_ignored() -> None:
    """On arm64, `open` is such a call. This test uses one that no 64-bit architecture has."""
    assert seccomp.resolve_syscall_number("socketcall") is None
    assert "done" == run_with_rows('SyscallRule("socketcall")', 'print("done")')


ARCHITECTURES_32_BIT = {"i386": pyseccomp.Arch.X86, "armhf": pyseccomp.Arch.ARM}
"""The 32-bit architectures of Debian."""

CALLS_ON_32_BIT = {
    "HELPER": (
        "clock_gettime64 fcntl64 fsync ftruncate64 getpid getrandom ioctl mmap2 mremap munmap poll pread64 "
        "pwrite64 recv recvfrom send statx"
    ),
    "WARDEN": (
        "clock_gettime64 fcntl64 fsync getpid getrandom ioctl mmap2 mremap munmap poll pread64 pwrite64 recv recvfrom "
        "send setsockopt statx"
    ),
    "AGENT": (
        "_llseek accept4 clock_getres_time64 clock_gettime64 close connect epoll_ctl epoll_wait fcntl64 fsync futex "
        "getpeername getpid getrandom getsockname getsockopt getuid32 ioctl listen mmap2 mremap munmap openat recv "
        "recvfrom rename send sendmsg sendto setsockopt socket statx unlink write"
    ),
}
"""System calls of the sandboxed processes on Debian 12, found with strace. On i386, real processes ran. On armhf, only
their libraries did."""


def get_actions(name: str, architecture: int) -> dict[int, int]:
    """Return the last action for each system call number of a profile on `architecture`."""
    return {
        number: action for action, number, _ in seccomp.make_rules(getattr(profiles, f"{name}_PROFILE"), architecture)
    }


@pytest.mark.parametrize("architecture", ARCHITECTURES_32_BIT)
@pytest.mark.parametrize("name", OURS)
def test_calls_of_32_bit_systems_are_not_fatal(name: str, architecture: str) -> None:
    """The libc of these systems uses other names for the same calls. A call without a rule would kill the process, and
    leave no message."""
    rules = get_actions(name, ARCHITECTURES_32_BIT[architecture])
    made = {
        call: pyseccomp.resolve_syscall(ARCHITECTURES_32_BIT[architecture], call)
        for call in CALLS_ON_32_BIT[name].split()
    }
    assert [call for call, number in made.items() if number not in rules] == []


@pytest.mark.parametrize("architecture", ARCHITECTURES_32_BIT)
@pytest.mark.parametrize("name", OURS)
def test_each_allowed_call_is_also_allowed_by_its_32_bit_names(name: str, architecture: str) -> None:
    """The list from strace may be incomplete, and a profile may get new rows."""
    number = functools.partial(pyseccomp.resolve_syscall, ARCHITECTURES_32_BIT[architecture])
    rules = get_actions(name, ARCHITECTURES_32_BIT[architecture])
    names = {f"{row.syscall}{end}" for row in getattr(profiles, f"{name}_PROFILE") for end in ("32", "64", "_time64")}
    known = {call for call in names if number(call) >= 0}
    assert {"getuid32", "clock_gettime64", "futex_time64"} <= known
    assert [call for call in known if number(call) not in rules] == []


def test_on_i386_the_old_mmap_is_not_allowed() -> None:
    """Its arguments are in memory, so a filter cannot see PROT_EXEC."""
    i386 = ARCHITECTURES_32_BIT["i386"]
    assert pyseccomp.resolve_syscall(i386, "mmap") not in get_actions("AGENT", i386)
    assert pyseccomp.resolve_syscall(i386, "mmap2") in get_actions("AGENT", i386)


def test_on_i386_all_socket_calls_have_one_rule() -> None:
    """They are one system call there, and no filter sees its arguments. A call that the profile lacks is not allowed by
    this rule."""
    i386 = ARCHITECTURES_32_BIT["i386"]
    socket, bind = (pyseccomp.resolve_syscall(i386, call) for call in ("socket", "bind"))
    refused = pyseccomp.ERRNO(errno.EAFNOSUPPORT)
    for name, expected in (("AGENT", pyseccomp.ALLOW), ("WARDEN", refused), ("HELPER", refused)):
        found = [
            rule for rule in seccomp.make_rules(getattr(profiles, f"{name}_PROFILE"), i386) if rule[1] in (socket, bind)
        ]
        assert found == [(expected, socket, ())]


@pytest.mark.parametrize("name", [*OURS, "WIREGUARD_GO", "LOG"])
def test_each_row_has_the_name_of_a_linux_system_call(name: str) -> None:
    """A misspelled name would count as a call that this architecture lacks."""
    import pyseccomp

    unknown = -1  # __NR_SCMP_ERROR
    found = {
        row.syscall: pyseccomp.resolve_syscall(pyseccomp.Arch.NATIVE, row.syscall)
        for row in getattr(profiles, f"{name}_PROFILE")
    }
    assert [] == [call for call, number in found.items() if number == unknown and call != profiles.ANY_OTHER]


@pytest.mark.covers("T-25")
@pytest.mark.parametrize("name", OURS)
def test_no_profile_allows_a_new_program_or_another_identity(name: str) -> None:
    """The test reads the tables, so it also finds new rows."""
    forbidden = (
        "execve execveat fork vfork clone clone3 ptrace process_vm_readv process_vm_writev kill tgkill tkill "
        "pidfd_open pidfd_getfd pidfd_send_signal setuid setgid setresuid setresgid setgroups capset "
        "prctl mount umount2 unshare "
        "setns chroot pivot_root bpf io_uring_setup userfaultfd perf_event_open keyctl add_key init_module kexec_load "
        "memfd_create seccomp landlock_create_ruleset personality bind"
    ).split()
    assert [] == [row.syscall for row in getattr(profiles, f"{name}_PROFILE") if row.syscall in forbidden]


@pytest.mark.covers("T-26")
@pytest.mark.skipif(platform.machine() != "x86_64", reason="numbers of another architecture to try are x86's")
@pytest.mark.parametrize("number", [0x40000000, 0x40000000 + 39, -1, 2**31 - 1])
def test_a_call_number_of_another_architecture_kills_the_process(number: int) -> None:
    """The test uses `getpid` of x32, and numbers that no architecture has."""
    assert "SIGSYS" == run_with_rows('SyscallRule("getpid")', f"print(call({number}))").strip()


def test_all_threads_are_restricted() -> None:
    """This is true even for a thread that was started before."""
    output = run_in_child(
        """
        import threading
        go = threading.Event()
        thread = threading.Thread(target=lambda: (go.wait(), call(seccomp.resolve_syscall_number("getppid"))))
        thread.start()
        drop_privileges()
        load(profiles.HELPER_PROFILE)
        go.set()
        thread.join()
        print("alive")
        """
    )
    assert output.strip() == "SIGSYS"


@pytest.mark.covers("T-31")
@pytest.mark.parametrize(
    ("call", "arguments"), [("sendto", "fd, b'x', 1, {}, 0, 0"), ("sendmsg", "fd, 0, {}"), ("sendmmsg", "fd, 0, 0, {}")]
)
def test_no_connection_can_be_opened_by_sending_data(call: str, arguments: str) -> None:
    """This would be TCP Fast Open. Landlock restricts the ports of TCP, but does not see such a connection."""
    code = f"""
        drop_privileges()
        fd = socket.socket().fileno()
        load(profiles.AGENT_PROFILE)
        print(call(seccomp.resolve_syscall_number("{call}"), {arguments}))
        """
    assert "SIGSYS" not in run_in_child(code.replace("{}", "0"))
    assert "SIGSYS" == run_in_child(code.replace("{}", "socket.MSG_FASTOPEN | socket.MSG_DONTWAIT")).strip()


@pytest.mark.covers("T-32")
def test_the_agent_cannot_make_a_socket_listen() -> None:
    """Without a bind, the kernel would choose a port, and landlock would not see it. But asyncio calls listen() for
    sockets that already listen, so the call must seem to succeed."""
    code = """
        drop_privileges()
        made = socket.socket()
        load(profiles.AGENT_PROFILE)
        print(call(seccomp.resolve_syscall_number("listen"), made.fileno(), 100), made.getsockname()[1])
        """
    assert "0 0" == run_in_child(code).strip()


def test_the_agent_cannot_shorten_the_queue_of_its_listeners() -> None:
    """Clients of the control socket would have to wait. Root may be one of them."""
    code = """
        drop_privileges()
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()
        load(profiles.AGENT_PROFILE)
        said = call(seccomp.resolve_syscall_number("listen"), listener.fileno(), 0)
        clients = [socket.socket() for _ in range(8)]
        for client in clients:
            client.setblocking(False)
            client.connect_ex(address)
        print(said, sum(1 for _ in clients if listener.accept()))
        """
    assert "0 8" == run_in_child(code).strip()
