"""A mesh of the earlier release is upgraded node by node. Nobody gains access, or loses any that wasn't named first.

gw1 is the gateway of an office with a NAS. hub1 serves a guest, and is the gateway of a lab with a camera. Each has a
rule without a destination, which the earlier release also applies to the subnet.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import DEB, EARLIER, NOW, RUN
from tests.deploy.test_owner import open_sites
from tests.deploy.test_team import NAS, Team
from tests.lab import until

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

OFFICE, LAB = "192.168.7.0/24", "192.168.8.0/24"
RULES: Final = f"""
["gw*"]
routes = ["{OFFICE}"]
allow = ["hub1+bob-*:443", "bob-*:{NAS}:445"]

["hub*"]
routes = ["{LAB}"]
accept-routes = ["{OFFICE}"]
allow = ["bob-*:5432"]
"""
AT_FIRST: Final = {
    *(("hub1", target, 443) for target in ("gw1", "nas")),
    *(("bob-phone", target, 443) for target in ("gw1", "nas")),
    *(("bob-phone", target, 5432) for target in ("hub1", "camera")),
    ("bob-phone", "nas", 445),
}


def assert_open(team: Team, expected: set[tuple[str, str, int]]) -> None:
    """Wait until all of this is open. Nothing else may be, at any time."""

    def is_all_open() -> bool:
        from_hub = {("hub1", *service) for service in team.scan("hub1", ("gw1", "nas"))}
        from_guest = {("bob-phone", *service) for service in team.scan("bob-phone", ("gw1", "nas", "hub1", "camera"))}
        assert from_hub | from_guest <= expected
        return from_hub | from_guest == expected

    until(is_all_open, 30, "all that is allowed is open")


def list_versions(team: Team) -> list[str]:
    return [status(team.site.servers[name])["version"].partition("-")[0] for name in ("gw1", "hub1")]


@pytest.fixture
def team(factory: MachineFactory, upgrade_releases: Path) -> Iterator[Team]:
    """Return a mesh that the earlier release has made. hub1 has its package, and the others have its .run file."""
    with factory.machine(upgrade_releases) as machine:
        assert RUN.install(machine, EARLIER).status == 0
        disk = machine.layer()

    with open_sites(factory, upgrade_releases, lambda _: disk) as make_site:
        site = make_site(["gw1"], ["hub1"])
        assert DEB.install(site.servers["hub1"], EARLIER).status == 0
        site.start_mesh("gw1", "hub1")
        team = Team(site)
        for name, server in site.servers.items():
            team.pids[name] = server.pid
            team.addresses[name] = status(server)["node"]["overlay_addr"]
        team.addresses["web1"] = team.addresses["hub1"]  # what a new guest pings
        team.add_host("nas", NAS, "gw1")
        team.add_host("camera", "192.168.8.50", "hub1")

        team.run("wesher-owner init --yes gw1 hub1")
        team.check_out(team.read() + RULES)
        team.run("wesher-owner apply --yes")
        team.add("bob-phone", "--endpoint 192.168.77.12")
        yield team


def test_each_way_of_upgrading_a_gateway_names_what_closes_and_needs_consent(team: Team) -> None:
    gateway, hub = team.site.servers["gw1"], team.site.servers["hub1"]
    files = f"{RUN.locate()} {DEB.locate()}"
    in_office = f"port 443 of {OFFICE} to hub1+bob-*"
    assert_open(team, AT_FIRST)

    # The new installer refuses by itself, in the earlier wesher-owner's trial, and in a package.
    refusal = RUN.install(gateway)
    assert (refusal.status, in_office in refusal.err) == (1, True), refusal
    trial = team.attempt(f"wesher-owner upgrade gw1 {files}")
    assert (trial.status, in_office in " ".join(trial.out.split())) == (1, True)
    package = DEB.install(hub)
    assert (package.status, f"close port 5432 of {LAB} to bob-*. " in package.err) == (1, True), package
    assert list_versions(team) == [EARLIER, EARLIER]

    # The new wesher-owner vouches for neither, and asks before it upgrades any node.
    team.run(f"sh {RUN.locate()}")
    assert team.attempt("wesher-owner plan").status == 4
    question = team.attempt(f"wesher-owner upgrade {files}")
    assert (question.status, f"closes {in_office}" in question.out) == (1, True)

    # The earlier release takes the printed rules, and with them the office stays as open as it was.
    keep = re.findall(r"`sudo (wesher set .*?)`", refusal.err)[0]
    gateway.run_ok("sh", "-ec", keep)
    printed_rules = re.findall(r"gw1: allow = \[(.*)\]", question.out)[0]
    team.check_out(team.read().replace(':445"]', f':445", {printed_rules}]'))
    team.run("wesher-owner apply gw1 --yes")
    assert RUN.install(gateway).status == 0
    assert list_versions(team) == [NOW, EARLIER]
    assert_open(team, AT_FIRST)

    # With consent, the lab closes, and nothing else does.
    team.run(f"wesher-owner upgrade --yes {files}")
    assert list_versions(team) == [NOW, NOW]
    assert_open(team, AT_FIRST - {("bob-phone", "camera", 5432)})
