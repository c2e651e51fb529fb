"""The operating system underneath a fake host's real code: systemd, WireGuard, the firewall and the kernel's tables.

Each host has a directory, which is the current one while it answers, and the paths of wesher's files are relative to
it. The functions in `_STAND_INS` are only replaced for that time and in that thread, so wesher-owner has the real ones.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
import threading
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest.mock import patch

import pytest
from nacl.public import PrivateKey

from privhelper.bounds import Address
from tests.unit.owner import fake_agent
from wesher.admin.connections import files as record_files
from wesher.admin.connections import identities, search
from wesher.admin.control import client
from wesher.admin.diagnosis import echo, proof
from wesher.admin.guests import link as guest_link
from wesher.admin.rpc import facts, identity, probes, signers
from wesher.admin.rpc import guests as guest_requests
from wesher.admin.settings import applying, clients, container, names, planning, service
from wesher.admin.settings.forwarding import update_forwarding
from wesher.admin.settings.identity_record import IdentityRecord
from wesher.common.config import options
from wesher.common.config.settings import Settings
from wesher.common.host import addresses, clock, files, programs, release, signals
from wesher.common.policy.method import can_change_in_place
from wesher.common.policy.policy import Policy
from wesher.common.service import dbus, instance, running_helper, systemd
from wesher.common.service.instance import read_variables
from wesher.common.wording import advice
from wesher.gateway import exit_filter, state, upkeep
from wesher.gateway.guests import read_guests, read_link
from wesher.gateway.rules import Forwarding
from wesher.launcher.helper import reload

if TYPE_CHECKING:
    from tests.unit.owner.fake_hosts import FakeHost

SETTINGS_FILE: Final = "settings"
GUESTS_FILE: Final = "./guests.conf"
RECORD_DIRECTORY: Final = "connections"
OWN_UNIT: Final = "wesher"

_ANSWERING_HOST: Final[ContextVar[FakeHost | None]] = ContextVar("answering_host", default=None)
_DIRECTORY_LOCK: Final = threading.RLock()  # the current directory belongs to the whole process


@contextmanager
def running_on(host: FakeHost) -> Iterator[None]:
    """Have wesher's code find the files and the operating system of this host, in the present thread."""
    with (
        _DIRECTORY_LOCK,
        chdir(host.directory),
        patch.object(advice, "_setup", advice.get_setup()),  # a request may change it
    ):
        token = _ANSWERING_HOST.set(host)
        try:
            yield
        finally:
            _ANSWERING_HOST.reset(token)


def read_clock(now: float) -> float:
    """Return the time on the host that is answering, or else on the owner's computer, which has the true one."""
    host = _ANSWERING_HOST.get()
    return now if host is None else host.read_clock(now)


# --- systemd and the helper


def _find_service(host: FakeHost, unit: str) -> systemd.Service | None:
    if unit != OWN_UNIT:
        return None
    properties = {
        "Id": unit,
        "ActiveState": "active" if host.is_joined else "inactive",
        "EnvironmentFiles": [(SETTINGS_FILE, False)],
        "Environment": [],
    }
    helper = {
        **properties,
        "Id": "wesher-privhelper",
        "EnvironmentFiles": [(SETTINGS_FILE, True)],
        "ExecStart": [("wesher-privhelper", [])],
    }
    return systemd.Service((), read_variables(files.read_text(SETTINGS_FILE)), properties, helper)


def _restart(host: FakeHost, _unit: str, _others: Sequence[str] = ()) -> str:
    host.start()
    return "wesher.service did not start in time" if host.is_agent_hung else ""


def _read_helper(host: FakeHost, _path: str) -> tuple[Any, int | None]:
    if not host.is_asked_unit_running:
        return running_helper._Content(), None
    return running_helper._Content(tuple(host.published.items()), ("/etc/hosts",)), 1


@dataclass
class _Reload:
    """A host's helper, which is to run with the `wanted` settings."""

    host: FakeHost
    wanted: dict[str, str]

    @property
    def is_undone(self) -> bool:
        return self.host.settings != self.wanted

    def carry_out(self) -> None:
        self.host.reload(self.wanted)


def _plan_reload(host: FakeHost, _service: str, _words: Sequence[str], environment: dict[str, str]) -> _Reload | None:
    before, after = (Policy.of(Settings(variables)) for variables in (host.settings, environment))
    if not host.can_reload or not can_change_in_place(before, after):
        return None
    return _Reload(host, environment)


# --- The network


def _find_source_address(host: FakeHost, address: Address) -> Address:
    if address in host.net or any(address in subnet for subnet in host.accepted_subnets):
        return host.address
    return ip_address("45.33.1.1")


def _list_addresses(host: FakeHost, tunnels: Sequence[str]) -> Sequence[Address]:
    """Without any `tunnels` to leave out, the caller only wants the public addresses."""
    return host.addresses if tunnels else host.public_addresses


def _look_up(host: FakeHost, name: str, *_: object) -> list[tuple[tuple[str]]]:
    return [((address,),) for address in host.network.look_up(name)]


def _forward(host: FakeHost, plan: Forwarding) -> upkeep.Outcome:
    host.forwarding = plan
    return upkeep.Outcome()


def _run_program(host: FakeHost, *command: str, given: str = "") -> str:
    """Run wg, wg-quick or ip for the guests' link, and return the output."""
    match command:
        case ("wg", "show", _, "dump"):
            peers = [f"{key}\t-\t(none)\t{net}\t{host.handshake_at}\t0" for key, net in host.peers.items()]
            return "\n".join(["the link", *peers])
        case ("ip", *_):
            return "\n".join(f"{subnet} dev wgoverlay" for subnet in host.accepted_subnets)

        case ("wg", "set", _, "peer", key, "preshared-key", _):
            host.peers[key] = "(none)"
        case ("wg", "set", _, *words):
            for key in words[1::3]:  # peer KEY remove
                del host.peers[key]
        case ("wg", "addconf", *_):
            host.peers |= {guest.public_key: str(ip_network(guest.address)) for guest in read_guests(given)}

        case ("wg-quick", "up", _):
            text = files.read_text(GUESTS_FILE)
            host.peers = {guest.public_key: str(ip_network(guest.address)) for guest in read_guests(text)}
            host.port = read_link(text).port
        case ("wg-quick", "down", _):
            host.peers = None
        case _:
            raise NotImplementedError(command)
    return ""


# --- The disk


def _sync(fd: int) -> None:
    """Stand in for fsync, which no test has to wait for. A full disk only refuses files with content."""
    host = _ANSWERING_HOST.get()
    if host is not None and host.is_disk_full and not os.path.isdir(fd):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _install_node_key(host: FakeHost, _record: IdentityRecord, content: bytes) -> None:
    host.private_key = PrivateKey(b64decode(content))
    host.key, host.gossip_key = identity._derive_public_keys(bytes(host.private_key))
    host.next_key = PrivateKey.generate()


def _ignore(*_: object) -> tuple[()]:
    return ()


def _refuse(host: FakeHost, *arguments: object, **_: object) -> None:
    raise NotImplementedError(f"{host.hostname} has no stand-in for {arguments}; are its settings valid?")


_STAND_INS: Final[dict[Callable[..., Any], Callable[..., Any]]] = {
    # Nothing may get through to this machine's own services.
    dbus._call: _refuse,
    programs.run_program: _refuse,
    # The process
    release.is_in_container: lambda host: host.is_container,
    container.read_container_settings: lambda host: Settings(host.settings),
    signals.ignore_signals: _ignore,
    # Planning a change of settings
    planning.find_service: _find_service,
    planning._read_state: lambda *_: planning.EMPTY_STATE,
    planning.has_record: lambda *_: False,
    planning.read_recorded_name: lambda host, *_: host.name,
    planning.find_small_table: _ignore,
    planning.find_untrusted_bridges: lambda *_: {},
    names.list_written_names: lambda *_: [],
    names.find_obstacle: _ignore,
    names.list_rivals: lambda *_: [],
    applying.find_overlaps: _ignore,
    # The services
    service.restart: _restart,
    service.start_supervisor: _ignore,
    service.start_supervisor_if_abandoned: _ignore,
    service.read_messages: _ignore,
    reload.plan_reload: _plan_reload,
    systemd.has_systemd: lambda _: False,
    systemd.systemctl: _ignore,
    running_helper._read_with_pid: _read_helper,
    # The agent
    client.get: lambda host, _, kind: fake_agent.answer(host, kind, {}),
    client.post: lambda host, _, kind, arguments: fake_agent.answer(host, kind, arguments),
    signers.is_signed_by: lambda _, owner, net, member: fake_agent.is_admitted_by(owner, net, member),
    proof.prove_tunnels: lambda _, peers, _daemon: {peer.name: proof.Proof(1.0) for peer in peers},
    echo.measure_round_trip: lambda *_: 1.0,
    # The node key, and a new identity
    guest_requests.read_private_key: lambda host, *_: bytes(host.private_key),
    identity.read_public_key: lambda host, *_: host.key,
    identity.make_node_key: lambda host: bytes(host.next_key),
    identity._detach: lambda _host, _file, run_trial: run_trial(),  # without a child
    identity._find_login_fault: lambda *_: "",  # so the trial can't wait for the owner's next login
    # Connections, addresses and the host's firewall
    clients.list_clients: lambda host: [*host.clients, *host.other_clients],
    clients.list_tracked_clients: lambda _: [],
    clients.list_contacted: lambda *_: set(),
    clients.list_listening_ports: lambda *_: {"tcp": set(), "udp": set()},
    clients.is_outsider: lambda *_: False,
    clients.is_answered_on_own_link: lambda *_: False,
    addresses.find_source_address: _find_source_address,
    addresses.is_of_this_host: lambda host, address: address == host.address,
    addresses.find_default_route_sources: lambda host: host.default_route_sources,
    facts.read_other_addresses: _list_addresses,
    facts.read_configured_ingress: lambda host, *_: host.ingress,
    # The guests' link
    guest_link._run: _run_program,
    guest_link.is_up: lambda host: host.peers is not None,
    guest_link.require_programs: _ignore,
    guest_link.start_detached: _ignore,
    guest_link.await_name_server: _ignore,
    guest_link.generate_private_key: lambda host: host.make_link_key(),
    guest_link.measure_age_s: lambda _: None,
    guest_requests.check_port: _ignore,
    guest_requests.find_closed_guest_port: _ignore,
    # The record of connections
    record_files.locate_record: lambda *_: RECORD_DIRECTORY,
    search._find_instance: lambda _, unit: instance.Instance.of_unit(unit),
    search._ask_for_sync: lambda host, _: host.sync_record(),
    identities.read_recorded_names: lambda *_: {},
    identities.read_own_guests: lambda *_: None,
    # Forwarding
    upkeep.apply: _forward,
    upkeep.warn_and_start_services: _ignore,
    state.read_plan: lambda host: host.forwarding,
    update_forwarding: lambda *_: guest_link._update_firewall(),
}
"""Each stand-in takes the host that is answering, and then the arguments of the function that it replaces."""


def _divert(original: Callable[..., Any], stand_in: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls the `stand_in` while a host is answering, and otherwise the `original`."""

    def call(*arguments: Any, **keywords: Any) -> Any:
        host = _ANSWERING_HOST.get()
        if host is None:
            return original(*arguments, **keywords)
        return stand_in(host, *arguments, **keywords)

    return call


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the simulated operating system underneath the node's code."""
    # Most modules import these by name, so each module needs its own replacement.
    replacements: dict[int, object] = {
        id(original): _divert(original, stand_in) for original, stand_in in _STAND_INS.items()
    }
    replacements[id(options.GUESTS_FILE)] = GUESTS_FILE
    replacements[id(exit_filter.EXIT_FILTER_FILE)] = "./exit-filter"
    modules = [module for name, module in sys.modules.items() if name.startswith("wesher.")]
    for module in modules:
        for name, value in list(vars(module).items()):
            if id(value) in replacements:
                monkeypatch.setattr(module, name, replacements[id(value)])

    monkeypatch.setattr(instance, "SETTINGS_FILE", f"./{SETTINGS_FILE}")
    monkeypatch.setattr(instance.Instance, "lock_file", "./lock")
    monkeypatch.setattr(instance.Instance, "loaded_file", "./loaded")
    monkeypatch.setattr(instance.Instance, "_has_options_in_units", lambda _: False)
    monkeypatch.setattr(guest_link, "_LOCK_FILE", "./guests.lock")
    monkeypatch.setattr(probes, "_DEADLINES_FILE", "./probes")
    monkeypatch.setattr(IdentityRecord, "install_key", _divert(IdentityRecord.install_key, _install_node_key))
    monkeypatch.setattr(IdentityRecord, "restore_old_key", _divert(IdentityRecord.restore_old_key, _refuse))
    monkeypatch.setattr(IdentityRecord, "discard_old_key", _ignore)

    look_up = _divert(socket.getaddrinfo, _look_up)
    monkeypatch.setattr(guest_link, "socket", SimpleNamespace(**{**vars(socket), "getaddrinfo": look_up}))
    monkeypatch.setattr(guest_link, "os", SimpleNamespace(**{**vars(os), "geteuid": lambda: 0}))
    monkeypatch.setattr(os, "fsync", _sync)
    true_clock = clock.wall
    monkeypatch.setattr(clock, "wall", lambda: read_clock(true_clock()))
