"""`wesher-owner why` on a live mesh. Each verdict is compared with a real connection, and each fix is followed."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.diagnosis import findings
from tests.e2e.test_admitted_guests import ANNA, BOB, NAS, NET, OFFICE, Scene, call, make_private_key, open_socket
from tests.lab import Lab, Node, bound, pages, until, wesher_command
from tests.lab.faults import expect_cause
from tests.lab.keys import public_key_of
from tests.lab.mesh import await_mesh
from tests.lab.owned_daemons import OWNER
from tests.lab.owners_computer import OWNER_COMMAND, make_environment
from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.common.rpc.protocol import ServeGuests
from wesher.common.wording.faults import Fault
from wesher.owner.fleet.guests import select_hub

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

FILE = f"""
owners = ["ssh-ed25519 {OWNER.option}"]
overlay-net = "{OWNER.net}"
[hub1]
ssh = "hub1"
guest-net = "{NET}"
guest-endpoint = "vpn.example.com"
accept-routes = ["{OFFICE}"]
allow = ["anna-mac:443"]
[web1]
ssh = "web1"
[db1]
ssh = "db1"
routes = "{OFFICE}"
allow = ["anna-mac:5432", "web1:5432", "web1:{OFFICE}:5432"]
must-deny = ["bob*"]
[bob-phone]
guest-of = "hub1"
address = "{BOB}"
public-key = "{encode_key(public_key_of(make_private_key("bob-phone")))}"
[anna-mac]
guest-of = "hub1"
address = "{ANNA}"
public-key = "{encode_key(public_key_of(make_private_key("anna-mac")))}"
"""


class Verdict(NamedTuple):
    """The exit status, and the node and text of the first step that isn't good."""

    status: int
    node: str = ""
    text: object = ""


OPEN = Verdict(0)


class Company:
    """A mesh with an owner's computer. Its nodes have no systemd, so `apply` here restarts them by hand."""

    def __init__(self, lab: Lab, directory: Path) -> None:
        self.text = FILE
        self.fix = ""
        self.scene = Scene(lab, self._parse())
        self.nodes = self.scene.hub, self.scene.db, self.scene.web
        path = f"PATH={Path(wesher_command()).parent}:/usr/sbin:/usr/bin"
        entrances = {node.name: node.inside.enter("env", path) for node in self.nodes}
        self._command = [*make_environment(directory, entrances), *OWNER_COMMAND]
        self._file = directory / "mesh.toml"
        self.edit("", "")
        for node in (self.scene.hub, self.scene.db):
            node.start("gateway", "--watch")
        until(lambda: not findings(self.scene.hub) and not findings(self.scene.db), 60, "no node reports a problem")

    def _parse(self) -> MeshFile:
        return parse_mesh_file(self.text.encode())

    def edit(self, old: str, new: str) -> None:
        assert old in self.text
        self.text = self.text.replace(old, new)
        self._file.write_text(self.text)
        subprocess.run([*self._command, "trust", "--yes"], check=True, capture_output=True)

    def apply(self, node: Node) -> None:
        self.scene.apply(node, self._parse())
        await_mesh(self.nodes)

    def apply_guests(self) -> None:
        hub = select_hub(self._parse(), "hub1")
        call(self.scene.hub, ServeGuests(net=hub.net, host=hub.host, port=hub.port, guests=hub.guests))

    def why(self, source: str, target: str) -> Verdict:
        done = subprocess.run([*self._command, "why", source, target, "--json"], stdout=subprocess.PIPE, check=False)
        answer = json.loads(done.stdout)
        print(source, target, json.dumps(answer, indent=1))
        assert answer["open"] == (done.returncode == 0)
        self.fix = answer["fix"]
        doubts = [(step["node"], step["text"]) for step in answer["steps"] if step["state"] != "ok"]
        return Verdict(done.returncode, *doubts[0]) if doubts else Verdict(done.returncode)

    def paste_fix(self, node: Node) -> None:
        command = re.findall("run: (sudo .*)", self.fix)[-1]
        node.run("sh", "-ec", command.replace("sudo ", ""))

    def can_connect(self, source: Node, target: str, port: int, *, is_expected: bool = True) -> bool:
        with open_socket(source, socket.SOCK_STREAM) as client:
            client.settimeout(bound(3) if is_expected else 1)
            return client.connect_ex((self.scene.addresses[target], port)) == 0


def listen(node: Node, address: str, port: int) -> socket.socket:
    server = open_socket(node, socket.SOCK_STREAM, address, port)
    server.listen(100)
    return server


def add_firewall(node: Node, hook: str, rules: str) -> None:
    node.inside.nft(f"table inet own {{ chain {hook} {{ type filter hook {hook} priority 0; {rules}; }}; }}")


@pytest.mark.cures("GUEST_PORT_CLOSED", "SERVICE_ABSENT", "SERVICE_ELSEWHERE", "CONNECTION_DROPPED")
def test_each_fix_leads_a_guest_one_step_closer_to_the_database(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    company = Company(make_lab(6), tmp_path)
    scene = company.scene
    add_firewall(scene.hub, "input", "udp dport 51821 drop")
    assert company.why("anna-mac", "db1:5432") == (4, "hub1", expect_cause(Fault.GUEST_PORT_CLOSED, port=51821))
    company.paste_fix(scene.hub)
    scene.connect(scene.anna, ANNA)

    assert company.why("anna-mac", "hub1.mesh:443") == (4, "hub1", expect_cause(Fault.SERVICE_ABSENT, port=443))
    with listen(scene.hub, "", 443):
        assert company.why("anna-mac", "hub1:443") == OPEN
        assert company.can_connect(scene.anna, "hub1", 443)

    with listen(scene.db, "127.0.0.1", 5432):
        on_localhost = 4, "db1", expect_cause(Fault.SERVICE_ELSEWHERE, addresses="localhost (127.0.0.1)")
        assert company.why("anna-mac", "db1:5432") == company.why("web1", "db1:5432") == on_localhost

    with listen(scene.db, re.findall(r"listen on ([\d.]+)", company.fix)[0], 5432):
        add_firewall(scene.db, "input", f"ip saddr {ANNA} tcp dport 5432 drop")
        assert not company.can_connect(scene.anna, "db1", 5432, is_expected=False)
        assert company.why("web1", "db1:5432") == OPEN
        assert company.why("anna-mac", "db1:5432") == (4, "db1", expect_cause(Fault.CONNECTION_DROPPED, address=ANNA))
        company.paste_fix(scene.db)
        assert company.can_connect(scene.anna, "db1", 5432)
        assert company.why("anna-mac", "db1:5432") == OPEN

        scene.db.inside.nft("insert rule inet own input tcp dport 5432 meta mark != 77 drop")
        assert not company.can_connect(scene.anna, "db1", 5432, is_expected=False)
        assert company.why("anna-mac", "db1:5432")[:2] == (1, "db1")


@pytest.mark.cures("FILE_LACKS_RULE", "FILE_DENIES", "FILE_LACKS_ROUTE", "NOT_APPLIED", "FORWARDING_DROPPED")
def test_each_fix_leads_one_step_closer_to_a_host_in_a_subnet(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    company = Company(make_lab(6), tmp_path)
    scene = company.scene
    advice = scene.db.wesher("why", "bob-phone", check=False).stdout  # db1 has never heard of it
    assert ("wesher join" in advice, "wesher-owner why" in advice) == (False, True)

    scene.connect(scene.bob, BOB)
    with listen(scene.web, "", 443):
        _, _, source, target = pages.PHONES.find("wesher-owner why").split()
        assert company.why(source, target) == OPEN

    with listen(scene.nas, "", 5432):
        assert company.why("bob-phone", f"{NAS}:5432") == (4, "db1", expect_cause(Fault.FILE_DENIES))
        company.edit('must-deny = ["bob*"]', "")
        company.edit('"web1:5432"', '"web1:5432", ' + re.findall('add ("[^"]+")', company.fix)[0])
        assert company.why("bob-phone", f"{NAS}:5432") == (4, "db1", expect_cause(Fault.NOT_APPLIED))
        company.apply(scene.db)
        until(lambda: company.can_connect(scene.bob, "nas", 5432), 30, "Bob reaches the NAS")

        add_firewall(scene.hub, "forward", "drop")
        assert company.why("bob-phone", f"{NAS}:5432") == (4, "hub1", expect_cause(Fault.FORWARDING_DROPPED))
        company.paste_fix(scene.hub)
        assert company.can_connect(scene.bob, "nas", 5432)
        assert company.why("bob-phone", f"{NAS}:5432") == OPEN

        assert company.why("web1", f"{NAS}:5432") == (4, "web1", expect_cause(Fault.FILE_LACKS_ROUTE, address=OFFICE))
        company.edit('ssh = "web1"', f'ssh = "web1"\naccept-routes = ["{OFFICE}"]')
        company.apply(scene.web)
        until(lambda: company.can_connect(scene.web, "nas", 5432), 30, "web1 reaches the NAS")
        assert company.why("web1", f"{NAS}:5432") == OPEN

        add_firewall(scene.db, "forward", "drop")
        until(lambda: findings(scene.web), 30, "web1 hears that the subnet is unhealthy")
        assert company.why("web1", f"{NAS}:5432") == (4, "web1", expect_cause(Fault.NETWORK_SILENT_THERE))
        company.paste_fix(scene.db)
        assert company.can_connect(scene.web, "nas", 5432)


@pytest.mark.cures("GUEST_SHARED", "GUEST_GONE", "GUEST_EXPIRED")
def test_a_recent_handshake_does_not_pass_for_a_working_device(make_lab: Callable[[int], Lab], tmp_path: Path) -> None:
    company = Company(make_lab(6), tmp_path)
    scene = company.scene
    scene.connect(scene.anna, ANNA)
    with listen(scene.hub, "", 443):
        scene.bob.write("/etc/wireguard/office.conf", scene.anna.read("/etc/wireguard/office.conf"))
        scene.bob.run("wg-quick", "up", "office")
        for device, interval_s in ((scene.anna, "0.023"), (scene.bob, "0.031")):
            device.start_program("ping", "-qi", interval_s, scene.addresses["hub1"])
        assert company.why("anna-mac", "hub1:443") == (4, "hub1", expect_cause(Fault.GUEST_SHARED))

        for device in (scene.bob, scene.anna):
            device.run("wg-quick", "down", "office")
        assert company.why("anna-mac", "hub1:443") == (4, "hub1", expect_cause(Fault.GUEST_GONE))
        scene.anna.run("wg-quick", "up", "office")
        until(lambda: company.can_connect(scene.anna, "hub1", 443), 20, "Anna is back")

        past, future = (format_expiry(int(time.time()) + offset_s) for offset_s in (-60, 3600))
        company.edit("[anna-mac]", f"[anna-mac]\nexpires = {past}")
        company.apply_guests()
        expired = expect_cause(Fault.GUEST_EXPIRED, date=past)
        assert company.why("anna-mac", "hub1:443") == (4, "hub1", expired)
        assert expired.is_in(scene.hub.wesher("why", "anna-mac", check=False).stdout)
        company.edit(past, future)
        company.apply_guests()
        assert company.why("anna-mac", "hub1:443") == OPEN
