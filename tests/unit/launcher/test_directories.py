"""The directories and files that the launcher hands over to the agent, and those that it refuses to hand over."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from wesher.common.host.users import Credentials
from wesher.launcher import directories as handover
from wesher.launcher.directories import check_installation_readable, hand_over_runtime, hand_over_state
from wesher.launcher.spawn import LaunchError

AGENT = Credentials(61001, 61001)
HELPER = Credentials(61002, 61002)
ME = Credentials(os.getuid(), os.getgid())


def get_ownership(path: Path) -> tuple[int, int, int]:
    """Return the owner, the group and the permissions."""
    info = path.lstat()
    return info.st_uid, info.st_gid, stat.S_IMODE(info.st_mode)


def hand_over(directory: Path, agent: Credentials = AGENT) -> None:
    """Hand over the state directory, with the state file of the default interface."""
    hand_over_state(str(directory), str(directory / "wgoverlay.json"), agent)


def get_error(call: Callable[[], None]) -> str:
    """Return the error of `call`, which must be one line."""
    with pytest.raises(LaunchError) as raised:
        call()
    assert "\n" not in str(raised.value)
    return str(raised.value)


# --- by root -----------------------------------------------------------------------------------------------------


@pytest.mark.root
def test_missing_directories_are_made_for_the_agent(tmp_path: Path) -> None:
    """The directories above them belong to root."""
    hand_over(tmp_path / "lib" / "wesher")
    hand_over_runtime(str(tmp_path / "run" / "wesher"), AGENT)
    assert (61001, 61001, 0o700) == get_ownership(tmp_path / "lib" / "wesher")
    assert (61001, 61001, 0o755) == get_ownership(tmp_path / "run" / "wesher")
    assert [0, 0] == [get_ownership(tmp_path / name)[0] for name in ("lib", "run")]


@pytest.mark.root
def test_the_agent_gets_the_state_file_of_the_original(tmp_path: Path) -> None:
    """The original ran as root. From now on, only the agent can read the cluster key."""
    state = tmp_path / "wesher"
    state.mkdir()
    for name in ("wgoverlay.json", "wgoverlay.json.old-1", "other.json"):
        (state / name).write_text("{}")
    hand_over(state)
    assert (61001, 61001, 0o600) == get_ownership(state / "wgoverlay.json")
    assert (61001, 61001, 0o700) == get_ownership(state)
    assert 0 == get_ownership(state / "other.json")[0]  # it belongs to another interface


@pytest.mark.root
@pytest.mark.parametrize(("names", "handed_over"), [(["state.json"], {"state.json"}),
                                              (["state.json", "wgoverlay.json"], {"wgoverlay.json"})])  # fmt: skip
def test_the_agent_gets_the_state_file_of_wesher_0_2_6_if_there_is_no_newer_one(
    tmp_path: Path, names: list[str], handed_over: set[str]
) -> None:
    """Version 0.2.6 had one file for all interfaces."""
    state = tmp_path / "wesher"
    state.mkdir()
    for name in names:
        (state / name).write_text("{}")
    hand_over(state)
    assert handed_over == {name for name in names if (61001, 61001, 0o600) == get_ownership(state / name)}


@pytest.mark.root
def test_a_second_handover_changes_nothing(tmp_path: Path) -> None:
    """Each start does one."""
    for _ in range(2):
        hand_over(tmp_path / "wesher")
        (tmp_path / "wesher" / "wgoverlay.json").touch()
        os.chown(tmp_path / "wesher" / "wgoverlay.json", *(AGENT.uid, AGENT.gid))
    assert (61001, 61001, 0o600) == get_ownership(tmp_path / "wesher" / "wgoverlay.json")


@pytest.mark.root
@pytest.mark.parametrize("name", ["passwd", ".ssh", "wgoverlay.sock"])
def test_a_directory_of_root_with_other_files_is_not_handed_over(tmp_path: Path, name: str) -> None:
    """Otherwise a mistake such as `--state-dir /etc` would damage the system."""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / name).touch()
    why = get_error(lambda: hand_over(tmp_path / "etc"))
    assert f"directory {tmp_path}/etc belongs to uid 0 and may hold other programs' files; choose another, or" in why
    assert 0 == get_ownership(tmp_path / "etc")[0]


@pytest.mark.root
def test_a_runtime_directory_of_root_may_have_only_sockets(tmp_path: Path) -> None:
    """So /run itself is never handed over."""
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "wgoverlay.sock").touch()
    hand_over_runtime(str(tmp_path / "run"), AGENT)
    assert 61001 == get_ownership(tmp_path / "run")[0]
    (tmp_path / "system").mkdir()
    (tmp_path / "system" / "utmp").touch()
    assert "other programs' files" in get_error(lambda: hand_over_runtime(str(tmp_path / "system"), AGENT))


@pytest.mark.covers("T-35")
@pytest.mark.root
def test_a_directory_of_another_user_is_not_handed_over(tmp_path: Path) -> None:
    """This is true even if it is empty."""
    (tmp_path / "home").mkdir()
    os.chown(tmp_path / "home", 61003, 61003)
    assert "belongs to uid 61003" in get_error(lambda: hand_over(tmp_path / "home"))
    assert 61003 == get_ownership(tmp_path / "home")[0]


@pytest.mark.root
@pytest.mark.parametrize("kind", ["symlink", "file"])
def test_a_file_or_a_link_in_place_of_the_directory_is_refused(tmp_path: Path, kind: str) -> None:
    """A link could lead to any directory."""
    (tmp_path / "target").mkdir()
    if kind == "symlink":
        (tmp_path / "wesher").symlink_to(tmp_path / "target")
    else:
        (tmp_path / "wesher").touch()
    assert f"directory {tmp_path}/wesher cannot be used" in get_error(lambda: hand_over(tmp_path / "wesher"))
    assert 0 == get_ownership(tmp_path / "target")[0]


@pytest.mark.covers("T-35")
@pytest.mark.root
@pytest.mark.parametrize("kind", ["symlink", "fifo", "directory", "hard link"])
def test_a_state_file_that_is_a_link_or_no_regular_file_is_refused(tmp_path: Path, kind: str) -> None:
    """The target of the link keeps its owner."""
    state, target = tmp_path / "wesher", tmp_path / "shadow"
    state.mkdir()
    target.touch()
    match kind:
        case "symlink":
            (state / "wgoverlay.json").symlink_to(target)
        case "fifo":
            os.mkfifo(state / "wgoverlay.json")
        case "directory":
            (state / "wgoverlay.json").mkdir()
        case _:
            os.link(target, state / "wgoverlay.json")
    assert f"state file {state}/wgoverlay.json" in get_error(lambda: hand_over(state))
    assert 0 == get_ownership(target)[0]
    assert 0 == get_ownership(state)[0]


@pytest.mark.root
def test_a_file_of_root_in_the_directory_of_the_agent_is_not_handed_over(tmp_path: Path) -> None:
    """An earlier agent may have made a hard link to any file of root. If the original name is deleted, the link looks
    like a normal file."""
    hand_over(tmp_path / "wesher")
    (tmp_path / "wesher" / "wgoverlay.json").touch()
    assert "belongs to uid 0; move it away" in get_error(lambda: hand_over(tmp_path / "wesher"))
    assert 0 == get_ownership(tmp_path / "wesher" / "wgoverlay.json")[0]


# The launcher as root in a systemd unit. It has only some capabilities, and CAP_DAC_OVERRIDE is not one of them.
UNIT_SCRIPT = """
import os, sys
sys.path.insert(0, sys.argv[1])
from privhelper.sandbox import set_capabilities
from wesher.launcher.directories import hand_over_state
from wesher.common.host.users import CHOWN, SETUID, Credentials
set_capabilities((CHOWN, SETUID, 6))
for _ in range(2):
    hand_over_state(sys.argv[2], f"{sys.argv[2]}/wgoverlay.json", Credentials(61001, 61001))
assert (os.geteuid(), os.getegid()) == (0, 0)
"""


def hand_over_in_unit(state: Path) -> str:
    """Hand over the state directory as root in a systemd unit. Return the error output."""
    script = [sys.executable, "-c", UNIT_SCRIPT, os.getcwd(), str(state)]
    return subprocess.run(script, capture_output=True, text=True, timeout=30, check=False).stderr


@pytest.mark.root
def test_root_without_cap_dac_override_can_hand_over_the_agents_directory(home: Path) -> None:
    """So a unit needs no StateDirectory=. With it, systemd would first give all files of the agent to root."""
    home.chmod(0o755)
    os.chown(home, 0, 0)
    state = home / "wesher"
    assert hand_over_in_unit(state) == ""
    assert (61001, 61001, 0o700) == get_ownership(state)
    (state / "wgoverlay.json").touch()
    os.chown(state / "wgoverlay.json", 61001, 61001)
    state.chmod(0o755)
    assert hand_over_in_unit(state) == ""
    assert (61001, 61001, 0o700) == get_ownership(state)
    assert (61001, 61001, 0o600) == get_ownership(state / "wgoverlay.json")


@pytest.mark.root
def test_a_program_that_the_two_users_cannot_reach_is_an_error(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a virtual environment may be below /root. The error comes before any process starts."""
    monkeypatch.setattr(handover, "_list_module_files", list)  # the checkout may be in a private home directory
    bin_directory = home / "closed" / "bin"
    bin_directory.mkdir(parents=True)
    (bin_directory / "python").symlink_to("/bin/sh")
    home.chmod(0o755)
    check_installation_readable(str(bin_directory / "python"), (AGENT, HELPER))
    (home / "closed").chmod(0o750)
    why = get_error(lambda: check_installation_readable(str(bin_directory / "python"), (AGENT, HELPER)))
    assert f"uid 61001 and 61002 cannot run wesher: no permission for {home}/closed; install" in why
    os.chown(home / "closed", 61001, 61002)
    check_installation_readable(str(bin_directory / "python"), (AGENT, HELPER))  # owner and group
    (home / "closed").chmod(0o700)
    assert f"no permission for {home}/closed" in get_error(
        lambda: check_installation_readable(str(bin_directory / "python"), (AGENT, HELPER))
    )


@pytest.mark.root
@pytest.mark.parametrize("venv_umask", ["077", "022"])
def test_the_error_about_a_strict_umask_names_a_command_that_repairs_the_installation(
    home: Path, venv_umask: str
) -> None:
    """CIS and others recommend umask 077 for root, and pip uses it. In one case, only the packages have such
    permissions."""
    home.chmod(0o755)
    venv, package = home / "venv", Path(handover.__file__).parents[1]
    site = f"{venv}/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
    others = [path for path in sys.path if path.endswith("-packages")]
    subprocess.run(
        f"""umask {venv_umask}; {sys.executable} -m venv --without-pip {venv}
        umask 077; cp -r --no-preserve=mode {package} {package.parent / "privhelper"} {site}
        printf '%s\n' {" ".join(others)} >{site}/others.pth""",
        shell=True,
        check=True,
    )
    start = f"""import sys; from wesher.launcher.directories import *
from wesher.launcher.spawn import LaunchError
try: check_installation_readable(sys.executable, ({AGENT}, {HELPER}))
except LaunchError as error: print(error)"""

    def check_start() -> str:
        return subprocess.check_output([f"{venv}/bin/python", "-I", "-c", start], text=True).strip()

    why, _, command = check_start().partition("; run: ")
    assert why.startswith(f"uid 61001 and 61002 cannot run wesher: no permission for {venv}")
    subprocess.run(command.split(), check=True)
    assert check_start() == ""
    subprocess.run(["setpriv", "--reuid=61001", "--clear-groups", f"{venv}/bin/python", "-I", "-c", start], check=True)


def test_a_program_that_all_users_may_run_is_reachable(monkeypatch: pytest.MonkeyPatch) -> None:
    """This also needs permissions for all modules that this process has loaded."""
    if ME.uid != 0:
        check_installation_readable(sys.executable, (ME, ME))
    else:
        monkeypatch.setattr(handover, "_list_module_files", lambda: [pytest.__file__])  # the checkout may be private
        check_installation_readable("/bin/sh", (AGENT, HELPER))


# --- by an ordinary user -----------------------------------------------------------------------------------------

USER_SCRIPT = """
import os, sys
sys.path.insert(0, sys.argv[1])
from wesher.launcher.directories import hand_over_runtime, hand_over_state
from wesher.common.host.users import Credentials
from wesher.launcher.spawn import LaunchError
me = Credentials(os.getuid(), os.getgid())
try:
    hand_over_state(sys.argv[2], sys.argv[2] + "/wgoverlay.json", me)
    hand_over_runtime(sys.argv[3], me)
except LaunchError as error:
    print(error)
"""


def hand_over_as_user(state: Path, runtime: Path) -> str:
    """Let uid 61001 hand over the directories to itself. Return the error, or an empty string if there is none."""
    done = subprocess.run(
        [sys.executable, "-c", USER_SCRIPT, os.getcwd(), str(state), str(runtime)],
        user=61001,
        group=61001,
        extra_groups=[],
        cwd="/",
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert "" == done.stderr
    return done.stdout


@pytest.fixture
def home() -> Iterator[Path]:
    """Make a directory that belongs to uid 61001. The one above it belongs to root."""
    with TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        made = Path(directory) / "home"
        made.mkdir()
        os.chown(made, 61001, 61001)
        yield made


@pytest.mark.root
def test_an_ordinary_user_keeps_its_own_directories(home: Path) -> None:
    """They are made if necessary, and closed to other users."""
    for _ in range(2):
        assert "" == hand_over_as_user(home / "state", home / "run")
        (home / "state" / "wgoverlay.json").touch()
        os.chown(home / "state" / "wgoverlay.json", 61001, 61001)
    assert (61001, 61001, 0o700) == get_ownership(home / "state")
    assert (61001, 61001, 0o600) == get_ownership(home / "state" / "wgoverlay.json")
    assert (61001, 61001, 0o755) == get_ownership(home / "run")


@pytest.mark.root
def test_the_error_for_an_ordinary_user_names_the_command_that_root_must_run(home: Path) -> None:
    """The user may not make the directory, or it belongs to root."""
    parent = home.parent
    expected = f"run as root: install -d -o 61001 -m 700 {parent}/state\n"
    assert hand_over_as_user(parent / "state", home / "run").endswith(expected)
    (parent / "state").mkdir()
    (parent / "state").chmod(0o755)
    why = hand_over_as_user(parent / "state", home / "run")
    assert f"{parent}/state cannot be given to uid 61001: Operation not permitted; run: chown 61001" in why
    (parent / "run").mkdir()
    (parent / "run").chmod(0o755)
    assert f"chown 61001:61001 {parent}/run" in hand_over_as_user(home / "state", parent / "run")
