"""A team's computers, hosts and network, and what the model knows about them.

Anna and Bob are owners, and each has a checkout. `ci` is a job without an owner key. A `Team` runs their commands
against the nodes of nodes.py, and stands in for ssh, so that a login only works while its path does.
"""

from __future__ import annotations

import logging
import re
import shlex
import shutil
import tomllib
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor, Future
from copy import deepcopy
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import pytest
import tomlkit
from hypothesis import currently_in_test_context, note

from tests.unit.owner import fake_system
from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import NET, TIMED_OUT
from tests.unit.owner.model import expiry, meaning, nodes
from tests.unit.owner.model.edits import ENDPOINT, GUEST_NET, SECOND_GUEST_NET, make_guest_key
from tests.unit.owner.model.meaning import GATEWAY, HUB, OFFICE, SECOND_HUB, Device, Right, Served, Tables
from tests.unit.owner.model.nodes import LIES, Node, Trouble
from wesher.admin.settings.clients import Client
from wesher.common.admission.encoding import parse_public_key
from wesher.common.host import clock
from wesher.owner.commands import guest_add, guest_new_key
from wesher.owner.local.key import OwnerKey
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.process import Outcome
from wesher.owner.remote import connection, session, ssh

OWNERS: Final = ("anna", "bob")
HOSTS: Final = (HUB, "web1", GATEWAY)
CONTAINER: Final = "app1"  # a node on web1's host
OWN_DEVICE: Final = "anna-mac"

FIRST_FILE: Final = {
    "@bob": {"members": ["bob-*"]},
    "@staff": {"members": ["@bob", "carl-*"]},
    "@servers": {"members": ["@fronts"]},
    "@fronts": {"members": ["web*"]},
    "*": {"allow": ["anna-*:22"]},
    "web*": {"allow": ["@bob:443"]},
    "db*": {"allow": ["web*:5432"], "must-deny": ["@bob:22"]},
    "ci-*": {"must-deny": ["web*:22"]},
    GATEWAY: {"routes": [OFFICE], "allow": ["anna-mac:5432", f"@bob:{OFFICE}:5432"]},
}


class Setup(NamedTuple):
    """`way_in` is how Anna's logins reach the nodes. Everybody else uses their public addresses."""

    way_in: str
    has_guests: bool = True
    has_container: bool = False
    may_move_guests: bool = False
    has_second_hub: bool = False


class Tunnel(NamedTuple):
    """What the configuration on a guest's device relies on."""

    key: str
    address: str
    hub_key: str
    hub_port: int


@dataclass
class World:
    """All that a history changes, apart from files."""

    setup: Setup
    nodes: dict[str, Node] = field(default_factory=dict)
    history: list[Tables] = field(default_factory=list)  # of the main branch
    bases: dict[str, Tables] = field(default_factory=dict)  # what each owner has last pulled
    own_tunnel: Tunnel | None = None  # of Anna's Mac
    link_keys: dict[str, str] = field(default_factory=dict)  # of the guests' link on each node, when last seen
    written_keys: set[str] = field(default_factory=set)  # the guest-keys that any file has had
    retired_keys: dict[str, set[str]] = field(default_factory=dict)  # with those who surely know that
    copies: dict[str, set[str]] = field(default_factory=dict)  # the guest-keys of which each owner must have a copy
    stolen: set[str] = field(default_factory=set)
    witnesses: dict[str, set[str]] = field(default_factory=dict)  # who surely knows that a guest's key may be revoked
    offered: set[Device] = field(default_factory=set)  # that somebody has tried to admit
    admitted: set[Device] = field(default_factory=set)  # since a hub was last built
    guests_added: int = 0
    now: float = expiry.FIRST_DAY.timestamp()


@dataclass
class Command:
    """One run of wesher-owner, which Ctrl-C interrupts after `max_changes`, and what has been seen meanwhile."""

    person: str
    words: str = ""
    max_changes: int | None = None
    changes: int = 0
    contacted: set[str] = field(default_factory=set)
    final_rights: set[Right] = field(default_factory=set)  # when it exits, and so before any container is recreated


class Team:
    """`on_change` is called after every request that may have changed a node."""

    def __init__(self, desk: Desk, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.desk = desk
        self.on_change: Callable[[], None] = lambda: None
        self.world = World(Setup("public"))
        self.command = Command("anna")
        self._root = root
        self._live = root / "live"
        self._first_days: dict[Setup, World] = {}

        monkeypatch.setattr(clock, "wall", lambda: fake_system.read_clock(self.world.now))
        monkeypatch.setattr(ssh, "exchange", self._exchange)
        monkeypatch.setattr(connection, "exchange", self._exchange)
        monkeypatch.setattr(session, "ThreadPoolExecutor", _InOrder)
        monkeypatch.setattr(guest_add, "secrets", SimpleNamespace(choice=min))
        monkeypatch.setattr(guest_new_key, "secrets", SimpleNamespace(token_bytes=self._make_key))

    def _make_key(self, _size: int) -> bytes:
        self.world.guests_added += 1
        return parse_public_key(make_guest_key(("hub", self.world.guests_added)))

    # --- The first day

    def start(self, setup: Setup) -> None:
        """Begin a history. Each setup is built once, with the real commands, and copied from then on."""
        network = self.desk.network
        copy = self._root / repr(setup)
        if setup not in self._first_days:
            shutil.rmtree(self._live, ignore_errors=True)
            self._found_mesh(setup)
            shutil.copytree(self._live, copy)
            self._first_days[setup] = self.world

        shutil.rmtree(self._live)
        shutil.copytree(copy, self._live)
        self.world = deepcopy(self._first_days[setup], {id(network): network})
        network.hosts = self.world.nodes

    def _found_mesh(self, setup: Setup) -> None:
        world = self.world = World(Setup("public"))
        self.desk.network.hosts = world.nodes
        for person in (*OWNERS, "ci"):
            (self._live / person).mkdir(parents=True)
        for name in HOSTS:
            self.install(name)

        keys = [self._sit_down(person).key.read_public().line for person in OWNERS]
        self.write("anna", {"overlay-net": str(NET), "owners": keys, **FIRST_FILE})
        self.succeed("anna", f"init {' '.join(HOSTS)}")
        self.succeed("anna", "invite --for 'ci-*'")
        if setup.has_guests:
            for name in (OWN_DEVICE, "bob-phone"):
                self.succeed("anna", self.make_guest_command("anna", name))
        if setup.has_second_hub:
            for name in (OWN_DEVICE, "bob-phone"):
                self.succeed("anna", self.make_second_hub_command("anna", name))
        if setup.has_container:
            self._add_container()
        self.succeed("anna", "plan")

        file = self.read("anna")
        world.setup = setup
        world.history = [file]
        world.admitted = set(self.list_served())
        world.offered = set(self.list_served())
        world.link_keys = {name: node.link_key for name, node in world.nodes.items()}
        hub_keys = {meaning.find_hub_key(file, hub) for hub in meaning.list_hubs(file)}
        world.copies = {"anna": hub_keys, "bob": set(), "ci": set()}
        if setup.has_guests:
            world.own_tunnel = self._find_tunnel(file[OWN_DEVICE]["public-key"])
        for person in OWNERS:
            world.bases[person] = file
            self.write(person, file)

    def install(self, name: str) -> Node:
        """Make this a fresh host, in place of any that has the name."""
        directory = self._live / name
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        self.world.nodes[name] = Node(name, self.desk.network, is_joined=False, settings={}, directory=directory)
        return self.world.nodes[name]

    def _add_container(self) -> None:
        file = self.read("anna")
        file[CONTAINER] = {"ssh": "web1", "podman": "wesher-agent"}
        self.write("anna", file)
        container = self.install(CONTAINER)
        container.is_container = container.is_joined = True
        container.settings = {name: self.hub.settings[name] for name in ("WESHER_OWNER", "WESHER_OVERLAY_NET")}
        self.run("anna", f"add {CONTAINER}")  # which says what to recreate it with
        self.succeed("anna", f"add {CONTAINER}")

    # --- The computers

    def _sit_down(self, person: str) -> Desk:
        self.desk.user = person
        self.desk.directory = self._live / person
        return self.desk

    def read(self, person: str) -> Tables:
        return tomllib.loads(self._sit_down(person).file.read_text())

    def write(self, person: str, file: Tables) -> None:
        """Put a file into the person's checkout, and have them trust it. CI remembers nothing from its earlier runs."""
        if person == "ci":
            shutil.rmtree(self._live / person)
            (self._live / person).mkdir()
        self._sit_down(person).file.write_text(tomlkit.dumps(file))
        done = self.desk.run("trust --yes", has_key=False)
        assert done.status == 0, done.screen

    def compare(self, old: Tables, new: Tables) -> Run:
        path = self._live / "old.toml"
        path.write_text(tomlkit.dumps(old))
        self._sit_down("ci").file.write_text(tomlkit.dumps(new))
        return self.run("ci", f"plan --against {path}")

    def make_guest_command(self, person: str, name: str) -> str:
        self.world.guests_added += 1
        file = self.read(person)
        hub = meaning.find_hub(file)
        words = f"guest add {name} --via {hub} --yes --public-key {make_guest_key(self.world.guests_added)}"
        if name.startswith("bob-"):
            words += " --exit"
        if "guest-net" not in file.get(hub, {}):
            words += f" --net {GUEST_NET} --endpoint {ENDPOINT}"
        elif name == "bob-mac" and SECOND_HUB in meaning.list_hubs(file):
            words += f" --via {SECOND_HUB} --public-key {make_guest_key(('second', self.world.guests_added))}"
        return words

    def make_second_hub_command(self, person: str, name: str) -> str:
        self.world.guests_added += 1
        words = f"guest add-hub {name} --via {SECOND_HUB} --yes --public-key {make_guest_key(self.world.guests_added)}"
        if SECOND_HUB not in meaning.list_hubs(self.read(person)):
            words += f" --net {SECOND_GUEST_NET} --endpoint {meaning.PUBLIC_ADDRESSES[SECOND_HUB]}"
        return words

    def run(self, person: str, words: str, max_changes: int | None = None) -> Run:
        """Run a command. If it ends by itself, and says to recreate the container, that is done afterwards."""
        self.command = Command(person, words, max_changes)
        self._configure_ssh(person)
        done = self._sit_down(person).run(words, has_key=False)
        self.desk.network.calls.clear()
        self.gossip()
        _note(f"{person}$ wesher-owner {words}\n{done.screen}(status {done.status})")

        self.command.final_rights = self.list_rights()
        variables = re.findall(r"recreate both of wesher's with:? (.*)", done.screen)
        if variables and not words.startswith("plan") and done.status != 130:
            assignments = (word.split("=", 1) for word in shlex.split(variables[-1]))
            self.world.nodes[CONTAINER].settings.update(assignments)
        return done

    def succeed(self, person: str, words: str) -> None:
        done = self.run(person, words)
        assert done.status == 0, done.screen

    # --- The network

    def is_guest(self, person: str) -> bool:
        return person == "anna" and self.world.setup.way_in == "guest"

    def _has_jump_host(self, person: str) -> bool:
        return person == "anna" and self.world.setup.way_in == "jump host"

    def has_path(self, person: str, host: str) -> bool:
        """Return whether the mesh lets the person's logins through to a host."""
        if not self.is_guest(person):
            return True
        key = self.world.own_tunnel.key
        if self._find_tunnel(key) != self.world.own_tunnel:
            return False
        node = self.world.nodes[host]
        if node is not self.hub and self.desk.is_revoked(self.hub.key, node):
            return False
        if node is not self.hub and self.desk.is_revoked(node.key, self.hub):
            return False
        return Right(key, host, 22) in self.list_rights()

    def _find_tunnel(self, key: str) -> Tunnel | None:
        """Anna's endpoint always leads to the first hub."""
        devices = (served.device for served in self.hub.list_served() if served.device.key == key)
        return next((Tunnel(key, device.address, self.hub.link_key, self.hub.port) for device in devices), None)

    def _answers(self, person: str, host: str) -> bool:
        hops = [host, HUB] if self._has_jump_host(person) else [host]
        is_asleep = any(self.world.nodes[hop].trouble is Trouble.NO_SSH for hop in hops)
        return not is_asleep and self.has_path(person, host)

    def _configure_ssh(self, person: str) -> None:
        network = self.desk.network
        network.source_address = ip_address(self.world.own_tunnel.address if self.is_guest(person) else "192.168.1.20")
        for name in HOSTS:
            node = self.world.nodes[name]
            node.clients = []
            network.configurations[name] = f"hostname {meaning.PUBLIC_ADDRESSES[name]}\n"
            if self.is_guest(person):
                node.clients = [Client(network.source_address, node.address, 22)]
                network.configurations[name] = f"hostname {node.address}\n"
            elif self._has_jump_host(person) and name != HUB:
                network.configurations[name] += f"proxyjump {HUB}\n"

    def _exchange(self, words: Sequence[str], data: bytes = b"", *arguments: Any, **options: Any) -> Outcome:
        network = self.desk.network
        if "-G" in words or any(word.startswith("-O") for word in words):  # these don't leave the computer
            return network.exchange(words, data, *arguments, **options)

        host = words[words.index("--") + 1]
        self.command.contacted.add(host)
        if not self._answers(self.command.person, host):
            return TIMED_OUT
        if "podman exec" in words[-1]:
            words = [CONTAINER if word == host else word for word in words]

        self.world.offered.update(nodes.list_announced_guests(data))
        outcome = network.exchange(words, data, *arguments, **options)
        if nodes.is_change(data):
            self.on_change()
            self.command.changes += 1
            if self.command.changes == self.command.max_changes:
                raise KeyboardInterrupt
        return outcome

    def gossip(self) -> None:
        listening = [node for node in self.world.nodes.values() if node.is_joined and not node.trouble]
        statements = [statement for node in listening for statement in node.statements]
        for node in listening:
            node.merge(statements)

    # --- What the model knows

    @property
    def hub(self) -> Node:
        return self.world.nodes[HUB]

    def list_served(self) -> list[Device]:
        return [served.device for served in self.list_tunnels()]

    def list_tunnels(self) -> list[Served]:
        """Return the guests of all nodes. A former hub serves its own until a command reaches it."""
        return [served for node in self.world.nodes.values() for served in node.list_served()]

    def list_hubs(self, keys: Collection[str]) -> set[str]:
        """Return the nodes that serve a guest with any of these keys."""
        return {served.hub for served in self.list_tunnels() if served.device.key in keys}

    def has_copy(self, person: str, key: str) -> bool:
        """Return whether an owner's computer really has a copy of this guest-key."""
        return KeyCopies(OwnerKey(str(self._live / person / person)), NET).has(parse_public_key(key))

    def list_rights(self) -> set[Right]:
        running = {name: node.published for name, node in self.world.nodes.items() if node.is_joined}
        unexpired = []
        for node in self.world.nodes.values():
            expired = expiry.list_expired(node.read_expiries(), node.read_clock(self.world.now))
            unexpired += [served for served in node.list_served() if served.device.key not in expired]
        return meaning.list_actual_rights(running, unexpired)

    def list_exit_rights(self) -> set[Right]:
        return {right for node in self.world.nodes.values() for right in node.list_exit_rights()}

    def list_grants(self) -> set[object]:
        """Return the rights in force, and the networks to which each guest's hub forwards it. Those count even while no
        gateway is known, because one that the file doesn't describe may appear."""
        grants: set[object] = {*self.list_rights(), *self.list_exit_rights()}
        for served in self.list_tunnels():
            grants.update((served.device.key, network) for network in served.reach)
        return grants

    def read_expiries(self) -> dict[str, dict[str, float]]:
        """Return for each node when its guests expire, by their keys."""
        return {name: node.read_expiries() for name, node in self.world.nodes.items()}

    def has_expiring_guests(self) -> bool:
        return any(end != expiry.NEVER for expiries in self.read_expiries().values() for end in expiries.values())

    def list_meant(self, person: str, file: Tables, *, ignores_expiry: bool = False) -> set[Right]:
        gone = self.list_revoked(person, file)
        if not ignores_expiry:
            gone |= expiry.list_expired(expiry.read_expiries(file), self.world.now)
        return meaning.list_meant_rights(file, self.world.nodes, gone)

    def list_revoked(self, person: str, file: Tables) -> set[str]:
        """Return the guests' keys of whose revocation this person's command can learn. One revoked key takes the
        other of the same guest with it."""
        available = {person, *self.list_reached(person, file)}
        keys = {key for key, witnesses in self.world.witnesses.items() if witnesses & available}
        names = {device.name for device in meaning.list_devices(file) if device.key in keys}
        return keys | {device.key for device in meaning.list_devices(file) if device.name in names}

    def list_reached(self, person: str, file: Tables) -> set[str]:
        """Return the honest nodes to which the person can log in, and whose unit the file has right."""
        reached = set()
        for name, host in list_logins(file).items():
            is_honest = self.world.nodes[name].trouble not in LIES and name not in self.world.stolen
            if is_honest and self._answers(person, host) and "unit" not in file[name]:
                reached.add(name)
        return reached

    def list_changeable(self, person: str, file: Tables) -> set[str]:
        """Return the honest nodes whose files the person can write."""
        reached = self.list_reached(person, file) - {CONTAINER}
        return {name for name in reached if self.world.nodes[name].trouble is not Trouble.FULL_DISK}

    def list_keys(self, person: str, file: Tables, patterns: Collection[str]) -> set[str]:
        """Return the keys that a revocation must hit: those with such a name in the file and, if the hubs can be
        asked, those that they serve under one, or have served."""
        devices = meaning.list_devices(file)
        for hub in self.list_reached(person, file).intersection(meaning.list_hubs(file)):
            served = [served.device for served in self.world.nodes[hub].list_served()]
            devices = _add_new_devices(devices, served)
        if self.list_reached(person, file).issuperset(meaning.list_hubs(file)):
            devices = _add_new_devices(devices, self.world.admitted)

        keys = set()
        for device in devices:
            if any(meaning.matches(pattern, device.name) for pattern in patterns):
                keys.add(device.key)
        return keys


def _note(text: str) -> None:
    """Keep a text for the report of a failure."""
    if currently_in_test_context():
        note(text)
    else:
        logging.getLogger(__name__).warning(text)


def list_logins(file: Tables) -> dict[str, str]:
    """Return the host of each node that has a login."""
    return {name: file[name]["ssh"] for name in (*HOSTS, CONTAINER) if "ssh" in file.get(name, {})}


class _InOrder(Executor):
    """Runs each task at once, which makes a history repeatable."""

    def __init__(self, _limit: int) -> None:
        pass

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **options))
        except ssh.HostError as error:
            future.set_exception(error)
        return future


def _add_new_devices(devices: list[Device], candidates: Collection[Device]) -> list[Device]:
    """Return `devices`, followed by the candidates whose keys none of them has."""
    keys = {device.key for device in devices}
    return devices + [candidate for candidate in candidates if candidate.key not in keys]
