"""`wesher guest add --exit`, which includes --names, on installed machines with other DNS servers and firewalls."""

from __future__ import annotations

import re
import select
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.deploy.lan import ADDRESS, plug_in
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import main_pid, status
from tests.deploy.packages import boot_with_packages
from tests.deploy.quick_start import SUDO
from tests.deploy.releases import LATER, RUN, Layers, on_each_debian
from tests.lab import Lab, Node, until
from tests.lab.guests import FILE, connect, look_up
from tests.lab.namespaces import inside
from tests.lab.resolver import RESOLVER_ADDRESS, Resolver
from wesher.common.dns.messages import encode_query

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SERVICE = "wesher-names"
WEBSITE, OWN_SITE, METADATA = "www.example.org", "own.example.org", "169.254.169.254"
ADD = ("wesher", "guest", "add", "laptop", "--exit", "--endpoint", ADDRESS)

RESOLVERS = {
    "systemd-resolved": f"""
        systemctl unmask systemd-resolved; systemctl start systemd-resolved
        ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        printf '[Resolve]\\nDNS={RESOLVER_ADDRESS}\\n' >/etc/systemd/resolved.conf""",
    "dnsmasq": f"""
        echo nameserver 127.0.0.1 >/etc/resolv.conf
        echo host-record={WEBSITE},{RESOLVER_ADDRESS} >/etc/dnsmasq.d/website
        echo server={RESOLVER_ADDRESS} >/etc/dnsmasq.d/upstream""",
}
"""How to make each the machine's resolver. Debian's dnsmasq has port 53 of every address."""

FIREWALLS = {
    "ufw": ("ufw allow in on wgoverlay; ufw --force enable", "ufw reload"),
    "firewalld": ("systemctl start firewalld", "firewall-cmd --reload"),
}
"""How to enable each, and how to reload it."""


@pytest.fixture
def lan() -> Iterator[Lab]:
    """Return a network with a laptop, and with a resolver that also plays the website and the metadata service."""
    with Lab(1) as lab:
        resolver = Resolver(lab)
        resolver.records |= {WEBSITE: RESOLVER_ADDRESS, OWN_SITE: "45.33.9.10"}
        lab.nodes[-1].inside.ip(f"address add {METADATA}/32 dev eth0")
        with resolver.serving():
            yield lab


def start_node(machine: Machine, lan: Lab, port: str = "port100") -> None:
    plug_in(machine, lan, port)
    machine.run_ok("ip", "route", "add", "default", "dev", "host0")
    machine.write("/etc/resolv.conf", f"nameserver {RESOLVER_ADDRESS}\n")
    machine.run_ok("systemctl", "enable", "--now", "wesher")


def has_internet(laptop: Node) -> bool:
    """Return whether the website answers over UDP. A ping wouldn't tell, because ufw forwards those by default."""
    with inside(laptop.inside), socket.socket(type=socket.SOCK_DGRAM) as asking:
        asking.sendto(encode_query(WEBSITE), (RESOLVER_ADDRESS, 53))
        return bool(select.select([asking], [], [], 2)[0])


def await_service(machine: Machine, laptop: Node, when: str) -> None:
    """Wait until the laptop knows the node's name and has the Internet, and check that it has no more."""
    address = status(machine)["node"]["overlay_addr"]
    until(lambda: look_up(laptop, "node1.mesh") == address, 60, f"{when}, the node has a name")
    until(lambda: laptop.ping(WEBSITE), 30, f"{when}, the laptop reaches the website")
    until(lambda: has_internet(laptop), 30, f"{when}, the laptop can do more than ping")
    machine.run_ok("ping", "-c1", METADATA)
    assert not laptop.ping(METADATA)
    assert machine.run("wesher", "status", "--check").out == ""


@on_each_debian
def test_names_last_through_a_boot_and_an_upgrade_and_end_with_an_uninstall(
    lan: Lab, factory: MachineFactory, releases: Path, layers: Callable[..., Layers]
) -> None:
    laptop = lan.nodes[0]
    with factory.machine(releases, layers(RUN)) as machine:
        start_node(machine, lan)
        machine.run_ok("systemctl", "mask", SERVICE)
        refused = machine.run(*ADD)
        assert (refused.out, "name server is not responding" in refused.err) == ("", True), refused
        assert machine.run("sh", "-c", f"test -e {FILE} || ip link show wesher-guests").status != 0
        machine.run_ok("systemctl", "unmask", SERVICE)

        machine.run_ok(*ADD)
        machine.run_ok("wesher", "guest", "remove", "laptop")
        until(lambda: machine.run("systemctl", "is-active", SERVICE).out == "inactive\n", 10, "the server has exited")
        connect(laptop, machine.run_ok(*ADD))
        await_service(machine, laptop, "at first")
        process = machine.run_ok("cat", f"/proc/{main_pid(machine, SERVICE)}/status")
        assert "Uid:\t0\t" not in process
        assert f"CapPrm:\t{0:016}" in process
        there = machine.layer()

    with factory.machine(releases, there) as machine:
        start_node(machine, lan, "port101")
        await_service(machine, laptop, "after a boot")
        assert RUN.install(machine, LATER).status == 0
        assert LATER in machine.run_ok("readlink", f"/proc/{main_pid(machine, SERVICE)}/exe")
        await_service(machine, laptop, "after an upgrade")
        machine.run_ok("systemctl", "kill", "--signal=KILL", SERVICE)
        await_service(machine, laptop, "after a crash")

        assert RUN.uninstall(machine).status == 0
        assert not re.search("5787|:653 |wesher", machine.run_ok("sh", "-c", "ip rule; ss -lntu; nft list ruleset"))


@pytest.mark.parametrize("resolver", RESOLVERS)
def test_names_get_along_with_the_resolver_of_the_host(
    resolver: str, lan: Lab, factory: MachineFactory, releases: Path, layers: Callable[..., Layers]
) -> None:
    """Either may start first. The resolver knows the operator's hosts lines, but the guest must not."""
    laptop = lan.nodes[0]
    with boot_with_packages(factory, releases, layers(RUN), [resolver]) as machine:
        machine.run_ok("sh", "-c", "rm /etc/resolv.conf; echo 45.33.9.9 secret >>/etc/hosts")
        machine.run_ok("sh", "-c", f"echo 127.0.1.1 {OWN_SITE} >>/etc/hosts")
        start_node(machine, lan)
        machine.run_ok("sh", "-ec", f"{RESOLVERS[resolver]}\nsystemctl restart {resolver}")
        connect(laptop, machine.run_ok(*ADD))
        await_service(machine, laptop, "at first")
        assert look_up(laptop, WEBSITE, over_tcp=True) == RESOLVER_ADDRESS
        assert look_up(laptop, "secret") is None
        assert look_up(laptop, OWN_SITE) == "45.33.9.10"
        machine.run_ok("systemctl", "restart", resolver)
        await_service(machine, laptop, f"after a restart of {resolver}")


@pytest.mark.parametrize("firewall", FIREWALLS)
def test_the_printed_commands_open_the_firewall_of_the_host_for_good(
    firewall: str, lan: Lab, factory: MachineFactory, releases: Path, layers: Callable[..., Layers]
) -> None:
    laptop = lan.nodes[0]
    enable, reload = FIREWALLS[firewall]
    with boot_with_packages(factory, releases, layers(RUN), [firewall, "netbase"]) as machine:
        machine.write("/usr/local/bin/sudo", SUDO, "755")
        machine.run_ok("sh", "-ec", enable)
        start_node(machine, lan)
        added = machine.run(*ADD)
        print(added.err)
        *fixes, opening = re.findall("; run: (.*)", added.err)
        assert "51821" in opening
        machine.run_ok("sh", "-ec", opening)
        connect(laptop, added.out)
        until(lambda: laptop.ping(status(machine)["node"]["overlay_addr"]), 30, "the tunnel is up")
        assert not has_internet(laptop)
        assert (look_up(laptop, "node1.mesh") is None) == ("drops the guests' DNS queries" in added.err)
        assert "drops forwarded packets" in machine.run("wesher", "status", "--check").out

        for fix in fixes:
            machine.run_ok("sh", "-ec", fix)
        await_service(machine, laptop, "after the fixes")
        machine.run_ok("sh", "-ec", reload)
        await_service(machine, laptop, "after a reload")
