"""For random mesh files, each command of wesher-owner gives the answer that the real kernel does.

The commands run against fake hosts, and the kernel gets the settings that they have given the gateway `gw`. Nodes,
guests, groups and a token share names and prefixes on purpose. The kernel only sees a packet that reaches `gw`, so for
a subnet, the sender's route is a second condition.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from ipaddress import ip_network
from itertools import chain, product
from random import Random
from typing import Any, NamedTuple

import pytest

from privhelper.bounds import Address
from tests.contract.kernel_table import KernelTable, Packet
from tests.lab import Lab
from tests.unit.owner.conftest import desk  # noqa: F401 - a fixture
from tests.unit.owner.desk import Desk
from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc.diagnosis import ExamineRoute, ReportedStep, Steps
from wesher.common.rpc.protocol import Facts, Route
from wesher.common.wording.text import Name
from wesher.owner.views.report import page

pytestmark = pytest.mark.root

OFFICE = ip_network("192.168.7.0/24")
PORTS = (22, 23, 443, 500)
PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
LOGINS = ("hub1", "gw", "wiki", "anna")
GUEST_NETS = {"hub1": ip_network("172.27.80.0/22"), "wiki": ip_network("172.27.84.0/22")}  # wiki is the second hub
APPROVED = ("bob", "laptop")
BY_TOKEN = ("web2", "web-admin", "web-7")
GUEST_NAMES = ("bob", "web2", "web-admin", "anna-mac")  # a node has each of the first three too
WORDS = (*APPROVED, *BY_TOKEN, "anna-mac", "anna", "wiki", "hub1", "*", "w*", "web*", "web-*", "anna*")
ROUTES = ("", f"{OFFICE}", f"{OFFICE}=gw", f"{OFFICE}=g*", f"{OFFICE}=other")
MEMBERS = {"@bob": ["bob", "anna*"], "@web": ["web2", "@admin"], "@admin": ["web-admin"], "@all": ["@bob", "@web"]}
GROUPS = "".join(f'["{group}"]\nmembers = {json.dumps(members)}\n' for group, members in MEMBERS.items())
RULE_PORTS = ("", ":*", ":22", ":443+23", ":400-500", ":22/tcp", ":22/udp+23", ":*/udp")


class Device(NamedTuple):
    name: str
    address: Address
    hub: str = ""  # of a guest, which is two devices if it has two hubs

    @property
    def is_guest(self) -> bool:
        return bool(self.hub)

    def __str__(self) -> str:
        """As `access` lists it."""
        return f"{self.name} (guest of {self.hub})" if self.is_guest else self.name


class Probe(NamedTuple):
    source: Device
    address: Address
    port: int
    protocol: str

    @property
    def packet(self) -> Packet:
        return Packet(self.source.address, self.address, self.port, PROTOCOLS[self.protocol])


def advertise_office(answer: object) -> object:
    """Add the subnet of `gw` to a fake host's facts."""
    if not isinstance(answer, Facts) or answer.running is None:
        return answer
    members = [replace(one, subnets=(OFFICE,)) if one.name.raw == "gw" else one for one in answer.running.members]
    routes = [Route(subnet=OFFICE, is_healthy=True)] if answer.name.raw == "gw" else []
    return replace(answer, running=replace(answer.running, members=tuple(members), routes=tuple(routes)))


def pass_every_test(request: object) -> Steps:
    """Answer a request of `why`, so that only the rules and routes can be at fault."""
    gateway = "gw"
    if isinstance(request, ExamineRoute) and request.address not in OFFICE:
        gateway = next(hub for hub, net in GUEST_NETS.items() if request.address in net)
    return Steps(steps=(ReportedStep(name="tunnel", state="ok", text=""),), gateway=Name(gateway))


class Scene:
    """A mesh whose rules change at random. `passing` are the probes that the kernel of `gw` lets through now."""

    def __init__(self, desk: Desk, rng: Random, lab: Lab, stack: ExitStack) -> None:  # noqa: F811
        self.desk = desk
        self.rng = rng
        self.hosts = desk.network.hosts
        desk.own(*LOGINS)
        self.gw = self.hosts["gw"]
        self.table = KernelTable(lab.nodes[0], stack, self.gw.address)

        self.head = desk.file.read_text()
        desk.succeed("invite --for 'web*' --at 45.33.1.1")
        for name in (*APPROVED, *BY_TOKEN):
            member = desk.add_host(name, settings=dict(self.gw.settings), has_login=False)
            if name in BY_TOKEN:
                member.token = "web*"
            else:
                desk.approve(member)
        for host in self.hosts.values():
            host.examine = pass_every_test
            host.lie = advertise_office

        self.routes = {name: rng.choice(ROUTES) for name in self.hosts if name != "gw"}
        self.guests = {}
        for name, hubs in zip(rng.sample(GUEST_NAMES, 3), (["hub1"], ["hub1", "wiki"], ["wiki", "hub1"]), strict=True):
            self.guests[name] = [Device(name, GUEST_NETS[hub][2 + GUEST_NAMES.index(name)], hub) for hub in hubs]
        self.nodes = [Device(name, host.address) for name, host in self.hosts.items() if name != "gw"]
        devices = [*self.nodes, *chain.from_iterable(self.guests.values())]
        addresses = (self.gw.address, OFFICE[5], OFFICE[200])
        self.probes = [Probe(*one) for one in product(devices, addresses, PORTS, PROTOCOLS)]

        # The guests are added while their namesakes are away, since `apply` would refuse otherwise.
        members = [host for host in self.hosts.values() if not host.has_login]
        for host in members:
            host.is_joined = False
            host.settings["WESHER_ACCEPT_ROUTES"] = self.routes[host.name]
        self.write([])
        self.apply()
        for host in members:
            host.is_joined = True

    def draw_rules(self) -> list[str]:
        rng = self.rng
        rules = []
        for _ in range(rng.choice((0, 1, 3, 6))):
            names = "+".join(rng.sample([*WORDS, *MEMBERS], rng.choice((1, 1, 2))))
            destination = rng.choice(("", "", f":{OFFICE}", ":192.168.7.0/25", ":192.168.7.200"))
            rules.append(names + destination + rng.choice(RULE_PORTS))
        return rules

    def make_file(self, rules: list[str], assertion: str = "") -> str:
        sections = {name: f'accept-routes = "{self.routes[name]}"' for name in LOGINS if name != "gw"}
        sections["gw"] = f'routes = ["{OFFICE}"]\nallow = {json.dumps(rules)}\n{assertion}'
        for hub, net in GUEST_NETS.items():
            sections[hub] += f'\nguest-net = "{net}"\nguest-endpoint = "45.33.1.1"'
        text = self.head + GROUPS
        for name, lines in sections.items():
            text = text.replace(f"[{name}]\n", f"[{name}]\n{lines}\n")
        for name, devices in self.guests.items():
            text += f"[{name}]\n"
            for device, hub_key, prefix in zip(devices, ("guest-of", "second-hub"), ("", "second-"), strict=False):
                text += f'{hub_key} = "{device.hub}"\n{prefix}address = "{device.address}"\n'
                text += f'{prefix}public-key = "{encode_key(device.address.packed * 8)}"\n'
        return text

    def write(self, rules: list[str]) -> None:
        self.rules = rules
        self.desk.file.write_text(self.make_file(rules))
        self.desk.succeed("trust")

    def apply(self) -> None:
        consent = " ".join(f"--open {name}" for name in LOGINS)
        self.outcome = self.desk.run(f"apply {' '.join(LOGINS)} --yes {consent}")

        self.table.load(self.gw.settings, {node.name: node.address for node in self.nodes})
        probes = {probe.packet: probe for probe in self.probes}
        self.passing = {probes[packet] for packet in self.table.list_passing(list(probes))}

    def is_routed(self, probe: Probe) -> bool:
        """Return whether the sender, and a guest's hub, send the probe to `gw` at all."""
        if probe.address not in OFFICE:
            return True
        if probe.source.is_guest:
            hub = self.hosts[probe.source.hub]
            (served,) = (guest for guest in hub.guests if guest.address == probe.source.address)
            return OFFICE in served.reach
        return self.routes[probe.source.name] not in ("", f"{OFFICE}=other")

    def list_connecting(self) -> set[Probe]:
        return set(filter(self.is_routed, self.passing))

    def sample(self, count: int, probes: list[Probe]) -> list[Probe]:
        """Return some of the probes that pass, and as many that don't."""
        passing = [probe for probe in probes if probe in self.passing]
        dropped = [probe for probe in probes if probe not in self.passing]
        return [probe for kind in (passing, dropped) for probe in self.rng.sample(kind, min(count, len(kind)))]

    def list_nameable(self) -> list[Probe]:
        """Return the probes whose source a user can name: a guest's name means the guest."""
        return [probe for probe in self.probes if probe.source.is_guest or probe.source.name not in self.guests]


def is_among(probe: Probe, ports: str) -> bool:
    """Return whether the probe's port is in a list such as `22+400-500/udp` or `22, 400-500`."""
    ranges = re.findall(r"(\d+)(?:-(\d+))?(?:/(tcp|udp))?", ports)
    return any(
        int(first) <= probe.port <= int(last or first) and protocol in ("", probe.protocol)
        for first, last, protocol in ranges
    )


def check_access(scene: Scene) -> None:
    rules = json.loads(scene.desk.run("access gw --json").out)["rules"]
    shown = set()
    for rule, probe in product(rules, scene.probes):
        is_in_subnet = probe.address in OFFICE
        is_there = is_in_subnet and bool(rule["destination"]) and probe.address in ip_network(rule["destination"])
        is_admitted = str(probe.source) in rule["admits"] and (not rule["ports"] or is_among(probe, rule["ports"]))
        # A guest's routes are in its own app.
        is_unrouted = str(probe.source) in rule.get("unrouted", ()) or (
            probe.source.is_guest and not scene.is_routed(probe)
        )
        if is_admitted and ((is_there and not is_unrouted) or not (is_in_subnet or rule["destination"])):
            shown.add(probe)
    assert shown == scene.list_connecting(), scene.rules


def check_report(scene: Scene, matrices: list[Any]) -> None:
    scene.desk.succeed("report")
    matrix = matrices.pop()
    rows = [row for row in matrix.rows if any(device.name == "gw" for device in row.devices)]
    columns = {(device.name, str(device.server or "")): column for device, column in matrix.column_of.items()}

    shown = set()
    for probe in scene.probes:
        matching_rows = [row for row in rows if row.subnet and probe.address in row.subnet]
        row = max(matching_rows, key=lambda row: row.subnet.prefixlen) if matching_rows else rows[0]
        ports = matrix.get_ports(row, columns[probe.source.name, probe.source.hub])
        if any(first <= probe.port <= last for first, last in ports.select(probe.protocol)):
            shown.add(probe)
    assert shown == scene.list_connecting(), scene.rules


def check_why(scene: Scene) -> None:
    for probe in scene.sample(4, [probe for probe in scene.list_nameable() if probe.protocol == "tcp"]):
        destination = probe.address if probe.address in OFFICE else "gw"
        if probe.address in OFFICE and scene.routes.get(probe.source.hub or probe.source.name) == ROUTES[-1]:
            continue  # it has a route, so it would be asked, and a real node would say that it has no gateway
        question = f"why {probe.source.name} {destination}:{probe.port} --via '{probe.source.hub}' --json"
        steps = json.loads(scene.desk.run(question).out)["steps"]
        is_open = not any(step["state"] == "broken" for step in steps)
        assert is_open == (probe in scene.list_connecting()), (scene.rules, probe, steps)


def check_assertions(scene: Scene) -> None:
    for probe, kind in product(scene.sample(3, scene.list_nameable()), ("must-allow", "must-deny")):
        if probe.address not in OFFICE:  # without a destination, must-deny is about the subnets too
            continue
        assertion = f"{probe.source.name}:{probe.address}:{probe.port}/{probe.protocol}"
        text = scene.make_file(scene.rules, f'{kind} = ["{assertion}"]')
        if (probe in scene.passing) == (kind == "must-allow"):
            parse_mesh_file(text.encode())
        else:
            with pytest.raises(ValueError, match="assertion fails"):
                parse_mesh_file(text.encode())


def predict_lockouts(scene: Scene) -> dict[Probe, bool]:
    """Return, for some logins to `gw`, whether the guard says that the file would cut them off."""
    network = scene.desk.network
    logins = [probe for probe in scene.probes if probe.address not in OFFICE and probe.protocol == "tcp"]
    logins = [probe for probe in logins if probe.source.is_guest or probe.source.name not in BY_TOKEN]

    verdicts = {}
    for probe in scene.rng.sample(logins, 4) + [probe for probe in logins if probe.source.name == "bob"][::3]:
        network.source_address = probe.source.address
        network.configurations["gw"] = f"hostname {probe.address}\nport {probe.port}\n"
        verdicts[probe] = "cut off your own login" in scene.desk.run("plan gw").screen
    network.source_address = None
    del network.configurations["gw"]
    return verdicts


def spell_out(word: str) -> list[str]:
    if word not in MEMBERS:
        return [word]
    return [pattern for member in MEMBERS[word] for pattern in spell_out(member)]


def is_described(probe: Probe, effects: list[str], verb: str) -> bool:
    """Return whether one of the plan's effects with this verb is about the probe's port, address and source."""
    for effect in effects:
        match = re.match(rf"{verb} (.*?)(?: of (\S+))? (?:to|from) (.*)", effect)
        if not match:
            continue
        ports, destination, sources = match.groups()
        has_port = is_among(probe, ports) != ports.startswith("every")
        is_there = probe.address in ip_network(destination) if destination else probe.address not in OFFICE
        patterns = re.findall(r"[\w*@-]+", re.sub(r" \(.*?\)|, if .*", "", sources))
        patterns = [pattern for word in patterns for pattern in spell_out(word)]
        if has_port and is_there and any(re.fullmatch(word.replace("*", ".*"), probe.source.name) for word in patterns):
            return True
    return False


@pytest.fixture
def matrices(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The access matrix of each report."""
    made = []
    make = page.Matrix
    monkeypatch.setattr(page, "Matrix", lambda mesh: made.append(make(mesh)) or made[-1])
    return made


@pytest.fixture(params=range(6))
def scene(request: pytest.FixtureRequest, desk: Desk) -> Iterator[Scene]:  # noqa: F811
    with Lab(1) as lab, ExitStack() as stack:
        yield Scene(desk, Random(request.param), lab, stack)


def test_every_command_agrees_with_the_kernel(scene: Scene, matrices: list[Any]) -> None:
    for _ in range(5):
        passed_before = scene.passing
        scene.write(scene.draw_rules())
        lockouts = predict_lockouts(scene)
        plans = json.loads(scene.desk.run("plan gw --json").out)["nodes"]
        effects = [effect for plan in plans for effect in plan["effects"]]

        scene.apply()
        assert scene.outcome.status == 0, scene.outcome.screen
        check_access(scene)
        check_report(scene, matrices)
        check_why(scene)
        check_assertions(scene)
        assert lockouts == {probe: probe not in scene.passing for probe in lockouts}, scene.rules

        if not any(effect.startswith("TURNS") for effect in effects):
            for probe in scene.passing - passed_before:
                assert is_described(probe, effects, "(?:opens|would open)"), (probe, effects)
        for probe in passed_before - scene.passing:
            assert is_described(probe, effects, "no longer allows"), (probe, effects)
        for probe in scene.list_nameable():  # and it describes no other change
            assert not is_described(probe, effects, "opens") or probe in scene.passing, (probe, effects)


def test_deleting_a_guest_opens_nothing_to_a_node_of_its_name(scene: Scene) -> None:
    namesake = min(scene.guests.keys() & {node.name for node in scene.nodes})
    scene.write([*scene.draw_rules(), f"{namesake}:443"])
    scene.apply()
    passed_before = scene.passing

    del scene.guests[namesake]
    scene.write(scene.rules)
    scene.apply()
    assert scene.passing <= passed_before
    assert not any(probe.source.is_guest and probe.source.name == namesake for probe in scene.passing)
