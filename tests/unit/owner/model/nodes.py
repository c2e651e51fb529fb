"""Nodes that answer `wesher rpc` with its real code, from real settings files.

Only what lies below that code is simulated: systemd, the agent, WireGuard, the firewall and the kernel's tables. Each
node has a directory, which is the current one while it answers, and the paths of wesher's files are relative to it.
"""

from __future__ import annotations

import errno
import io
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import chdir, redirect_stdout
from dataclasses import dataclass, field, fields, replace
from enum import Enum, auto
from functools import cache
from ipaddress import ip_address, ip_network
from itertools import count, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, TypeVar
from unittest.mock import patch

import pytest
from nacl.public import PrivateKey

from privhelper.bounds import Address
from tests.unit.owner.fake_hosts import NET, TIMED_OUT, FakeHost
from tests.unit.owner.model.edits import make_guest_key
from tests.unit.owner.model.expiry import DAY_S, NEVER
from tests.unit.owner.model.meaning import PUBLIC_ADDRESSES, SERVICES, Device, Right, Served, allows
from wesher.admin.connections import files as record_files
from wesher.admin.connections import search
from wesher.admin.control import answers, client, command_answers
from wesher.admin.diagnosis import proof
from wesher.admin.guests import link as guest_link
from wesher.admin.rpc import facts, probes
from wesher.admin.rpc import guests as guest_requests
from wesher.admin.settings import clients, container, names, planning, service
from wesher.admin.settings.forwarding import update_forwarding
from wesher.cli.internal import rpc
from wesher.common import waiting
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config import options
from wesher.common.config.changes import BY_VARIABLE, apply_changes
from wesher.common.config.settings import Settings
from wesher.common.connections import entries
from wesher.common.host import addresses, files, release, signals
from wesher.common.policy.method import Method, can_change_in_place
from wesher.common.policy.policy import Policy
from wesher.common.rpc import protocol
from wesher.common.service import instance, running_helper, systemd
from wesher.common.service.instance import read_variables
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording import advice
from wesher.common.wording.text import Name
from wesher.gateway import exit_filter, state, upkeep
from wesher.gateway.guests import read_guests, read_link
from wesher.gateway.rules import Forwarding
from wesher.launcher.helper import reload
from wesher.owner.process import Outcome
from wesher.warden.owner import is_signed

_SETTINGS_FILE: Final = "settings"
_GUESTS_FILE: Final = "./guests.conf"
_LOCK_FILE: Final = "lock"
RECORD_DIRECTORY: Final = "connections"
_OWN_UNIT: Final = "wesher"

_SIMULATED_REQUESTS: Final = (protocol.Invite, protocol.Join, protocol.GetHealth, protocol.AskMembers)

_T = TypeVar("_T")


class Trouble(Enum):
    HUNG_AGENT = auto()  # also after a restart
    NO_SSH = auto()  # asleep or switched off, as far as a login can tell
    FALLS_ASLEEP = auto()  # when it is about to change something
    FULL_DISK = auto()
    SLOW_CLOCK = auto()  # by a month
    REFUSES_RULES = auto()  # its running helper does
    HELPER_DIES = auto()  # once it has loaded new rules, and before it has said so
    DROPS_CHANGES = auto()  # root lies from here on: it answers "done", and does nothing
    INVENTS_REVOCATIONS = auto()
    INVENTS_A_LOGIN = auto()  # it says that every login comes from a guest


LIES: Final = (Trouble.DROPS_CHANGES, Trouble.INVENTS_REVOCATIONS, Trouble.INVENTS_A_LOGIN)


@dataclass(eq=False)
class Node(FakeHost):
    """`settings` are those that it runs with, which are the saved ones as of its last start or reload."""

    directory: Path = Path()
    trouble: Trouble | None = None
    peers: dict[str, str] | None = None  # of the guests' link, by key; None while that is down
    forwarding: Forwarding | None = None
    port: int = 0  # of the guests' link
    other_clients: Sequence[clients.Client] = ()
    clients: Sequence[clients.Client] = ()  # of the present command's login
    slandered: Sequence[Device] = ()  # the guests that it lies about
    asked_unit: str = _OWN_UNIT  # of the present request; only its own is installed
    restarts: int = 0
    promised: Method | None = None  # in its last plan

    @property
    def published(self) -> dict[str, str]:
        """What its helper says that it runs with."""
        known = {option.name: self.settings.get(variable) or option.default for variable, option in BY_VARIABLE.items()}
        keys = {"public-key": encode_key(self.key), "gossip-key": encode_key(self.gossip_key)}
        return known | keys | {"interface": "wgoverlay", "node-name": self.name, "version": "1.1.0"}

    @property
    def link_key(self) -> str:
        """The public key of the guests' link, or "" if there is none."""
        text = files.read_text(str(self.directory / _GUESTS_FILE))
        return _derive_public_key(read_link(text).private_key) if text else ""

    @property
    def is_recording(self) -> bool:
        return bool(self.published["allow"]) and not self.is_container

    def list_served(self) -> list[Served]:
        """Return the guests that get through both WireGuard and the firewall."""
        if not self.forwarding:
            return []

        served = []
        for guest in self.forwarding.guests:
            if (self.peers or {}).get(guest.public_key) == str(ip_network(guest.address)):
                device = Device(guest.name, guest.public_key, str(guest.address))
                served.append(Served(self.name, device, [*map(str, guest.reach)]))
        return served

    def list_exit_rights(self) -> set[Right]:
        """Return what the served guests reach through this node's exit, at the other nodes' public addresses."""
        if not self.forwarding:
            return set()
        keys = {served.device.key for served in self.list_served()}
        guests = [guest for guest in self.forwarding.guests if guest.has_exit and guest.public_key in keys]

        rights = set()
        for guest, (node, address), (port, transport) in product(guests, PUBLIC_ADDRESSES.items(), SERVICES):
            entries = [entry for entry in self.forwarding.exit_filter.entries if str(entry.address) == address]
            is_open = all(
                allows(entry.allow.split(","), guest.name, port, transport) or (port, port) in entry.public_ports
                for entry in entries
            )
            if is_open and node != self.name:
                rights.add(Right(guest.public_key, address, port, transport))
        return rights

    def read_expiries(self) -> dict[str, float]:
        """Return the time by its own clock from which the firewall drops each served guest's packets."""
        served = {guest.device.key for guest in self.list_served()}
        guests = self.forwarding.guests if self.forwarding else ()
        return {guest.public_key: guest.expires_at or NEVER for guest in guests if guest.public_key in served}

    def read_clock(self, now: float) -> float:
        return now - 30 * DAY_S if self.trouble is Trouble.SLOW_CLOCK else now

    def has_probe(self, key: bytes) -> bool:
        return encode_key(key) in (self.peers or {})

    def save(self, changes: Mapping[str, str]) -> None:
        path = self.directory / _SETTINGS_FILE
        self.directory.mkdir(exist_ok=True)
        path.write_text(apply_changes(files.read_text(str(path)), changes))

    def start(self) -> None:
        self.restarts += 1
        self.settings = read_variables(files.read_text(str(self.directory / _SETTINGS_FILE)))

    def _run_unwrapped(self, words: list[str], data: bytes) -> Outcome:
        self.asked_unit = _OWN_UNIT
        if words[:3] == ["wesher", "rpc", "--unit"]:
            self.asked_unit = words[3]
            words = words[:2]
        return super()._run_unwrapped(words, data)

    @property
    def is_asked_unit_running(self) -> bool:
        return self.is_joined and self.asked_unit == _OWN_UNIT

    def _run_command(self, words: list[str], data: bytes) -> Outcome:
        if self.trouble is Trouble.HUNG_AGENT and words[:2] in (["wesher", "upgrade"], ["wesher", "leave"]):
            return Outcome(1, b"", "wesher: error: no answer from the agent\n")
        outcome = super()._run_command(words, data)
        if words[0] == "systemctl" or words[:2] == ["wesher", "join"]:
            self.start()
        return outcome

    def run(self, words: list[str], data: bytes) -> Outcome:
        if self.trouble is Trouble.FALLS_ASLEEP and is_change(data):
            self.trouble = Trouble.NO_SSH
        if self.trouble is Trouble.NO_SSH:
            return TIMED_OUT
        outcome = super().run(words, data)
        if "SSH_CONNECTION" in words[-1]:
            return outcome._replace(output=self._describe_login())
        return outcome

    def _describe_login(self) -> bytes:
        if self.ssh_connection:
            return f"{self.ssh_connection}\n".encode()
        if self.trouble is Trouble.INVENTS_A_LOGIN and self.slandered:
            return f"{self.slandered[0].address} 40000 {self.address} 22\n".encode()
        for login in self.clients:
            return f"{login.address} 40000 {login.local} {login.port}\n".encode()
        return b"198.51.100.9 40000 45.33.1.9 22\n"

    def _answer(self, request: Any) -> object:
        if isinstance(request, _SIMULATED_REQUESTS):
            return super()._answer(request)
        data = protocol.encode(request)
        if self.trouble is Trouble.DROPS_CHANGES and is_change(data):
            return protocol.Done()

        old_settings, old_restarts = self.settings, self.restarts
        with (
            chdir(self.directory),
            patch.object(_host, "node", self),
            patch.object(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(data))),
            patch.object(advice, "_setup", advice.get_setup()),  # a request may change it
            redirect_stdout(io.StringIO()) as output,
        ):
            rpc.rpc.callback(self.asked_unit, is_lasting=False)
        answer = protocol.decode(output.getvalue().encode(), *_list_messages())

        if isinstance(answer, protocol.Done):
            self._check_is_done(request)
        if isinstance(answer, protocol.Done) and isinstance(request, protocol.Apply):
            self._check_method(request, old_settings, has_restarted=self.restarts > old_restarts)
        if isinstance(answer, protocol.Plan):
            self.promised = answer.method
        if isinstance(answer, protocol.Facts) and self.trouble is Trouble.INVENTS_REVOCATIONS:
            keys = tuple(parse_public_key(device.key) for device in self.slandered)
            return replace(answer, retired=replace(answer.retired, keys=keys))
        return answer

    def _check_is_done(self, request: Any) -> None:
        """No step answers "done" for work that it has skipped."""
        keys = {served.device.key for served in self.list_served()}
        if isinstance(request, protocol.ServeGuests):
            assert keys == {encode_key(guest.public_key) for guest in request.guests}
        elif isinstance(request, protocol.Apply) and self.is_joined:
            assert all(self.settings.get(variable, "") == value for variable, value in request.values)
        elif isinstance(request, protocol.EraseGuestKey):
            assert self.link_key != encode_key(request.public_key)
        elif isinstance(request, protocol.FilterExit) and keys:
            assert self.forwarding.exit_filter == request.exit_filter
        elif hasattr(request, "keys"):
            assert keys.isdisjoint(map(encode_key, request.keys))

    def _check_method(self, request: protocol.Apply, old_settings: Mapping[str, str], *, has_restarted: bool) -> None:
        """A node does as it has said, only restarts in its turn, and never for a change among its rules and guests."""
        if self.trouble in (Trouble.REFUSES_RULES, Trouble.HELPER_DIES):  # closing then falls back on a restart
            return
        assert has_restarted is self.promised.restarts
        assert request.may_restart or not has_restarted

        changed = {name for name in BY_VARIABLE if old_settings.get(name, "") != self.settings.get(name, "")}
        changed.discard("WESHER_ALIASES")  # which never take one
        keeps_guest_nets = _list_guest_nets(old_settings) == _list_guest_nets(self.settings)
        if changed <= {"WESHER_ALLOW", "WESHER_GUESTS"} and keeps_guest_nets:
            assert not has_restarted or not all(old_settings.get(name) and self.settings.get(name) for name in changed)

    # --- The agent

    def ask_agent(self, kind: type[_T], arguments: Mapping[str, Any]) -> object:
        if not self.is_asked_unit_running:
            raise client.DaemonNotRunning("no daemon is listening")
        if self.trouble is Trouble.HUNG_AGENT:
            raise client.ControlSocketError("no answer from the agent")
        match kind:
            case answers.NodeStatus:
                return self._describe_status()
            case command_answers.MemberList:
                return kind(members=tuple(self._describe_members(command_answers.ListedMember)))
            case command_answers.StatementSet:
                return kind(statements=tuple(self.statements))
            case command_answers.AcceptedStatements:
                self.merge([*map(command_answers._read_statement, arguments["statements"])])
                return kind()
        raise NotImplementedError(kind)

    def _describe_status(self) -> answers.NodeStatus:
        own_node = _fill_in(
            answers.OwnNode,
            name=Name(self.name),
            overlay_addr=self.address,
            gossip_addr=Endpoint(ip_address("45.33.1.1"), 7946),
            hidden=False,
            wireguard_port=51820,
            approved=self.find_certificate(self.owners) is not None,
        )
        peers = tuple(self._describe_members(answers.ListedPeer))
        return _fill_in(answers.NodeStatus, node=own_node, peers=peers, problems=(), refused=(), subnets=(), routes=())

    def _describe_members(self, kind: type[_T]) -> Iterator[_T]:
        for member in self._list_members():
            other = self.network.hosts[member.name.raw]
            certificate = other.find_certificate(self.owners)
            is_silent = other.trouble in (Trouble.HUNG_AGENT, Trouble.NO_SSH) and member.state == "alive"
            yield _fill_in(
                kind,
                name=member.name,
                state="failed" if is_silent else member.state,
                overlay_addr=member.address,
                public_key=encode_key(member.public_key),
                certificate=certificate and certificate.proof,
                endpoint=member.address,
                subnets=(),
                rtt_ms=1.0,
            )

    # --- wg and wg-quick

    def run_program(self, *command: str, given: str = "") -> str:
        match command:
            case ("wg", "show", _, "dump"):
                return "\n".join(["the link", *(f"{key}\t-\t(none)\t{net}\t1\t0" for key, net in self.peers.items())])
            case ("ip", *_):
                accepted = Settings(self.settings).parse("accept-routes") or ()
                return "\n".join(f"{route.network} dev wgoverlay" for route in accepted)

            case ("wg", "set", _, "peer", key, "preshared-key", _):
                self.peers[key] = "(none)"
            case ("wg", "set", _, *words):
                for key in words[1::3]:  # peer KEY remove
                    del self.peers[key]
            case ("wg", "addconf", *_):
                self.peers |= {guest.public_key: str(ip_network(guest.address)) for guest in read_guests(given)}

            case ("wg-quick", "up", _):
                text = files.read_text(_GUESTS_FILE)
                self.peers = {guest.public_key: str(ip_network(guest.address)) for guest in read_guests(text)}
                self.port = read_link(text).port
            case ("wg-quick", "down", _):
                self.peers = None
            case _:
                raise NotImplementedError(command)
        return ""


@cache
def _derive_public_key(private_key: str) -> str:
    return encode_key(bytes(PrivateKey(parse_public_key(private_key)).public_key))


def _list_guest_nets(settings: Mapping[str, str]) -> set[str]:
    """Return the accepted subnets in which a node admits a guest. It restarts for the first one and for the last."""
    nets = re.findall(r"[\d.]+/\d+", settings.get("WESHER_ACCEPT_ROUTES", ""))
    guests = re.findall(r"=([\d.]+)", settings.get("WESHER_GUESTS", ""))
    return {net for net in nets if any(ip_address(guest) in ip_network(net) for guest in guests)}


def is_change(data: bytes) -> bool:
    """Return whether this input is a request that changes something. A probe must not."""
    harmless = (b"Get", b"Ask", b"Search", b"Invite", b"AdmitProbe", b"DismissProbe")
    return data.startswith(b"wesher-rpc/1 ") and not data.split()[1].startswith(harmless)


def list_announced_guests(data: bytes) -> list[Device]:
    """Return the guests that this input tells a node to record."""
    if not data.startswith(b"wesher-rpc/1 RememberGuests "):
        return []
    guests = protocol.decode(data, protocol.RememberGuests).guests
    return [Device(guest.name.raw, encode_key(guest.public_key), str(guest.address)) for guest in guests]


def _fill_in(kind: type[_T], **values: object) -> _T:
    """Return a dataclass with those of the `values` that it has fields for, and None in its other fields."""
    defaults = {"waiting": ()}
    names = [declared.name for declared in fields(kind)]
    return kind(**{name: values.get(name, defaults.get(name)) for name in names})


@cache
def _list_messages() -> list[type]:
    return [kind for module in (protocol, entries) for kind in vars(module).values() if isinstance(kind, type)]


@dataclass
class _Reload:
    """A node's helper, which is to run with the `wanted` settings."""

    node: Node
    wanted: dict[str, str]
    is_undone: bool = True

    def carry_out(self) -> None:
        if self.node.trouble is Trouble.REFUSES_RULES:
            raise reload.ReloadFailed("the helper cannot load the new rules")
        self.node.settings = self.wanted
        self.is_undone = False
        if self.node.trouble is Trouble.HELPER_DIES:
            raise reload.ReloadFailed("the helper has exited")


@dataclass
class _Host:
    """The operating system, as the node that is answering sees it."""

    node: Any = None
    counter: Iterator[int] = field(default_factory=count)

    def find_service(self, unit: str) -> systemd.Service | None:
        if unit != _OWN_UNIT:
            return None
        properties = {
            "Id": unit,
            "ActiveState": "active" if self.node.is_joined else "inactive",
            "EnvironmentFiles": [(_SETTINGS_FILE, False)],
            "Environment": [],
        }
        helper = {
            **properties,
            "Id": "wesher-privhelper",
            "EnvironmentFiles": [(_SETTINGS_FILE, True)],
            "ExecStart": [("wesher-privhelper", [])],
        }
        return systemd.Service((), read_variables(files.read_text(_SETTINGS_FILE)), properties, helper)

    def plan_reload(self, _service: str, _words: Sequence[str], environment: dict[str, str]) -> _Reload | None:
        before, after = (Policy.of(Settings(variables)) for variables in (self.node.settings, environment))
        if not can_change_in_place(before, after):
            return None
        return _Reload(self.node, environment)

    def restart(self, _unit: str, _others: Sequence[str] = ()) -> str:
        self.node.start()
        return "wesher.service did not start in time" if self.node.trouble is Trouble.HUNG_AGENT else ""

    def read_helper(self, _path: str) -> tuple[Any, int | None]:
        if self.node is None or not self.node.is_asked_unit_running:
            return running_helper._Content(), None
        return running_helper._Content(tuple(self.node.published.items()), ("/etc/hosts",)), 1

    def find_source_address(self, address: Address) -> Address:
        routes = Settings(self.node.settings).parse("accept-routes") or ()
        if address in NET or any(address in route.network for route in routes):
            return self.node.address
        return ip_address("45.33.1.1")

    def forward(self, plan: Forwarding) -> upkeep.Outcome:
        self.node.forwarding = plan
        return upkeep.Outcome()

    def sync(self, fd: int) -> None:
        """A full disk only refuses files with content."""
        is_full = self.node is not None and self.node.trouble is Trouble.FULL_DISK
        if is_full and not os.path.isdir(fd):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


_host: Final = _Host()


def read_clock(now: float) -> float:
    """Return the time on the node that is answering, or else on the owner's computer, which has the true one."""
    return now if _host.node is None else _host.node.read_clock(now)


def _ignore(*_: object) -> tuple[()]:
    return ()


def _make_stand_ins() -> dict[Callable[..., Any], Callable[..., Any]]:
    """Return the functions that the simulation replaces, each with its stand-in."""
    return {
        is_signed: cache(is_signed),
        release.is_in_container: lambda: _host.node is not None and _host.node.is_container,
        container.read_container_settings: lambda: Settings(_host.node.settings),
        signals.ignore_signals: _ignore,
        # Planning a change of settings
        planning.find_service: _host.find_service,
        planning._read_state: lambda _: planning.EMPTY_STATE,
        planning.has_record: lambda *_: False,
        planning.read_recorded_name: lambda *_: _host.node.name,
        planning.find_small_table: _ignore,
        names.list_written_names: lambda *_: [],
        names.find_obstacle: _ignore,
        names.list_rivals: lambda _: [],
        planning.find_untrusted_bridges: lambda _: {},
        # The services
        service.restart: _host.restart,
        service.start_supervisor: _ignore,
        service.start_supervisor_if_abandoned: _ignore,
        reload.plan_reload: _host.plan_reload,
        service.read_messages: _ignore,
        systemd.has_systemd: lambda: False,
        running_helper._read_with_pid: _host.read_helper,
        # The agent
        client.get: lambda _, kind: _host.node.ask_agent(kind, {}),
        client.post: lambda _, kind, arguments: _host.node.ask_agent(kind, arguments),
        proof.prove_tunnels: lambda peers, _: {peer.name: proof.Proof(1.0) for peer in peers},
        # Connections, addresses and the host's firewall
        clients.list_clients: lambda: [*_host.node.clients, *_host.node.other_clients],
        clients.list_tracked_clients: list,
        clients.list_listening_ports: lambda _: {"tcp": set(), "udp": set()},
        clients.is_outsider: lambda _: False,
        addresses.find_source_address: _host.find_source_address,
        addresses.is_of_this_host: lambda address: address == _host.node.address,
        addresses.find_default_route_sources: _ignore,
        facts.read_other_addresses: lambda **_: (),  # as in a cloud, which translates the public ones
        facts.read_configured_ingress: lambda *_: None,
        # The guests' link
        guest_link._run: lambda *command, given="": _host.node.run_program(*command, given=given),
        guest_link.is_up: lambda: _host.node.peers is not None,
        guest_link.require_programs: _ignore,
        guest_link.start_detached: _ignore,
        guest_link.await_name_server: _ignore,
        guest_link.generate_private_key: lambda: make_guest_key(next(_host.counter)),
        guest_requests.read_private_key: lambda *_: bytes(_host.node.private_key),
        guest_requests.check_port: _ignore,
        guest_requests.find_closed_guest_port: _ignore,
        # The record of connections
        record_files.locate_record: lambda _: RECORD_DIRECTORY,
        search._find_instance: instance.Instance.of_unit,
        search._ask_for_sync: lambda _: _host.node.is_recording,
        # Forwarding
        upkeep.apply: _host.forward,
        upkeep.warn_and_start_services: _ignore,
        state.read_plan: lambda: _host.node.forwarding,
        update_forwarding: lambda _: guest_link._update_firewall(),
    }


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the simulated operating system underneath the node's code."""
    modules = [module for name, module in sys.modules.items() if name.startswith(("wesher.", "tests.unit.owner."))]

    def substitute(original: object, stand_in: object) -> None:
        for module in modules:
            for name in [name for name, value in vars(module).items() if value is original]:
                monkeypatch.setattr(module, name, stand_in)

    for original, stand_in in _make_stand_ins().items():
        substitute(original, stand_in)
    substitute(options.GUESTS_FILE, _GUESTS_FILE)
    substitute(exit_filter.EXIT_FILTER_FILE, "./exit-filter")

    monkeypatch.setattr(instance, "SETTINGS_FILE", f"./{_SETTINGS_FILE}")
    monkeypatch.setattr(instance.Instance, "lock_file", _LOCK_FILE)
    monkeypatch.setattr(guest_link, "_LOCK_FILE", f"guests.{_LOCK_FILE}")
    monkeypatch.setattr(probes, "_DEADLINES_FILE", "./probes")
    monkeypatch.setattr(guest_link, "os", SimpleNamespace(**{**vars(os), "geteuid": lambda: 0}))
    monkeypatch.setattr("wesher.admin.settings.applying.find_overlaps", _ignore)
    monkeypatch.setattr("wesher.admin.settings.verdict.measure_round_trip", lambda *_: 1.0)
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=count(step=10).__next__, sleep=_ignore))
    monkeypatch.setattr(os, "fsync", _host.sync)
