"""Access rules change in place on an installed machine, whatever goes wrong meanwhile.

test_apply_in_place.py counts the packets of a hundred changes.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.deploy.lan import plug_in
from tests.deploy.machine import Machine, MachineFactory, Result
from tests.deploy.mesh import AGENT, HELPER, main_pid, start_pair, status
from tests.deploy.releases import ROOT
from tests.lab import Lab, Node, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.mesh import CLUSTER_KEY_TEXT
from tests.lab.owned_daemons import OWNER, publish, start_approved

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

IN_PLACE: Final = "the change is in force, and nothing was restarted\n"
PORTS: Final = (80, 443)

PATCHED_SET: Final = """
import os, runpy, sys
from wesher.common.host import nftables as nft
from wesher.launcher.helper import reload

def spoil(*arguments, list_transactions=reload.list_transactions):
    *preparation, switch = list_transactions(*arguments)
    return [*preparation, [*switch, nft.delete_set("wesher-wgoverlay ", "missing")]]

def publish_or_die(interface, reloaded, publish=reload.publish_reloaded):
    os.kill(os.getpid(), 9) if reloaded.digest else publish(interface, reloaded)

exec(sys.argv.pop(1))
runpy.run_module("wesher", run_name="__main__")
"""


class Pair(NamedTuple):
    lab: Lab
    machine: Machine
    web: Node

    def list_open_ports(self) -> set[int]:
        own = status(self.machine)["node"]
        until(lambda: self.web.ping(own["overlay_addr"]), 60, "the tunnel works")
        with stream_datagrams(self.web.inside.pid, self.machine.pid, own["overlay_addr"], PORTS) as tally:
            until(lambda: tally.sent > 20, 10, "datagrams are sent")
        return set(tally.arrived)

    def open_443(self, patch: str = "") -> Result:
        """Open that port instead of port 80, with a `wesher set` that has first run the statement `patch`."""
        command = f"{ROOT}/current/bin/python", "-Ic", PATCHED_SET, patch
        return self.machine.run(*command, "set", "--force", f"allow={self.web.name}+admin*:443")


@pytest.fixture
def pair(machine: Machine) -> Iterator[Pair]:
    """Return a machine whose port 80 is open to another node."""
    with Lab(2) as lab:
        web = lab.nodes[1]
        start_approved(web)
        plug_in(machine, lab, "first")
        machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
        machine.run_ok("wesher", "set", f"join={web.address}", f"owner={OWNER.option}", f"allow={web.name}:80")
        machine.run_ok("systemctl", "enable", "--now", "wesher")
        own = status(machine)["node"]
        keys = (base64.b64decode(own[name]) for name in ("public_key", "gossip_key"))
        publish(web, OWNER.approve(own["name"], next(keys), next(keys), own["overlay_addr"]))

        made = Pair(lab, machine, web)
        assert made.list_open_ports() == {80}
        yield made


def test_a_refusal_by_the_kernel_changes_nothing_and_the_next_change_outlasts_a_power_cut(
    pair: Pair, factory: MachineFactory, releases: Path
) -> None:
    machine = pair.machine
    processes, settings = [main_pid(machine, unit) for unit in (HELPER, AGENT)], machine.run_ok("wesher", "set")
    refused = pair.open_443("reload.list_transactions = spoil")
    assert (refused.status, "the helper cannot load the new rules" in refused.err) == (1, True), refused
    assert (pair.list_open_ports(), machine.run_ok("wesher", "set")) == ({80}, settings)

    assert pair.open_443().out.endswith(IN_PLACE)
    assert pair.list_open_ports() == {443}
    assert [main_pid(machine, unit) for unit in (HELPER, AGENT)] == processes

    with factory.machine(releases, machine.layer()) as rebooted:
        plug_in(rebooted, pair.lab, "second")
        until(lambda: rebooted.run("wesher", "status").status == 0, 60, "it has started")
        assert pair._replace(machine=rebooted).list_open_ports() == {443}


def test_rules_that_a_killed_command_has_loaded_are_taken_back(pair: Pair) -> None:
    machine = pair.machine
    helper, settings = main_pid(machine, HELPER), machine.run_ok("wesher", "set")
    assert pair.open_443("reload.publish_reloaded = publish_or_die").status != 0

    until(lambda: machine.run("test", "-e", "/etc/default/wesher.before-set").status != 0, 60, "the supervisor is done")
    assert main_pid(machine, HELPER) != helper
    assert (pair.list_open_ports(), machine.run_ok("wesher", "set")) == ({80}, settings)


def test_a_helper_that_answers_too_late_does_not_keep_the_new_rules(pair: Pair) -> None:
    machine = pair.machine
    settings = machine.run_ok("wesher", "set")
    machine.run_ok("kill", "-STOP", str(main_pid(machine, HELPER)))  # until systemd restarts it
    late = pair.open_443("reload.RECEIPT_TIMEOUT_S = 1")
    assert (late.status, late.err.endswith("The previous settings are back\n")) == (1, True), late
    assert (pair.list_open_ports(), machine.run_ok("wesher", "set")) == ({80}, settings)


def test_each_mesh_of_a_host_takes_only_its_own_rules(machine: Machine) -> None:
    owned = f"owner={OWNER.option}", "allow=web1:80"
    set_lab = "wesher", "set", "--unit", "wesher@lab"
    machine.run_ok("wesher", "set", *owned)
    start_pair(machine)
    machine.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    machine.run_ok(*set_lab, "cluster-port=7947", "wireguard-port=51821", "overlay-net=172.29.0.0/16", *owned)
    machine.run_ok("systemctl", "start", "wesher-wireguard-go@lab", "wesher@lab")

    assert machine.run_ok(*set_lab, "allow=web1:8081").endswith(IN_PLACE)
    assert machine.run_ok("wesher", "set", "allow=web1:8082").endswith(IN_PLACE)
    tables = machine.run_ok("nft", "list", "ruleset").split("table inet ")
    ports = {table.split()[0]: [port for port in (8081, 8082) if f"ports_{port}" in table] for table in tables if table}
    assert (ports["wesher-lab"], ports["wesher-wgoverlay"]) == ([8081], [8082])
