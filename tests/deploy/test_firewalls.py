"""Servers with a real ufw, firewalld or iptables, on which each fix is pasted as it was printed."""

from __future__ import annotations

import json
import re
from typing import Final

import pytest

from tests.deploy import test_owner
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.packages import install_packages
from tests.deploy.quick_start import SUDO
from tests.deploy.test_owner import ANSWERS, MakeSite, Site
from tests.lab import pages, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

make_site = test_owner.make_site

UFW: Final = f"{pages.NETWORKING.find('sudo ufw allow 7946')}ufw --force enable\n"
IPTABLES: Final = (
    "for rule in '-i lo' '-i host0' '-m state --state ESTABLISHED'; do {0} -A INPUT $rule -j ACCEPT; done\n"
)
FIREWALLD: Final = """
systemctl start firewalld
firewall-cmd --permanent --add-port=7946/tcp --add-port=7946/udp --add-port=51820/udp
firewall-cmd --permanent --remove-service=ssh
firewall-cmd --reload
"""
FIREWALLS: Final = {
    "ufw": ("ufw", UFW),
    "ufw with a denial": ("ufw", f"{UFW}ufw default allow incoming; ufw deny in on wgoverlay"),
    "ufw on iptables-legacy": ("ufw", f"update-alternatives --set iptables /usr/sbin/iptables-legacy\n{UFW}"),
    "a rule in front of ufw": ("ufw", f"{UFW}iptables -I INPUT -i wg+ -m state --state NEW -j DROP"),
    "firewalld": ("firewalld", FIREWALLD),
    "firewalld by source": ("firewalld", f"firewall-offline-cmd --zone=drop --add-source=10.0.0.0/8{FIREWALLD}"),
    "iptables-legacy": ("ufw", f"{IPTABLES}{{0}} -A INPUT -j REJECT".format("iptables-legacy")),
}
"""The package of each, and the commands that leave nothing open to the mesh but wesher's ports."""


def set_up_server(site: Site, factory: MachineFactory, package: str, commands: str) -> Machine:
    """Return db1, which has sshd on port 22, and on 5432 in place of a database."""
    db1 = site.servers["db1"]
    db1.write("/usr/local/bin/sudo", SUDO, "755")
    install_packages(factory, db1, [package, "netbase"])
    db1.run_ok("sh", "-ec", f"systemd-run /usr/sbin/sshd -Dp 5432\n{commands}")
    return db1


def list_open_ports(client: Machine, host: str = "db1") -> list[int]:
    return [
        port for port in (22, 5432) if not client.run("timeout", "2", "bash", "-c", f"</dev/tcp/{host}/{port}").status
    ]


def paste(machine: Machine, output: str) -> None:
    machine.run_ok("sh", "-ec", re.findall("run: (sudo .*)", output)[0])


@pytest.mark.cures("INGRESS_CLOSED", "INGRESS_LIMITED")
@pytest.mark.parametrize("firewall", FIREWALLS)
def test_join_and_the_health_check_say_how_to_open_one_port_or_all(
    firewall: str, make_site: MakeSite, factory: MachineFactory
) -> None:
    site = make_site(["web1", "db1"], [])
    web1, db1 = site.servers["web1"], set_up_server(site, factory, *FIREWALLS[firewall])
    web1.run_ok("systemctl", "enable", "--now", "wesher")
    token = web1.run_ok("wesher", "invite")
    joined, checked = db1.run("wesher", "join", stdin=token), db1.run("wesher", "status", "--check")
    until(lambda: web1.run("getent", "hosts", "db1").out, 30, "web1 has the name")
    assert (joined.status, checked.status, list_open_ports(web1)) == (0, 4, [])
    assert checked.out in joined.err

    outside = list_open_ports(web1, "192.168.77.12")
    db1.run_ok("sh", "-ec", re.findall("`(.*PORT.*)`", checked.out)[0].replace("PORT", "5432"))
    assert (list_open_ports(web1), db1.run_ok("sh", "-c", "wesher status --check 2>&1")) == ([5432], "")

    paste(db1, db1.run("wesher", "join", stdin=token).err)
    assert (list_open_ports(web1), list_open_ports(web1, "192.168.77.12")) == ([22, 5432], outside)
    assert db1.run("wesher", "join", stdin=token).err == ""


@pytest.mark.cures("ALLOWED_PORT_CLOSED", "SERVICE_SILENT", "INGRESS_UNKNOWN")
def test_init_stops_before_ufw_costs_the_owner_the_login(make_site: MakeSite, factory: MachineFactory) -> None:
    """The server admits ssh only from the laptop's own address, and the laptop knows it as db1 in the DNS."""
    site = make_site(["db1"], [])
    laptop, db1 = site.laptop, set_up_server(site, factory, "ufw", f"ufw allow from 192.168.77.10\n{UFW}")
    install_packages(factory, laptop, ["dnsmasq-base"])
    laptop.run_ok("dnsmasq", "--no-hosts", "--no-resolv", "--local=/#/", "--host-record=db1,192.168.77.11")
    laptop.run_ok("sed", "-i", "/^Hostname/d", "/root/.ssh/config")
    laptop.write("/root/mesh.toml", '["*"]\nallow = ["laptop+ci-*:22+5432"]\n')

    refused = site.type("wesher-owner init db1 local", {**ANSWERS, r"anyway\? \[y/N\] ": "n"})
    assert (refused.status, laptop.run("ssh", "-oConnectTimeout=9", "db1", "true").status) == (1, 0)
    db1.run_ok("sh", "-ec", pages.NETWORKING.find("sudo ufw allow in on wgoverlay to").replace("5432", "22"))
    for command in ("init db1 local", "status", "plan", "access db1:5432"):
        assert "sudo ufw allow in on wgoverlay\n" in site.follow(f"wesher-owner {command}").screen
    assert list_open_ports(laptop) == [22]
    findings = json.loads(laptop.run_ok("wesher", "check", "--json"))["findings"]
    assert [one["level"] for one in findings if one["what"] in ("hosts file", "access rules")] == ["ok", "ok"]

    paste(db1, laptop.run("wesher", "why", "db1", "5432").out)
    assert (list_open_ports(laptop), "ufw" in site.follow("wesher-owner status").screen) == ([22, 5432], False)
    db1.run_ok("mv", "/usr/sbin/nft", "/root")
    assert "nftables" in db1.run("wesher", "status", "--check").err
    db1.run_ok("mv", "/root/nft", "/usr/sbin")
    assert db1.run("wesher", "status", "--check").err == ""


@pytest.mark.parametrize("stays_public", [True, False])
def test_the_status_blames_the_node_on_which_ufw_was_turned_on(
    stays_public: bool, make_site: MakeSite, factory: MachineFactory
) -> None:
    """Unless its address is fixed, the node soon carries on as if it were behind NAT, and only a warning remains."""
    site = make_site(["db1", "web1"], [])
    if stays_public:
        site.servers["db1"].run_ok("wesher", "set", "advertise-addr=192.168.77.11")
    site.follow("wesher-owner init db1 web1")
    db1 = set_up_server(site, factory, "ufw", "ufw allow 22/tcp; ufw --force enable")
    if not stays_public:
        until(lambda: status(db1)["node"]["hidden"], 60, "it has detected the firewall")
        site.await_no_complaint("db1")
        assert list_open_ports(site.servers["web1"]) == [22]
    closed, healthy = json.loads(site.laptop.run("sh", "-c", "cd; wesher-owner status --json").out)["nodes"]
    assert healthy["state"] in ("ok", "affected"), healthy
    paste(db1, closed["problems" if stays_public else "warnings"][0])
    until(lambda: site.servers["web1"].run("wesher", "why", "db1").status == 0, 30, "no step is broken")
    site.await_no_complaint("db1", "web1")
