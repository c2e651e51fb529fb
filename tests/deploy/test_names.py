"""The names of docs/guides/subnets.md, under systemd, with a real systemd-resolved and wg-quick guests.

hub1 serves the guests and has systemd-resolved, gw1 is the office's gateway, web1 has the wiki, and old1 runs the
earlier release. Bob may reach the NAS, and Carl only the wiki.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import main_pid, status
from tests.deploy.packages import install_packages
from tests.deploy.releases import EARLIER, NOW, RUN, Layers, Way
from tests.deploy.test_owner import open_sites
from tests.deploy.test_team import Team
from tests.lab import Node, pages, until
from tests.lab.datagrams import open_socket
from tests.lab.guests import look_up
from tests.lab.resolver import Resolver

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

NODES: Final = ("hub1", "gw1", "web1", "old1")
ROUTER, NAS, PRINTER = "192.168.7.1", "192.168.7.20", "192.168.7.30"
PUBLIC_DNS, STRANGER = "192.168.77.53", "45.33.9.9"
RULES: Final = f"""
["hub*"]
accept-routes = ["192.168.7.0/24=gw1"]
allow = []
["gw*"]
routes = ["192.168.7.0/24"]
allow = ["bob-*:{NAS}:445", "hub1:{ROUTER}:53"]
["web*"]
allow = ["bob-*:443", "carl-*:443"]
"""
OLD_RULES: Final = '["old*"]\nallow = []\n'
WITHOUT_NAMES: Final = 'aliases = ""\nsplit-dns = ""\n'
USE_RESOLVED: Final = f"""
printf '[Resolve]\\nDNS={PUBLIC_DNS}\\nLLMNR=no\\nCache=no\\n' >/etc/systemd/resolved.conf
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
systemctl unmask systemd-resolved; systemctl enable systemd-resolved; systemctl restart systemd-resolved
"""
# One lookup as early in the boot as a service can expect the network, and then five per second.
KEEP_LOOKING_UP: Final = """
cat >/etc/systemd/system/lookups.service <<'END'
[Unit]
After=network.target
[Service]
ExecStart=sh -c 'while :; do timeout 0.2 getent ahosts early.office.example & sleep 0.2; done'
[Install]
WantedBy=multi-user.target
END
systemctl enable --now lookups
"""


@dataclass
class Office:
    team: Team
    router: Resolver
    public_dns: Resolver


@pytest.fixture
def office(factory: MachineFactory, upgrade_releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Office]:
    with open_sites(factory, upgrade_releases, layers) as make_site, ExitStack() as stack:
        site = make_site(NODES[:3], NODES[3:])
        assert RUN.install(site.servers["old1"], EARLIER).status == 0
        install_packages(factory, site.servers["hub1"], ["systemd-resolved"])
        site.servers["hub1"].run_ok("sh", "-ec", USE_RESOLVED)

        hosts, internet, gateway = site.lan.add_node(), site.lan.add_node(), site.servers["gw1"]
        hosts.inside.ip(f"link add name lan type veth peer name lan netns {gateway.pid}", "link set dev lan up")
        hosts.inside.ip(f"address add {ROUTER}/24 dev lan", f"address add {NAS}/24 dev lan")
        gateway.run_ok("sh", "-ec", "ip address add 192.168.7.2/24 dev lan; ip link set lan up")
        internet.inside.ip("address flush dev eth0", f"address add {PUBLIC_DNS}/24 dev eth0")

        router, public_dns = Resolver(site.lan, hosts, ROUTER), Resolver(site.lan, internet, PUBLIC_DNS)
        router.records |= {"printer.office.example": PRINTER, "vpn.office.example": "192.168.7.2"}
        public_dns.records |= dict.fromkeys(("printer.office.example", "www.example.org"), STRANGER)
        stack.enter_context(router.serving())
        stack.enter_context(public_dns.serving())

        team = Team(site, pids={"nas": hosts.inside.pid}, addresses={"nas": NAS})
        team.run(f"wesher-owner init --yes {' '.join(NODES)}")
        team.addresses |= {name: status(server)["node"]["overlay_addr"] for name, server in site.servers.items()}
        team.check_out(team.read() + RULES + OLD_RULES)
        team.run("wesher-owner apply --yes")
        team.add("bob-laptop", "--names --endpoint 192.168.77.11")
        team.add("carl-pc", "--names")
        yield Office(team, router, public_dns)


def resolve(machine: Machine, name: str) -> str | None:
    """Return the address that a program on the machine gets, or for an address, its name."""
    if name[0].isdigit():
        return machine.run_ok("getent", "hosts", name).split()[1]
    addresses = re.findall(r"(\S+) +STREAM", machine.run("getent", "ahosts", name).out)
    assert len(addresses) <= 1
    return addresses[0] if addresses else None


def look_up_name(device: Node, address: str) -> str | None:
    found = device.run("getent", "--service=dns", "hosts", address, check=False).stdout
    return found.split()[1] if found else None


def list_written(machine: Machine) -> set[str]:
    return set(re.findall(r"(?m)^\d\S+\t(\S+)\t# ! managed", machine.run_ok("cat", "/etc/hosts")))


def await_names(office: Office, wiki: str) -> None:
    """Wait until the names work alike on hub1 and on Bob's laptop, and check what Carl gets."""
    team = office.team
    expected = dict.fromkeys(("wiki", "wiki.mesh"), team.addresses[wiki]) | dict.fromkeys(("nas", "nas.mesh"), NAS)
    expected |= {f"{name}{domain}": team.addresses[name] for name in ("web1", "old1") for domain in ("", ".mesh")}
    expected |= {"hub1.mesh": team.addresses["hub1"], "printer.office.example": PRINTER, "www.example.org": STRANGER}
    bob, carl = team.devices["bob-laptop"], team.devices["carl-pc"]
    for ask in (partial(resolve, team.site.servers["hub1"]), partial(look_up, bob)):
        for name, address in expected.items():
            until(lambda: ask(name) == address, 60, f"{name} is {address}")  # noqa: B023 - called at once

    assert resolve(team.site.servers["hub1"], team.addresses["web1"]) == "web1"
    assert (look_up_name(bob, team.addresses["web1"]), look_up_name(bob, NAS)) == ("web1.mesh", "nas.mesh")
    assert "www.example.org" not in office.router.asked
    assert "printer.office.example" not in office.public_dns.asked

    until(lambda: look_up(carl, "wiki") == team.addresses[wiki], 60, "Carl has the wiki's name")
    assert (look_up(carl, "nas"), look_up_name(carl, NAS)) == (None, None)
    assert look_up(carl, "printer.office.example") == STRANGER
    office.public_dns.asked.clear()


def test_names_through_a_change_an_upgrade_a_reboot_and_a_revocation(office: Office) -> None:
    team, site = office.team, office.team.site
    hub, gateway, web, old = site.servers.values()
    bob = team.devices["bob-laptop"]
    names = pages.SUBNETS.list_blocks("toml")[1]

    def edit(before: str, after: str) -> None:
        assert before in team.read()
        team.check_out(team.read().replace(before, after))

    # A later section leaves a node out.
    edit(OLD_RULES, names + OLD_RULES + WITHOUT_NAMES)
    team.run("wesher-owner apply --yes")
    await_names(office, wiki="web1")
    assert list_written(old).isdisjoint({"wiki", "nas"})
    assert (resolve(gateway, "nas"), resolve(web, "nas"), resolve(web, "wiki")) == (NAS, None, team.addresses["web1"])

    # The names have opened nothing.
    team.pids |= {name: server.pid for name, server in site.servers.items()}
    assert team.scan("bob-laptop", (*NODES, "nas")) == {("web1", 443), ("nas", 445)}
    assert team.scan("carl-pc", (*NODES, "nas")) == {("web1", 443)}
    assert team.scan("old1", NODES[:3]) == set()
    with open_socket(team.pids["nas"], kind=socket.SOCK_STREAM) as listener:
        listener.bind((NAS, 445))
        listener.listen()
        assert "has nas as an alias" in team.run(pages.SUBNETS.find("wesher-owner why bob-laptop"))
    assert "would hide the node" in web.run("wesher", "set", "aliases+=gw1=web1").err

    # An alias moves without a restart.
    helper = main_pid(hub, "wesher-privhelper")
    edit("wiki=web1", "wiki=old1")
    team.run("wesher-owner apply --yes")
    assert (resolve(hub, "wiki"), main_pid(hub, "wesher-privhelper")) == (team.addresses["old1"], helper)

    # The names outlast an upgrade.
    old.run_ok("wesher", "set", "aliases=wiki=old1,nas=192.168.7.20", "accept-routes=192.168.7.0/24")
    assert RUN.install(old, NOW).status == 0
    until(lambda: {"web1.mesh", "wiki", "nas"} <= list_written(old), 30, "the upgraded node has the names")

    # While wesher is stopped, the aliases and the domain stay, and lead nowhere.
    hub.run_ok("sh", "-ec", KEEP_LOOKING_UP)
    for command in ("restart wesher", "restart wesher-privhelper", "kill -s KILL wesher", "stop wesher"):
        hub.run_ok("systemctl", *command.split())
        until(lambda: hub.run("systemctl", "start", "wesher").status == 0, 60, "wesher runs again")
        until(lambda: "wesher-dns" not in hub.run_ok("ip", "link"), 30, "the placeholder has gone")
    hub.run_ok("systemctl", "stop", "wesher", "wesher-privhelper")
    assert (resolve(hub, "printer.office.example"), resolve(hub, "www.example.org")) == (None, STRANGER)
    for name, address in (("wiki", team.addresses["old1"]), ("nas", NAS)):
        assert resolve(hub, name) == address
        assert hub.run("ip", "route", "get", address).status != 0
    assert "nas" not in hub.run_ok("wesher", "release-name")
    assert look_up(bob, "printer.office.example") is None

    # After a power cut, and a restart of systemd-resolved.
    hub = site.reboot("hub1")
    assert (resolve(hub, "wiki"), resolve(hub, "nas")) == (team.addresses["old1"], NAS)
    until(lambda: hub.run("systemctl", "is-active", "wesher").status == 0, 60, "wesher has started")
    assert "early.office.example" in office.router.asked
    assert "early.office.example" not in office.public_dns.asked
    hub.run_ok("systemctl", "disable", "--now", "lookups")
    assert "ordering cycle" not in hub.run_ok("journalctl", "--boot")
    await_names(office, wiki="old1")
    assert "not found" in hub.run("resolvectl", "query", "nothing.office.example").err
    hub.run_ok("systemctl", "restart", "systemd-resolved")
    assert resolve(hub, "printer.office.example") == PRINTER
    site.await_no_complaint("hub1")

    # If systemd-resolved loses the domain, it comes back.
    hub.run_ok("resolvectl", "revert", "wgoverlay")
    until(lambda: resolve(hub, "printer.office.example") == PRINTER, 30, "the domain is back")
    office.public_dns.asked.clear()

    # Without the gateway, the domain's queries go nowhere else, and a contact in it is still found.
    gateway.run_ok("systemctl", "stop", "wesher", "wesher-privhelper")
    assert (look_up(bob, "printer.office.example"), resolve(hub, "printer.office.example")) == (None, None)
    assert "printer.office.example" not in office.public_dns.asked
    office.public_dns.records["vpn.office.example"] = "192.168.77.13"
    hub.run_ok("wesher", "set", "join=vpn.office.example")
    assert "vpn.office.example" in office.public_dns.asked
    gateway.run_ok("systemctl", "start", "wesher")

    # A revoked node takes its alias with it, and a domain goes with its line.
    team.run("wesher-owner revoke old1 --yes")
    until(lambda: list_written(hub).isdisjoint({"old1", "old1.mesh", "wiki", "wiki.mesh"}), 30, "its names are gone")
    until(lambda: look_up(bob, "wiki") is None, 10, "the guests know that too")
    edit(f'split-dns = ["office.example={ROUTER}"]', "")
    team.run("wesher-owner apply --yes")
    assert resolve(hub, "printer.office.example") == STRANGER
    until(lambda: look_up(bob, "printer.office.example") == STRANGER, 30, "the guests ask the public DNS")
    assert "wesher-dns" not in hub.run_ok("ip", "link")
    assert "wesher-domains" not in hub.run_ok("ls", "/etc/systemd/system/multi-user.target.wants")

    # Only leaving gives the domain back.
    hub.run_ok("wesher", "set", f"split-dns=office.example={ROUTER}")
    assert resolve(hub, "printer.office.example") == PRINTER
    hub.run_ok("systemctl", "kill", "-s", "USR1", "wesher")  # it exits without systemd having asked
    until(lambda: hub.run("systemctl", "is-active", "wesher").out.strip() == "inactive", 60, "wesher has exited")
    assert resolve(hub, "printer.office.example") is None
    hub.run_ok("wesher", "leave")
    assert resolve(hub, "printer.office.example") == STRANGER
    assert "wesher-domains" not in hub.run_ok("ls", "/etc/systemd/system/multi-user.target.wants")
