"""Guests with two hubs, through an upgrade, the loss of a hub, reboots, an expiry and revocations.

web1 and db1 start with the earlier release. db1 keeps it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import EARLIER, RUN
from tests.deploy.test_team import Team, open_mixed_team
from tests.lab import pages, until
from tests.lab.guests import LINK, look_up

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]

HUBS: Final = ("hub1", "hub2")
NODES: Final = (*HUBS, "web1", "db1")
RULES: Final = """
["@bob"]
members = ["bob-*"]

["hub*"]
allow = ["@bob:445"]

["web*"]
allow = ["@bob:443"]

["db*"]
allow = ["anna-mac:5432"]
"""
OPEN_TO_BOB: Final = {("hub1", 445), ("hub2", 445), ("web1", 443)}


class Office(Team):
    """Each device has a tunnel named after each of its hubs, of which one is switched on."""

    def import_tunnels(self, name: str, screen: str, *hubs: str) -> None:
        """Take the configurations from what a command has printed, for these hubs in their order."""
        configurations = re.findall(r"(?s)\[Interface\].*?PersistentKeepalive = \d+\n", screen)
        if name not in self.devices:
            self.connect(name, configurations[0])
            self.devices[name].run("wg-quick", "down", "office")
        for hub, configuration in zip(hubs, configurations, strict=True):
            self.devices[name].write(f"/etc/wireguard/{hub}.conf", configuration.encode())

    def switch(self, name: str, hub: str) -> None:
        for tunnel in HUBS:
            self.devices[name].run("wg-quick", "down", tunnel, check=False)
        self.devices[name].run("wg-quick", "up", hub)

    def await_rights(self, name: str, hub: str, rights: set[tuple[str, int]]) -> None:
        self.switch(name, hub)
        until(lambda: self.scan(name, NODES) == rights, 60, f"{name} reaches exactly {rights} through {hub}")

    def await_no_rights(self, name: str, hub: str) -> None:
        """The hub must answer a handshake, so that it isn't a slow tunnel that keeps the packets out."""
        self.switch(name, hub)
        show_handshake = ("wg", "show", hub, "latest-handshakes")
        until(lambda: self.devices[name].run(*show_handshake).stdout.split()[1] != "0", 30, f"{hub} answers {name}")
        assert self.scan(name, NODES) == set()

    def assert_is_cut_off(self, name: str) -> None:
        for hub in HUBS:
            self.switch(name, hub)
            key = self.devices[name].run("wg", "show", hub, "public-key").stdout.strip()
            assert key not in self.site.servers[hub].run_ok("wg", "show", LINK, "peers")
            assert self.scan(name, NODES) == set()

    def unplug(self, name: str) -> None:
        self.site.lan.lan.ip(f"link set {name} down")

    def read_problems(self, name: str) -> str:
        done = self.attempt("wesher-owner status --json 2>/dev/null")
        assert done.status == 4
        return next(" ".join(node["problems"]) for node in json.loads(done.out)["nodes"] if node["name"] == name)


@pytest.fixture
def office(factory: MachineFactory, upgrade_releases: Path) -> Iterator[Office]:
    with open_mixed_team(factory, upgrade_releases, RULES, current=HUBS, earlier=["web1", "db1"]) as team:
        yield Office(team.site, team.pids, team.addresses)


def test_the_life_of_guests_with_two_hubs(office: Office) -> None:
    add_guests(office)
    lose_a_hub_and_reboot(office)
    expire_and_extend(office)
    revoke(office)
    assert status(office.site.servers["db1"])["version"] == f"{EARLIER}-1"


def add_guests(office: Office) -> None:
    site = office.site
    adding = "wesher-owner guest add bob-phone --via hub1 --names --expires friday --endpoint 192.168.77.11 --yes"
    office.import_tunnels("bob-phone", site.follow(adding).screen, "hub1")
    assert "expires" in office.read_section("bob-phone")
    screen = site.follow("wesher-owner guest add anna-mac --via hub1 --yes").screen
    office.connect("anna-mac", re.findall(r"(?s)\[Interface\].*?PersistentKeepalive = \d+\n", screen)[0])

    block = pages.PHONES.find("wesher-owner guest add-hub").replace("vpn2.example.com", "192.168.77.12")
    add_hub, add_with_two_hubs = block.splitlines()
    office.run(f"wesher-owner upgrade web1 {RUN.locate()}")
    office.await_rights("bob-phone", "hub1", OPEN_TO_BOB)
    with office.open_connection("bob-phone") as carries_data:
        office.import_tunnels("bob-phone", site.follow(add_hub).screen, "hub2")
        assert carries_data()
    office.import_tunnels("bob-tablet", site.follow(add_with_two_hubs).screen, *HUBS)

    for hub in HUBS:
        office.await_rights("bob-tablet", hub, OPEN_TO_BOB)
        office.await_rights("bob-phone", hub, OPEN_TO_BOB)
        assert look_up(office.devices["bob-phone"], "web1.mesh") == office.addresses["web1"]
    assert office.scan("anna-mac", NODES) == {("db1", 5432)}
    assert office.scan("hub2", ("hub1", "web1", "db1"), posing_as="bob-phone") == set(), "that is its address on hub1"
    assert re.findall("Depending on .*", office.run("wesher-owner status")) == ["Depending on hub1 alone: anna-mac"]


def lose_a_hub_and_reboot(office: Office) -> None:
    without_hub1 = OPEN_TO_BOB - {("hub1", 445)}
    office.unplug("hub1")
    office.await_rights("bob-phone", "hub1", set())
    office.await_rights("bob-phone", "hub2", without_hub1)
    assert "anna-mac, and one of the two tunnels of bob-phone, bob-tablet" in office.read_problems("hub1")
    assert "this was the tunnel to hub2" in office.attempt("wesher-owner why bob-phone web1:443").out

    for name in ("hub2", "web1"):
        office.reboot(name)
    office.await_rights("bob-phone", "hub2", without_hub1)
    office.reboot("hub1")
    for hub in HUBS:
        office.await_rights("bob-phone", hub, OPEN_TO_BOB)


def expire_and_extend(office: Office) -> None:
    office.check_out(re.sub(r"expires = .*", f"expires = {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}", office.read()))
    office.run("wesher-owner apply --yes")
    for hub in HUBS:
        office.await_no_rights("bob-phone", hub)

    day = datetime.now(UTC).date() + timedelta(days=10)
    office.run(f"TZ=UTC wesher-owner guest extend bob-phone --expires '{day} 17:00' --yes")
    assert office.read_section("bob-phone")["expires"] == datetime(day.year, day.month, day.day, 17, tzinfo=UTC)
    for hub in HUBS:
        office.await_rights("bob-phone", hub, OPEN_TO_BOB)


def revoke(office: Office) -> None:
    old_checkout = office.read()
    office.run("wesher-owner revoke bob-tablet --yes")
    office.assert_is_cut_off("bob-tablet")

    office.unplug("hub1")
    done = office.attempt("wesher-owner revoke bob-phone --yes")
    assert (done.status, "because hub1 has not confirmed" in done.out) == (1, True)
    assert office.scan("bob-phone", NODES) == set()
    assert "revocation of bob-phone" in office.read_problems("hub1")

    office.reboot("hub1")
    office.site.await_mesh(*NODES)
    office.await_rights("bob-phone", "hub1", {("hub1", 445)})  # only the hub itself doesn't know yet
    assert "revocation of bob-phone" in office.read_problems("hub1")
    office.run("wesher-owner revoke bob-phone --yes")
    office.assert_is_cut_off("bob-phone")
    office.assert_settled()
    office.run("wesher-owner status")

    office.site.laptop.write("/run/ci/mesh.toml", old_checkout)  # for a computer that remembers nothing, like CI's
    done = office.attempt("cd /run/ci; export HOME=$(mktemp -d); wesher-owner trust --yes; wesher-owner apply --yes")
    assert (done.status, "revoked for good" in done.out) == (1, True)
    for name in ("bob-phone", "bob-tablet"):
        office.assert_is_cut_off(name)
    assert office.scan("anna-mac", NODES) == {("db1", 5432)}
