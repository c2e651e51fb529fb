"""A guest with two hubs. model/ has its histories, and tests/deploy/test_second_hub.py sends its packets."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.diagnosis import ReportedStep, Steps

RULES = """
["@bob"]
members = ["bob-*"]
["*"]
allow = ["anna-*:22"]
["web*"]
allow = ["@bob:443"]
"""
CHANGES = {"Apply", "ServeGuests", "CutOffGuests", "RememberGuests", "RetireGuests"}


@dataclass
class Office:
    desk: Desk
    home: Path
    hub1: FakeHost
    hub2: FakeHost
    web1: FakeHost

    def add(self, name: str, *hubs: str, options: str = "") -> Run:
        tunnels = " ".join(f"--via {hub} --output {self.home}/{name[-5:]}-{hub}.conf" for hub in hubs)
        return self.desk.run(f"guest add {name} {tunnels} {options}")

    def add_hub(self, name: str, options: str = "--via hub2") -> Run:
        return self.desk.run(f"guest add-hub {name} --output {self.home}/second.conf {options}")

    def read(self, name: str) -> dict[str, Any]:
        return tomllib.loads(self.desk.file.read_text()).get(name, {})

    def commit(self, text: str) -> None:
        self.desk.file.write_text(text)
        self.desk.succeed("trust")

    def list_hubs(self, name: str) -> list[str]:
        return [hub.name for hub in (self.hub1, self.hub2) if any(guest.name.raw == name for guest in hub.guests)]

    def list_addresses(self, name: str) -> set[str]:
        """Return the addresses at which web1 admits a guest."""
        return set(re.findall(rf"{name}=([\d.]+)", self.web1.settings.get("WESHER_GUESTS", "")))

    def list_dependent(self) -> set[tuple[str, str]]:
        guests = json.loads(self.desk.run("status --json").out)["guests"]
        return {(guest["name"], guest["via"]) for guest in guests if guest["only_hub"]}

    def list_problems(self, node: str) -> str:
        nodes = json.loads(self.desk.run("status --json").out)["nodes"]
        return next(" ".join(report["problems"]) for report in nodes if report["name"] == node)

    def assert_unchanged(self, text: str) -> None:
        assert self.desk.file.read_text() == text
        assert not CHANGES & {line for _, line in self.desk.network.log}


def switch_off(host: FakeHost) -> None:
    host.faults = {"": lambda: TIMED_OUT}


@pytest.fixture
def office(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> Office:
    """bob-phone has two hubs, and bob-mac only hub1."""
    desk.network.configurations |= {"hub1": "hostname 45.33.1.1\n", "hub2": "hostname 45.33.1.2\n"}
    hosts = desk.own("hub1", "hub2", "web1")
    desk.append(RULES)
    desk.succeed("apply")
    office = Office(desk, tmp_path_factory.mktemp("home"), *hosts)
    for done in (office.add("bob-phone", "hub1", "hub2", options="--expires 1d"), office.add("bob-mac", "hub1")):
        assert done.status == 0, done.screen
    return office


def test_each_tunnel_has_its_own_hub_key_and_address_and_the_same_rights(office: Office) -> None:
    section = office.read("bob-phone")
    for hub, address, endpoint in (("hub1", "address", "45.33.1.1"), ("hub2", "second-address", "45.33.1.2")):
        configuration = (office.home / f"phone-{hub}.conf").read_text()
        for value in (section[address], endpoint, office.read(hub)["guest-key"]):
            assert value in configuration
    assert office.list_addresses("bob-phone") == {section["address"], section["second-address"]}

    access = office.desk.succeed("access web1:443 --from bob-phone").out
    assert set(re.findall(r"bob-phone \(guest of (\w+)\)", access.splitlines()[0])) == {"hub1", "hub2"}
    assert access.count("expires at") == 1
    office.desk.succeed("plan")


def test_an_existing_guest_gets_a_second_hub_and_keeps_its_first_tunnel(office: Office) -> None:
    before = office.read("bob-mac")
    assert office.list_dependent() == {("bob-mac", "hub1")}
    assert "hub1 alone: bob-mac\n" in office.desk.succeed("status").out
    (dependent,) = re.findall(r"(?s)hub1 alone:(.*?)</p>", office.desk.succeed("report").out)
    assert re.findall(r">([\w-]+)<", dependent) == ["bob-mac"]

    done = office.add_hub("bob-mac", options="")
    assert (done.status, "opens port 443 to bob-mac (guest of hub2)" in done.screen) == (0, True), done.screen
    assert "must be edited" not in done.screen
    assert office.desk.network.list_hosts_that_ran("ServeGuests") == ["hub2"]
    assert before.items() < office.read("bob-mac").items()
    assert (office.list_hubs("bob-mac"), office.list_dependent()) == (["hub1", "hub2"], set())
    assert "<b>2</b> guests" in office.desk.succeed("report").out


def test_a_guest_gets_its_second_hub_while_the_first_is_down(office: Office) -> None:
    switch_off(office.hub1)
    assert office.add_hub("bob-mac").status == 0
    assert office.list_hubs("bob-mac") == ["hub1", "hub2"]


def test_a_guest_depends_on_its_other_hub_while_one_is_down(office: Office) -> None:
    office.hub1.is_joined = False
    assert office.list_dependent() == {("bob-mac", "hub1"), ("bob-phone", "hub2")}
    assert "cuts off its guest bob-mac, and one of the two tunnels of bob-phone" in office.list_problems("hub1")


@pytest.mark.parametrize(
    "words",
    [
        "add-hub bob-phone --via web1 --output HOME/a.conf",
        "add-hub bob-mac --via HUB1 --output HOME/a.conf",
        "add-hub bob-mca --via hub2 --output HOME/a.conf",
        "add bob-tv --via hub1 --via hub1 --output HOME/a.conf --output HOME/b.conf",
        "add bob-tv --via hub1 --via hub2 --output HOME/a.conf --output HOME/./a.conf",
        "add bob-tv --via hub1 --via hub2 --output HOME/a.conf",
        "add bob-tv --via hub1 --via hub2 --via web1",
        "add bob-tv --via hub1 --via hub2 --public-key KEY --public-key KEY",
        "config bob-mac --via hub2",
    ],
)
def test_a_wrong_request_changes_nothing(office: Office, words: str) -> None:
    text = office.desk.file.read_text()
    done = office.desk.run("guest " + words.replace("HOME", str(office.home)).replace("KEY", encode_key(make_key())))
    assert done.status == 1, done.screen
    office.assert_unchanged(text)


def test_deleting_the_second_hub_closes_only_that_tunnel(office: Office) -> None:
    address = office.read("bob-phone")["second-address"]
    office.commit(re.sub("second-.*\n", "", office.desk.file.read_text()))
    screen = office.desk.succeed("apply").screen
    assert (f"no longer admits bob-phone at {address}" in screen, "Putting its section" in screen) == (True, False)
    assert (office.list_hubs("bob-phone"), address in office.list_addresses("bob-phone")) == (["hub1"], False)


@pytest.mark.parametrize("key", ["second-public-key", "second-address"])
def test_a_second_tunnel_needs_a_review(office: Office, key: str) -> None:
    value = office.read("bob-phone")[key]
    address, _, last = value.rpartition(".")
    other = f"{address}.{2 if last != '2' else 3}" if address else encode_key(make_key())
    office.desk.file.write_text(office.desk.file.read_text().replace(f'"{value}"', f'"{other}"'))
    assert "wesher-owner trust" in office.desk.run("apply").screen
    assert other in office.desk.succeed("trust").screen


def test_an_extension_reaches_both_hubs_or_fails_naming_the_one_that_is_down(office: Office) -> None:
    def count_expiries() -> int:
        return len({guest.expires_at for guest in (*office.hub1.guests, *office.hub2.guests) if guest.expires_at})

    first_expiry = office.hub2.guests[0].expires_at
    office.desk.succeed("guest extend bob-phone --expires 2d")
    second_expiry = office.hub2.guests[0].expires_at
    assert (count_expiries(), second_expiry > first_expiry) == (1, True)

    switch_off(office.hub1)
    done = office.desk.run("guest extend bob-phone --expires 2w")
    assert (done.status, "error on hub1" in done.screen) == (1, True)
    assert office.hub2.guests[0].expires_at > second_expiry
    office.hub1.faults = {}
    office.desk.succeed("apply")
    assert count_expiries() == 1


def test_one_revocation_ends_both_tunnels_even_from_a_checkout_that_knows_only_one(office: Office) -> None:
    text = office.desk.file.read_text()
    office.commit(re.sub("second-.*\n", "", text))
    office.desk.succeed("revoke bob-phone")
    assert (office.list_hubs("bob-phone"), office.list_addresses("bob-phone")) == ([], set())
    assert (len(office.web1.retired.keys), len(office.web1.retired.addresses)) == (2, 2)

    only_second = re.sub(r"(\[bob-phone\]\n)(.*\n){3}", r"\1", text).replace("second-hub", "guest-of")
    for checkout in (text, only_second.replace("second-", "")):
        office.commit(checkout)
        assert office.desk.run("apply --yes").status == 1
        assert (office.list_hubs("bob-phone"), office.list_addresses("bob-phone")) == ([], set())


def test_revoking_a_name_that_only_one_hub_still_uses_ends_both_tunnels(office: Office) -> None:
    office.commit(office.desk.file.read_text().replace("[bob-phone]", "[bob-new]"))
    switch_off(office.hub1)
    office.desk.run("apply --yes")
    office.hub1.faults = {}
    assert (office.list_hubs("bob-phone"), office.list_hubs("bob-new")) == (["hub1"], ["hub2"])

    office.desk.succeed("revoke bob-phone")
    assert office.list_hubs("bob-phone") == office.list_hubs("bob-new") == []


@pytest.mark.parametrize("repeat", ["revoke bob-phone", "apply"])
@pytest.mark.parametrize("name", ["hub1", "hub2"])
def test_a_hub_that_misses_a_revocation_is_named_until_a_repeat_succeeds(
    office: Office, name: str, repeat: str
) -> None:
    hub = office.desk.network.hosts[name]
    switch_off(hub)
    done = office.desk.run("revoke bob-phone")
    assert (done.status, f"because {name} has not confirmed" in done.screen) == (1, True)
    assert (office.list_hubs("bob-phone"), office.list_addresses("bob-phone")) == ([name], set())
    assert "revocation of bob-phone" in office.list_problems(name)
    assert "revocation of bob-phone" in office.desk.run("report").out

    hub.faults = {}
    assert office.desk.run("status").status == 4
    Path(f"{office.desk.key.path}.signed").rename(office.home / "record")
    assert "revocation of bob-phone" in office.list_problems(name), "a colleague sees it too"
    (office.home / "record").rename(f"{office.desk.key.path}.signed")

    office.desk.succeed(repeat)
    assert office.list_hubs("bob-phone") == []
    switch_off(hub)
    assert "revocation" not in office.list_problems(name)
    hub.faults = {}
    office.desk.succeed("status")


def test_the_hubs_need_not_be_up_at_the_same_time_for_a_revocation(office: Office) -> None:
    switch_off(office.hub1)
    assert office.desk.run("revoke bob-phone").status == 1
    office.hub1.faults = {}
    switch_off(office.hub2)
    office.desk.succeed("revoke bob-phone")
    assert office.list_hubs("bob-phone") == []


@pytest.mark.parametrize(("removed", "other"), [("hub1", "hub2"), ("hub2", "hub1")])
def test_removing_a_hub_leaves_its_guests_their_other_tunnel(office: Office, removed: str, other: str) -> None:
    address = office.read("bob-phone")["address" if other == "hub1" else "second-address"]
    office.desk.succeed(f"remove {removed}")
    section = office.read("bob-phone")
    assert (section["guest-of"], section["address"], "expires" in section) == (other, address, True)
    assert (other in office.list_hubs("bob-phone"), office.list_addresses("bob-phone")) == (True, {address})
    assert bool(office.read("bob-mac")) == (removed == "hub2")
    office.desk.succeed("plan")


def test_removing_both_hubs_revokes_the_guest(office: Office) -> None:
    office.desk.succeed("remove hub1 hub2")
    assert (office.read("bob-phone"), len(office.web1.retired.keys)) == ({}, 3)


def test_a_revoked_hubs_guests_are_told_to_switch_and_can_get_that_configuration(office: Office) -> None:
    screen = office.desk.succeed("revoke hub1").screen
    assert re.search(r"must switch.*: bob-phone\n.*rebuild it: bob-mac\.", screen)
    done = office.desk.run("guest config bob-phone")
    assert (done.status, re.findall("Endpoint = (.*):", done.out)) == (1, ["45.33.1.2"])
    assert office.desk.succeed("guest config bob-phone --via hub2").out.startswith("[Interface]")


def test_a_second_hub_can_be_renamed(office: Office) -> None:
    office.desk.succeed("rename hub2 hub3")
    office.desk.succeed("apply")
    assert "=hub3" in office.web1.settings["WESHER_ACCEPT_ROUTES"]


def test_a_plan_warns_of_a_subnet_that_only_one_tunnel_leads_to(office: Office) -> None:
    text = office.desk.file.read_text().replace("[web1]\n", '[web1]\nroutes = ["192.168.7.0/24"]\n')
    text += '["w*"]\nallow = ["bob-phone:192.168.7.0/24:443"]\n'
    accepts = 'accept-routes = ["192.168.7.0/24"]\n'
    office.commit(text.replace("[hub1]\n", f"[hub1]\n{accepts}"))
    assert re.search("two tunnels of bob-phone leads to 192.168.7.0/24, because hub2", office.desk.run("plan").screen)
    office.commit(f'{text}["hub*"]\n{accepts}')
    assert "two tunnels" not in office.desk.run("plan").screen


def test_why_follows_the_tunnel_in_use_unless_told_otherwise(office: Office) -> None:
    def find_hub(options: str = "") -> str:
        return json.loads(office.desk.run(f"why bob-phone web1:443 --json {options}").out)["steps"][0]["node"]

    for host in office.desk.network.hosts.values():
        host.examine = lambda _: Steps(steps=(ReportedStep(name="service", state="ok", text=""),))
    assert find_hub() == "hub1"
    office.hub2.handshake_at = 1
    assert (find_hub(), find_hub("--via hub1")) == ("hub2", "hub1")
    assert "--via hub1" in office.desk.succeed("why bob-phone web1:443").out

    switch_off(office.hub2)
    assert "hub2 does not answer, so this was the tunnel to hub1" in office.desk.run("why bob-phone web1:443").out
    assert office.desk.run("why hub1 web1:443 --via hub2").status == 1
