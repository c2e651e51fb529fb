"""The paths of the command's own logins that model/ doesn't have: subnets, names, exits, NAT and nodes."""

from __future__ import annotations

import re
import tomllib
from ipaddress import ip_address

import pytest
import tomlkit

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import FakeHost, make_key
from wesher.common.admission.encoding import encode_key
from wesher.common.rpc.protocol import Retired

RULES = """
["*"]
allow = ["anna*:22", "bob*:443"]
["hub*"]
accept-routes = ["192.168.7.0/24"]
["g*"]
allow = ["anna*:192.168.7.0/24:22"]
["gw*"]
routes = ["192.168.7.0/24"]
"""


@pytest.fixture(autouse=True)
def hub1(desk: Desk) -> FakeHost:
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    hub, *_ = desk.own("hub1", "gw1", "db1", "anna")
    desk.append(RULES)
    desk.succeed("apply")
    desk.succeed(f"guest add anna-mac --via hub1 --exit --public-key {encode_key(make_key())}")
    desk.succeed(f"guest add bob-phone --public-key {encode_key(make_key())}")
    return hub


def find_address(desk: Desk, guest: str) -> str:
    return tomllib.loads(desk.file.read_text())[guest]["address"]


def commit(desk: Desk, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, desk.file.read_text())
    assert count
    desk.file.write_text(text)
    desk.succeed("trust")


def list_served(hub: FakeHost) -> list[str]:
    return [guest.name.raw for guest in hub.guests]


@pytest.mark.parametrize(
    ("hostname", "pattern", "replacement"),
    [
        ("192.168.7.5", r"accept-routes = .*", ""),
        ("192.168.7.5", r"allow = .*7\.0/24:22.*\n(.*)\nroutes = .*", r"\1"),
        ("192.168.7.5", r'\["gw\*"\]', '["@gw"]\nmembers = ["gw1"]\nallow = ""\n["gw*"]\nallow = []'),
        ("45.33.1.9", "exit = true", "names = true"),
        ("db1.mesh", "exit = true", ""),
    ],
)
def test_a_subnet_an_exit_or_a_name_that_a_login_needs_only_goes_if_its_source_is_named(
    desk: Desk, hostname: str, pattern: str, replacement: str
) -> None:
    network = desk.network
    network.source_address = ip_address(find_address(desk, "anna-mac"))
    network.configurations["db1"] = f"hostname {hostname}\n"
    network.addresses["db1.mesh"] = [str(network.hosts["db1"].address)]
    del network.configurations["hub1"]
    commit(desk, pattern, replacement)

    def describe_way_in() -> object:
        gateway = network.hosts["gw1"].settings
        return network.hosts["hub1"].guests[0], gateway.get("WESHER_ROUTES"), gateway["WESHER_ALLOW"]

    before = describe_way_in()
    assert (desk.run("apply --yes").status, describe_way_in()) == (1, before)
    desk.succeed("apply --yes --cut-off anna-mac")
    assert describe_way_in() != before


def test_a_hub_that_the_file_drops_keeps_its_guests_network_for_a_login_to_another_node(
    desk: Desk, hub1: FakeHost
) -> None:
    desk.network.source_address = ip_address(find_address(desk, "anna-mac"))
    desk.network.configurations = {"db1": f"hostname {desk.network.hosts['db1'].address}\n"}
    routes = hub1.settings["WESHER_ROUTES"]
    commit(desk, r"\[(anna-mac|bob-phone)\]\n(\S.*\n)+|guest-(net|endpoint|key) = .*", "")
    assert (desk.run("apply --yes").status, list_served(hub1)) == (1, ["anna-mac"])
    assert hub1.settings["WESHER_ROUTES"] == routes


@pytest.mark.parametrize("target", ["db1", "gw1"])
def test_the_guests_only_leave_a_hub_without_ssh_if_the_guest_that_logs_in_through_it_is_named(
    desk: Desk, hub1: FakeHost, target: str
) -> None:
    """The hub can't object, so both the new hub and the other nodes must notice that the replies would go elsewhere."""
    host = desk.network.hosts[target]
    desk.network.source_address = ip_address(find_address(desk, "anna-mac"))
    desk.network.configurations[target] = f"hostname {host.address}\n"
    hub1.fall_silent()

    file = tomlkit.parse(desk.file.read_text()).unwrap()
    for key in ("guest-net", "guest-endpoint", "guest-key"):
        file["db1"][key] = file["hub1"].pop(key)
    for guest in ("anna-mac", "bob-phone"):
        file[guest]["guest-of"] = "db1"
    desk.file.write_text(tomlkit.dumps(file))
    desk.succeed("trust")

    desk.run("apply --yes")
    assert host.settings["WESHER_ACCEPT_ROUTES"].endswith("=hub1")
    desk.run("apply --yes --cut-off anna-mac")
    assert "=hub1" not in host.settings.get("WESHER_ACCEPT_ROUTES", "")


def test_behind_nat_each_node_protects_the_login_that_it_sees(desk: Desk, hub1: FakeHost) -> None:
    desk.network.source_address = ip_address("172.17.0.2")
    hub1.ssh_connection = f"{find_address(desk, 'anna-mac')} 40000 {hub1.address} 22"
    commit(desk, r"\[(anna-mac|bob-phone)\]\n(\S.*\n)+", "")
    assert (desk.run("apply --yes").status, list_served(hub1)) == (1, ["anna-mac"])


@pytest.mark.parametrize("liar", ["hub1", "db1"])
def test_no_nodes_word_holds_up_a_revocation(desk: Desk, hub1: FakeHost, liar: str) -> None:
    host = desk.network.hosts[liar]
    host.ssh_connection = f"{find_address(desk, 'bob-phone')} 40000 {host.address} 22"
    desk.succeed("revoke bob-phone --yes")
    assert list_served(hub1) == ["anna-mac"]


@pytest.mark.parametrize(
    ("source", "command"),
    [
        ("anna-mac", "revoke anna-mac"),
        ("anna-mac", "remove hub1"),
        ("anna-mac", "revoke hub1"),
        ("anna", "revoke anna"),
    ],
)
def test_a_revocation_that_would_end_the_owners_way_in_needs_its_source_named(
    desk: Desk, source: str, command: str
) -> None:
    network = desk.network
    address = network.hosts[source].address if source in network.hosts else find_address(desk, source)
    network.source_address = ip_address(address)
    network.configurations["db1"] = f"hostname {network.hosts['db1'].address}\n"

    done = desk.run(f"{command} --yes")
    assert (done.status, network.list_hosts_that_ran("Deliver"), network.list_hosts_that_ran("Retire")) == (1, [], [])
    desk.succeed(f"{command} --yes {re.findall('--cut-off .*', done.screen)[-1]}")


@pytest.mark.parametrize("verb", ["remove", "revoke"])
def test_the_only_gateway_on_the_way_to_a_node_needs_its_source_named_too(desk: Desk, verb: str) -> None:
    desk.network.source_address = ip_address(find_address(desk, "anna-mac"))
    desk.network.configurations["db1"] = "hostname 192.168.7.5\n"
    assert (desk.run(f"{verb} gw1 --yes").status, desk.network.list_hosts_that_ran("Deliver")) == (1, [])
    desk.succeed(f"{verb} gw1 --yes --cut-off anna-mac")


def test_a_guest_that_was_added_by_hand_is_spared_if_it_carries_a_login(desk: Desk, hub1: FakeHost) -> None:
    gw1 = desk.network.hosts["gw1"]
    desk.network.source_address = gw1.add_guest_by_hand("mine")
    assert desk.run("revoke mine bob-phone --yes").status == 1
    assert (list_served(gw1), list_served(hub1)) == (["mine"], ["anna-mac"])
    desk.succeed("revoke mine --yes --cut-off mine")
    assert list_served(gw1) == []


def test_a_node_that_calls_the_owners_guest_revoked_keeps_no_other_from_closing(desk: Desk, hub1: FakeHost) -> None:
    hosts = desk.network.hosts
    desk.network.source_address = ip_address(find_address(desk, "anna-mac"))
    desk.network.configurations["db1"] = f"hostname {hosts['db1'].address}\n"
    hosts["gw1"].false_facts["retired"] = Retired(keys=(hub1.guests[0].public_key,))
    commit(desk, r', "bob\*:443"', "")
    assert desk.run("apply --yes").status == 1

    settings = hosts["db1"].settings
    assert (settings["WESHER_ALLOW"], settings["WESHER_GUESTS"].partition("=")[0]) == ("anna*:22", "anna-mac")
    assert (settings["WESHER_ACCEPT_ROUTES"].endswith("=hub1"), "anna-mac" in list_served(hub1)) == (True, True)


def test_the_login_of_a_node_is_protected_by_the_name_in_its_certificate(desk: Desk) -> None:
    db1 = desk.network.hosts["db1"]
    desk.network.source_address = desk.network.hosts["anna"].address
    desk.network.configurations["db1"] = f"hostname {db1.address}\n"
    commit(desk, r"anna\*:22", "anna-*:22")
    assert desk.run("apply --yes").status == 1
    assert "anna*:22" in db1.settings["WESHER_ALLOW"]
    desk.succeed("apply --yes --cut-off anna")
