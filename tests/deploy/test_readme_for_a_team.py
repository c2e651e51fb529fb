"""The README's quick start for a team, word for word. dist/dev/screenshot.sh takes its picture of the report here."""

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
from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import RUN, Layers, Way
from tests.deploy.test_owner import ANSWERS, Site
from tests.e2e.guests import connect
from tests.lab import Lab, Node, Router, pages, until
from tests.lab.browser import open_browser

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


def follow(site: Site, commands: str) -> str:
    session = site.type(f"stty cols 120; mkdir -p mesh; cd mesh\n{commands}", ANSWERS | {r"\[y/N\] ": "y"})
    assert session.status == 0, session.screen
    return session.screen


def connects(device: Node, name: str, port: int) -> bool:
    return device.run("timeout", "3", "bash", "-c", f"</dev/tcp/{name}.mesh/{port}", check=False).returncode == 0


def test_a_colleague_reaches_only_the_web_server_until_he_leaves(site: Site, tmp_path: Path) -> None:
    phone, mac = site.lan.nodes
    follow(site, pages.README.find("wesher-owner init"))
    (rules,) = pages.README.list_blocks("toml")
    site.laptop.run_ok("tee", "-a", "/root/mesh/mesh.toml", stdin=rules)
    for name in ("web1", "db1"):
        site.servers[name].run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)

    screen = follow(site, pages.README.find("wesher-owner apply"))
    connect(phone, "".join(re.findall(r"(?m)^(?:\[\w+\]|\w+ = .*)\n", screen[screen.index("[Interface]") :])))
    connect(mac, site.laptop.run_ok("cat", "/root/bob-mac.conf"))
    for device in (phone, mac):
        until(partial(connects, device, "web1", 443), 30, "Bob reaches the web server")
        assert not connects(device, "db1", 5432)

    follow(site, pages.README.find("wesher-owner add anna") + " nas")
    site.await_no_complaint(*site.servers)
    for name, server in site.servers.items():
        follow(site, f"ssh -o Hostname={status(server)['node']['overlay_addr']} {name} true")
    assert re.search(r"web1 +443 .*bob-mac", follow(site, pages.README.find("wesher-owner access")))
    (tmp_path / "mesh.html").write_text(site.laptop.run_ok("cat", "/root/mesh.html"))
    with open_browser() as browser:
        browser.open(tmp_path / "mesh.html")
        if path := os.environ.get("WESHER_REPORT_PICTURE"):
            Path(path).write_bytes(browser.photograph("#access"))
        assert browser.read(".finding") == []
        browser.click(".tag a")
        assert re.search(r"(?s)^bob-.*\nconnected\n.*\n443\nweb1\nno access\n.*db1", browser.read("aside")[0])

    follow(site, pages.README.find("wesher-owner remove"))
    assert not any(connects(device, "web1", 443) for device in (phone, mac))
    follow(site, "wesher-owner plan")
