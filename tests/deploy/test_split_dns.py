"""Split DNS on a laptop whose other networks and settings compete with it, with the real systemd-resolved,
systemd-networkd, NetworkManager and dnsmasq.

The mesh's gateway leads to the office and its resolver. `wifi` leads to a café, whose router has DHCP and answers for
every name. Each is a network namespace in the laptop's machine.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import connect, main_pid, start_pair
from tests.deploy.packages import boot_with_packages, install_packages
from tests.deploy.releases import EARLIER, NOW, RUN, Layers, Way
from tests.lab import until
from tests.lab.faults import assert_reports
from wesher.common.rpc.protocol import ReviewSettings, encode
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

ROUTER, WIKI, STRANGER, CAFE = "192.168.7.1", "192.168.7.20", "45.33.9.9", "192.168.50.1"
SPLIT: Final = ("accept-routes=192.168.7.0/24", f"split-dns=office.example={ROUTER}")
PLAN: Final = ReviewSettings(values=(("WESHER_LOG_LEVEL", "debug"),))

NETWORKS: Final = f"""
ip netns add office; ip netns add cafe
ip -n peer link add lan type veth peer name lan netns office
ip -n peer address add 192.168.7.2/24 dev lan; ip -n peer link set lan up
ip -n office address add {ROUTER}/24 dev lan; ip -n office address add {WIKI}/24 dev lan; ip -n office link set lan up
ip link add wifi type veth peer name lan netns cafe
ip -n cafe address add {CAFE}/24 dev lan; ip -n cafe link set lan up
systemd-run --unit=office ip netns exec office dnsmasq -d -C/dev/null --no-resolv --no-hosts \
  --local=/office.example/ --address=/wiki.office.example/lab.office.example/{WIKI}
"""
USE_RESOLVED: Final = """
printf '[Resolve]\\nLLMNR=no\\nCache=no\\n' >/etc/systemd/resolved.conf
mkdir -p /etc/systemd/resolved.conf.d
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
sed -i 's/^hosts:.*/hosts: files dns/' /etc/nsswitch.conf
systemctl unmask systemd-resolved; systemctl enable systemd-resolved; systemctl restart systemd-resolved
"""
GATEWAY: Final = """
mount -t tmpfs tmpfs /run
hostname gateway
wesher gateway --watch --routes 192.168.7.0/24 &
exec wesher --state-dir /var/tmp/gateway --no-etc-hosts --routes 192.168.7.0/24 \
  --join 192.168.77.1 --cluster-key-file /root/key
"""
NETWORKD: Final = """
printf '[Match]\\nName=wifi\\n[Network]\\nDHCP=ipv4\\nIPv6AcceptRA=no\\n[DHCPv4]\\nUseDomains=yes\\n' \
  >/etc/systemd/network/10-wifi.network
systemctl unmask systemd-networkd; systemctl restart systemd-networkd
"""
NETWORK_MANAGER: Final = """
printf '[main]\\ndns=systemd-resolved\\n[keyfile]\\nunmanaged-devices=except:interface-name:wifi\\n' \
  >/etc/NetworkManager/conf.d/wifi.conf
systemctl restart NetworkManager
nmcli connection add type ethernet ifname wifi con-name wifi ipv6.method disabled
"""
RECONNECT: Final = {
    "systemd-networkd": "ip -n cafe link set lan down; networkctl reconfigure wifi; ip -n cafe link set lan up",
    "NetworkManager": "nmcli connection down wifi || true; nmcli connection up wifi",
}

_numbers = count()


@dataclass
class Laptop:
    machine: Machine

    def run(self, script: str) -> str:
        return self.machine.run_ok("sh", "-ec", script)

    def wesher(self, *words: str) -> tuple[int, str]:
        done = self.machine.run("wesher", *words)
        return done.status, done.out + done.err

    def resolve(self, name: str) -> str | None:
        addresses = re.findall(r"(\S+) +STREAM", self.machine.run("timeout", "3", "getent", "ahostsv4", name).out)
        return addresses[0] if addresses else None

    def list_domains(self, link: str) -> list[str]:
        return self.run(f"resolvectl domain {link}").partition(":")[2].split()

    def await_domains(self, link: str, *domains: str) -> None:
        until(lambda: self.list_domains(link) == [*domains], 20, f"{link} has {domains}")

    def open_cafe(self, search_domains: str) -> None:
        self.machine.run("systemctl", "stop", "cafe")
        self.run(
            "systemd-run --collect --unit=cafe ip netns exec cafe dnsmasq -d -C/dev/null --no-resolv --no-hosts "
            f"--log-queries --log-facility=/run/cafe.log --address=/#/{STRANGER} --no-ping --leasefile-ro "
            f"--dhcp-range=192.168.50.9,192.168.50.9 --dhcp-option=option:domain-search,{search_domains}"
        )

    def assert_only_office_is_asked(self, answer: str | None) -> None:
        """Also assert that the café is asked for other names."""
        label = f"n{next(_numbers)}"
        until(lambda: self.resolve(f"{label}.example.org") == STRANGER, 20, "other names resolve")
        for domain in ("wiki.office.example", "lab.office.example"):
            assert self.resolve(f"{label}.{domain}.") == answer
        assert set(re.findall(rf"query\[\w+\] {label}\.(\S+)", self.run("cat /run/cafe.log"))) == {"example.org"}

    def await_health(self) -> None:
        until(lambda: self.resolve("wiki.office.example") == WIKI, 60, "the office's name resolves")
        until(lambda: self.wesher("status", "--check")[0] == 0, 60, "the check passes")

    def expect_everywhere(self, fault: Fault) -> str:
        """Assert that `set`, the plan, the check and `why` report the fault, and return the command in its fix."""
        assert_reports(self.wesher("set", "--check", "log-level=debug")[1], fault)
        assert_reports(self.run(f"echo '{encode(PLAN).decode()}' | wesher rpc"), fault)
        status, why = self.wesher("why", "wiki.office.example")
        assert (status, f"{ROUTER} has {WIKI}" in why) == (4, True), why
        assert fault.remedy[-20:] in why
        return self.expect_problem(fault)

    def expect_problem(self, fault: Fault) -> str:
        status, check = self.wesher("status", "--check")
        assert status == 4
        assert_reports(check, fault)
        return "".join(re.findall("run: sudo (.*)", check)[-1:])


@pytest.fixture
def laptop(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Laptop]:
    with boot_with_packages(factory, releases, layers(RUN), ["systemd-resolved", "dnsmasq-base"]) as machine:
        start_pair(machine)
        machine.run_ok("sh", "-ec", NETWORKS + USE_RESOLVED)
        machine.write("/root/key", machine.run_ok("wesher", "key", "show"), "600")
        machine.write("/root/gateway", GATEWAY)
        in_namespaces = "ip netns exec peer unshare --uts --mount".split()
        machine.run_ok("systemd-run", "--unit=gateway", *in_namespaces, "sh", "-e", "/root/gateway")
        yield Laptop(machine)
        print(machine.run("journalctl", "-u", "wesher-domains*", "-u", "wesher", "--lines=40").out)
        print(machine.run("resolvectl", "status").out)


@pytest.mark.parametrize("manager", RECONNECT)
def test_no_network_gets_the_queries_by_handing_out_the_domain(
    factory: MachineFactory, laptop: Laptop, manager: str
) -> None:
    laptop.open_cafe("first.test,office.example")
    if manager == "NetworkManager":
        install_packages(factory, laptop.machine, ["network-manager"])
    laptop.run(NETWORK_MANAGER if manager == "NetworkManager" else NETWORKD)
    laptop.await_domains("wifi", "first.test", "office.example")

    # The network has the domain first. Short names go on working.
    status, said = laptop.wesher("set", *SPLIT)
    assert (status, "wifi has the DNS domain office.example" in said) == (0, True), said
    laptop.await_health()
    laptop.await_domains("wifi", "first.test")
    laptop.assert_only_office_is_asked(WIKI)
    assert laptop.list_domains("wgoverlay") == ["office.example"]

    # The next network has a longer one, and another domain of its own.
    laptop.open_cafe("second.test,lab.office.example")
    laptop.run(RECONNECT[manager])
    laptop.await_domains("wifi", "second.test")
    laptop.assert_only_office_is_asked(WIKI)

    # wesher is stopped when the next one comes.
    laptop.run("systemctl stop wesher wesher-privhelper")
    laptop.open_cafe("third.test,office.example,wiki.office.example")
    laptop.run(RECONNECT[manager])
    laptop.await_domains("wifi", "third.test")
    laptop.assert_only_office_is_asked(None)
    laptop.run(f"systemctl restart systemd-resolved {manager}")
    until(lambda: laptop.resolve("example.org") == STRANGER, 30, "the network is back")
    laptop.await_domains("wifi", "third.test")
    laptop.assert_only_office_is_asked(None)

    # The network gets its domains back.
    laptop.run("systemctl start wesher")
    laptop.await_health()
    assert laptop.wesher("set", "split-dns=")[0] == 0
    laptop.await_domains("wifi", "third.test", "office.example", "wiki.office.example")
    assert (laptop.resolve("wiki.office.example"), main_pid(laptop.machine, "wesher-domains")) == (STRANGER, 0)


@pytest.mark.cures("DOMAIN_NOT_SPLIT", "DOMAIN_ON_OTHER_LINK", "DOMAIN_LINK_ALTERED", "DOMAINS_UNWATCHED")
def test_the_domain_survives_the_hosts_other_settings(laptop: Laptop) -> None:
    laptop.open_cafe("cafe.test")
    laptop.run(NETWORKD)
    assert laptop.wesher("set", *SPLIT)[0] == 0
    laptop.await_health()

    for setting in ("DNSOverTLS=yes", "DNSSEC=yes"):
        laptop.run(f"printf '[Resolve]\\n{setting}\\n' >/etc/systemd/resolved.conf.d/hardened.conf")
        laptop.run("systemctl restart systemd-resolved")
        assert laptop.resolve("wiki.office.example") == WIKI
    laptop.run("rm /etc/systemd/resolved.conf.d/hardened.conf; systemctl restart systemd-resolved")

    # Another VPN that loses its only domain must not get all other queries instead.
    laptop.run("ip link add vpn type veth peer name vpn-end; ip address add 172.30.0.1/24 dev vpn")
    laptop.run("ip link set vpn up; ip link set vpn-end up; resolvectl dns vpn 172.30.0.2")
    laptop.run("resolvectl domain vpn '~Lab.Office.Example'")
    laptop.await_domains("vpn", "~wesher.invalid")
    assert laptop.run("resolvectl default-route vpn").split()[-1] == "no"
    laptop.assert_only_office_is_asked(WIKI)

    # The unit repairs each of these, unless it has been stopped.
    for damage, fault in (
        ("true", Fault.DOMAINS_UNWATCHED),
        ("resolvectl revert wgoverlay", Fault.DOMAIN_NOT_SPLIT),
        ("resolvectl dnssec wgoverlay allow-downgrade", Fault.DOMAIN_LINK_ALTERED),
        ("resolvectl domain wifi cafe.test '~office.example'", Fault.DOMAIN_ON_OTHER_LINK),
    ):
        laptop.run(f"systemctl stop wesher-domains; {damage}")
        laptop.run(laptop.expect_problem(fault))
    laptop.run("resolvectl revert wifi")
    laptop.await_health()

    # A file that matches every device leaves the placeholder alone.
    laptop.run("systemctl stop wesher wesher-privhelper")
    laptop.run("printf '[Match]\\nName=w*\\n[Network]\\nDHCP=yes\\n' >/etc/systemd/network/20-all.network")
    laptop.run("systemctl restart systemd-networkd")
    until(lambda: re.search("wifi.*configured", laptop.run("networkctl")), 30, "systemd-networkd has started")
    assert re.findall(r"wesher-dns.* (\w+)", laptop.run("networkctl")) == ["unmanaged"] * 2
    laptop.assert_only_office_is_asked(None)

    laptop.run("wesher leave")
    laptop.await_domains("vpn", "~Lab.Office.Example")
    assert "wesher-dns" not in laptop.run("ip link")


@pytest.mark.cures("NO_RESOLVED", "RESOLVED_BYPASSED", "DOMAIN_IN_RESOLVED_CONF", "DOMAIN_IN_OTHER_MESH")
@pytest.mark.cures("RESOLVER_WITHOUT_ROUTE", "RESOLVER_SILENT", "RESOLVER_LACKS_NAME", "DOMAINS_NEED_SERVICE")
def test_the_node_says_why_split_dns_does_not_work(laptop: Laptop) -> None:
    laptop.open_cafe("cafe.test")
    laptop.run(NETWORKD)
    assert_reports(laptop.wesher("set", SPLIT[1])[1], Fault.RESOLVER_WITHOUT_ROUTE)
    assert Fault.RESOLVER_WITHOUT_ROUTE.remedy in laptop.wesher("why", "wiki.office.example")[1]
    assert laptop.wesher("set", SPLIT[0])[0] == 0
    laptop.await_health()
    status, why = laptop.wesher("why", "wiki.office.example")
    assert (status, f"programs on this host get {WIKI}" in why, f"{WIKI} responded" in why) == (0, True, True), why
    assert Fault.RESOLVER_LACKS_NAME.remedy in laptop.wesher("why", "wikki.office.example:80")[1]

    laptop.run(f"rm /etc/resolv.conf; printf 'nameserver 127.0.0.53\\nnameserver {CAFE}\\n' >/etc/resolv.conf")
    laptop.run(laptop.expect_everywhere(Fault.RESOLVED_BYPASSED))

    laptop.run("systemctl disable --now systemd-resolved")
    laptop.run(laptop.expect_everywhere(Fault.NO_RESOLVED))

    laptop.run(f"printf '[Resolve]\\nDNS={CAFE}\\nDomains=~lab.office.example\\n' >/etc/systemd/resolved.conf.d/a.conf")
    laptop.run("systemctl restart systemd-resolved")
    laptop.run("rm /etc/systemd/resolved.conf.d/a.conf; " + laptop.expect_everywhere(Fault.DOMAIN_IN_RESOLVED_CONF))
    laptop.await_health()
    laptop.assert_only_office_is_asked(WIKI)

    laptop.run("systemctl kill -s STOP office")
    laptop.expect_problem(Fault.RESOLVER_SILENT)
    assert Fault.RESOLVER_SILENT.remedy in laptop.wesher("why", "wiki.office.example")[1]
    laptop.run("systemctl kill -s CONT office")

    # A second mesh may have a subdomain, but not the same domain.
    laptop.run("systemd-sysusers --inline 'u wesher-lab' 'u wesher-priv-lab'")
    laptop.run("wesher set --unit wesher@lab cluster-port=7947 wireguard-port=51822 overlay-net=172.29.0.0/16")
    laptop.run("wesher set --unit wesher@lab accept-routes=172.20.7.0/24 split-dns=office.example=172.20.7.1")
    laptop.run("systemctl start wesher@lab")
    laptop.expect_problem(Fault.DOMAIN_IN_OTHER_MESH)
    laptop.run("wesher set --unit wesher@lab split-dns=lab.office.example=172.20.7.1")
    laptop.await_health()
    assert "~lab.office.example" in laptop.run("resolvectl domain")

    # By hand, wesher can't use the setting.
    which = ("--interface=wghand", "--runtime-dir=/run/by-hand")
    laptop.run(
        f"systemd-run --unit=by-hand wesher {' '.join(which)} --state-dir=/var/tmp/by-hand --cluster-port=7948 "
        "--wireguard-port=51823 --overlay-net=172.28.0.0/16 --accept-routes=172.21.0.0/24 --split-dns=corp=172.21.0.1"
    )
    until(lambda: laptop.wesher("status", *which)[0] == 0, 30, "wesher runs by hand")
    assert_reports(laptop.wesher("status", "--check", *which)[1], Fault.DOMAINS_NEED_SERVICE)


def test_the_domain_is_kept_through_an_upgrade_a_boot_and_a_rollback(
    factory: MachineFactory, upgrade_releases: Path
) -> None:
    """In release 1.0.0, wesher-domains.service runs once at boot, and then counts as active."""

    def assert_rival_is_taken(laptop: Laptop) -> None:
        laptop.run("ip link add vpn type veth peer name vpn-end; resolvectl domain vpn vpn.test lab.office.example")
        laptop.await_domains("vpn", "vpn.test")

    with boot_with_packages(factory, upgrade_releases, (), ["systemd-resolved"]) as machine:
        assert RUN.install(machine, EARLIER).status == 0
        machine.run_ok("sh", "-ec", USE_RESOLVED)
        start_pair(machine)
        machine.run_ok("wesher", "set", *SPLIT)
        machine.run_ok("systemctl", "disable", "wesher")
        first_disk = machine.layer()

    with factory.machine(upgrade_releases, first_disk) as machine:
        connect(machine)
        machine.run_ok("systemctl", "start", "wesher")
        assert "SubState=exited" in machine.run_ok("systemctl", "show", "wesher-domains")
        assert RUN.install(machine, NOW).status == 0
        assert_rival_is_taken(Laptop(machine))
        second_disk = machine.layer()

    with factory.machine(upgrade_releases, second_disk) as machine:
        laptop = Laptop(machine)
        assert re.search(r"wesher-dns\w+\): ~office.example", laptop.run("resolvectl domain"))
        assert "ordering cycle" not in laptop.run("journalctl --boot")
        assert_rival_is_taken(laptop)

        connect(machine)
        laptop.run("systemctl start wesher")
        assert RUN.install(machine, EARLIER).status == 0
        laptop.await_domains("wgoverlay", "~office.example")
        assert laptop.run("systemctl show --property=ActiveState --value wesher-domains").strip() == "inactive"
        assert "DNS domains of wgoverlay" not in laptop.run("journalctl --boot --unit=wesher-domains")
