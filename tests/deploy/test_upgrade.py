"""`wesher-owner upgrade` on a real installation, from that very machine. tests/matrix has ssh and other nodes."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory, Result, differences
from tests.deploy.mesh import AGENT, PAIR, main_pid, start_pair, status
from tests.deploy.releases import DEB, LATER, NOW, ROOT, RPM, RUN, Layers, Way
from tests.lab import until
from tests.lab.owners_computer import OWNER_COMMAND, make_environment

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

STATE: Final = ("/var/lib/wesher", "/var/lib/wesher-priv", "/root")
SUPERVISOR: Final = "upgrade-wesher.service"
DROP_IN: Final = f"/etc/systemd/system/{AGENT}.d/fault.conf"
IF_LATER: Final = f"! readlink {ROOT}/current | grep -q {LATER} ||"
IN_4_S: Final = "systemd-run --on-active=4 --timer-property=AccuracySec=1ms"

FAULTS: Final = {
    "does not start": f"ExecStartPre=sh -c '{IF_LATER} exit 1'",
    "crashes later": f"ExecStartPost=+sh -c '{IF_LATER} {IN_4_S} kill -KILL $MAINPID'",
    "has a broken command": f"ExecStartPost=+sh -c '{IF_LATER} rm {ROOT}/current/bin/wesher'",
}
"""Lines for the agent's unit that spoil the later release."""

PACKAGE_CHECKS: Final = {
    RUN: "true",
    DEB: f"dpkg-query --show wesher | grep {LATER}",
    RPM: f"rpm --query wesher | grep {LATER}",
}

every_way = pytest.mark.parametrize("way", [RUN, DEB, RPM], ids=lambda way: way.suffix)


@pytest.fixture
def node(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers], way: Way) -> Iterator[Machine]:
    with factory.machine(releases, layers(way)) as machine:
        start_pair(machine)
        if way is RPM:  # the default from rpm 6 on, which refuses a package without a signature
            machine.run_ok("sh", "-ec", "mkdir -p /etc/rpm; echo '%_pkgverify_level all' >/etc/rpm/macros.verify")
        yield machine


def upgrade(machine: Machine, *files: str) -> Result:
    machine.write("/run/mesh.toml", '[node1]\nssh = "local"\n')
    owner = "wesher-owner", "--file=/run/mesh.toml", "--key=/run/owner"
    machine.run_ok(*owner, "trust", "--yes")
    done = machine.run(*owner, "upgrade", *files)
    print(done.out, done.err)
    return done


def start_trial(machine: Machine, way: Way) -> None:
    """Go as far as a command that is interrupted just before it confirms the upgrade."""
    machine.run_ok("sh", "-c", f"wesher upgrade start {LATER}-1 <{way.locate(LATER)}")
    until(lambda: machine.run("wesher", "upgrade", "wait").out == "upgrade ready\n", 90, "the trial has passed")
    assert status(machine)["version"] == f"{LATER}-1"


def await_previous_release(machine: Machine) -> None:
    until(lambda: machine.run("systemctl", "--quiet", "is-active", SUPERVISOR).status != 0, 120, "the trial is over")
    assert status(machine)["version"] == f"{NOW}-1"


@every_way
def test_a_confirmed_upgrade_leaves_nothing_behind_and_a_second_run_changes_nothing(
    node: Machine, way: Way, releases: Path, tmp_path: Path
) -> None:
    """The first run is from outside, because a release stays for as long as a process runs from it."""
    files = [one.locate(LATER) for one in (RUN, DEB, RPM)]
    (tmp_path / "mesh.toml").write_text('[node1]\nssh = "node1"\n')
    owner = *make_environment(tmp_path, {"node1": node.command()}), *OWNER_COMMAND
    subprocess.run([*owner, "trust", "--yes"], check=True)
    subprocess.run([*owner, "upgrade", *(releases / file.removeprefix("/srv/") for file in files)], check=True)
    assert status(node)["version"] == f"{LATER}-1"
    node.run_ok("sh", "-c", PACKAGE_CHECKS[way])
    marker = "installed" if way is RUN else "package"
    assert set(node.run_ok("ls", "-A", ROOT).split()) == {f"{LATER}-1", "current", marker}
    assert node.run_ok("find", "/etc/systemd", "-name", SUPERVISOR) == ""
    before, pids = node.snapshot(*STATE), [main_pid(node, unit) for unit in PAIR]
    assert upgrade(node, *files).status == 0
    assert (differences(before, node.snapshot(*STATE)), [main_pid(node, unit) for unit in PAIR]) == ({}, pids)


@pytest.mark.parametrize(("way", "fault"), list(zip((RPM, DEB, RUN), FAULTS, strict=True)), ids=list(FAULTS))
def test_a_faulty_release_is_undone_without_a_trace(node: Machine, way: Way, fault: str) -> None:
    node.write(DROP_IN, f"[Service]\n{FAULTS[fault]}\n")
    before = node.snapshot(*STATE)
    done = upgrade(node, way.locate(LATER))
    assert (done.status, f"{NOW}-1 was restored\n" in done.err) == (1, True)
    assert status(node)["version"] == f"{NOW}-1"
    assert differences(before, node.snapshot(*STATE)) == {}


@every_way
def test_a_damaged_or_mislabelled_file_changes_nothing(node: Machine, way: Way) -> None:
    file = f"/run/{Path(way.locate(LATER)).name}"
    before, pids = node.snapshot(*STATE), [main_pid(node, unit) for unit in PAIR]
    for content in (f"head -c -4 {way.locate(LATER)}", f"cat {way.locate(NOW)}"):
        node.run_ok("sh", "-c", f"{content} >{file}")
        assert upgrade(node, file).status == 1
        assert (differences(before, node.snapshot(*STATE)), [main_pid(node, unit) for unit in PAIR]) == ({}, pids)


@pytest.mark.parametrize("way", [RUN], ids=["run"])
def test_a_killed_trial_is_undone(node: Machine, way: Way) -> None:
    before = node.snapshot(*STATE)
    start_trial(node, way)
    node.run_ok("systemctl", "kill", "--signal=KILL", SUPERVISOR)
    until(lambda: status(node)["version"] == f"{NOW}-1", 30, "the previous release runs")
    await_previous_release(node)
    assert differences(before, node.snapshot(*STATE)) == {}


@pytest.mark.parametrize("way", [DEB], ids=["deb"])
def test_after_a_power_cut_the_trial_is_undone_even_if_the_new_release_cannot_run(
    factory: MachineFactory, node: Machine, way: Way
) -> None:
    start_trial(node, way)
    node.run_ok("rm", f"{ROOT}/{LATER}-1/bin/python")
    with factory.machine(node.srv, node.layer()) as rebooted:
        rebooted.run_ok(
            "sh", "-ec", "ip link add eth0 up type veth; ip link set veth0 up; ip a add 192.0.2.1/24 dev eth0"
        )
        await_previous_release(rebooted)
        assert rebooted.run_ok("sh", "-c", "dpkg --verify wesher | grep -v /usr/share/ || true") == ""


@pytest.mark.parametrize("way", [RUN], ids=["run"])
def test_the_next_run_completes_an_interrupted_one(node: Machine, way: Way) -> None:
    start_trial(node, way)
    assert upgrade(node, way.locate(LATER)).status == 0
    assert status(node)["version"] == f"{LATER}-1"
