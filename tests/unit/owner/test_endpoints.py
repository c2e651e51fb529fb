"""What the commands conclude from their handshakes with a guest-endpoint. tests/e2e/test_guest_probes.py has real
ones."""

from __future__ import annotations

import json
import re
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final
from xml.etree.ElementTree import Element

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from tests.unit.owner.views.report.reading import have_say, list_blamed, parse, read
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet.endpoints import Result
from wesher.owner.local.project import Project
from wesher.owner.process import Outcome
from wesher.owner.remote.watchlist import DistrustedDevice
from wesher.owner.survey.endpoints import check_endpoints

NAME: Final = "vpn.example.com"
LOGIN: Final = "45.33.1.1"
FLOATING: Final = "45.33.9.9"
IPV6: Final = "2600:3c00::9"
TOO_OLD: Final = Outcome(2, b"", "wesher: error: this version does not understand the request; upgrade it\n")


@dataclass
class Office:
    """Three healthy nodes. hub1 serves bob-phone at a name, which leads to a floating address."""

    desk: Desk
    hub: FakeHost
    outside: Path

    def add_guest(self, name: str, options: str = "") -> Run:
        output = self.outside / f"{name}.conf"
        return self.desk.run(f"guest add {name} --via hub1 --endpoint {NAME} --output {output} {options}")

    def check(self) -> tuple[int, str]:
        """Return the exit status of `status`, and its result for the endpoint."""
        done = self.desk.run("status --json")
        (endpoint,) = json.loads(done.out)["guest_endpoints"]
        return done.status, endpoint["result"]

    def read_hub_status(self) -> Any:
        return json.loads(self.desk.run("status --json").out)["nodes"][0]

    def read_page(self) -> Element:
        return parse(self.desk.succeed("report").out)


@pytest.fixture
def office(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> Office:
    desk.network.configurations["hub1"] = f"hostname {LOGIN}\n"
    desk.network.addresses[NAME] = [FLOATING]
    hub, *_ = desk.own("hub1", "web1", "db1")
    desk.append('["*"]\nallow = ["bob-*:443"]')
    desk.succeed("apply")

    office = Office(desk, hub, tmp_path_factory.mktemp("home"))
    assert office.add_guest("bob-phone").status == 0
    desk.network.handshakes.clear()
    return office


def read_findings(page: Element) -> str:
    return " ".join(read(page, "section[@id='findings']"))


def is_all_healthy(page: Element) -> bool:
    return "healthy" in read(page, "h1")[0]


def test_an_endpoint_that_answers_is_healthy_and_keeps_no_probe(office: Office) -> None:
    assert office.check() == (0, Result.ANSWERS)
    assert office.desk.network.handshakes == [FLOATING]
    assert is_all_healthy(office.read_page())
    assert office.hub.probes == set()


@pytest.mark.parametrize("words", ["plan", "apply", "access", "status db1"])
def test_commands_that_are_not_about_the_endpoint_send_no_probe(office: Office, words: str) -> None:
    office.desk.succeed(words)
    assert office.desk.network.list_hosts_that_ran("AdmitProbe") == []


def test_a_wrong_address_is_a_failure_that_names_both_addresses_and_the_guests(office: Office) -> None:
    office.desk.network.silent = {FLOATING}
    assert office.check() == (4, Result.WRONG_ADDRESS)
    assert office.read_hub_status()["state"] == "problem"

    page = office.read_page()
    assert list_blamed(page) == ["hub1"]
    assert not is_all_healthy(page)
    for text in (read_findings(page), office.desk.run("status").screen):
        assert all(word in text for word in (LOGIN, FLOATING, "bob-phone"))
    assert office.hub.probes == set()


@pytest.mark.parametrize("addresses", [[FLOATING], []], ids=["no answer anywhere", "no such name"])
def test_silence_that_may_be_this_networks_fault_is_a_warning(office: Office, addresses: list[str]) -> None:
    office.desk.network.addresses[NAME] = addresses
    office.desk.network.silent = {FLOATING, LOGIN}
    assert office.check() == (0, Result.SILENT)
    assert "bob-phone" in office.read_hub_status()["warnings"][0]
    assert not is_all_healthy(office.read_page())


@pytest.mark.parametrize(
    ("second", "expected"), [("45.33.9.10", (4, Result.WRONG_ADDRESS)), (IPV6, (0, Result.SILENT))]
)
def test_every_address_of_the_name_is_tried(office: Office, second: str, expected: tuple[int, Result]) -> None:
    office.desk.network.addresses[NAME].append(second)
    office.desk.network.silent = {second}
    assert office.check() == expected


def test_an_address_to_which_this_computer_has_no_route_is_unchecked(office: Office) -> None:
    office.desk.network.addresses[NAME].append(IPV6)
    office.desk.network.unroutable = {IPV6}
    assert office.check() == (0, Result.UNCHECKED)
    assert IPV6 in office.desk.run("status").screen


def test_a_router_without_hairpin_is_no_failure(office: Office) -> None:
    office.desk.network.configurations["hub1"] = "hostname 192.168.1.10\n"
    office.desk.network.silent = {FLOATING}
    assert office.check() == (0, Result.SILENT)


def test_a_private_address_behind_a_jump_host_gets_no_packet(office: Office) -> None:
    office.desk.network.configurations["hub1"] = "hostname 192.168.1.10\nproxyjump web1\n"
    office.desk.network.silent = {FLOATING}
    assert office.check() == (0, Result.SILENT)
    assert office.desk.network.handshakes == [FLOATING]


@pytest.mark.parametrize("way", ["the name leads into the mesh", "this computer has an exit"])
def test_a_handshake_through_the_mesh_would_prove_nothing(office: Office, way: str) -> None:
    if way == "the name leads into the mesh":
        office.desk.network.addresses[NAME] = [str(office.hub.address)]
    else:
        office.desk.network.source_address = office.hub.guests[0].address
    assert office.check() == (0, Result.UNCHECKED)
    assert office.desk.network.handshakes == []

    page = office.read_page()
    assert NAME in read_findings(page)
    assert not is_all_healthy(page)


def test_an_older_node_is_unchecked_but_keeps_its_status(office: Office) -> None:
    office.hub.faults["AdmitProbe"] = lambda: TOO_OLD
    assert office.check() == (0, Result.UNCHECKED)
    assert office.read_hub_status()["state"] == "ok"
    assert "wesher-owner upgrade" in office.desk.run("status").screen


def test_a_failure_to_dismiss_the_probe_changes_no_result(office: Office) -> None:
    office.hub.faults["DismissProbe"] = lambda: TIMED_OUT
    assert office.check() == (0, Result.ANSWERS)


def test_a_rebuilt_hub_cuts_its_guests_off_until_the_next_apply(office: Office) -> None:
    office.hub.lose_guest_files()
    assert office.check() == (4, Result.NOT_SERVED)
    assert "bob-phone" in office.read_hub_status()["problems"][0]


@pytest.mark.parametrize(("silent", "status"), [(set(), 0), ({FLOATING}, 4)])
def test_an_apply_that_restores_the_key_tests_the_endpoint(office: Office, silent: set[str], status: int) -> None:
    office.desk.add_new_host("hub1")
    office.desk.succeed("add hub1")
    office.desk.network.silent = silent
    assert office.desk.run("apply").status == status
    assert FLOATING in office.desk.network.handshakes
    office.desk.succeed("plan")


def test_a_new_port_is_dead_until_it_is_applied(office: Office) -> None:
    office.desk.file.write_text(re.sub(r'(guest-endpoint = "[^:"]*).*', r'\1:51900"', office.desk.file.read_text()))
    office.desk.succeed("trust")
    assert office.desk.run("guest config bob-phone").status == 4


@pytest.mark.parametrize("trouble", ["off", "stopped", "no ssh"])
def test_a_dead_hubs_one_finding_says_who_is_cut_off(office: Office, trouble: str) -> None:
    if trouble == "stopped":
        office.hub.is_joined = False
    else:
        office.hub.faults[""] = lambda: TIMED_OUT
    if trouble == "off":
        for name in ("web1", "db1"):
            have_say(office.desk.network.hosts[name], failed="hub1")

    page = office.read_page()
    assert list_blamed(page) == ["hub1"]
    assert "bob-phone" in read_findings(page)
    assert any("bob-phone" in text for text in office.read_hub_status()["problems"])

    (guest,) = page.iterfind(".//g[@class='tag']/a")
    assert guest.get("class") == ("UNKNOWN" if trouble == "no ssh" else "DOWN")


def test_a_revoked_hub_gets_no_probe_and_its_guests_are_cut_off(office: Office) -> None:
    office.desk.succeed("revoke hub1")
    assert office.check() == (4, Result.NOT_SERVED)
    assert "bob-phone" in office.desk.run("status").screen.partition("GUEST")[0]  # the remarks come first here

    page = office.read_page()
    assert "bob-phone" in read_findings(page)
    assert read(page, "h1") == ["Some guests cannot connect"]
    assert office.desk.network.handshakes == []


@pytest.mark.parametrize(("age_s", "since"), [(7200, "2027-01-15 06:00"), (1 << 63, "1970-01-01 00:00")])
def test_a_silent_guest_is_not_seen_since_its_hub_has_started(
    office: Office, monkeypatch: pytest.MonkeyPatch, age_s: int, since: str
) -> None:
    def report_age(answer: object) -> object:
        return replace(answer, guest_link_age_s=age_s) if isinstance(answer, Facts) else answer

    office.hub.lie = report_age
    monkeypatch.setattr(time, "time", lambda: 1_800_000_000)  # 08:00 on that day
    assert since in office.desk.succeed("status").out
    assert since in office.desk.succeed("report").out

    office.hub.handshake_at = int(time.time()) - 600
    assert since not in office.desk.succeed("status").out
    assert since not in office.desk.succeed("report").out


def test_guest_config_prints_a_dead_address_only_with_a_failure(office: Office) -> None:
    configuration = office.desk.succeed("guest config bob-phone").out
    office.desk.network.silent = {FLOATING}
    done = office.desk.run("guest config bob-phone")
    assert (done.status, done.out) == (4, configuration)
    assert LOGIN in done.screen


@pytest.mark.parametrize("options", ["", "--no-apply"])
@pytest.mark.parametrize(("trouble", "status"), [("wrong address", 4), ("lost login", 0), ("Ctrl-C", 130)])
def test_guest_add_keeps_the_configuration_whatever_becomes_of_the_test(
    office: Office, options: str, trouble: str, status: int
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    if trouble == "wrong address":
        office.desk.network.silent = {FLOATING}
    elif trouble == "lost login":
        office.hub.faults["AdmitProbe"] = lambda: TIMED_OUT
    else:
        office.hub.faults["AdmitProbe"] = interrupt

    assert office.add_guest("bob-mac", options).status == status
    assert office.desk.network.list_hosts_that_ran("AdmitProbe") == ["hub1"]
    assert "PrivateKey" in (office.outside / "bob-mac.conf").read_text()
    assert "[bob-mac]" in office.desk.file.read_text()


@pytest.mark.parametrize("known_as", [NAME, FLOATING])
def test_no_probe_goes_to_a_host_that_is_being_locked_out(office: Office, known_as: str) -> None:
    project = Project(str(office.desk.file), office.desk.key)
    inventory = project.read_trusted().inventory
    with project.open_session() as session:
        session.avoid([DistrustedDevice("old-hub", hosts=[known_as])])
        session.log_in(inventory.logins)
        checks = check_endpoints(session, inventory, ["hub1"])
    assert checks["hub1"].result is Result.UNCHECKED
    assert office.desk.network.handshakes == []


def add_first_guest(desk: Desk, options: str = "") -> Run:
    desk.append('["*"]\nallow = ["bob-*:443"]')
    return desk.run(f"guest add bob-phone --via hub1 --public-key {encode_key(make_key())} {options}")


@pytest.mark.parametrize("at", [FLOATING, NAME, f"{NAME}:443"])
@pytest.mark.parametrize("commands", [["init hub1 --at {}"], ["init hub1", "add web1 --at {}"]])
def test_the_address_from_at_is_the_endpoint_once_ssh_goes_through_the_mesh(
    desk: Desk, commands: list[str], at: str
) -> None:
    hub = desk.add_new_host("hub1")
    desk.add_new_host("web1", is_hidden=True)
    for command in commands:
        desk.succeed(command.format(at))
    desk.network.addresses = {"hub1": [str(hub.address)], NAME: [FLOATING]}
    assert f"Endpoint = {at.removesuffix(':443')}:51821" in add_first_guest(desk).out


def test_a_rebuilt_node_does_not_inherit_that_address(desk: Desk) -> None:
    desk.add_new_host("hub1")
    desk.add_new_host("web1")
    desk.succeed(f"init hub1 web1 --at {FLOATING}")
    desk.add_new_host("hub1")
    desk.succeed("add hub1")
    done = add_first_guest(desk)
    assert (done.status, "--endpoint" in done.screen) == (1, True)


@pytest.mark.parametrize("endpoint", ["{}", "hub1.mesh"])
def test_guest_add_refuses_an_endpoint_inside_the_mesh(desk: Desk, endpoint: str) -> None:
    (hub,) = desk.own("hub1")
    done = add_first_guest(desk, f"--endpoint {endpoint.format(hub.address)}")
    assert (done.status, hub.guests, "inside the mesh" in done.screen) == (1, (), True)


def test_such_an_endpoint_in_the_file_is_a_failure(office: Office) -> None:
    office.desk.file.write_text(office.desk.file.read_text().replace(NAME, str(office.hub.address)))
    office.desk.succeed("trust")
    assert office.check() == (4, Result.WRONG_ADDRESS)
    assert office.desk.run("guest config bob-phone").status == 4


def test_the_address_from_at_outlasts_the_owners_key(desk: Desk) -> None:
    desk.add_new_host("hub1")
    desk.succeed(f"init hub1 --at {FLOATING}")
    desk.succeed("owners replace")
    assert f"Endpoint = {FLOATING}:51821" in add_first_guest(desk).out
