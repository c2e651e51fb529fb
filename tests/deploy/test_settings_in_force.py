"""Under real systemd, what root has written is in force, or the command fails and the failure stays in sight."""

from __future__ import annotations

from typing import Final

import pytest

from tests.deploy.disks import add_network
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import AGENT, main_pid, start_pair
from tests.deploy.releases import RUN, on_each_debian
from tests.lab import until
from tests.lab.faults import assert_reports, expect_cause
from tests.lab.owner import Owner
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SETTINGS: Final = "/etc/default/wesher"
KEY_FILE: Final = "/etc/credstore/wesher.cluster-key"
BASE: Final = f"WESHER_OWNER={Owner().option}\nWESHER_OVERLAY_NET=10.70.0.0/16\n"
WIDE: Final = f"{BASE}WESHER_ALLOW=web*:5432,bob:443\n"
NARROW: Final = f"{BASE}WESHER_ALLOW=web*:5432\n"
TYPO: Final = f"{NARROW}WESHER_MUT=1380\n"

DEPENDENT: Final = """\
[Unit]
Requires=wesher.service
After=wesher.service
[Service]
ExecStart=/bin/sleep infinity
[Install]
WantedBy=multi-user.target
"""


def start(machine: Machine) -> None:
    add_network(machine)
    machine.write(SETTINGS, WIDE, "600")
    machine.run_ok("systemctl", "restart", "network", "wesher-wireguard-go")
    machine.run_ok("systemctl", "enable", "--now", "wesher")


def list_failed(machine: Machine) -> list[str]:
    lines = machine.run_ok("systemctl", "list-units", "--failed", "--plain", "--no-legend", "wesher*").splitlines()
    return [line.split()[0] for line in lines]


def admits_bob(machine: Machine) -> bool:
    return "@ports_443" in machine.run_ok("nft", "list", "ruleset")


def assert_fails_and_runs(machine: Machine, verb: str, unit: str = "wesher") -> None:
    assert machine.run("systemctl", verb, unit).status != 0
    assert list_failed(machine) == [unit.replace("wesher", "wesher-settings") + ".service"]
    until(lambda: machine.run("systemctl", "is-active", unit).status == 0, 20, "the agent runs all the same")


def assert_all_is_well(machine: Machine) -> None:
    assert list_failed(machine) == []
    assert "in force" not in machine.run_ok("wesher", "status")
    assert SETTINGS not in machine.run_ok("wesher", "status")


def await_end_of_alarm(machine: Machine) -> None:
    until(lambda: machine.run("systemctl", "is-active", "wesher-settings.path").status != 0, 30, "the check passes")
    assert_all_is_well(machine)


@on_each_debian
@pytest.mark.cures("SETTINGS_NOT_IN_FORCE", "SETTINGS_WITHHELD")
def test_a_mistake_fails_each_command_until_it_is_mended(factory: MachineFactory, machine: Machine) -> None:
    start(machine)
    for text in (f"{BASE}WESHER_ALLOW=web*:54e2\n", NARROW.replace(BASE, "WESHER_OVERLAY_NET=10.70.0.0/16\n"), TYPO):
        machine.write(SETTINGS, text, "600")
        assert_fails_and_runs(machine, "restart")
        assert expect_cause(Fault.BAD_SETTINGS_FILE).is_in(machine.run_ok("wesher", "status"))
        assert machine.run("wesher", "check").status != 0
        assert admits_bob(machine)
    assert "there is no setting WESHER_MUT" in machine.run_ok("systemctl", "status", "--full", "wesher")
    as_nobody = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
    assert_reports(machine.run_ok(*as_nobody, "wesher", "status"), Fault.SETTINGS_WITHHELD)
    assert_fails_and_runs(machine, "reload")
    machine.run_ok("systemctl", "stop", "wesher")
    assert_fails_and_runs(machine, "start")

    # Going back to what is in force needs no restart.
    machine.write(SETTINGS, WIDE, "600")
    await_end_of_alarm(machine)
    machine.run_ok("systemctl", "reload", "wesher")

    # A boot or a crash fails no unit that needs the mesh.
    machine.write(SETTINGS, TYPO, "600")
    machine.write("/etc/systemd/system/dependent.service", DEPENDENT)
    machine.run_ok("systemctl", "enable", "dependent")
    with factory.machine(machine.srv, machine.layer()) as rebooted:
        assert rebooted.run_ok("systemctl", "is-active", AGENT, "dependent") == "active\nactive\n"
        assert (list_failed(rebooted), admits_bob(rebooted)) == (["wesher-settings.service"], True)
        dependent = main_pid(rebooted, "dependent")
        rebooted.run_ok("kill", "-KILL", str(main_pid(rebooted, AGENT)))
        until(lambda: main_pid(rebooted, "dependent") not in (0, dependent), 60, "both units have restarted")

        # The corrected file still isn't in force.
        rebooted.write(SETTINGS, NARROW, "600")
        assert_fails_and_runs(rebooted, "reload")
        assert expect_cause(Fault.SETTINGS_NOT_IN_FORCE, names="allow").is_in(rebooted.run_ok("wesher", "status"))
        assert "run `systemctl restart wesher`" in " ".join(rebooted.run_ok("wesher", "status").split()).replace(
            "sudo ", ""
        )
        rebooted.run_ok("systemctl", "restart", "wesher")
        assert_all_is_well(rebooted)
        assert not admits_bob(rebooted)

        rebooted.write(SETTINGS, TYPO, "600")
        assert_fails_and_runs(rebooted, "restart")
        rebooted.run_ok("wesher", "uninstall")
        assert rebooted.run_ok("systemctl", "list-units", "--no-legend", "wesher*") == ""


def test_set_compares_with_what_is_in_force(machine: Machine) -> None:
    start(machine)
    agent = main_pid(machine, AGENT)
    machine.write(SETTINGS, NARROW, "600")
    assert_fails_and_runs(machine, "reload")
    assert "bob:443" in machine.run_ok("wesher", "set")
    assert machine.run("wesher", "set", "--check", "allow=web*:5432").status == 4

    assert "web*:5432,bob:443 -> web*:5432" in machine.run_ok("wesher", "set", "allow=web*:5432")
    assert (admits_bob(machine), main_pid(machine, AGENT)) == (False, agent)
    await_end_of_alarm(machine)
    assert machine.run_ok("wesher", "set", "allow=web*:5432") == "nothing has changed\n"

    # An edit that does harm is rolled back along with the command's own change.
    harmful = f"{NARROW}WESHER_CLUSTER_PORT=22\n"
    machine.write(SETTINGS, harmful, "600")
    failed = machine.run("wesher", "set", "mtu=1300")
    assert "The previous ones are back, and work" in " ".join(failed.err.split())
    assert machine.run_ok("cat", f"{SETTINGS}.rejected-1") == harmful
    assert_all_is_well(machine)


@pytest.mark.cures("BAD_KEY_FILE")
def test_a_damaged_key_file_fails_the_restart_and_the_node_keeps_its_key(machine: Machine) -> None:
    start(machine)
    key = machine.run_ok("wesher", "key", "show")
    machine.write(KEY_FILE, key[1:], "600")
    assert_fails_and_runs(machine, "restart")
    assert expect_cause(Fault.BAD_KEY_FILE).is_in(machine.run_ok("wesher", "status"))
    assert machine.run_ok("wesher", "key", "show") == key
    assert key[1:].strip() not in machine.journal()
    assert "would refuse its settings: cluster key file" in " ".join(RUN.install(machine).err.split())

    machine.write(KEY_FILE, key, "600")
    machine.run_ok("systemctl", "restart", "wesher")
    assert_all_is_well(machine)


def test_each_mesh_fails_on_its_own(machine: Machine) -> None:
    start_pair(machine)
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    good = "WESHER_CLUSTER_PORT=7947\nWESHER_WIREGUARD_PORT=51822\nWESHER_OVERLAY_NET=172.29.0.0/16\n"
    machine.write(f"{SETTINGS}-lab", good)
    machine.run_ok("systemctl", "start", "wesher-wireguard-go@lab", "wesher@lab")

    machine.write(f"{SETTINGS}-lab", f"{good}WESHER_MTU=large\n")
    assert_fails_and_runs(machine, "restart", "wesher@lab")
    assert "systemctl restart wesher@lab" in " ".join(machine.run_ok("wesher", "status", "--interface", "lab").split())
    machine.run_ok("systemctl", "restart", "wesher")
    assert SETTINGS not in machine.run_ok("wesher", "status")
    assert list_failed(machine) == ["wesher-settings@lab.service"]

    machine.run_ok("wesher", "set", "--unit", "wesher@lab", "mtu=1300")
    until(lambda: machine.run("systemctl", "is-active", "wesher-settings@lab.path").status != 0, 30, "it is mended")
    assert list_failed(machine) == []
