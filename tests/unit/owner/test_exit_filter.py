"""An exit node applies the other nodes' rules at their public addresses. tests/e2e sends the packets."""

from __future__ import annotations

import json
import tomllib
from ipaddress import IPv4Address
from typing import Final

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc.protocol import FilterExit, Refusal, encode
from wesher.owner.process import Outcome
from wesher.owner.remote import paths

HUB, WEB, DB, OTHER = "45.33.1.1", "45.33.2.2", "45.33.3.3", "45.33.4.4"
PORTS: Final = (22, 80, 443, 5432)
RULES: Final = """
["*"]
allow = ["anna-*:22"]
["db*"]
allow = ["hub1:5432"]
"""


@pytest.fixture(autouse=True)
def _add_guests(desk: Desk) -> None:
    for node, address in (("hub1", HUB), ("web1", WEB), ("db1", DB)):
        desk.network.configurations[node] = f"hostname {address}\n"
    desk.own("hub1", "web1", "db1")
    desk.append(RULES)
    desk.succeed("apply")
    for name in ("anna-mac", "bob-mac"):
        desk.succeed(f"guest add {name} --via hub1 --exit --public-key {encode_key(make_key())}")


def list_open(desk: Desk, guest: str, address: str, hub: str = "hub1") -> list[int]:
    exit_filter = desk.network.hosts[hub].exit_filter
    return [port for port in PORTS if exit_filter.is_open(guest, IPv4Address(address), port)]


def read_drift(desk: Desk) -> tuple[int, list[str]]:
    """Return the exit status of `status`, and how it says that hub1 differs from the file."""
    done = desk.run("status --json")
    [hub] = [node for node in json.loads(done.out)["nodes"] if node["name"] == "hub1"]
    return done.status, hub["drift"]


def change(desk: Desk, old: str, new: str) -> None:
    assert old in desk.file.read_text()
    desk.file.write_text(desk.file.read_text().replace(old, new))


def test_a_guest_reaches_the_public_ports_and_what_the_rules_open_to_it(desk: Desk) -> None:
    assert (list_open(desk, "bob-mac", DB), list_open(desk, "anna-mac", DB)) == ([80, 443], [22, 80, 443])
    assert list_open(desk, "bob-mac", OTHER) == list(PORTS)
    desk.succeed("plan")


def test_a_hub_whose_router_has_a_new_address_differs_until_apply_closes_that(desk: Desk) -> None:
    hub = desk.network.hosts["hub1"]
    hub.advertised_address = IPv4Address(OTHER)
    assert read_drift(desk) == (4, ["guests"])
    assert f"restricts its exit for its new address, {OTHER}" in desk.succeed("apply").screen
    assert IPv4Address(OTHER) in hub.guest_interface.outer_addresses
    assert read_drift(desk) == (0, [])


def test_the_filter_is_in_place_before_a_guest_is_admitted(desk: Desk) -> None:
    desk.network.hosts["hub1"].handle(FilterExit(exit_filter=ExitFilter()))
    desk.network.hosts["hub1"].faults["FilterExit"] = lambda: Outcome(0, encode(Refusal(text="disk full")), "")
    assert desk.run(f"guest add carl-pc --exit --public-key {encode_key(make_key())}").status == 1
    assert not desk.network.list_hosts_that_ran("ServeGuests")


def test_apply_fails_for_an_exit_that_reports_no_filter(desk: Desk) -> None:
    hub = desk.network.hosts["hub1"]
    hub.false_facts["exit_filter"] = None
    done = desk.run("apply")
    assert (done.status, "the exit of hub1 still differs" in done.screen) == (1, True)


def test_the_plan_for_an_empty_filter_names_what_it_closes(desk: Desk) -> None:
    hub = desk.network.hosts["hub1"]
    hub.handle(FilterExit(exit_filter=ExitFilter()))
    assert "the exit of hub1 lets bob-mac through" in desk.succeed("access db1:5432 --from bob-mac").out
    done = desk.run("plan --json")
    changes = {change["guest"]: change["change"] for change in json.loads(done.out)["guests"]}
    assert done.status == 4
    assert changes["bob-mac"] == f"its exit closes every port except 80, 443 at {WEB} (web1), {DB} (db1)"

    desk.succeed("apply")
    assert "through" not in desk.succeed("access db1:5432 --from bob-mac").out


def test_access_shows_the_public_ports(desk: Desk) -> None:
    exits = json.loads(desk.succeed("access db1 --json --from bob-mac").out)["exits"]
    assert exits == [{"node": "db1", "address": DB, "ports": "80+443", "via": "hub1", "admits": ["bob-mac"]}]
    assert f"At {DB}, the exit of hub1 lets bob-mac through" in desk.succeed("access db1:443 --from bob-mac").out
    assert "80+443" in desk.succeed("access --from bob-mac").out


def test_the_file_says_which_ports_are_public(desk: Desk) -> None:
    old = desk.directory / "old.toml"
    old.write_text(desk.file.read_text())
    desk.append('["d*"]\npublic-ports = []\n["web*"]\npublic-ports = [443, "5000-6000"]')
    assert "443+5000-6000" in desk.run(f"plan --against {old}").out
    assert "OPENS ports 5000-6000" in desk.succeed("apply").screen
    assert (list_open(desk, "bob-mac", DB), list_open(desk, "bob-mac", WEB)) == ([], [443, 5432])


@pytest.mark.parametrize(
    "line",
    [
        *(f"public-ports = {value}" for value in ("443", '"80,443"', '["80,443"]', "[0]", "[true]", '["9-1"]')),
        *(f'public-addresses = ["{value}"]' for value in ("10.0.0.1", "2a01::1", "db.example.com", "45.33.0.0/16")),
    ],
)
def test_a_mistake_in_these_keys_is_refused_with_its_line(desk: Desk, line: str) -> None:
    desk.append(f"[db2]\n{line}")
    done = desk.run("plan")
    assert (done.status, f"line {len(desk.file.read_text().splitlines())}:" in done.screen) == (1, True)


@pytest.mark.parametrize("source", ["interface", "file", "name", "advertise-addr"])
def test_other_addresses_of_a_node_count_too(desk: Desk, source: str) -> None:
    assert read_drift(desk) == (0, [])
    match source:
        case "interface":
            desk.network.hosts["db1"].public_addresses = (IPv4Address(OTHER),)
        case "file":
            change(desk, "[db1]", f'[db1]\npublic-addresses = ["{OTHER}"]')
        case "name":
            desk.network.configurations["db1"] = "hostname db.example.com\n"
            desk.network.addresses["db.example.com"] = [OTHER]
        case "advertise-addr":
            change(desk, "[db1]", f'[db1]\nadvertise-addr = "{OTHER}"')
    assert read_drift(desk) == (4, ["exit"])
    desk.succeed("apply")
    assert read_drift(desk) == (0, [])
    assert (list_open(desk, "bob-mac", OTHER), list_open(desk, "bob-mac", DB)) == ([80, 443], [80, 443])


def test_a_node_opens_nothing_by_claiming_the_address_of_another(desk: Desk) -> None:
    desk.append('["web*"]\nallow = ["bob-*:5432"]')
    desk.network.hosts["web1"].public_addresses = (IPv4Address(DB),)
    desk.succeed("apply")
    assert (list_open(desk, "bob-mac", WEB), list_open(desk, "bob-mac", DB)) == ([80, 443, 5432], [80, 443])


def test_applying_one_node_updates_the_exit_too(desk: Desk) -> None:
    change(desk, '"anna-*:22"', '"carl:22"')
    desk.succeed("apply db1")
    assert (list_open(desk, "anna-mac", DB), list_open(desk, "anna-mac", WEB)) == ([80, 443], [22, 80, 443])


def test_it_closes_but_opens_nothing_if_the_rest_cannot_be_applied(desk: Desk) -> None:
    change(desk, '"anna-*:22"', '"bob-*:22"')
    desk.network.hosts["web1"].faults["GetPlan"] = lambda: Outcome(0, encode(Refusal(text="no")), "")
    assert desk.run("apply --yes").status == 1
    assert (list_open(desk, "anna-mac", DB), list_open(desk, "bob-mac", DB)) == ([80, 443], [80, 443])


@pytest.mark.parametrize("event", ["remove db1", "revoke db1", "asleep", "jump host"])
def test_an_address_stays_filtered_whatever_happens_to_its_node(desk: Desk, event: str) -> None:
    change(desk, "[db1]", "[db1]\npublic-ports = []")
    desk.succeed("apply")
    if event == "asleep":
        desk.network.hosts["db1"].fall_silent()
    elif event == "jump host":
        desk.network.configurations["db1"] = "hostname 10.0.0.5\nproxyjump hub1\n"
    else:
        desk.succeed(event)
    desk.run("apply")
    assert list_open(desk, "bob-mac", DB) == []


def test_a_former_address_is_released_on_request_and_a_present_one_is_not(desk: Desk) -> None:
    desk.succeed("remove db1")
    desk.succeed("apply")
    assert "apply --open ADDRESS" in desk.succeed("access").out
    desk.succeed(f"apply --open {DB} --open {WEB}")
    assert (list_open(desk, "bob-mac", DB), list_open(desk, "bob-mac", WEB)) == (list(PORTS), [80, 443])
    desk.succeed("plan")


def test_a_renamed_node_keeps_what_its_rules_open(desk: Desk) -> None:
    desk.succeed("rename db1 db2")
    desk.succeed("apply")
    assert list_open(desk, "anna-mac", DB) == [22, 80, 443]


def test_a_new_node_is_filtered_at_once(desk: Desk) -> None:
    desk.add_new_host("db2")
    desk.network.configurations["db2"] = f"hostname {OTHER}\n"
    desk.succeed("add db2")
    assert list_open(desk, "bob-mac", OTHER) == [80, 443]
    desk.succeed("plan")


def test_a_new_node_is_filtered_despite_the_rest_of_the_file_which_stays_unapplied(desk: Desk) -> None:
    before = list_open(desk, "bob-mac", DB)
    desk.append('["typo*"]\nmust-deny = ["bob-*"]\n["db1*"]\npublic-ports = [5432]')
    desk.add_new_host("db2")
    desk.network.configurations["db2"] = f"hostname {OTHER}\n"
    desk.succeed("add db2")
    assert (list_open(desk, "bob-mac", OTHER), list_open(desk, "bob-mac", DB)) == ([80, 443], before)


def test_the_former_addresses_move_with_the_guests(desk: Desk) -> None:
    desk.succeed("remove db1")
    file = tomllib.loads(desk.file.read_text())
    lines = "".join(f'{key} = "{file["hub1"][key]}"\n' for key in ("guest-net", "guest-endpoint", "guest-key"))
    for line in lines.splitlines():
        change(desk, f"{line}\n", "")
    change(desk, "[web1]\n", f"[web1]\n{lines}")
    change(desk, 'guest-of = "hub1"', 'guest-of = "web1"')
    desk.succeed("trust")
    desk.run("apply")
    assert [list_open(desk, "bob-mac", address, "web1") for address in (DB, HUB)] == [[80, 443], [80, 443]]


@pytest.mark.parametrize("is_in_virtual_machine", [False, True])
def test_the_guard_keeps_a_login_that_goes_through_the_exit(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, *, is_in_virtual_machine: bool
) -> None:
    hub = desk.network.hosts["hub1"]
    own_address = IPv4Address(tomllib.loads(desk.file.read_text())["bob-mac"]["address"])
    desk.append('["hub*"]\nallow = ["bob-mac:22"]')
    desk.succeed("apply")

    hub.handle(FilterExit(exit_filter=ExitFilter()))
    hub.ssh_connection = f"{own_address} 40000 {hub.address} 22\n"
    desk.network.configurations["hub1"] = f"hostname {hub.address}\n"
    source = IPv4Address("192.168.64.2") if is_in_virtual_machine else own_address
    monkeypatch.setattr(paths, "find_source_address", lambda _: source)
    desk.network.hosts["db1"].public_addresses = (IPv4Address(OTHER),)

    done = desk.run("apply --yes")
    assert (done.status, "--cut-off bob-mac" in done.screen, "hub1 may STILL be open" in done.screen) == (1, True, True)
    assert (list_open(desk, "bob-mac", DB), list_open(desk, "bob-mac", OTHER)) == (list(PORTS), [80, 443])

    desk.succeed("apply --yes --cut-off bob-mac")
    assert list_open(desk, "bob-mac", DB) == [80, 443]
