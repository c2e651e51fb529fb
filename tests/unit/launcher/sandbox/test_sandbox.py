"""The steps into the sandbox, each in a child process: what still works, and what happens on a kernel that lacks a
part.

tests/hostile does this with the real processes."""

from pathlib import Path

import pytest

from tests.unit.launcher.child_process import run_in_child

WITHOUT = """
import pyseccomp
def kernel_without(*calls):
    "Let these calls fail, as in a container whose own filter does not know them."
    filters = pyseccomp.SyscallFilter(pyseccomp.ALLOW)
    for call in calls:
        filters.add_rule(pyseccomp.ERRNO(errno.ENOSYS), call)
    filters.load()
"""


def test_open_files_can_still_be_written_and_no_others_can_be_opened(tmp_path: Path) -> None:
    """The helper writes its hosts file through an open descriptor."""
    file = tmp_path / "hosts"
    file.write_bytes(b"")
    output = run_in_child(
        """
        fd = os.open(sys.argv[1], os.O_RDWR)
        enter("strict")
        os.pwrite(fd, b"written", 0)
        try:
            open(sys.argv[1])
        except OSError as error:
            print(error.strerror)
        """,
        str(file),
    )
    assert output == "Operation not permitted"
    assert file.read_bytes() == b"written"


def test_a_traceback_can_still_be_written() -> None:
    """For a traceback, Python looks for the source. A filter that kills the process for this would hide the error."""
    output = run_in_child(
        """
        sys.stderr = sys.stdout
        enter("strict")
        import traceback
        try:
            raise ValueError("what is wrong")
        except ValueError:
            traceback.print_exc()
        """
    )
    assert output.endswith("ValueError: what is wrong")


def test_the_limits_cannot_be_raised_again() -> None:
    """They forbid new threads, new processes and core dumps, and allow only a number of descriptors."""
    output = run_in_child(
        """
        import resource
        from wesher.common.host.users import set_resource_limits
        set_resource_limits(32)
        names = ("NOFILE", "NPROC", "CORE", "MEMLOCK", "MSGQUEUE")
        print([resource.getrlimit(getattr(resource, "RLIMIT_" + name)) for name in names])
        """
    )
    assert output == "[(32, 32), (0, 0), (0, 0), (0, 0), (0, 0)]"


def test_a_limit_that_is_already_lower_stays() -> None:
    """To raise it, the process would need a capability."""
    output = run_in_child(
        """
        import resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (20, 20))
        from wesher.common.host.users import set_resource_limits
        set_resource_limits(32)
        print(resource.getrlimit(resource.RLIMIT_NOFILE))
        """
    )
    assert output == "(20, 20)"


@pytest.mark.parametrize(
    ("calls", "layer"), [(("landlock_create_ruleset",), "landlock"), (("landlock_restrict_self",), "landlock")]
)
def test_strict_refuses_a_kernel_that_lacks_a_part(calls: tuple[str, ...], layer: str) -> None:
    """The error is one line, and says what to do."""
    output = run_in_child(
        WITHOUT
        + f"""
try:
    kernel_without(*{calls})
    enter("strict")
except NoSandbox as error:
    print(error)
"""
    )
    assert layer in output
    assert output.endswith("pass --sandbox available to run without it")
    assert "\n" not in output


@pytest.mark.parametrize("calls", [("landlock_create_ruleset",), ("landlock_restrict_self",)])
def test_available_accepts_a_kernel_that_lacks_a_part_and_reports_it(calls: tuple[str, ...]) -> None:
    """The other parts are used."""
    output = run_in_child(
        WITHOUT
        + f"""
kernel_without(*{calls})
number = seccomp.resolve_syscall_number("openat")
print(*(remark for remark in enter("available") if remark))
print(call(number, -100, b"/etc/hostname", 0))
"""
    )
    remark, answer = output.split("\n")
    assert "landlock" in remark
    assert answer == "EPERM"


def test_off_gives_up_the_privileges_and_does_nothing_else() -> None:
    """The process must never get them back."""
    output = run_in_child(
        """
        (remark,) = enter("off")
        open("/etc/hostname").close()
        status = dict(line.split(":\\t") for line in open("/proc/self/status").read().splitlines() if ":\\t" in line)
        print(status["Seccomp_filters"], status["NoNewPrivs"], status["CapPrm"], remark)
        """
    )
    inherited = Path("/proc/self/status").read_text().partition("Seccomp_filters:")[2].split()[0]  # from a container
    assert output == f"{inherited} 1 0000000000000000 sandbox off: neither seccomp nor landlock restricts this process"


def test_no_program_is_started_to_find_a_library() -> None:
    """ctypes.util.find_library would start ldconfig or gcc, as root."""
    output = run_in_child(
        """
        import subprocess, importlib
        for name in [name for name in sys.modules if name.startswith(("pyseccomp", "landlockpy", "wesher.launcher"))]:
            del sys.modules[name]
        started = []
        starts = ("subprocess", "os.posix_spawn", "os.fork")
        sys.addaudithook(lambda event, values: started.append(event) if event.startswith(starts) else None)
        from wesher.launcher.sandbox import prepare as sandbox
        sandbox.check_kernel_support("strict")
        print(started)
        """
    )
    assert output == "[]"
