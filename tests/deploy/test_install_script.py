"""dist/install.sh alone: interrupted runs, refusals, other layouts and directories, and the change from a Go wesher and
back."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.deploy.machine import Machine, differences
from tests.deploy.mesh import AGENT, HELPER, connect, main_pid, start_pair, status
from tests.deploy.releases import LATER, LIB, NOW, PACKAGE, SCRIPT, WAYS, WHEELS
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

GO_UNIT = """
[Unit]
Description=wesher - wireguard mesh builder
[Service]
EnvironmentFile=-/etc/default/wesher
ExecStart=/usr/local/sbin/wesher
[Install]
WantedBy=multi-user.target
"""
GO_PROGRAM = "#!/bin/sh\nip link show wgoverlay >/run/found 2>&1\nexec sleep infinity\n"
USERSPACE = "[Unit]\nWants=wesher-wireguard-go.service\nAfter=wesher-wireguard-go.service\n"
GO_KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
GO_STATE = '{\n  "ClusterKey": "' + GO_KEY + '",\n  "Nodes": []\n}\n'


def versions(machine: Machine) -> list[str]:
    """Return the names of the installed versions."""
    return machine.run_ok("sh", "-c", f"cd {LIB} && find . -maxdepth 1 -mindepth 1 -type d -printf '%P '").split()


@pytest.mark.guards("F-62")
def test_no_local_user_can_block_an_installation_or_a_removal(machine: Machine) -> None:
    """The user locks every file there that can be opened."""
    script = f"find {LIB} -maxdepth 1 -readable -print | while read -r it; do flock $it sleep 300 & done; wait"
    holder = subprocess.Popen(machine.command("setpriv", "--reuid=65534", "--clear-groups", "sh", "-c", script))
    try:
        until(lambda: machine.run("flock", "--nonblock", LIB, "true").status != 0, 10, "the user holds a lock")
        for done in (SCRIPT.install(machine, NOW), SCRIPT.uninstall(machine)):
            assert done.status == 0, done
    finally:
        machine.run("pkill", "-u", "nobody")
        holder.wait()


HOLD_LOCK = """
import fcntl, sys, time
file = open(sys.argv[1], "w")
fcntl.lockf(file, fcntl.LOCK_EX)
open("/run/locked", "w").close()
time.sleep(600)
"""

# The machine loses a package that install.sh needs, and gets a package source that has it.
LOSE_PACKAGE = """
dpkg --remove --force-depends iputils-ping
mkdir -p /var/repo/new/DEBIAN /var/lib/apt/lists/partial /var/cache/apt/archives/partial
cd /var/repo
printf '%s: 99\\n' Version Maintainer Description >new/DEBIAN/control
printf '%s\\n' 'Package: iputils-ping' 'Architecture: all' >>new/DEBIAN/control
dpkg-deb --build new new.deb
{
  cat new/DEBIAN/control
  echo Filename: ./new.deb
  stat -c 'Size: %s' new.deb
  echo "SHA256: $(sha256sum new.deb | cut -d' ' -f1)"
} >Packages
echo 'deb [trusted=yes] file:/var/repo ./' >/etc/apt/sources.list
"""


def test_the_script_waits_for_another_program_that_uses_apt(machine: Machine) -> None:
    """On its first boot, a machine reads the package lists and installs updates."""
    locks = ("/var/lib/apt/lists/lock", "/var/cache/apt/archives/lock", "/var/lib/dpkg/lock-frontend")
    for lock in locks:
        machine.run_ok("sh", "-ec", LOSE_PACKAGE)
        machine.run_ok("systemd-run", "--unit=other", "python3", "-c", HOLD_LOCK, lock)
        until(lambda: machine.run("rm", "/run/locked").status == 0, 10, "it is locked")
        command = machine.command(f"/srv/{NOW}/dist/install.sh", environment=WHEELS)
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as install:
            assert install.stderr is not None
            lines = iter(install.stderr.readline, "")
            assert any("waiting for another program that uses apt" in line for line in lines), lock
            machine.run_ok("systemctl", "stop", "other")
            assert any("is installed under /usr/local already" in line for line in lines), lock
        assert install.returncode == 0


def test_the_next_run_repairs_an_interrupted_one(machine: Machine) -> None:
    """The script is killed while it builds. The old version keeps running until the new one is complete."""
    start_pair(machine)
    command = machine.command(f"/srv/{LATER}/dist/install.sh", environment=WHEELS)
    install = subprocess.Popen(command, start_new_session=True, stderr=subprocess.DEVNULL)
    until(lambda: machine.run("test", "-e", f"{LIB}/.new/tree/lib").status == 0, 120, "it is half done")
    os.killpg(install.pid, signal.SIGKILL)
    install.wait()
    assert f"v{NOW}" == machine.run_ok("wesher", "--version").strip()
    assert NOW == status(machine)["version"]
    done = SCRIPT.run(machine, LATER)
    assert done.status == 0, done
    assert f"v{LATER}" == machine.run_ok("wesher", "--version").strip()
    assert "0" == machine.run_ok("sh", "-c", f"ls -d {LIB}/.new 2>/dev/null | wc -l").strip()


def test_the_next_run_restarts_the_services_that_an_interrupted_one_has_not(machine: Machine) -> None:
    """The script makes the file `pending` before the change, and removes it after the restarts."""
    start_pair(machine)

    def install() -> list[int]:
        assert SCRIPT.install(machine, NOW).status == 0
        return [main_pid(machine, unit) for unit in (HELPER, AGENT)]

    before = [main_pid(machine, unit) for unit in (HELPER, AGENT)]
    machine.run_ok("touch", f"{LIB}/pending")
    restarted = install()
    assert set(before).isdisjoint(restarted)
    assert install() == restarted


def test_an_old_version_is_removed_when_no_process_uses_it(machine: Machine) -> None:
    """The services restart, but a command of a user can go on."""
    start_pair(machine)
    program = machine.command(f"{LIB}/{NOW}/bin/python", "-c", "input()")
    with subprocess.Popen(program, stdin=subprocess.PIPE) as command:
        done = SCRIPT.install(machine, LATER)
        assert f"{LIB}/{NOW} stays as long as something runs from it" in done.err
        assert {NOW, LATER} == set(versions(machine))
        command.communicate(b"\n")
    assert SCRIPT.install(machine, LATER).status == 0
    assert [LATER] == versions(machine)


def test_changed_sources_of_the_same_version_get_their_own_directory(machine: Machine) -> None:
    """So the files of a running version are never overwritten."""
    machine.run_ok("sh", "-c", f"cp -a /srv/{NOW} /run/changed && echo >>/run/changed/wesher/version.py")
    start_pair(machine)
    assert machine.run("/run/changed/dist/install.sh", environment=WHEELS).status == 0
    (installed,) = versions(machine)
    assert installed.startswith(f"{NOW}+")


def test_a_missing_hosts_file_is_made_readable_for_all_users(machine: Machine) -> None:
    """systemd makes the file when it opens it for the helper."""
    machine.run_ok("rm", "/etc/hosts")
    start_pair(machine)
    assert "644 root" == machine.run_ok("stat", "--format", "%a %U", "/etc/hosts").strip()


def test_a_start_command_ends_with_an_error_and_the_service_starts_when_it_can(machine: Machine) -> None:
    """The helper ends at once, and its agent with it. Without a time limit, the command would wait for ever."""
    connect(machine)
    machine.run_ok("systemctl", "start", "wesher-wireguard-go")
    machine.run_ok("sh", "-ec", "mount --bind /etc/hosts /etc/hosts; mount -o remount,bind,ro /etc/hosts")
    done = machine.run("systemctl", "start", AGENT)
    assert (done.status, done.err.strip()) == (1, "Job for wesher.service timed out.")
    machine.run_ok("umount", "/etc/hosts")
    until(lambda: main_pid(machine, HELPER) > 0 and status(machine), 30, "helper and agent run")


def test_systemd_does_not_limit_the_number_of_starts(machine: Machine) -> None:
    """Its default limit is five starts in ten seconds. After that, the agent would have no socket."""
    units = (HELPER, AGENT, "wesher-wireguard-go.service", "wesher-privhelper.socket")
    for unit in units:
        limit = machine.run_ok("systemctl", "show", "--property=StartLimitIntervalUSec", "--value", unit).strip()
        assert limit == "0", unit
    for _ in range(7):
        machine.run_ok("systemctl", "restart", units[-1])


def test_the_journal_has_the_reason_if_wireguard_go_cannot_start(machine: Machine) -> None:
    """Here, udev has not opened the TUN device for all users."""
    machine.run_ok("chmod", "600", "/dev/net/tun")
    assert machine.run("systemctl", "restart", "wesher-wireguard-go").status == 1
    assert "/dev/net/tun cannot be opened (Permission denied)" in machine.journal()


def test_a_check_of_a_unit_reports_problems_between_systemd_and_the_program(machine: Machine) -> None:
    """systemd cannot open the hosts file for the helper."""
    machine.run_ok("sh", "-ec", "mount --bind /etc/hosts /etc/hosts; mount -o remount,bind,ro /etc/hosts")
    done = machine.run("wesher", "check", "--unit", "wesher")
    assert done.status == 1
    assert "/etc/hosts cannot be opened (Read-only file system), so systemd cannot pass it to the helper" in done.out


def test_a_check_of_a_unit_uses_the_settings_that_systemd_has_loaded(machine: Machine) -> None:
    """If the files are newer, a line says so."""

    def announced_and_outdated() -> tuple[str, bool]:
        output = machine.run("wesher", "check", "--unit", "wesher").out
        announced = output.partition(" is advertised")[0].split()[-1]
        return announced, "wesher.service has changed since systemd loaded it" in output

    drop_in = "/etc/systemd/system/wesher.service.d/address.conf"
    machine.write(drop_in, "[Service]\nEnvironment=WESHER_ADVERTISE_ADDR=192.0.2.1\n")
    start_pair(machine)
    assert announced_and_outdated() == ("192.0.2.1", False)
    machine.write(drop_in, "[Service]\nEnvironment=WESHER_ADVERTISE_ADDR=192.0.2.2\n")
    assert announced_and_outdated() == ("192.0.2.1", True)
    machine.run_ok("systemctl", "daemon-reload")
    assert announced_and_outdated() == ("192.0.2.2", False)


def test_a_check_of_an_instance_reads_the_files_of_the_instance(machine: Machine) -> None:
    """systemd puts the name of the instance into their paths."""
    connect(machine)
    machine.write("/etc/default/wesher-lab", "WESHER_ADVERTISE_ADDR=192.0.2.1\n")
    machine.write("/etc/credstore/wesher-lab.cluster-key", GO_KEY, "600")
    output = machine.run("wesher", "check", "--unit", "wesher@lab").out
    assert "192.0.2.1 is advertised" in output
    assert "given in /etc/credstore/wesher-lab.cluster-key" in output


@pytest.mark.guards("F-61")
def test_other_wireguard_go_tunnels_on_the_machine_keep_running(machine: Machine) -> None:
    """All wireguard-go processes have their sockets in one directory. They end if this directory gets another owner."""
    machine.run_ok("rm", "-rf", "/run/wireguard")
    machine.run_ok("systemd-run", "--unit=other", "wireguard-go", "--foreground", "other")
    until(lambda: machine.run("wg", "show", "other").status == 0, 10, "the other tunnel is there")
    machine.run_ok("systemd-tmpfiles", "--create")
    start_pair(machine)
    assert "listening port" in machine.run_ok("wg", "show", "other")
    machine.run_ok("systemctl", "stop", HELPER, "wesher-wireguard-go")
    assert "listening port" in machine.run_ok("wg", "show", "other")


def test_wesher_can_be_installed_under_another_prefix(fresh: Machine) -> None:
    """systemd finds the units, and may run the programs there. A purge removes everything."""
    before, prefix = fresh.snapshot(), "/data/mesh"
    done = SCRIPT.run(fresh, NOW, "--prefix", prefix)
    assert (done.status, f"sudo {prefix}/bin/wesher invite" in done.out) == (0, True)
    start_pair(fresh)
    assert fresh.run_ok(f"{prefix}/bin/wesher", "status").startswith("node1")
    done = SCRIPT.run(fresh, NOW)
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert f"under {prefix} already: give --prefix {prefix}" in done.err
    assert fresh.run(f"{prefix}/lib/wesher/current/uninstall.sh", "--purge").status == 0
    assert {} == differences(before, fresh.snapshot())


def test_a_wrong_call_gives_one_line_and_changes_nothing(fresh: Machine) -> None:
    """The line has the reason and a solution."""
    before = fresh.snapshot()
    for arguments, environment, error in (
        (["--prefix", "mesh"], {}, "--prefix 'mesh' is not absolute; give the whole path"),
        (["--prefix", "/opt/my mesh"], {}, "give one of letters, digits and ._+-"),
        (["--prefix", "/home/me/mesh"], {}, "is where the services are not let"),
        (["--purge"], {}, "usage: sudo"),
        ([], {"PIP_FIND_LINKS": "/nowhere"}, "cannot fetch what builds wesher: "),
    ):
        done = fresh.run(f"/srv/{NOW}/dist/install.sh", *arguments, environment=WHEELS | environment)
        assert done.status == 1
        assert error in done.err.strip().splitlines()[-1]
    left = {name for name in differences(before, fresh.snapshot()) if not name.startswith(LIB)}
    assert left <= {"/usr/local/lib"}


def test_after_an_upgrade_of_the_kernel_the_script_asks_for_a_reboot(fresh: Machine) -> None:
    """The running kernel has lost its modules, also the one for wireguard-go. The machine only pretends that."""
    kernel = "#!/bin/sh\n[ $1 = -r ] && echo 6.1.0-1-amd64 || echo '#1 SMP Debian 6.1.4-1'\n"
    fresh.write("/usr/local/bin/uname", kernel, "755")
    fresh.write("/usr/local/bin/systemd-detect-virt", "#!/bin/false\n", "755")
    before = fresh.snapshot()
    done = SCRIPT.run(fresh, NOW)
    assert (done.status, len(done.err.splitlines())) == (1, 1)
    assert "reboot, and run this again" in done.err
    assert {} == differences(before, fresh.snapshot())


def test_wheels_with_a_wrong_hash_are_refused(fresh: Machine) -> None:
    """It does not matter where they come from."""
    fresh.run_ok(
        "sh",
        "-c",
        "cp -a /srv/wheels /run/wheels && cd /run/wheels && cp click-*.whl x && printf x >>x && mv x click-*.whl",
    )
    done = fresh.run(f"/srv/{NOW}/dist/install.sh", environment=WHEELS | {"PIP_FIND_LINKS": "/run/wheels"})
    assert done.status == 1
    assert "HASH" in done.err.upper()
    assert fresh.run("test", "-e", f"{LIB}/current").status == 1


def test_the_scripts_need_root_and_say_so(machine: Machine) -> None:
    """They do nothing before that."""
    for script in ("install.sh", "uninstall.sh", "take-over.sh"):
        done = machine.run("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", f"/srv/{NOW}/dist/{script}")
        assert (1, 1) == (done.status, len(done.err.splitlines()))
        assert "run it as root: sudo" in done.err


def test_script_and_package_cannot_both_be_installed(machine: Machine, fresh: Machine) -> None:
    """The units of one would hide those of the other."""
    done = PACKAGE.install(machine, NOW)
    assert done.status != 0
    assert f"remove that first: {LIB}/current/uninstall.sh" in done.err
    assert PACKAGE.install(fresh, NOW).status == 0
    for done in (SCRIPT.run(fresh, NOW), SCRIPT.purge(fresh)):
        assert (1, 1) == (done.status, len(done.err.splitlines()))
        assert "apt-get remove wesher" in done.err


# --- from a Go wesher to this one and back


@pytest.fixture
def go_machine(fresh: Machine) -> Machine:
    """Return a machine with a Go wesher that was installed as its README describes. Its program only waits.

    The kernel may have no WireGuard. Therefore the helper's service has a drop-in for wireguard-go.
    """
    connect(fresh)
    fresh.write("/etc/systemd/system/wesher-privhelper.service.d/userspace.conf", USERSPACE)
    fresh.write("/usr/local/sbin/wesher", GO_PROGRAM, "755")
    fresh.write("/etc/systemd/system/wesher.service", GO_UNIT)
    fresh.write("/etc/default/wesher", f"WESHER_CLUSTER_KEY={GO_KEY}\nWESHER_LOG_LEVEL=info\n")
    fresh.write("/var/lib/wesher/wgoverlay.json", GO_STATE, "600")
    fresh.run_ok("systemctl", "daemon-reload")
    fresh.run_ok("systemctl", "enable", "--now", "wesher")
    return fresh


def test_a_go_wesher_is_replaced_only_on_request(go_machine: Machine) -> None:
    """Otherwise the error names its files, and it keeps running."""
    before, pid = go_machine.snapshot(), main_pid(go_machine, AGENT)
    done = SCRIPT.run(go_machine, NOW)
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert "/etc/systemd/system/wesher.service /usr/local/sbin/wesher" in done.err
    assert "--take-over" in done.err
    assert {} == differences(before, go_machine.snapshot())
    assert pid == main_pid(go_machine, AGENT)


@pytest.mark.parametrize("place", ["/usr/bin/wesher", "/usr/lib/systemd/system/wesher.service"])
def test_the_package_does_not_overwrite_files_that_belong_to_no_package(fresh: Machine, place: str) -> None:
    """They would be lost, because dpkg keeps no copy."""
    fresh.write(place, "somebody's\n")
    done = PACKAGE.install(fresh, NOW)
    assert done.status != 0
    assert f"wesher: {place} is no package's, and this one would write over it" in done.err
    assert "somebody's\n" == fresh.run_ok("cat", place)


def test_a_unit_that_the_administrator_has_changed_is_not_mistaken_for_a_go_weshers(machine: Machine) -> None:
    """`systemctl edit` makes drop-ins or a complete copy. Both stay, and have an effect."""
    units = "/etc/systemd/system"
    machine.write(f"{units}/wesher.service.d/override.conf", "[Service]\nNice=5\n")
    machine.run_ok("cp", "/usr/local/lib/systemd/system/wesher.service", units)
    start_pair(machine)
    done = SCRIPT.install(machine, LATER)
    assert done.status == 0, done
    assert LATER == status(machine)["version"]
    assert SCRIPT.uninstall(machine).status == 0
    assert "inactive" == machine.run("systemctl", "is-active", AGENT).out.strip()
    for name in ("wesher.service", "wesher.service.d/override.conf"):
        assert machine.run("test", "-e", f"{units}/{name}").status == 0


@pytest.mark.parametrize("way", ["script", "package"])
def test_wesher_can_take_over_from_a_go_wesher_and_give_back(go_machine: Machine, way: str) -> None:
    """Key, state and options stay the same. At the end, everything is as before, and the Go wesher runs."""
    before = go_machine.snapshot("/var/lib/wesher")
    if way == "script":
        done = SCRIPT.install(go_machine, NOW, "--take-over")
    else:
        go_machine.run_ok("dpkg", "--force-confold", "--install", *packages(go_machine))
        done = go_machine.run("/usr/lib/wesher/current/take-over.sh")
    assert done.status == 0, done
    assert "everybody on this host can read it: chmod 600 /etc/default/wesher" in done.err
    assert "enabled" == go_machine.run("systemctl", "is-enabled", AGENT).out.strip()
    until(lambda: status(go_machine), 20, "wesher runs")
    assert GO_KEY == go_machine.run_ok("wesher", "key", "show").strip()
    assert WAYS[way].uninstall(go_machine).status == 0
    assert "active" == go_machine.run("systemctl", "is-active", AGENT).out.strip()
    assert "sleep" == go_machine.run_ok("cat", f"/proc/{main_pid(go_machine, AGENT)}/comm").strip()
    assert "does not exist" in go_machine.run_ok("cat", "/run/found")  # else it would use the interface of wireguard-go
    for name in ("wgoverlay", "state"):  # 0.2.6 reads state.json
        assert GO_KEY in go_machine.run_ok("cat", f"/var/lib/wesher/{name}.json")
    kept = {f"/etc/{name}" for name in ("passwd", "group", "shadow", "gshadow", "default/wesher.dpkg-dist")}
    assert differences(before, go_machine.snapshot("/var/lib/wesher")).keys() <= kept


def packages(machine: Machine) -> list[str]:
    """Return the path of this version's package in the machine."""
    return [f"/srv/packages/{path.name}" for path in (machine.srv / "packages").glob(f"wesher_{NOW}+*.deb")]


UNIT = "/etc/systemd/system/wesher.service"


@pytest.mark.parametrize(
    ("path", "lines", "named"),
    [
        (UNIT, "ExecStart = /usr/local/sbin/wesher \\\n  --init", "ExecStart=/usr/local/sbin/wesher --init"),
        (UNIT, "ExecStart=/usr/local/sbin/start-mesh", "ExecStart=/usr/local/sbin/start-mesh"),
        (f"{UNIT}.d/key.conf", f"Environment=WESHER_CLUSTER_KEY={GO_KEY}", "Environment=WESHER_CLUSTER_KEY=..."),
        (f"{UNIT}.d/file.conf", "EnvironmentFile=/etc/wesher.conf", "EnvironmentFile=/etc/wesher.conf"),
    ],
)
def test_a_take_over_is_refused_if_the_go_weshers_unit_has_options(
    go_machine: Machine, path: str, lines: str, named: str
) -> None:
    """Otherwise they would be lost. The error names them in every form, but does not print a key. Nothing changes."""
    unit = GO_UNIT.replace("ExecStart=/usr/local/sbin/wesher", lines) if path == UNIT else f"[Service]\n{lines}\n"
    go_machine.write("/etc/wesher.conf", "WESHER_JOIN=192.0.2.1\n")
    go_machine.write("/usr/local/sbin/start-mesh", "#!/bin/sh\nexec wesher --init\n", "755")
    go_machine.write(path, unit)
    before, pid = go_machine.snapshot(), main_pid(go_machine, AGENT)
    done = SCRIPT.run(go_machine, NOW, "--take-over")
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert named in done.err
    assert "write them into /etc/default/wesher" in done.err
    assert GO_KEY not in done.err
    assert {} == differences(before, go_machine.snapshot())
    assert pid == main_pid(go_machine, AGENT)


def assert_go_wesher_returns(go_machine: Machine) -> None:
    """Replace the Go wesher, and remove wesher again. Assert that the Go wesher runs, and that nothing is lost."""
    before = go_machine.snapshot("/var/lib/wesher")
    done = SCRIPT.install(go_machine, NOW, "--take-over")
    assert done.status == 0, done
    until(lambda: status(go_machine), 20, "wesher runs")
    assert SCRIPT.uninstall(go_machine).status == 0
    assert "sleep" == go_machine.run_ok("cat", f"/proc/{main_pid(go_machine, AGENT)}/comm").strip()
    users = {f"/etc/{name}" for name in ("passwd", "group", "shadow", "gshadow")}
    assert differences(before, go_machine.snapshot("/var/lib/wesher")).keys() <= users


def test_a_go_wesher_in_weshers_own_directories_is_kept_and_returns(go_machine: Machine) -> None:
    """Its program and its unit are the only copies."""
    unit, program = "/usr/local/lib/systemd/system/wesher.service", "/usr/local/bin/wesher"
    go_machine.run_ok("systemctl", "disable", "--now", AGENT)
    go_machine.run_ok(
        "sh", "-ec", f"mkdir -p /opt/go {Path(unit).parent}; mv {UNIT} {unit}; mv /usr/local/sbin/wesher {program}"
    )
    go_machine.write(unit, GO_UNIT.replace("/usr/local/sbin", "/usr/local/bin"))
    go_machine.run_ok("systemctl", "daemon-reload")
    go_machine.run_ok("systemctl", "enable", "--now", AGENT)
    assert_go_wesher_returns(go_machine)


def test_a_go_weshers_unit_that_is_a_link_returns(go_machine: Machine) -> None:
    """`systemctl disable` removes such a link."""
    go_machine.run_ok("systemctl", "disable", "--now", AGENT)
    go_machine.run_ok(
        "sh", "-ec", f"mkdir -p /opt/go; mv {UNIT} /opt/go; systemctl enable --now /opt/go/wesher.service"
    )
    assert_go_wesher_returns(go_machine)


# Kill the script before the command with the number STEP. Only commands that change something count.
KILL = """
set -T
trap 'case $BASH_COMMAND in mv*|rm*|systemctl\\ --quiet*|systemctl\\ st*|systemctl\\ daemon*|echo*note*)
  ((STEP--)) || kill -KILL $$;; esac' DEBUG
"""


@pytest.mark.parametrize("there", ["", "--back"], ids=["there", "back"])
def test_an_interrupted_take_over_can_continue_or_go_back(go_machine: Machine, there: str) -> None:
    """This is true for every step. Afterwards, the right program runs, and is enabled for the next boot."""
    go_machine.write("/run/kill", KILL)
    assert SCRIPT.install(go_machine, NOW, "--take-over").status == 0
    script = f"{LIB}/current/take-over.sh"
    if not there:
        go_machine.run_ok(script, "--back")
    for step in itertools.count():
        interrupted = go_machine.run(script, *there.split(), environment={"BASH_ENV": "/run/kill", "STEP": str(step)})
        if interrupted.status == 0:
            break
        for words, program in (((), "python"), (("--back",), "sleep")):
            done = go_machine.run(script, *words)
            assert done.status == 0, (step, words, done)
            assert "enabled" == go_machine.run("systemctl", "is-enabled", AGENT).out.strip(), (step, words)
            until(lambda: main_pid(go_machine, AGENT) > 0, 20, f"it runs after step {step}")
            assert program == go_machine.run_ok("cat", f"/proc/{main_pid(go_machine, AGENT)}/comm").strip(), (
                step,
                words,
            )
        assert "" == go_machine.run_ok("find", "/etc/systemd/system", "-name", "*take-over*")
        if there:
            assert go_machine.run(script).status == 0
    assert step > 5


def test_a_purge_with_the_wrong_prefix_changes_nothing(machine: Machine) -> None:
    """State, key and users belong to the installed wesher."""
    start_pair(machine)
    before, pid = machine.snapshot("/var/lib/wesher"), main_pid(machine, HELPER)
    done = machine.run(f"/srv/{NOW}/dist/uninstall.sh", "--prefix", "/opt/mesh", "--purge")
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert "installed under /usr/local, not /opt/mesh: run this with --prefix /usr/local" in done.err
    assert {} == differences(before, machine.snapshot("/var/lib/wesher"))
    assert pid == main_pid(machine, HELPER)
