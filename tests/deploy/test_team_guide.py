"""docs/guides/team.md, word for word. dist/dev/screenshot.sh takes the README's picture of the report here."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.lan import Port
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import RUN, Layers, Way, on_each_debian
from tests.deploy.test_owner import ANSWERS, Site
from tests.deploy.workflow import list_commands
from tests.lab import Lab, Node, Router, pages, until
from tests.lab.browser import open_browser
from tests.lab.guests import connect

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

SERVERS = ("hub1", "web1", "db1")
LISTEN = "import socket, time; s = [socket.create_server(('', port)) for port in (443, 5432)]; time.sleep(9999)"


@pytest.fixture
def site(factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Site]:
    """Three public servers without wesher. Anna shares a router with a NAS, and the lab's nodes are Bob's devices."""
    with Lab(2) as lab, ExitStack() as stack:
        disks = {"anna": layers(RUN), "nas": layers(RUN), **dict.fromkeys(SERVERS, ())}
        machines = {name: stack.enter_context(factory.machine(releases, disk)) for name, disk in disks.items()}
        ports: dict[str, Any] = {name: Port(lab, one, name, at) for at, (name, one) in enumerate(machines.items(), 11)}
        Router(lab, [ports["anna"], ports["nas"]])
        Router(lab, lab.nodes)
        site = Site(lab, machines["anna"])
        site.open_laptop()
        site.add_server("nas", machines["nas"], "Hostname 192.168.1.11")
        for name in SERVERS:
            address = f"45.33.{ports[name].number}.10"
            lab.lan.ip(f"link set {ports[name].port} master lan")
            ports[name].ip(f"address add {address}/24 dev eth0", "route add default dev eth0")
            site.add_server(name, machines[name], f"Hostname {address}")
        yield site


@pytest.fixture
def runner(site: Site, factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]) -> Iterator[Machine]:
    """A CI runner somewhere on the Internet, which has wesher-owner and nothing else."""
    with factory.machine(releases, layers(RUN)) as machine:
        port: Any = Port(site.lan, machine, "runner", 20)
        Router(site.lan, [port])
        yield machine


def follow(site: Site, commands: str) -> str:
    session = site.type(f"stty cols 120; mkdir -p mesh; cd mesh\n{commands}", ANSWERS | {r"\[y/N\] ": "y"})
    assert session.status == 0, session.screen
    return session.screen


def connects(device: Node, name: str, port: int) -> bool:
    return device.run("timeout", "3", "bash", "-c", f"</dev/tcp/{name}.mesh/{port}", check=False).returncode == 0


@on_each_debian
def test_a_colleague_reaches_only_the_web_server_until_he_leaves(site: Site, tmp_path: Path) -> None:
    phone, mac = site.lan.nodes
    follow(site, pages.TEAM.find("wesher-owner init"))
    (rules,) = pages.TEAM.list_blocks("toml")
    site.laptop.run_ok("tee", "-a", "/root/mesh/mesh.toml", stdin=rules)
    for name in ("web1", "db1"):
        site.servers[name].run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)

    screen = follow(site, pages.TEAM.find("wesher-owner apply"))
    connect(phone, "".join(re.findall(r"(?m)^(?:\[\w+\]|\w+ = .*)\n", screen[screen.index("[Interface]") :])))
    connect(mac, site.laptop.run_ok("cat", "/root/bob-mac.conf"))
    for device in (phone, mac):
        until(partial(connects, device, "web1", 443), 30, "Bob reaches the web server")
        assert not connects(device, "db1", 5432)

    follow(site, pages.TEAM.find("wesher-owner add anna") + " nas")
    site.await_no_complaint(*site.servers)
    for name, server in site.servers.items():
        follow(site, f"ssh -o Hostname={status(server)['node']['overlay_addr']} {name} true")
    assert re.search(r"web1 +443 .*bob-mac", follow(site, pages.TEAM.find("wesher-owner access")))
    (tmp_path / "mesh.html").write_text(site.laptop.run_ok("cat", "/root/mesh.html"))
    with open_browser() as browser:
        browser.open(tmp_path / "mesh.html")
        if path := os.environ.get("WESHER_REPORT_PICTURE"):
            Path(path).write_bytes(browser.photograph("#access"))
        assert browser.read(".finding") == []
        browser.click(".tag a")
        assert re.search(r"(?s)^bob-.*\nconnected\n.*\n443\nweb1\nno access\n.*db1", browser.read("aside")[0])

    follow(site, pages.TEAM.find("wesher-owner remove"))
    assert not any(connects(device, "web1", 443) for device in (phone, mac))
    follow(site, "wesher-owner plan")


def run_apply_job(site: Site, runner: Machine) -> int:
    """Run the guide's job on Anna's file, with an environment that is filled in as the guide says."""
    host_names = {"hub1": "45.33.13.10", "web1": "45.33.14.10", "nas": "nas"}
    (example,) = pages.MANAGE.list_blocks("sshconfig")
    configuration = f"Host web1\nHostName {host_names['web1']}\n{example}"
    known_hosts = [
        f"{host_name} {site.servers[name].run_ok('cat', '/etc/ssh/ssh_host_ed25519_key.pub')}"
        for name, host_name in host_names.items()
    ]
    variables = [
        f"SSH_KEY={site.laptop.run_ok('cat', '/root/.ssh/id_ed25519')}",
        f"SSH_CONFIG={configuration.replace('hub1.example.com', host_names['hub1'])}",
        f"KNOWN_HOSTS={''.join(known_hosts)}",
    ]

    runner.write("/root/checkout/mesh.toml", site.laptop.run_ok("cat", "/root/mesh/mesh.toml"))
    script = f"rm -rf ~/.ssh; cd ~/checkout\n{list_commands('apply')[-1]}"
    done = runner.run("env", *variables, "setsid", "--wait", "bash", "-ec", script, seconds=600)
    print(done.out, done.err)
    return done.status


def test_ci_applies_the_file_behind_nat_without_being_in_the_mesh(site: Site, runner: Machine) -> None:
    (rules,) = pages.TEAM.list_blocks("toml")
    site.laptop.write("/root/mesh/mesh.toml", rules.partition('["@db"]')[0])
    follow(site, "wesher-owner init hub1 web1 anna=local nas")
    jump_rule = pages.MANAGE.find("allow = ")
    follow(site, f"sed -i '/^.nas.$/a {jump_rule}' mesh.toml; wesher-owner apply")

    follow(site, "sed -i 's/@admins:22/&+8080/' mesh.toml")
    assert run_apply_job(site, runner) == 6, "only Anna can change her own computer"
    for name in ("hub1", "web1", "nas"):
        assert "8080" in site.servers[name].run_ok("wesher", "set")

    follow(site, "wesher-owner apply")
    assert run_apply_job(site, runner) == 0

    follow(site, "sed -i /hub1:22/d mesh.toml")
    assert run_apply_job(site, runner) == 1, "the job would cut off its own login"
    assert "hub1:22" in site.servers["nas"].run_ok("wesher", "set")
