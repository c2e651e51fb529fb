"""What the installer says about a gateway of the earlier release, however that runs. test_gateway_upgrade.py has the
packets."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import connect
from tests.deploy.releases import DEB, EARLIER, RUN, Way
from tests.lab import until
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

OWNER: Final = Owner().option


@pytest.fixture
def host(factory: MachineFactory, upgrade_releases: Path) -> Iterator[Machine]:
    with factory.machine(upgrade_releases) as machine:
        connect(machine)
        yield machine


def refuse(machine: Machine, way: Way, closing: str) -> list[str]:
    """Assert that the upgrade names this and changes nothing. Return its commands to agree, and to keep that open."""
    done = way.install(machine)
    assert (done.status, f"would close {closing}. " in done.err) == (1, True), done
    assert machine.run_ok("readlink", "/opt/wesher/current").startswith(EARLIER)
    return re.findall("`sudo (.*?)`", done.err)


def test_each_mesh_on_a_host_needs_its_own_consent_for_exactly_what_closes(host: Machine) -> None:
    assert DEB.install(host, EARLIER).status == 0
    host.run_ok("wesher", "set", f"owner={OWNER}", "overlay-net=10.70.0.0/16", "routes=192.168.7.0/24", "allow=anna:22")
    host.run_ok("systemd-sysusers", "--inline", "u wesher-lab", "u wesher-priv-lab")
    ports = "cluster-port=7947", "wireguard-port=51822", "hosts-suffix=lab"
    settings = f"owner={OWNER}", "overlay-net=fd00:1::/64", "routes=fd00:7::/64", "allow=ci*"
    host.run_ok("wesher", "set", "--unit", "wesher@lab", *ports, *settings)
    host.run_ok("systemctl", "enable", "wesher@lab")

    agree, _ = refuse(host, DEB, "port 22 of 192.168.7.0/24 to anna")
    host.run_ok("sh", "-ec", f"{agree}; wesher set allow=anna+bob:22")
    agree, _ = refuse(host, DEB, "port 22 of 192.168.7.0/24 to anna+bob")
    host.run_ok("sh", "-ec", agree)

    _, keep = refuse(host, DEB, "every port of fd00:7::/64 to ci*")
    host.run_ok("sh", "-ec", keep)
    assert DEB.install(host).status == 0
    assert "allow=anna+bob:22" in host.run_ok("wesher", "set").split()


def test_a_gateway_that_runs_by_hand_is_asked_about_and_fails_its_check_until_it_restarts(host: Machine) -> None:
    assert RUN.install(host, EARLIER).status == 0
    host.run_ok("systemctl", "stop", "wesher-wireguard-go")
    options = f"--owner={OWNER}", "--overlay-net=10.70.0.0/16", "--routes=192.168.7.0/24", "--allow=anna:22"
    host.run_ok("systemd-run", "--unit=by-hand", "wesher", *options)
    until(lambda: host.run("wesher", "status").status != 3, 30, "it runs")

    (agree,) = refuse(host, RUN, "port 22 of 192.168.7.0/24 to anna")
    host.run_ok("sh", "-ec", agree)
    assert RUN.install(host).status == 0
    assert "also open port 22 of 192.168.7.0/24" in " ".join(host.run("wesher", "status", "--check").out.split())


def test_what_a_guest_that_was_added_by_hand_loses_is_named_too(host: Machine) -> None:
    assert RUN.install(host, EARLIER).status == 0
    host.run_ok("systemctl", "enable", "--now", "wesher")
    host.run_ok("wesher", "guest", "add", "phone", "--endpoint", "192.168.77.1", "--reach", "192.168.77.2")
    host.run_ok("wesher", "set", "--force", f"owner={OWNER}", "allow=ph*:445,anna")

    agree, keep = refuse(host, RUN, "port 445 of 192.168.77.2/32 to phone")
    host.run_ok("sh", "-ec", agree)
    assert RUN.install(host).status == 0
    host.run_ok("sh", "-ec", keep)
    rule = "dport 445 ip daddr 192.168.77.2 return"
    until(lambda: rule in host.run_ok("nft", "list", "table", "ip", "wesher"), 30, "the rule is in force")
