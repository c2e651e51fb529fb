"""The grants of landlock, each in a child process. Granted actions work, and all others are refused."""

import os
import socket
from pathlib import Path

import pytest

from tests.unit.launcher.child_process import run_in_child
from wesher.launcher.sandbox import landlock

pytestmark = pytest.mark.needs(landlock.get_abi_version() > 0, "landlock")

TRY = """
from pathlib import Path
def attempt(what):
    try:
        what()
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"
"""


@pytest.mark.covers("T-28")
def test_a_grant_to_read_allows_neither_writing_nor_listing(tmp_path: Path) -> None:
    """It is valid for all files below the directory."""
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep/file").write_text("text")
    output = run_in_child(
        TRY
        + """
top = Path(sys.argv[1])
restrict(Grants(read=[str(top)]))
print(attempt(lambda: (top / "deep/file").read_text()), attempt(lambda: (top / "deep/file").write_text("")),
      attempt(lambda: os.listdir(top)), attempt(lambda: (top / "new").touch()),
      attempt(lambda: os.unlink(top / "deep/file")))
""",
        str(tmp_path),
    )
    assert output == "done EACCES EACCES EACCES EACCES"


def test_a_grant_to_write_allows_only_regular_files(tmp_path: Path) -> None:
    """The agent writes its state file like this: it makes a new file, renames it, and syncs the directory."""
    output = run_in_child(
        TRY
        + """
top = Path(sys.argv[1])
restrict(Grants(write=[str(top)]))
def replace():
    (top / "new").write_text("text")
    os.rename(top / "new", top / "file")
    fd = os.open(top, os.O_RDONLY | os.O_DIRECTORY)
    os.fsync(fd)
    assert (top / "file").read_text() == "text"
    os.unlink(top / "file")
print(attempt(replace), attempt(lambda: os.mkdir(top / "d")), attempt(lambda: os.symlink("x", top / "s")),
      attempt(lambda: os.mkfifo(top / "f")), attempt(lambda: socket.socket(socket.AF_UNIX).bind(str(top / "k"))),
      attempt(lambda: (top.parent / "beside").write_text("")))
""",
        str(tmp_path),
    )
    assert output == "done EACCES EACCES EACCES EACCES EACCES"


def test_a_grant_to_remove_files_allows_nothing_else(tmp_path: Path) -> None:
    """The agent needs it to remove its control socket at the end."""
    (tmp_path / "file").write_text("text")
    output = run_in_child(
        TRY
        + """
top = Path(sys.argv[1])
restrict(Grants(remove=[str(top)]))
print(attempt(lambda: (top / "file").read_text()), attempt(lambda: (top / "new").touch()),
      attempt(lambda: os.unlink(top / "file")))
""",
        str(tmp_path),
    )
    assert output == "EACCES EACCES done"


def test_a_grant_for_a_missing_path_is_ignored(tmp_path: Path) -> None:
    """For example, some hosts have no /run/systemd/resolve."""
    assert "done" == run_in_child(
        'restrict(Grants(read=[sys.argv[1] + "/none", sys.argv[1] + "/none/deep"])); print("done")',
        str(tmp_path),
    )


@pytest.mark.covers("T-31")
@pytest.mark.needs(landlock.get_abi_version() >= 4, "landlock for TCP (Linux 6.7)")
def test_tcp_connections_are_only_possible_to_granted_ports() -> None:
    """No port can be bound."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        ports = [server.getsockname()[1] for server in (one, other)]
        output = run_in_child(
            TRY
            + """
"é".encode("idna")  # a connection needs this codec, which is loaded at the first use
restrict(Grants(tcp_ports=[int(sys.argv[1])]))
print(*(attempt(lambda: socket.create_connection(("127.0.0.1", int(port)))) for port in sys.argv[1:]),
      attempt(lambda: socket.socket().bind(("127.0.0.1", 0))),
      attempt(lambda: socket.create_server(("127.0.0.1", 65000))))
""",
            *map(str, ports),
        )
    assert output == "done EACCES EACCES EACCES"


@pytest.mark.needs(landlock.get_abi_version() >= 6, "landlock for signals (Linux 6.12)")
@pytest.mark.parametrize(("signals", "expected"), [(True, "done"), (False, "EPERM")])
def test_signals_to_processes_outside_the_sandbox_need_a_grant(signals: bool, expected: str) -> None:
    """The helper needs it for PR_SET_PDEATHSIG, because the kernel checks whether the dying parent may send the
    signal."""
    output = run_in_child(
        TRY + f"restrict(Grants(signals={signals}))\nprint(attempt(lambda: os.kill({os.getpid()}, 0)))"
    )
    assert output == expected


def test_a_thread_that_is_started_later_is_restricted_too() -> None:
    """The worker thread of the agent is such a thread. One that was started before would not be restricted."""
    output = run_in_child(
        TRY
        + """
import threading
restrict(Grants())
thread = threading.Thread(target=lambda: print(attempt(lambda: open("/etc/hostname"))))
thread.start()
thread.join()
"""
    )
    assert output == "EACCES"


def test_the_features_that_an_old_kernel_lacks_are_listed() -> None:
    """Kernels with ABI 4 or later lack none of them."""
    assert [[part.split(" (")[0] for part in landlock.list_missing_features(version)] for version in (1, 3, 4)] == [
        ["landlock for truncate(2)", "landlock for TCP"],
        ["landlock for TCP"],
        [],
    ]
