"""Replacing a Go wesher with this one, and going back."""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.deploy.machine import Machine, differences
from tests.deploy.mesh import AGENT, connect, main_pid, start_pair, status
from tests.deploy.releases import DEB, LATER, NOW, ROOT, RPM, RUN, Way, on_each_debian
from tests.lab import pages, until
from tests.lab.ci import skip_but_in_ci

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

TAKE_OVER = pages.FROM_GO.find("sudo sh wesher-").removeprefix("sudo ")
MOVE_BACK = pages.FROM_GO.find("sudo wesher uninstall").removeprefix("sudo ")

GO_UNIT = """
[Unit]
Description=wesher - wireguard mesh builder
[Service]
EnvironmentFile=-/etc/default/wesher
ExecStart=/usr/local/sbin/wesher
Restart=on-failure
[Install]
WantedBy=multi-user.target
"""
USERSPACE = "[Unit]\nWants=wesher-wireguard-go.service\nAfter=wesher-wireguard-go.service\n"
GO_KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
GO_STATE = '{\n  "ClusterKey": "' + GO_KEY + '",\n  "Nodes": []\n}\n'


@pytest.fixture(scope="session")
def go_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if shutil.which("go") is None:
        skip_but_in_ci("not installed: go (golang-go)")
    directory, source = tmp_path_factory.mktemp("go"), Path(__file__).parent / "gowesher/main.go"
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "CGO_ENABLED": "0"}
    subprocess.run(["go", "build", "-o", "wesher", source], cwd=directory, env=environment, check=True)
    return directory / "wesher"


@pytest.fixture
def go_machine(fresh: Machine, go_program: Path) -> Machine:
    """Return a machine with a Go wesher that was installed as its README describes. It only handles signals.

    The kernel may have no WireGuard. Therefore the helper's service has a drop-in for wireguard-go.
    """
    connect(fresh)
    fresh.write("/etc/systemd/system/wesher-privhelper.service.d/userspace.conf", USERSPACE)
    shutil.copy(go_program, f"/proc/{fresh.pid}/root/usr/local/sbin/wesher")
    fresh.write("/etc/systemd/system/wesher.service", GO_UNIT)
    fresh.write("/etc/default/wesher", f"WESHER_CLUSTER_KEY={GO_KEY}\nWESHER_LOG_LEVEL=info\n")
    fresh.write("/var/lib/wesher/wgoverlay.json", GO_STATE, "600")
    fresh.run_ok("systemctl", "daemon-reload")
    fresh.run_ok("systemctl", "enable", "--now", "wesher")
    return fresh


def test_a_go_wesher_is_replaced_only_on_request(go_machine: Machine) -> None:
    """Otherwise the error names its files, and it keeps running."""
    before, pid = go_machine.snapshot(), main_pid(go_machine, AGENT)
    done = RUN.install(go_machine, NOW)
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert "/etc/systemd/system/wesher.service /usr/local/sbin/wesher" in done.err
    assert "--take-over" in done.err
    assert {} == differences(before, go_machine.snapshot())
    assert pid == main_pid(go_machine, AGENT)


@pytest.mark.parametrize("way", [DEB, RPM], ids=lambda way: way.suffix)
@pytest.mark.parametrize("place", ["/usr/bin/wesher", "/usr/lib/systemd/system/wesher.service"])
def test_the_package_does_not_overwrite_files_that_belong_to_no_package(fresh: Machine, way: Way, place: str) -> None:
    """They would be lost, because neither dpkg nor rpm keeps a copy."""
    fresh.write(place, "somebody's\n")
    done = way.install(fresh, NOW)
    assert done.status != 0
    assert f"this package would overwrite {place};" in done.err
    assert "somebody's\n" == fresh.run_ok("cat", place)


def test_a_unit_that_the_administrator_has_changed_is_not_mistaken_for_a_go_weshers(machine: Machine) -> None:
    """`systemctl edit` makes drop-ins or a complete copy. Both stay, and have an effect."""
    units = "/etc/systemd/system"
    machine.write(f"{units}/wesher.service.d/override.conf", "[Service]\nNice=5\n")
    machine.run_ok("cp", "/usr/lib/systemd/system/wesher.service", units)
    start_pair(machine)
    done = RUN.install(machine, LATER)
    assert done.status == 0, done
    assert status(machine)["version"] == f"{LATER}-1"
    assert RUN.uninstall(machine).status == 0
    assert "inactive" == machine.run("systemctl", "is-active", AGENT).out.strip()
    for name in ("wesher.service", "wesher.service.d/override.conf"):
        assert machine.run("test", "-e", f"{units}/{name}").status == 0


@on_each_debian
def test_wesher_can_take_over_from_a_go_wesher_and_give_back(go_machine: Machine, way: Way) -> None:
    """Key, state and options stay the same. At the end, everything is as before, and the Go wesher runs."""
    before = go_machine.snapshot("/var/lib/wesher")
    if way is RUN:
        done = go_machine.run("sh", "-ec", f"cd /srv/{NOW}\n{TAKE_OVER}")
    else:
        done = go_machine.run(way.install(go_machine).err.split("to replace it, run: ")[1].strip())
    assert done.status == 0, done
    go_machine.run_ok("rm", "/run/left", "/run/found")  # fails unless it has left cleanly
    assert "is world-readable; run: chmod 600 /etc/default/wesher" in done.err
    assert "enabled" == go_machine.run("systemctl", "is-enabled", AGENT).out.strip()
    until(lambda: status(go_machine), 20, "wesher runs")
    assert GO_KEY == go_machine.run_ok("wesher", "key", "show").strip()
    go_machine.run_ok("ln", "-sfT", "/etc", "/var/lib/wesher/state.json")  # as the agent's user could
    assert (go_machine.run("sh", "-ec", MOVE_BACK) if way is RUN else way.uninstall(go_machine)).status == 0
    assert "active" == go_machine.run("systemctl", "is-active", AGENT).out.strip()
    assert "wesher" == go_machine.run_ok("cat", f"/proc/{main_pid(go_machine, AGENT)}/comm").strip()
    until(lambda: go_machine.run("cat", "/run/found").out, 10, "the Go wesher has started")
    assert "does not exist" in go_machine.run_ok("cat", "/run/found")  # else it would use the interface of wireguard-go
    for name in ("wgoverlay", "state"):  # 0.2.6 reads state.json
        assert GO_KEY in go_machine.run_ok("cat", f"/var/lib/wesher/{name}.json")
    kept = {f"/etc/{name}" for name in ("passwd", "group", "shadow", "gshadow")}
    assert differences(before, go_machine.snapshot("/var/lib/wesher")).keys() <= kept


@pytest.mark.parametrize("there", ["", "--back"], ids=["there", "back"])
def test_a_go_wesher_that_is_left_running_under_our_unit_exits_cleanly(go_machine: Machine, there: str) -> None:
    """That is the state after an interruption and a reload."""
    assert DEB.install(go_machine).status == 0
    script = f"{ROOT}/current/take-over.sh"
    go_machine.run_ok("sh", "-ec", f"{script} --aside; systemctl daemon-reload; {script} {there}")
    go_machine.run_ok("test", "-e", "/run/left")


def test_a_take_over_finishes_although_nothing_can_be_printed(go_machine: Machine) -> None:
    """That is how a lost login looks."""
    go_machine.run("sh", "-c", f"sh {RUN.locate()} --take-over >/dev/full 2>&1")
    until(lambda: status(go_machine), 20, "wesher runs")


def test_a_purge_keeps_the_state_of_the_go_wesher_that_it_restores(go_machine: Machine) -> None:
    assert RUN.install(go_machine, NOW, "--take-over").status == 0
    purged = go_machine.run("wesher", "uninstall", "--purge")
    assert "were kept because /usr/local/sbin/wesher still uses them" in purged.err
    assert GO_KEY in go_machine.run_ok("cat", "/var/lib/wesher/wgoverlay.json")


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
    done = RUN.install(go_machine, NOW, "--take-over")
    assert (1, 1) == (done.status, len(done.err.splitlines()))
    assert named in done.err
    assert "move them from the unit to /etc/default/wesher" in done.err
    assert GO_KEY not in done.err
    assert {} == differences(before, go_machine.snapshot())
    assert pid == main_pid(go_machine, AGENT)


def assert_go_wesher_returns(go_machine: Machine) -> None:
    """Replace the Go wesher, and remove wesher again. Assert that the Go wesher runs, and that nothing is lost."""
    before = go_machine.snapshot("/var/lib/wesher")
    done = RUN.install(go_machine, NOW, "--take-over")
    assert done.status == 0, done
    until(lambda: status(go_machine), 20, "wesher runs")
    assert RUN.uninstall(go_machine).status == 0
    assert "wesher" == go_machine.run_ok("cat", f"/proc/{main_pid(go_machine, AGENT)}/comm").strip()
    users = {f"/etc/{name}" for name in ("passwd", "group", "shadow", "gshadow")}
    assert differences(before, go_machine.snapshot("/var/lib/wesher")).keys() <= users


def test_a_go_wesher_in_weshers_own_directories_is_kept_and_returns(go_machine: Machine) -> None:
    """Its program and its unit are the only copies."""
    unit, program = "/usr/lib/systemd/system/wesher.service", "/usr/bin/wesher"
    go_machine.run_ok("systemctl", "disable", "--now", AGENT)
    go_machine.run_ok(
        "sh", "-ec", f"mkdir -p /opt/go {Path(unit).parent}; mv {UNIT} {unit}; mv /usr/local/sbin/wesher {program}"
    )
    go_machine.write(unit, GO_UNIT.replace("/usr/local/sbin", "/usr/bin"))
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
    assert RUN.install(go_machine, NOW, "--take-over").status == 0
    script = f"{ROOT}/current/take-over.sh"
    if not there:
        go_machine.run_ok(script, "--back")
    for step in itertools.count():
        interrupted = go_machine.run(script, *there.split(), environment={"BASH_ENV": "/run/kill", "STEP": str(step)})
        if interrupted.status == 0:
            break
        for words, program in (((), "python"), (("--back",), "wesher")):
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
