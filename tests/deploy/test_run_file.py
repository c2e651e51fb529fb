"""The .run file when things go wrong: bad input, interruptions, and hosts that lack something."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.deploy.machine import Machine, MachineFactory, Result, differences
from tests.deploy.mesh import AGENT, PAIR, connect, helper_pid, main_pid, start_pair, status
from tests.deploy.releases import LATER, NOW, ROOT, RUN, assert_one_error
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

FILE = RUN.locate(LATER)
STATE = ("/var/lib/wesher", "/var/lib/wesher-priv")
AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"
FILL = "mount -t tmpfs -o size=1m full {0} && (cat /dev/zero >{0}/zeros 2>/dev/null || true)"
REFUSE_LATER = f"[Service]\nExecStartPre=sh -c '! readlink {ROOT}/current | grep -q {LATER}'\n"
LIAR = """
import ctypes, signal
arg_start = int(open("/proc/self/stat").read().split()[47])
ctypes.memmove(arg_start, b"other", 5)
signal.pause()
"""

REFUSALS = {
    "not root": ("", f"{AS_NOBODY} sh {FILE}", "must be run as root; use sudo"),
    "architecture": ("", f"setarch linux32 sh {FILE}", "use the installer for that platform"),
    "no tar": ("rm $(command -v tar)", f"sh {FILE}", "tar is not installed"),
    "cut in the padding": ("", f"head -c 9000 {FILE} | sh", "incomplete or damaged"),
    "cut in the archive": ("", f"head -c 9000000 {FILE} | sh", "incomplete or damaged"),
    "cut at the end": (f"head -c -4 {FILE} >/run/cut", "sh /run/cut", "incomplete or damaged"),
    "damaged": (
        f"cp {FILE} /run/bad && echo damage | dd of=/run/bad bs=1 seek=9000000 conv=notrunc",
        "sh /run/bad",
        "incomplete or damaged",
    ),
    "/opt is full": (FILL.format("/opt"), f"sh {FILE}", "the disk is full"),
    "/opt is read-only": ("mount -t tmpfs -o ro opt /opt", f"sh {FILE}", "/opt is read-only"),
    "/opt is noexec": ("mount -t tmpfs -o noexec opt /opt", f"sh {FILE}", "/opt is mounted noexec"),
    "/opt is in /home": (
        "mv /opt /home; ln -s /home/opt /",
        f"sh {FILE}",
        "replace the symbolic link with a bind mount",
    ),
    "/opt is private": ("chmod 750 /opt", f"sh {FILE}", "sudo chmod o+x /opt"),
    "/usr is full": (FILL.format("/usr/share/man"), f"sh {FILE}", "No space left on device"),
    "pip": ("touch /usr/local/bin/wesher", f"sh {FILE}", "another wesher is installed (/usr/local/bin/wesher)"),
    "locked": ("", f"flock /run/wesher-install.lock sh {FILE}", "already being installed"),
}
"""What happens to the host beforehand, the command, and its error."""


def list_versions(machine: Machine) -> list[str]:
    return sorted(machine.run_ok("find", ROOT, "-mindepth", "1", "-maxdepth", "1", "-type", "d").split())


def interrupt_upgrade(machine: Machine, program: str) -> None:
    """Kill the installer right after it has first run `program`."""
    path = machine.run_ok("sh", "-c", f"command -v {program}").strip()
    machine.run_ok("mv", path, f"{path}.real")
    machine.write(path, f'#!/bin/sh\n{path}.real "$@"\nkill -KILL 0\n', "755")
    assert machine.run("setsid", "--wait", "sh", FILE).status != 0
    machine.run_ok("mv", f"{path}.real", path)


@pytest.mark.parametrize("case", REFUSALS)
def test_bad_input_gets_one_line_and_changes_nothing(fresh: Machine, case: str) -> None:
    preparation, command, error = REFUSALS[case]
    fresh.run_ok("sh", "-ec", preparation)
    before = fresh.snapshot()
    assert_one_error(fresh.run("sh", "-c", command), error)
    assert {} == differences(before, fresh.snapshot())


def test_a_full_disk_during_an_upgrade_leaves_the_previous_version_running(machine: Machine) -> None:
    start_pair(machine)
    machine.run_ok("sh", "-ec", FILL.format("/usr/share/man"))
    before, pids = machine.snapshot(*STATE), [main_pid(machine, unit) for unit in PAIR]
    assert_one_error(RUN.install(machine, LATER), "No space left on device")
    assert {} == differences(before, machine.snapshot(*STATE))
    assert pids == [main_pid(machine, unit) for unit in PAIR]


def test_a_different_build_with_the_same_number_is_refused(machine: Machine) -> None:
    """Keeping the installed one would report an upgrade that didn't happen."""
    machine.write(f"{ROOT}/current/build-id", "other\n")
    assert_one_error(RUN.install(machine, NOW), "a different build with the same number")
    assert list_versions(machine) == [f"{ROOT}/{NOW}-1"]


@pytest.mark.parametrize("program", ["tar", "sync", "systemd-tmpfiles", "systemctl"])
def test_a_killed_upgrade_leaves_a_working_version_and_the_next_run_completes_it(
    machine: Machine, program: str
) -> None:
    start_pair(machine)
    interrupt_upgrade(machine, program)
    assert status(machine)["version"] == f"{NOW}-1"
    machine.run_ok("wesher", "check", "--unit", "wesher")
    assert RUN.install(machine, LATER).status == 0
    assert status(machine)["version"] == f"{LATER}-1"
    assert list_versions(machine) == [f"{ROOT}/{LATER}-1"]


def test_a_half_deleted_version_can_be_installed_again(machine: Machine) -> None:
    machine.run_ok("mkdir", "-p", f"{ROOT}/{LATER}-1/lib")
    assert RUN.install(machine, LATER, "--version").out.endswith(f"v{LATER}-1\n")


def test_an_upgrade_that_does_not_start_is_rolled_back(machine: Machine) -> None:
    start_pair(machine)
    machine.write(f"/etc/systemd/system/{AGENT}.d/refuse.conf", REFUSE_LATER)
    before = machine.snapshot(*STATE)
    done = RUN.install(machine, LATER)
    assert done.status == 1
    assert f"{AGENT} failed to start with wesher {LATER}-1. {NOW}-1 is running again" in done.err
    assert status(machine)["version"] == f"{NOW}-1"
    assert {} == differences(before, machine.snapshot(*STATE))


def test_an_upgrade_is_also_rolled_back_when_it_is_repeated_after_an_interruption(machine: Machine) -> None:
    start_pair(machine)
    machine.write(f"/etc/systemd/system/{AGENT}.d/refuse.conf", REFUSE_LATER)
    interrupt_upgrade(machine, "systemd-tmpfiles")
    assert machine.run_ok("readlink", f"{ROOT}/current") == f"{LATER}-1\n"
    assert f"{NOW}-1 is running again" in RUN.install(machine, LATER).err
    assert status(machine)["version"] == f"{NOW}-1"


def test_an_upgrade_restarts_a_service_that_lies_about_its_program(machine: Machine) -> None:
    """A hostile helper can rewrite its command line."""
    machine.write("/run/liar.py", LIAR)
    command = f"{ROOT}/{NOW}-1/bin/python /run/liar.py"
    machine.write("/etc/systemd/system/wesher-liar.service", f"[Service]\nExecStart={command}\n")
    machine.run_ok("systemctl", "start", "wesher-liar")
    pid = main_pid(machine, "wesher-liar")
    until(lambda: machine.run_ok("cat", f"/proc/{pid}/cmdline").startswith("other"), 10, "it has another name")
    assert RUN.install(machine, LATER).status == 0
    assert main_pid(machine, "wesher-liar") != pid


def test_an_old_version_stays_until_nothing_runs_from_it(machine: Machine) -> None:
    """Other directories in /opt/wesher aren't the installer's to delete."""
    machine.run_ok("mkdir", f"{ROOT}/notes")
    program = machine.command(f"{ROOT}/current/bin/python", "-uc", "print(); input()")
    with subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as command:
        assert command.stdout is not None
        command.stdout.readline()
        assert RUN.install(machine, LATER).status == 0
        assert f"{ROOT}/{NOW}-1" in list_versions(machine)
        command.communicate(b"\n")
    assert RUN.install(machine, LATER).status == 0
    assert list_versions(machine) == [f"{ROOT}/{LATER}-1", f"{ROOT}/notes"]
    assert RUN.uninstall(machine).status == 0
    assert list_versions(machine) == [f"{ROOT}/notes"]


def test_a_wildcard_that_matches_the_old_installer_too_installs_neither(fresh: Machine) -> None:
    """The shell runs the old one, which must not pass the new one's name to wesher as a command."""
    assert_one_error(fresh.run("sh", "-c", "sh /srv/*/wesher-*.run"), "more than one installer")
    assert fresh.run("test", "-e", ROOT).status != 0


def test_no_local_user_can_block_an_installation_or_remove_it(machine: Machine) -> None:
    assert machine.run("sh", "-c", f"{AS_NOBODY} flock --nonblock /run/wesher-install.lock true").status != 0
    assert_one_error(machine.run("sh", "-c", f"{AS_NOBODY} wesher uninstall"), "needs root; use sudo")


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_piped_installer_ignores_a_file_that_is_named_like_its_shell(fresh: Machine, shell: str) -> None:
    """Any user can put one into /tmp, and root would run the program in its archive."""
    fresh.run_ok("cp", FILE, f"/tmp/{shell}")
    assert f"wesher {NOW}-1 is installed" in fresh.run_ok("sh", "-c", f"cd /tmp && cat {RUN.locate(NOW)} | {shell}")


def test_without_landlock_the_installed_service_starts_and_warns(factory: MachineFactory, fresh: Machine) -> None:
    hidden = "--system-call-filter=~landlock_create_ruleset"
    with factory.machine(fresh.srv, options=[hidden]) as machine:
        install = ("systemd-run", "--quiet", "--pipe", "sh", FILE)  # the filter only applies to systemd's descendants
        assert "this kernel has no Landlock" in machine.run(*install).err
        assert machine.run(*install).err == ""
        connect(machine)
        machine.run_ok("systemctl", "start", AGENT)
        until(lambda: "sandbox without landlock" in machine.journal(), 10, "the log has the warning")
        for pid in (*(main_pid(machine, unit) for unit in PAIR), helper_pid(machine)):
            assert "Seccomp:\t2" in machine.run_ok("cat", f"/proc/{pid}/status")


def test_without_systemd_sysusers_useradd_creates_the_users(fresh: Machine) -> None:
    fresh.run_ok("sh", "-c", "rm $(command -v systemd-sysusers)")
    before = fresh.snapshot()
    done = RUN.install(fresh)
    assert (done.status, done.err) == (0, "")
    start_pair(fresh)
    fresh.run_ok("wesher", "uninstall", "--purge")
    assert {} == differences(before, fresh.snapshot())


def test_python_has_the_codecs_that_it_needs_to_start_in_an_east_asian_locale(machine: Machine) -> None:
    machine.run_ok(f"{ROOT}/current/bin/python", "-c", "from encodings import big5, euc_jp, euc_kr, gb18030, gbk")


def test_the_file_explains_itself_and_passes_arguments_on(fresh: Machine) -> None:
    assert "--take-over" in RUN.install(fresh, NOW, "--help").out
    assert fresh.run("test", "-e", ROOT).status == 1
    assert RUN.install(fresh, NOW, "--version") == Result(0, f"wesher {NOW}-1 is installed.\nv{NOW}-1\n", "")


def test_a_restrictive_umask_does_not_keep_the_services_from_starting(fresh: Machine) -> None:
    before = os.umask(0o077)
    try:
        assert RUN.install(fresh).status == 0
    finally:
        os.umask(before)
    start_pair(fresh)
