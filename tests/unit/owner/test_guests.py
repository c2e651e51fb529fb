"""Guests in the mesh file, from `guest add` to `remove`. model/ has their histories, and tests/deploy
sends their packets."""

from __future__ import annotations

import base64
import json
import re
import tomllib
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from nacl.public import PrivateKey

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import NET, TIMED_OUT, FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc.protocol import Done, Facts, Member, Refusal, encode
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome

RULES = """
["@bob"]
members = ["bob-mac", "bob-phone", "bob"]
["*"]
allow = ["anna*:22"]
["web*"]
allow = ["@bob:443"]
["db*"]
allow = ["hub1:5432"]
must-deny = ["bob*"]
"""
SERVES = 'routes = ["192.168.7.0/24"]'
ACCEPTS = 'accept-routes = ["192.168.7.0/24"]'


@dataclass
class Team:
    desk: Desk
    outside: Path
    hub1: FakeHost
    web1: FakeHost
    db1: FakeHost

    def try_add(self, name: str, options: str = "") -> Run:
        return self.desk.run(f"guest add {name} --via hub1 --output {self.outside / name}.conf {options}")

    def add(self, *names: str) -> Run:
        for name in names:
            done = self.try_add(name)
            assert done.status == 0, done.screen
        return done

    @property
    def served(self) -> list[str]:
        return sorted(one.name.raw for one in self.hub1.guests)

    def read(self, name: str) -> dict[str, str]:
        return tomllib.loads(self.desk.file.read_text()).get(name, {})

    def commit(self, text: str) -> None:
        self.desk.file.write_text(text)
        self.desk.succeed("trust")

    def change(self, old: str, new: str) -> None:
        assert old in self.desk.file.read_text()
        self.commit(self.desk.file.read_text().replace(old, new))

    def list_reached(self, source: str) -> set[tuple[str, str]]:
        rules = json.loads(self.desk.succeed(f"access --json --from {source}").out)["rules"]
        assert not any(one["subnets"] for one in rules)
        return {(one["node"], one["ports"]) for one in rules}

    def list_routes(self, guest: str) -> list[str]:
        (routes,) = re.findall("AllowedIPs = (.*)", self.desk.succeed(f"guest config {guest}").out)
        return routes.split(", ")

    def assert_refused(self, words: str) -> Run:
        before, done = self.desk.file.read_text(), self.desk.run(words)
        assert done.status in (1, 2), done.screen
        assert self.desk.file.read_text() == before
        changes = {"Apply", "ServeGuests", "CutOffGuests", "RememberGuests", "RetireGuests", "Deliver"}
        assert not changes & {line for _, line in self.desk.network.log}
        return done


@pytest.fixture
def team(desk: Desk, tmp_path_factory: pytest.TempPathFactory) -> Team:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    hosts = desk.own("hub1", "web1", "db1")
    desk.append(RULES)
    desk.succeed("apply")
    return Team(desk, tmp_path_factory.mktemp("home"), *hosts)


def test_a_guest_gets_the_rights_of_its_own_name_and_no_others(team: Team) -> None:
    team.add("bob-mac")
    assert team.desk.network.list_hosts_that_ran("Apply") == ["hub1", "web1"]
    team.add("anna-mac")
    assert team.list_reached("bob-mac") == team.list_reached("@bob") == {("web1", "443")}
    assert team.list_reached("anna-mac") == {("hub1", "22"), ("web1", "22"), ("db1", "22")}
    assert team.list_reached("hub1") == {("db1", "5432")}
    team.assert_refused("access --from bob-mca")
    team.desk.succeed("plan")
    guests = json.loads(team.desk.succeed("status --json").out)["guests"]
    assert [(one["name"], one["file"]) for one in guests] == [("anna-mac", "matches"), ("bob-mac", "matches")]


def test_adding_a_guest_reads_an_unaffected_node_only_once(team: Team) -> None:
    team.add("bob-mac")
    team.db1.received.clear()
    team.add("bob-phone")
    assert sum(b"GetFacts" in request for request in team.db1.received) == 1


@pytest.mark.parametrize("rule", ["anna-mac:445", "anna-mac:192.168.7.50:445"])
@pytest.mark.parametrize("is_routed", [True, False])
def test_a_plan_opens_a_subnet_to_a_guest_only_if_its_node_routes_there(team: Team, rule: str, is_routed: bool) -> None:
    team.add("anna-mac")
    team.change('must-deny = ["bob*"]', 'routes = ["192.168.7.0/24"]')
    if is_routed:
        team.desk.append('["hub*"]\naccept-routes = ["192.168.7.0/24"]\n')
    team.desk.succeed("apply")
    team.change('"hub1:5432"', f'"hub1:5432", "{rule}"')
    nodes = json.loads(team.desk.run("plan --json").out)["nodes"]
    (effect,) = (text for node in nodes for text in node["effects"])
    assert (effect.startswith("opens") and "192.168.7." in effect) == (is_routed and "192.168.7." in rule)


def test_an_exit_is_closed_to_the_new_address_of_its_node(team: Team) -> None:
    assert team.try_add("bob-mac", "--exit").status == 0
    team.change("45.33.1.1", "45.33.1.2")
    team.desk.succeed("apply")
    assert team.hub1.guest_interface.outer_addresses == (ip_address("45.33.1.2"),)
    team.desk.succeed("plan")


def test_the_private_key_is_only_in_the_output(team: Team) -> None:
    screen, path = team.add("bob-mac").screen, team.outside / "bob-mac.conf"
    (key,) = re.findall("PrivateKey = (.*)", path.read_text())
    assert bytes(PrivateKey(base64.b64decode(key)).public_key) == team.hub1.guests[0].public_key
    assert path.stat().st_mode & 0o077 == 0
    again = team.desk.succeed("guest config bob-mac").out
    assert again.splitlines()[2:] == path.read_text().splitlines()[2:]
    sent = [data.decode() for host in team.desk.network.hosts.values() for data in host.received]
    saved = [path.read_text("latin-1") for path in team.desk.directory.iterdir()]
    assert not any(key in text for text in (screen, again, *sent, *saved))


def test_a_private_key_goes_neither_into_the_repository_nor_into_a_log(team: Team) -> None:
    (repository := team.outside / "repository").joinpath(".git").mkdir(parents=True)
    (repository / "mesh.toml").write_text(team.desk.file.read_text())
    team.desk.succeed(f"-f {repository}/mesh.toml trust")
    command = f"-f {repository}/mesh.toml guest add bob-mac --via hub1"
    team.assert_refused(f"{command} --output {repository}/bob.conf")
    team.assert_refused(command)
    assert "[Peer]" in team.desk.succeed(f"{command} --public-key {encode_key(make_key())}").out


@pytest.mark.parametrize(
    "words", ["db1", "bob-mac", "Bob", "x --via nope", "x --via '*'", "x --net 10.9.0.0/24", "x --via db1"]
)
def test_a_bad_argument_changes_nothing(team: Team, words: str) -> None:
    team.add("bob-mac")
    team.desk.network.configurations["db1"] = "hostname 192.168.1.1\n"
    team.assert_refused(f"guest add {words} --output {team.outside}/new.conf")
    assert not (team.outside / "new.conf").exists()


@pytest.mark.parametrize(
    ("guest", "file"),
    [
        ("christina-laptop", "christina-laptop.conf"),
        ("bob-mac", "Company VPN.conf"),
        ("bob-mac", "büro.conf"),
        ("bob-mac", "bob-mac.txt"),
        ("aux", "aux.conf"),
    ],
)
def test_a_file_name_that_an_app_would_not_import_is_refused_with_one_that_works(
    team: Team, guest: str, file: str
) -> None:
    command = f"guest add {guest} --via hub1 --output"
    (suggested,) = re.findall(r"--output ~/(\S+)", team.assert_refused(f"{command} '{team.outside / file}'").screen)
    assert not any(team.outside.iterdir())
    team.desk.succeed(f"{command} {team.outside / suggested}")


def test_a_hub_without_wireguard_tools_is_named_before_any_question(team: Team) -> None:
    def lack_tools(answer: object) -> object:
        return replace(answer, missing_guest_programs="no wg here") if isinstance(answer, Facts) else answer

    team.hub1.lie = team.web1.lie = lack_tools
    refused = team.assert_refused(f"guest add bob-mac --via hub1 --output {team.outside}/new.conf")
    assert (refused.asked, refused.screen.count("no wg here")) == ([], 1)

    for_ci = team.desk.succeed(f"guest add bob-mac --via hub1 --no-apply --public-key {encode_key(make_key())}")
    assert "no wg here" in for_ci.screen
    team.assert_refused("plan")
    assert team.assert_refused("apply").asked == []

    team.hub1.lie = lambda answer: answer
    team.desk.succeed("apply")
    assert team.served == ["bob-mac"]


def test_a_node_that_is_offline_does_not_cost_the_configuration(team: Team) -> None:
    team.web1.faults[""] = lambda: TIMED_OUT
    assert team.try_add("bob-mac").status == 1
    assert (team.outside / "bob-mac.conf").exists()
    team.web1.faults.clear()
    assert team.list_reached("bob-mac") == set()
    team.desk.succeed("apply")
    assert team.list_reached("bob-mac") == {("web1", "443")}


def test_a_guest_that_has_lost_its_tunnel_gets_it_back_only_after_the_new_rules(team: Team) -> None:
    team.add("bob-mac")
    team.hub1.peers = None
    team.commit(team.desk.file.read_text().replace(":443", ":8443"))
    team.web1.faults["Apply"] = lambda: TIMED_OUT
    assert (team.desk.run("apply").status, team.served) == (1, [])


def test_a_guest_that_the_file_lacks_is_said_to_be_cut_off_and_later_to_return(team: Team) -> None:
    without = team.desk.file.read_text()
    team.add("bob-mac")
    with_guest = team.desk.file.read_text()
    team.commit(without)
    assert "wesher-owner revoke" in team.desk.succeed("apply").asked[0]
    team.commit(with_guest)
    assert re.search("bob-mac +RETURNS", team.desk.succeed("apply").asked[0])


@pytest.mark.parametrize("is_on_record", ["web1", "this computer"])
def test_a_revocation_that_the_hub_has_missed_becomes_final_there_at_the_next_apply(
    team: Team, is_on_record: str
) -> None:
    team.add("bob-mac")
    key = team.hub1.guests[0].public_key
    unreachable = [team.hub1, team.db1]
    if is_on_record != "web1":
        unreachable.append(team.web1)
    for host in unreachable:
        host.faults[""] = lambda: TIMED_OUT
    assert team.desk.run("revoke bob-mac").status == 1

    for host in (team.hub1, team.db1, team.web1):
        host.faults.clear()
    if is_on_record == "web1":
        team.desk.become("ci")
    team.desk.succeed("apply")
    assert (team.served, key in team.hub1.retired.keys) == ([], True)


def test_a_guest_that_is_cut_off_is_revoked_without_an_owner_key_and_without_its_hub(team: Team) -> None:
    team.add("anna-mac")
    without = team.desk.file.read_text()
    team.add("bob-mac")
    with_guest = team.desk.file.read_text()
    team.desk.become("ci")
    team.commit(without)
    team.desk.succeed("apply")

    team.hub1.faults[""] = lambda: TIMED_OUT
    assert team.desk.run("revoke bob-mac").status == 1
    team.hub1.faults.clear()
    team.desk.user = "anna"
    team.commit(with_guest)
    team.assert_refused("apply")


def test_no_other_key_gets_the_address_of_a_guest_that_is_cut_off(team: Team) -> None:
    team.add("anna-mac")
    without = team.desk.file.read_text()
    team.add("bob-mac")
    with_another_key = team.desk.file.read_text().replace(team.read("bob-mac")["public-key"], encode_key(make_key()))
    team.commit(without)
    team.desk.succeed("apply")
    team.commit(with_another_key)
    team.assert_refused("apply")


def test_a_node_that_cannot_record_a_guests_revocation_still_gets_that_of_a_node(team: Team) -> None:
    team.add("bob-mac")
    laptop = team.desk.add_member("bob", "anna*:22")
    team.web1.faults["RetireGuests"] = lambda: Outcome(0, encode(Refusal(text="No space left on device")), "")
    team.desk.succeed("revoke --yes @bob")
    assert team.desk.is_revoked(laptop.key, team.web1)

    team.web1.faults["Deliver"] = team.web1.faults["RetireGuests"]
    assert team.desk.run("revoke --yes db1").status == 1


@pytest.mark.parametrize("is_hub_listed", [True, False])
def test_a_guest_that_a_colleague_has_moved_is_not_reported_as_cut_off(team: Team, is_hub_listed: bool) -> None:
    team.add("bob-mac")
    stale = team.desk.file.read_text()
    team.change('ssh = "db1"', 'ssh = "db1"\nguest-net = "10.99.0.0/24"\nguest-endpoint = "45.33.1.2"')
    moved = team.desk.file.read_text().replace(team.read("bob-mac")["address"], "10.99.0.7")
    team.commit(moved.replace('guest-of = "hub1"', 'guest-of = "db1"'))
    team.desk.succeed("apply")

    team.commit(stale if is_hub_listed else stale.replace('ssh = "db1"', "ssh = false"))
    team.db1.faults[""] = lambda: TIMED_OUT
    team.web1.lie_about_itself(
        members=(Member(name=Name("db1"), state="alive", subnets=(ip_network("10.99.0.0/24"),)),)
    )
    assert team.desk.run("revoke bob-mac").status == 1
    assert "WESHER_GUESTS" not in team.web1.settings


def test_a_guest_whose_rename_is_pending_is_revoked_everywhere_by_the_name_that_it_still_has(team: Team) -> None:
    team.add("bob-mac")
    key = team.hub1.guests[0].public_key
    team.change("[bob-mac]", "[anna-old]")
    team.desk.succeed("revoke bob-mac")
    assert (key in team.db1.retired.keys, team.read("anna-old")) == (True, {})


def test_a_commit_cannot_quietly_put_a_guest_that_is_cut_off_into_a_group(team: Team) -> None:
    team.add("bob-mac")
    without = team.desk.file.read_text()
    team.add("anna-mac")
    key = team.hub1.guests[1].public_key
    team.commit(without)
    team.desk.succeed("apply")

    team.desk.file.write_text(without.replace('"bob-phone"', '"anna-mac"'))
    team.desk.has_terminal = False
    team.desk.succeed("revoke @bob --yes")
    assert (team.served, key in team.hub1.retired.keys) == ([], False)


def test_a_former_name_spares_the_device_that_has_another_now(team: Team) -> None:
    team.add("bob-mac", "bob-phone")
    team.change("[bob-mac]", "[anna-mac]")
    team.desk.succeed("apply")
    assert "anna-mac" in team.desk.succeed("revoke @bob").screen
    assert team.served == ["anna-mac"]


def test_a_revoked_guest_in_an_assertion_is_no_typo(team: Team) -> None:
    team.add("bob-mac")
    team.change('["bob*"]', '["bob-mac"]')
    team.desk.succeed("revoke bob-mac")
    team.desk.succeed("apply")


def test_no_guest_takes_the_name_and_so_the_rights_of_an_instance(team: Team) -> None:
    team.add("bob-mac")
    team.desk.succeed("invite --for 'ci-*'")
    team.desk.add_member("ci-7", "anna*:22", token="ci-*")
    address = ip_address(team.read("bob-mac")["address"]) + 1
    team.desk.append(f'[ci-7]\nguest-of = "hub1"\npublic-key = "{encode_key(make_key())}"\naddress = "{address}"')
    team.desk.succeed("trust")
    team.assert_refused("apply")


def test_a_guest_for_ci_to_apply_changes_no_node_and_its_configuration_works_afterwards(team: Team) -> None:
    team.assert_refused(f"guest add anna-mac --via hub1 --no-apply --output {team.outside}/first.conf")
    assert (
        team.desk.succeed(f"guest add anna-mac --via hub1 --no-apply --public-key {encode_key(make_key())}").out == ""
    )
    team.desk.succeed("apply")

    done = team.try_add("bob-mac", "--no-apply")
    requests = {line for _, line in team.desk.network.log}
    assert requests == {"probe", "GetFacts", "GetGuestKey", "AdmitProbe", "DismissProbe"}
    assert re.search("web1.* 443 .*bob-mac", done.asked[0])
    team.desk.succeed("apply")
    expected = team.desk.succeed("guest config bob-mac").out
    assert (team.outside / "bob-mac.conf").read_text().splitlines()[2:] == expected.splitlines()[2:]


def test_a_plan_says_which_ports_of_a_new_subnet_a_guest_gains(team: Team) -> None:
    team.add("anna-mac", "bob-mac")
    team.change('must-deny = ["bob*"]', 'routes = ["192.168.7.0/24"]')
    team.desk.append('["d*"]\nallow = ["anna-mac:192.168.7.0/24:22"]')
    team.desk.succeed("apply")
    team.desk.append('["hub*"]\naccept-routes = ["192.168.7.0/24"]')
    changes = json.loads(team.desk.run("plan --json").out)["guests"]
    assert [one["guest"] for one in changes if "port 22 of 192.168.7.0/24" in one["change"]] == ["anna-mac"]


def test_removing_a_group_takes_all_its_devices_and_leaves_no_drift(team: Team) -> None:
    team.add("bob-mac", "bob-phone", "anna-mac")
    laptop = team.desk.add_member("bob", "anna*:22")
    team.desk.succeed("remove --yes @bob")
    assert team.served == ["anna-mac"]
    assert team.desk.is_revoked(laptop.key, team.web1)
    assert "bob-" not in team.desk.file.read_text() + repr(team.web1.settings)
    team.desk.succeed("plan")


@pytest.mark.parametrize("members", ['"bob-mac"', '"bob-*", "anna-mac"', '"bob-*", "db1"'])
def test_a_commit_cannot_quietly_change_whom_a_groups_revocation_hits(team: Team, members: str) -> None:
    team.add("bob-mac", "bob-phone", "anna-mac")
    (old := team.outside / "old.toml").write_text(team.desk.file.read_text())
    same_rules = old.read_text().replace("@bob:443", "bob-mac+bob-phone+bob:443")
    team.desk.file.write_text(same_rules.replace('"bob-mac", "bob-phone", "bob"', members))
    team.desk.has_terminal = False
    assert team.desk.run(f"plan --against {old}").status == 4
    team.assert_refused("revoke --yes @bob")
    team.assert_refused("remove --yes @bob")
    assert "@bob" in team.desk.succeed("trust --yes").screen
    team.desk.succeed("revoke --yes @bob")


def test_a_revocation_that_the_serving_node_has_missed_shows_even_after_a_revert(team: Team) -> None:
    team.add("bob-mac")
    old = team.desk.file.read_text()
    team.hub1.faults[""] = lambda: TIMED_OUT
    team.desk.run("revoke bob-mac")
    team.hub1.faults.clear()
    team.commit(old)
    team.assert_refused("plan hub1")
    done = team.desk.run("status --json")
    assert (done.status, json.loads(done.out)["guests"][0]["file"]) == (4, "revoked")


def test_a_new_subnet_is_advertised_before_it_is_accepted(team: Team) -> None:
    team.change("[db1]", '[db1]\nroutes = ["192.168.7.0/24"]')
    team.change("[hub1]", '[hub1]\naccept-routes = ["192.168.7.0/24"]')
    team.add("anna-mac")
    assert team.desk.network.list_hosts_that_ran("Apply")[0] == "db1"


def test_a_guest_is_revoked_despite_a_broken_file_and_without_an_owner_key(team: Team) -> None:
    team.add("bob-mac")
    team.desk.become("ci")
    team.desk.append("<<<<<<< HEAD")
    team.desk.succeed("revoke @bob")
    assert team.served == []


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_node_cannot_have_the_guest_of_another_revoked(team: Team, is_stale: bool) -> None:
    team.add("bob-mac")
    stale = team.desk.file.read_text()
    team.add("anna-mac")
    if is_stale:
        team.commit(stale)
    forged = replace(team.hub1.guests[1], name=Name("bob-mac"))
    team.db1.lie = lambda answer: replace(answer, guests=(forged,)) if isinstance(answer, Facts) else answer
    team.desk.succeed("revoke bob-mac")
    assert team.served == ["anna-mac"]


def test_adding_a_guest_from_an_old_checkout_revokes_nobody(team: Team) -> None:
    team.add("bob-mac")
    old = team.desk.file.read_text()
    team.add("anna-mac")
    team.commit(old)
    team.assert_refused(f"guest add bob-phone --yes --output {team.outside}/new.conf")
    team.desk.succeed("revoke anna-mac")
    assert team.served == ["bob-mac"]


def test_a_key_from_a_commit_needs_trust_and_shows_in_both_plans(team: Team) -> None:
    team.add("anna-mac")
    (old := team.outside / "old.toml").write_text(team.desk.file.read_text())
    key = encode_key(make_key())
    team.desk.file.write_text(old.read_text().replace(team.read("anna-mac")["public-key"], key))
    team.assert_refused("apply --yes")
    for words, status in ((f"plan --against {old}", 4), ("trust", 0), ("plan", 4), ("apply", 0)):
        done = team.desk.run(words)
        assert (done.status, key in done.screen) == (status, True)
    assert [encode_key(one.public_key) for one in team.hub1.guests] == [key]


def test_plans_say_what_a_pattern_opens_to_a_new_guest(team: Team) -> None:
    (old := team.outside / "old.toml").write_text(team.desk.file.read_text())
    for done in (team.add("anna-mac"), team.desk.run(f"plan --against {old}")):
        assert re.search(r"db1.* 22 .*anna-mac.*hub1", done.screen)
        assert "subnet" not in done.screen


def test_a_new_subnet_means_a_new_configuration(team: Team) -> None:
    team.add("anna-mac", "bob-mac")
    team.desk.append('["hub*"]\nroutes = ["192.168.7.0/24"]\nallow = ["anna-mac:192.168.7.0/24"]')
    changes = json.loads(team.desk.succeed("apply --json").out)["guests"]
    assert [change["guest"] for change in changes if change["needs_new_config"]] == ["anna-mac"]
    assert team.list_routes("anna-mac") == [str(NET), "192.168.7.0/24"]


@pytest.mark.parametrize(
    ("hub", "gateway", "is_routed"),
    [
        (SERVES, "", False),
        (f'{SERVES}\nallow = ["@bob:445"]', "", False),
        (f'{SERVES}\nallow = ["bob-*:192.168.7.50:445"]', "", True),
        (f'{SERVES}\nallow = ""', "", True),
        (SERVES, f'{SERVES}\nallow = ["@bob:192.168.7.0/24:445"]', False),
        (f'{ACCEPTS}\nallow = ["@bob:445"]', SERVES, False),
        (ACCEPTS, f'{SERVES}\nallow = ["@bob:192.168.7.0/24:445"]', True),
        (ACCEPTS, "", False),
    ],
    ids=[
        "no right",
        "a port of the hub itself",
        "one host",
        "no rules",
        "a right at a gateway that the hub does not use",
        "a right only on the hub",
        "a right at the gateway",
        "a gateway that the file lacks",
    ],
)
def test_a_guest_routes_a_subnet_only_if_it_may_have_a_right_there(
    team: Team, hub: str, gateway: str, is_routed: bool
) -> None:
    team.desk.append(f'["hub*"]\n{hub}\n["gate*"]\n{gateway}\n')
    team.desk.succeed("apply --open hub1")
    team.add("bob-mac")
    routes = [str(NET), "192.168.7.0/24"] if is_routed else [str(NET)]
    assert f"AllowedIPs = {', '.join(routes)}\n" in (team.outside / "bob-mac.conf").read_text()
    assert [str(network) for network in team.hub1.guests[0].reach] == routes


def test_a_right_in_one_subnet_routes_no_other(team: Team) -> None:
    team.desk.append('["hub*"]\nroutes = ["192.168.7.0/24", "192.168.8.0/24"]\nallow = ["bob-*:192.168.8.0/24"]\n')
    team.desk.succeed("apply")
    team.add("bob-mac")
    assert f"AllowedIPs = {NET}, 192.168.8.0/24\n" in (team.outside / "bob-mac.conf").read_text()
    assert team.list_routes("bob-mac") == [str(NET), "192.168.8.0/24"]


def test_both_plans_name_the_device_to_edit_when_a_rule_gives_it_a_subnet(team: Team) -> None:
    team.desk.append(f'["hub*"]\n{ACCEPTS}\n["web1*"]\nroutes = ["192.168.7.0/24", "192.168.9.0/24"]\n')
    team.desk.succeed("apply")
    team.add("anna-mac", "bob-mac")
    assert team.try_add("bob-phone", "--exit").status == 0
    team.change('"@bob:443"', '"@bob:192.168.9.9"')
    team.desk.succeed("apply")
    assert team.list_routes("bob-mac") == [str(NET)]

    (old := team.outside / "old.toml").write_text(team.desk.file.read_text())
    team.change("192.168.9.9", "192.168.7.9")
    for words in ("plan", f"plan --against {old}"):
        (line,) = (line for line in team.desk.run(words).screen.splitlines() if re.search(r"\bedit", line))
        assert re.findall(r"\w+-(?:mac|phone)", line) == ["bob-mac"]
    team.desk.succeed("apply")
    assert team.list_routes("bob-mac") == [str(NET), "192.168.7.0/24"]
    team.desk.succeed("plan")


def test_a_guest_that_was_added_by_hand_is_drift_until_the_printed_section_adopts_it(team: Team) -> None:
    team.hub1.add_guest_by_hand("Bob@Mac", port=500)
    assert team.list_reached("bob*") == {("db1", "5432")}
    team.assert_refused(f"guest add anna-mac --via hub1 --output {team.outside}/new.conf")
    done = team.desk.run("plan")
    assert done.status == team.desk.run("status").status == 4
    lines = "\n".join(re.findall(r"(?m)^    (.*)", done.screen)).replace("HOST", "vpn.example.com")
    team.change('ssh = "hub1"', f'ssh = "hub1"\n{lines}')
    team.desk.succeed("apply")
    assert team.list_reached("bob*") == {("web1", "443")}


@pytest.mark.parametrize("rules", ["anna*:22", ""])
@pytest.mark.parametrize("removed", ["anna-mac", "hub1"])
def test_a_member_without_a_login_is_named_until_it_knows_the_guests(team: Team, rules: str, removed: str) -> None:
    member = team.desk.add_member("ci1", rules)
    if not rules:
        team.change("[ci1]", '[ci1]\nallow = ""')
    for change in (lambda: team.try_add("anna-mac"), lambda: team.desk.run(f"remove {removed}")):
        done, plan = change(), team.desk.run("plan")
        assert done.status == plan.status == 6
        plan.paste_fix(member)
        team.desk.succeed("plan")


def test_the_guests_network_avoids_those_of_the_hosts(team: Team) -> None:
    team.web1.default_route_sources = (ip_address("10.63.0.5"),)
    team.assert_refused(f"guest add bob-mac --via hub1 --net 10.63.4.0/24 --output {team.outside}/new.conf")
    team.add("bob-mac")
    assert ip_address(team.read("bob-mac")["address"]) not in ip_network("10.63.0.0/16")


def test_the_guests_network_replaces_no_route_that_was_set_by_hand(team: Team) -> None:
    team.web1.settings["WESHER_ACCEPT_ROUTES"] = "192.168.7.0/24"
    team.assert_refused(f"guest add bob-mac --via hub1 --output {team.outside}/new.conf")
    team.change("[web1]", '[web1]\naccept-routes = ["192.168.7.0/24"]')
    team.add("bob-mac")
    assert team.web1.settings["WESHER_ACCEPT_ROUTES"].startswith("192.168.7.0/24,")


def test_guests_go_with_a_removed_node(team: Team) -> None:
    team.add("bob-mac")
    assert "bob-mac" in team.desk.succeed("remove hub1").asked[0]
    assert not any((team.served, team.read("bob-mac"), team.web1.settings.get("WESHER_ACCEPT_ROUTES")))
    team.desk.succeed("plan")


def test_guests_outlast_the_revocation_and_rebuilding_of_their_node(team: Team) -> None:
    team.add("bob-mac")
    assert "bob-mac" in team.desk.succeed("revoke hub1").out
    team.hub1 = team.desk.add_new_host("hub1")
    team.desk.succeed("add hub1")
    assert "guest config" not in team.desk.succeed("apply").screen
    assert encode_key(team.hub1.guest_interface.public_key) in (team.outside / "bob-mac.conf").read_text()


def test_guests_follow_a_renamed_node(team: Team) -> None:
    team.add("bob-mac")
    team.desk.succeed("rename hub1 vpn1")
    team.desk.succeed("apply")
    assert team.served == ["bob-mac"]
    assert team.web1.settings["WESHER_ACCEPT_ROUTES"].endswith("=vpn1")


def test_the_example_in_a_new_file_works_once_it_is_uncommented(desk: Desk) -> None:
    desk.own("db1")
    assert not parse_mesh_file(desk.file.read_bytes()).has_rules
    file = parse_mesh_file(re.sub(r"(?m)^# (?=\[|\w+ = )", "", desk.file.read_text()).encode())
    assert file.inventory.groups
    assert len(file.select_policy("db1").grants) == 2


def test_a_damaged_list_of_revoked_guests_keeps_new_ones_out_but_lets_others_go(team: Team) -> None:
    team.add("bob-mac")
    team.db1.lie = lambda answer: replace(answer, guests_problem="damaged") if isinstance(answer, Facts) else answer
    assert "damaged" in team.assert_refused(f"guest add bob-phone --output {team.outside}/phone.conf").screen
    assert team.desk.run("plan").status == 4
    team.desk.succeed("revoke bob-mac")
    assert team.served == []


def test_a_rebuilt_serving_node_learns_of_earlier_revocations(team: Team) -> None:
    team.add("bob-mac")
    team.desk.succeed("remove bob-mac")
    retired = team.hub1.retired
    team.hub1.lose_guest_files()
    team.desk.succeed("apply")
    assert team.hub1.retired == retired


def test_a_member_of_a_group_is_not_taken_for_a_typo_for_that_group(team: Team) -> None:
    team.desk.append('["@carl"]\nmembers = ["carl-*"]\n["hub*"]\nallow = ["@carl:80"]\n')
    screen = team.desk.run("plan").screen
    assert ("carl-*" in screen, "@carl?" in screen) == (True, False)


def test_a_warning_that_only_held_halfway_through_is_not_shown(team: Team) -> None:
    """While a guest-net changes, the node briefly advertises the previous one without having a route to it."""

    def warn(answer: object) -> object:
        if isinstance(answer, Done) and ("hub1", "Apply") not in team.desk.network.log:
            return Done(warnings=("transient",))
        return Done(warnings=("lasting",)) if isinstance(answer, Done) and team.served else answer

    team.hub1.lie = warn
    screen = team.add("bob-mac").screen
    assert ("transient" in screen, "lasting" in screen) == (False, True)


def test_removing_a_guest_closes_the_other_nodes_while_its_own_is_away(team: Team) -> None:
    team.add("bob-mac")
    team.hub1.faults[""] = lambda: TIMED_OUT
    assert team.desk.run("remove @bob").status == 1
    assert "WESHER_GUESTS" not in team.web1.settings
    team.hub1.faults.clear()
    team.desk.succeed("remove @bob")
    assert (team.served, "bob-mac" in team.desk.file.read_text()) == ([], False)
    team.desk.succeed("plan")


def test_a_group_reaches_nothing_once_it_is_removed(team: Team) -> None:
    team.add("bob-mac")
    assert "@bob" in team.assert_refused("remove bob").screen
    team.desk.succeed("remove @bob")
    assert team.list_reached("@bob") == set()


def test_revoke_points_out_the_rules_that_a_guest_leaves_behind_and_why_knows_its_fate(desk: Desk) -> None:
    desk.own("hub1", "db1")
    desk.succeed(f"guest add carl --via hub1 --endpoint 192.0.2.1 --public-key {encode_key(make_key())} --open '*'")
    desk.append('["db*"]\nallow = ["carl:5432"]')
    desk.succeed("apply")
    assert "still mentions carl on line" in desk.succeed("revoke carl").screen

    done = desk.run("why carl db1:5432")
    assert (done.status, "the guest carl has been revoked" in done.screen) == (1, True)
