"""A hand-edited settings file on machines with real systemd: its rules are in force, or the node says no."""

from __future__ import annotations

import json
import re
from ipaddress import ip_address, ip_network
from typing import Any, Final

import pytest

from tests.deploy.disks import add_network, keep_disk_full
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import AGENT, HELPER, connect, main_pid, start_pair, status
from tests.deploy.releases import RUN, on_each_debian
from tests.lab import until
from tests.lab.faults import expect_cause
from tests.lab.mesh import CLUSTER_KEY_TEXT
from tests.lab.owner import Owner
from wesher.common.rpc.protocol import (
    Apply,
    Done,
    Facts,
    GetFacts,
    Refusal,
    ReviewSettings,
    SettingsReview,
    decode,
    encode,
)
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SETTINGS: Final = "/etc/default/wesher"
GOOD: Final = f"""\
WESHER_OWNER={Owner().option}
WESHER_OVERLAY_NET=10.70.0.0/16
WESHER_INTERFACE=mesh0
WESHER_CLUSTER_KEY={CLUSTER_KEY_TEXT}
WESHER_ROUTES = 192.168.77.0/24
WESHER_ACCEPT_ROUTES=192.168.9.0/24
"""
RULES: Final = "WESHER_ALLOW=web*:5432"

MISTAKES: Final = (
    f"export {RULES}",
    rf"\357\273\277{RULES}",
    rf"# see C:\\\n{RULES}",
    rf"NOTE=caf\351\n{RULES}",
    "WESHER_ALOW=web*:5432",
    "WESHER_ALLOW=web*:54e2",
)
"""Line 7 of the file, in the notation of printf(1)."""


def edit(machine: Machine, last_lines: str, path: str = SETTINGS) -> None:
    """Overwrite the file in place, which works on a full disk."""
    script = f'printf "$0" 1<>{path}; truncate --size="$(printf "$0" | wc -c)" {path}'
    machine.run_ok("sh", "-ec", script, f"{GOOD}{last_lines}\n")


def start(machine: Machine) -> None:
    add_network(machine)
    machine.write(SETTINGS, f"{GOOD}{RULES}\n", "600")
    machine.run_ok("systemctl", "restart", "network", "wesher-wireguard-go")
    machine.run_ok("systemctl", "enable", "--now", "wesher")


def restart_with_mistake(machine: Machine, *other_units: str) -> None:
    assert machine.run("systemctl", "restart", *other_units, AGENT).status != 0
    until(lambda: machine.run("systemctl", "is-active", AGENT).status == 0, 20, "the agent runs all the same")


def list_rules(machine: Machine) -> str:
    return machine.run_ok("nft", "list", "ruleset")


def check_status(machine: Machine) -> str:
    return " ".join(machine.run("wesher", "status", "--check", "--interface", "mesh0").out.split())


def assert_has_last_good_settings(machine: Machine) -> None:
    assert machine.run_ok("systemctl", "is-active", AGENT, HELPER, "wesher-egress") == "active\n" * 3
    assert "@ports_5432" in list_rules(machine)
    assert "192.168.77.0/24" in list_rules(machine)
    assert f"{SETTINGS}, line 7: " in check_status(machine)


@on_each_debian
@pytest.mark.cures("BAD_SETTINGS_FILE")
def test_a_mistake_is_named_and_the_last_good_rules_stay_in_force(fresh: Machine) -> None:
    assert RUN.install(fresh).status == 0
    start(fresh)
    for mistake in MISTAKES:
        edit(fresh, mistake)
        checked = fresh.run("wesher", "check", "--json")
        (finding,) = json.loads(checked.out)["findings"]
        assert (checked.status, finding["text"].startswith(f"{SETTINGS}, line 7: ")) == (4, True)
        changed = fresh.run("wesher", "set", "mtu=1300")
        assert (changed.status, finding["text"] in changed.err) == (1, True)

        restart_with_mistake(fresh, HELPER)
        assert_has_last_good_settings(fresh)

    fresh.run_ok("wesher", "set", "allow=web*:443")
    assert "@ports_443" in list_rules(fresh), "it replaces an invalid value"
    edit(fresh, MISTAKES[0])
    restart_with_mistake(fresh)
    assert "@ports_443" in list_rules(fresh)

    (line,) = (line for line in check_status(fresh).split(SETTINGS) if "line 7" in line)
    edit(fresh, RULES)
    fresh.run_ok("sh", "-ec", re.findall(r"is right, run `(?:sudo )?(.*?)`", line)[0])
    assert "@ports_5432" in list_rules(fresh)
    assert not expect_cause(Fault.BAD_SETTINGS_FILE).is_in(check_status(fresh))

    assert CLUSTER_KEY_TEXT not in fresh.run_ok("journalctl", "--boot")
    search = ("grep", "-rlsF", "--devices=skip", CLUSTER_KEY_TEXT, "/etc", "/run")
    assert fresh.run("setpriv", "--reuid=wesher-priv", "--regid=wesher-priv", "--clear-groups", *search).out == ""


def test_the_owner_can_close_a_port_despite_a_mistake(machine: Machine) -> None:
    def ask(request: object) -> Any:
        machine.write("/run/request", encode(request).decode())
        return decode(
            machine.run_ok("sh", "-c", "wesher rpc </run/request").encode(), Done, Facts, SettingsReview, Refusal
        )

    start(machine)
    edit(machine, MISTAKES[5])
    mistaken = machine.run_ok("cat", SETTINGS)
    assert ("WESHER_ALLOW", "web*:5432") in ask(GetFacts(with_agent=False)).settings

    values = (("WESHER_ALLOW", "none"),)
    done = ask(Apply(values=values, digest=ask(ReviewSettings(values=values)).digest))
    assert isinstance(done, Done), done
    assert "@ports_5432" not in list_rules(machine)
    assert machine.run_ok("cat", f"{SETTINGS}.rejected-1") == mistaken
    assert machine.run_ok("stat", "--format=%a", SETTINGS, f"{SETTINGS}.rejected-1") == "600\n600\n"


def test_the_last_good_settings_outlast_a_power_cut_and_a_full_disk(factory: MachineFactory, machine: Machine) -> None:
    start(machine)
    disk = factory.copy_to_small_disk(machine)
    with factory.machine(machine.srv, machine.layer(), disk=disk) as full:
        keep_disk_full(full)
        edit(full, MISTAKES[3])
        layers = full.layer()

    with factory.machine(machine.srv, layers, disk=disk) as rebooted:
        assert disk.is_full()
        assert "192.168.9.0/24" in rebooted.run_ok("cat", "/run/blocked"), "before the network came up"
        assert_has_last_good_settings(rebooted)

        edit(rebooted, "WESHER_ALLOW=web*:443")
        rebooted.run_ok("systemctl", "restart", AGENT)
        edit(rebooted, MISTAKES[0])
        restart_with_mistake(rebooted)
        assert ("@ports_443" in list_rules(rebooted), "@ports_5432" in list_rules(rebooted)) == (True, False)


def test_a_second_mesh_without_good_settings_does_not_start_until_the_file_is_corrected(machine: Machine) -> None:
    start_pair(machine)
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    settings = "WESHER_CLUSTER_PORT=7947\nWESHER_WIREGUARD_PORT=51822\nWESHER_OVERLAY_NET=172.29.0.0/16\n"
    machine.write(f"{SETTINGS}-lab", f"{settings}export WESHER_MTU=1300\n")
    for unit in ("wesher@lab", "wesher-privhelper@lab", "wesher-wireguard-go@lab"):
        machine.run("timeout", "5", "systemctl", "start", unit)
        assert f"{SETTINGS}-lab, line 4: " in machine.run_ok("journalctl", "--unit", unit)
        assert main_pid(machine, unit) == 0
    until(lambda: "wesher-settings@lab" in machine.run_ok("systemctl", "--failed"), 30, "systemd lists a failure")
    assert machine.run("ip", "link", "show", "lab").status != 0
    assert machine.run("wesher", "status", "--check").status == 0, "the first mesh is not affected"

    machine.write(f"{SETTINGS}-lab", f"{settings}WESHER_MTU=1300\n")
    until(lambda: machine.run("systemctl", "is-active", "wesher@lab").status == 0, 30, "it starts by itself")
    assert "mtu 1300" in machine.run_ok("ip", "link", "show", "lab")
    assert "wesher-settings" not in machine.run_ok("systemctl", "--failed")


def test_a_new_mesh_gets_a_narrow_net_that_lasts(factory: MachineFactory, machine: Machine) -> None:
    add_network(machine)
    machine.run_ok("systemctl", "start", "network")
    machine.run_ok("ip", "route", "add", "10.64.0.0/12", "dev", "eth0")
    assert "10.0.0.0/8" not in machine.run_ok("wesher", "check")
    machine.run_ok("systemctl", "enable", "--now", "wesher")

    net = ip_network(machine.run_ok("wesher", "set").strip().removeprefix("overlay-net="))
    address = status(machine)["node"]["overlay_addr"]
    assert (net.prefixlen, net.overlaps(ip_network("10.64.0.0/12")), ip_address(address) in net) == (16, False, True)
    assert f"new mesh in the overlay net {net}" in machine.run_ok("journalctl", "--unit", AGENT)
    with factory.machine(machine.srv, machine.layer()) as rebooted:
        assert status(rebooted)["node"]["overlay_addr"] == address


def test_a_start_without_the_units_reads_the_file_as_they_do(machine: Machine) -> None:
    """A shell would skip the line with the spaces."""
    connect(machine)
    machine.run_ok("systemctl", "stop", "wesher-wireguard-go")
    machine.write(SETTINGS, "export WESHER_MTU=1300\n")
    assert f"{SETTINGS}, line 1: " in machine.run("wesher", "service", "run").err

    for text in ("WESHER_MTU = 1300\r\n", "export WESHER_MTU=1200\n"):
        machine.write(SETTINGS, text)
        machine.run_ok("systemd-run", "--unit=by-hand", "--collect", "wesher", "service", "run")
        until(lambda: machine.run("wesher", "status").status == 0, 20, "it is up")
        assert "mtu 1300" in machine.run_ok("ip", "link", "show", "wgoverlay")
        assert "/16" in machine.run_ok("cat", f"{SETTINGS}.last-good")
        machine.run_ok("systemctl", "stop", "by-hand")
