"""The mesh file's guests, as the nodes that admit them see them. Every node's settings are derived from one file."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Network, ip_network
from typing import Any

import pytest

from tests.e2e.diagnosis import findings, why
from tests.e2e.test_access_rules import find_open_ports
from tests.hostile.helper_machine import PASS_SOCKET
from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.datagrams import stream_datagrams
from tests.lab.faults import expect_cause
from tests.lab.guests import LINK, connect
from tests.lab.keys import public_key_of
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, HELPER_UID, await_mesh, public_key, rename, status
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNER, approve, start_approved
from tests.lab.requirements import needs_lasting_tables
from tests.lab.split_layout import PREPARE, helper_socket, is_serving, start_agent, start_wireguard
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.common.policy.digest import digest_policy
from wesher.common.rpc import protocol
from wesher.common.rpc.rules_reports import RulesReports
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

NET, OFFICE, NAS = IPv4Network("172.27.80.0/22"), ip_network("192.168.7.0/24"), "192.168.7.50"
GUESTS = ("bob-phone", "anna-mac", *(f"colleague-{number}" for number in range(198)))
BOB, ANNA = str(NET[2]), str(NET[3])
PORTS = (22, 443, 5432)


def make_private_key(name: str) -> bytes:
    return name.encode().center(32)


def write_file(guests: Sequence[str], shared_rules: Sequence[str] = ()) -> MeshFile:
    """All guests but Bob's are named one by one in a group. web1 has no rules, and the others get `shared_rules`."""
    text = f"""
        owners = ["ssh-ed25519 {OWNER.option}"]
        overlay-net = "{OWNER.net}"
        ["@staff"]
        members = {json.dumps(["web1", *guests[1:]])}
        [hub1]
        ssh = "hub1"
        guest-net = "{NET}"
        guest-endpoint = "vpn.example.com"
        allow = ["bob*:443"]
        [web1]
        ssh = "web1"
        [db1]
        ssh = "db1"
        routes = "{OFFICE}"
        allow = ["@staff:22", "@staff+ci*:{NAS}:443", "@staff+hub1:8080", "anna*:5432"]
    """
    if shared_rules:
        text += f'["@filtering"]\nmembers = ["hub1", "db1"]\nallow = {json.dumps(shared_rules)}\n'
    for number, name in enumerate(guests, 2):
        key = encode_key(public_key_of(make_private_key(name)))
        text += f'[{name}]\nguest-of = "hub1"\naddress = "{NET[number]}"\npublic-key = "{key}"\n'
    return parse_mesh_file(text.encode())


def call(node: Node, request: Any, kind: type = protocol.Done) -> Any:
    command = node.inside.enter(wesher_command(), "rpc")
    done = subprocess.run(command, input=protocol.encode(request), stdout=subprocess.PIPE, check=False)
    return protocol.decode(done.stdout, kind)


def open_socket(node: Node, kind: int, address: str = "", port: int = 0) -> socket.socket:
    with inside(node.inside):
        opened = socket.socket(type=kind)
    opened.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)  # for an address that the node doesn't have
    opened.bind((address, port))
    return opened


class Scene:
    """The helpers start as under systemd, so that they hand their tunnels over, and run on older kernels too."""

    def __init__(self, lab: Lab, file: MeshFile) -> None:
        for node, name in zip(lab.nodes, ("hub1", "db1", "web1", "anna-mac", "bob-phone", "nas"), strict=True):
            rename(node, name)
        self.hub, self.db, self.web, self.anna, self.bob, self.nas = lab.nodes
        self._services: dict[str, tuple[Daemon, Daemon]] = {}
        self.nas.inside.ip(f"link add name lan type veth peer name lan netns {self.db.inside.pid}")
        for node, address in ((self.nas, NAS), (self.db, OFFICE[1])):
            node.inside.ip(f"address add {address}/24 dev lan", "link set dev lan up")
        for node in (nodes := lab.nodes[:3]):
            node.run("sh", "-c", f"{PREPARE}mkdir -m 755 /run/wesher.gateway")
            if node.backend == USERSPACE:
                start_wireguard(node)
            self.apply(node, file)
        approve(self.hub, *nodes)
        await_mesh(nodes)
        self.addresses = {node.name: status(node)["node"]["overlay_addr"] for node in nodes} | {"nas": NAS}
        guests = (
            protocol.Guest(
                name=Name(name), reach=(OWNER.net, OFFICE), address=tunnel.address, public_key=tunnel.public_key
            )
            for name, entry in write_file(GUESTS[:2]).inventory.guests.items()  # the others never connect
            for tunnel in entry.tunnels
        )
        call(self.hub, protocol.ServeGuests(net=NET, host=self.hub.address, port=51821, guests=tuple(guests)))
        self.db.wesher("gateway")

    def apply(self, node: Node, file: MeshFile) -> None:
        if node.name in self._services:
            for service, number in zip(self._services[node.name], (signal.SIGTERM, signal.SIGUSR2), strict=True):
                service.signal(number)
                service.wait(20)
        settings = {"WESHER_OWNER": OWNER.option, **file.select(node.name)}
        settings |= {"WESHER_ACCEPT_ROUTES": str(OFFICE)} if node is self.hub else {"WESHER_JOIN": self.hub.address}
        node.write("/etc/default/wesher", "".join(f"{name}={value}\n" for name, value in settings.items()).encode())
        program = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
        command = sys.executable, "-c", PASS_SOCKET, helper_socket(), program, f"--user={AGENT_UID}:{HELPER_UID}"
        helper = node.start_program(*command, env=settings | {"NOTIFY_SOCKET": "@none"})
        until(lambda: is_serving(helper), 20, "the helper waits for an agent")
        self._services[node.name] = start_agent(node, env=settings), helper
        until(lambda: status(node), 20, f"{node.name} is up")

    def connect(self, guest: Node, address: str) -> None:
        connect(
            guest,
            f"[Interface]\nPrivateKey = {encode_key(make_private_key(guest.name))}\nAddress = {address}/32\n"
            f"[Peer]\nPublicKey = {public_key(self.hub, LINK)}\nEndpoint = {self.hub.address}:51821\n"
            f"AllowedIPs = {OWNER.net}, {OFFICE}\nPersistentKeepalive = 1\n",
        )
        until(lambda: guest.ping(self.addresses["web1"]), 20, f"{guest.name} is connected")

    def list_arrivals(self, source: Node, address: str = "") -> Iterator[str]:
        """Send a datagram to every target and port. Pings follow them on the same paths, to tell when they are in."""
        with ExitStack() as stack:
            sender, receivers = stack.enter_context(open_socket(source, socket.SOCK_DGRAM, address)), {}
            targets = [one for one in (self.nas, self.hub, self.db, self.web) if one is not source]
            for target, port in ((target, port) for target in targets for port in PORTS):
                end = self.addresses[target.name], port
                receivers[f"{target.name}:{port}"] = stack.enter_context(open_socket(target, socket.SOCK_DGRAM, *end))
                with suppress(OSError):  # without a route
                    sender.sendto(b"x", end)
            for target in targets[1:]:
                until(lambda target=target: source.ping(self.addresses[target.name]), 20, f"{target.name} answers")
            for name, receiver in receivers.items():
                with suppress(BlockingIOError):
                    receiver.recv(1, socket.MSG_DONTWAIT)
                    yield name


@pytest.mark.covers("T-95")
def test_every_guest_target_and_port_follows_the_file_and_forged_addresses_fail(make_lab: Callable[[int], Lab]) -> None:
    scene = Scene(make_lab(6), write_file(GUESTS))
    scene.connect(scene.anna, ANNA)
    scene.connect(scene.bob, BOB)
    unfiltered = {f"web1:{port}" for port in PORTS}
    of_anna = {"db1:22", "db1:5432", "nas:443"}
    assert {*scene.list_arrivals(scene.anna)} == unfiltered | of_anna
    assert {*scene.list_arrivals(scene.bob, BOB)} == unfiltered | {"hub1:443"}
    assert {*scene.list_arrivals(scene.hub)} == unfiltered
    assert {*scene.list_arrivals(scene.web)} == {"db1:22"}
    for forger, address in ((scene.bob, ANNA), (scene.anna, BOB), (scene.web, ANNA), (scene.web, BOB)):
        assert [*scene.list_arrivals(forger, address)] == [], forger.name

    for target, port, seen in ((scene.db, 22, ANNA), (scene.nas, 443, str(OFFICE[1]))):
        with (
            open_socket(target, socket.SOCK_STREAM, scene.addresses[target.name], port) as server,
            open_socket(scene.anna, socket.SOCK_STREAM) as client,
        ):
            server.listen()
            client.connect(server.getsockname())
            with server.accept()[0] as accepted:
                assert accepted.getpeername()[0] == seen


@pytest.mark.nightly
def test_a_node_enforces_200_rules_for_1000_devices(make_lab: Callable[[int], Lab]) -> None:
    """Each rule has a destination of its own, so none can be merged with another."""
    guests = (*GUESTS[:2], *(f"maria-gonzalez{number:04}-iphone" for number in range(998)))
    rules = [f"@staff:{OFFICE[number]}:8000" for number in range(51, 247)]
    scene = Scene(make_lab(6), write_file(guests, [*rules, "@staff:443"]))
    scene.connect(scene.anna, ANNA)
    scene.connect(scene.bob, BOB)

    unfiltered = {f"web1:{port}" for port in PORTS}
    of_anna = {"nas:443", *(f"db1:{port}" for port in PORTS)}
    assert {*scene.list_arrivals(scene.anna)} == unfiltered | of_anna | {"hub1:443"}
    assert {*scene.list_arrivals(scene.bob, BOB)} == unfiltered | {"hub1:443"}
    assert {*scene.list_arrivals(scene.web)} == {"db1:22", "db1:443", "hub1:443"}
    assert call(scene.db, protocol.GetFacts(), protocol.Facts).running is not None


@needs_lasting_tables
def test_adding_a_guest_to_a_group_loses_no_packet_even_if_it_is_the_first(make_lab: Callable[[int], Lab]) -> None:
    scene = Scene(make_lab(6), write_file(GUESTS[:1]))
    scene.connect(scene.anna, ANNA)
    db, address, tallies = scene.db, scene.addresses["db1"], []
    with ExitStack() as stack:
        for count, streams in ((2, [(scene.web, 22), (scene.hub, 8080)]), (200, [(scene.anna, 5432)])):
            for source, port in streams:
                tallies.append(stack.enter_context(stream_datagrams(source.inside.pid, db.inside.pid, address, [port])))
            for node in (db, scene.hub):
                scene.apply(node, write_file(GUESTS[:count]))
                await_mesh([scene.hub, db, scene.web])
            until(lambda: scene.anna.ping(address), 20, "db1 admits the guest")
    assert [one.sent - one.arrived.total() for one in tallies] == [0, 0, 0]


@pytest.mark.cures("GUEST_SILENT", "GUEST_INGRESS_CLOSED")
def test_the_commands_on_a_node_know_its_guests(make_lab: Callable[[int], Lab]) -> None:
    scene = Scene(make_lab(6), file := write_file(GUESTS))
    hub, db = scene.hub, scene.db
    for node in (hub, db):
        node.start("gateway", "--watch")
    until(lambda: not findings(hub) and not findings(db), 60, "no node reports a problem")
    assert why(hub, "anna-mac").text == expect_cause(Fault.GUEST_SILENT, name="anna-mac")
    scene.connect(scene.anna, ANNA)
    assert set(why(hub, ANNA).links.values()) == {"ok"}
    assert [step for step, state in why(db, "anna-mac:22").links.items() if state != "ok"] == ["device"]
    assert why(db, ANNA, "443").text == expect_cause(Fault.NOT_ALLOWED, name="db1", other_name="anna-mac")
    assert "wesher-owner access" in db.wesher("why", BOB, check=False).stderr

    running, settings = call(db, protocol.GetFacts(), protocol.Facts).running, file.select("db1")
    assert (running.allow, running.guests) == (settings["WESHER_ALLOW"], settings["WESHER_GUESTS"])
    (report,) = call(hub, protocol.AskMembers(names=(Name("db1"),)), RulesReports).members
    assert report.rules.digest == digest_policy(file.select_policy("db1"))
    (route,) = report.rules.accept_routes
    assert f"{route.subnet}={route.gateways[0]}" == running.accept_routes == settings["WESHER_ACCEPT_ROUTES"]

    only_nodes = f"icmp type echo-request ip daddr {OWNER.net} accept; iifname wgoverlay ip saddr != {OWNER.net} drop"
    for hook in ("input", "forward"):
        db.inside.nft(f"table inet own {{ chain {hook} {{ type filter hook {hook} priority 0; {only_nodes}; }}; }}")
    assert {"db1:22", "nas:443"}.isdisjoint(scene.list_arrivals(scene.anna))
    assert why(db, "anna-mac").text == expect_cause(Fault.GUEST_INGRESS_CLOSED)
    for fix in re.findall("run: (sudo .*)", db.wesher("status", "--check").stderr):
        db.run("sh", "-ec", fix.replace("sudo ", ""))
    assert {"db1:22", "nas:443"}.issubset(scene.list_arrivals(scene.anna))
    assert db.wesher("status", "--check").stderr == ""


@needs_lasting_tables
@pytest.mark.covers("T-95")
def test_a_node_gains_nothing_by_taking_the_name_of_a_guest(make_lab: Callable[[int], Lab]) -> None:
    server, namesake = make_lab(2).nodes
    rename(namesake, "anna")
    start_approved(server, "--allow", "anna:22,*:5432", "--guests", f"anna={ANNA}", "--accept-routes", f"{NET}=hub1")
    start_approved(namesake, "--join", server.address)
    await_mesh([server, namesake])
    assert find_open_ports(namesake, server) == {5432}
    assert why(namesake, f"{server.name}:22").text == expect_cause(Fault.NOT_ALLOWED)
