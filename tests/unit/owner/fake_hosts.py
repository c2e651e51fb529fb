"""Hosts for wesher-owner to log in to, behind a stand-in for ssh.

A host answers `wesher rpc` with the node's real code, from real files. Only what lies below that code is simulated: the
operating system (fake_system.py) and the agent (fake_agent.py). Joining, health and `why` need a real network, so
their outcomes are scripted here, as are those of the other commands that wesher-owner runs, such as `wesher upgrade`.
"""

from __future__ import annotations

import errno
import re
import secrets
import shlex
import shutil
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final

from nacl.public import PrivateKey

from privhelper.bounds import Address, Network
from tests.unit.owner import fake_agent
from tests.unit.owner.fake_system import GUESTS_FILE, OWN_UNIT, RECORD_DIRECTORY, SETTINGS_FILE, running_on
from wesher.admin.connections import files as record_files
from wesher.admin.guests import link as guest_link
from wesher.admin.rpc import requests
from wesher.admin.settings.clients import Client
from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.admission.token import decode_token
from wesher.common.config.changes import BY_VARIABLE, apply_changes, parse_changes
from wesher.common.config.options import describe_value, parse_owners
from wesher.common.config.settings import Settings
from wesher.common.connections import entries
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host import clock, files
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc import diagnosis, protocol
from wesher.common.rpc.protocol import Done, Facts, Guest, Member
from wesher.common.service.instance import read_variables
from wesher.common.wire.extensions import SignedStatement
from wesher.gateway.guests import Guest as StoredGuest
from wesher.gateway.guests import add_guest, read_link
from wesher.gateway.rules import Forwarding
from wesher.owner.process import Outcome
from wesher.owner.remote.handshake import Probe
from wesher.warden.addressing import derive
from wesher.warden.owner import is_signed

NET: Final = ip_network("10.70.0.0/16")
OK: Final = Outcome(0, b"", "")
TIMED_OUT: Final = Outcome(255, b"", "ssh: connect to host 192.0.2.1 port 22: Connection timed out\r\n")
WINDOW_TITLE: Final = "\x1b]0;title\a"

_LAN_ADDRESS: Final = ip_address("192.168.200.1")
_MANUAL_GUEST_NET: Final = ip_network("172.31.87.0/24")
_MERGING: Final = threading.Lock()


def make_key() -> bytes:
    return secrets.token_bytes(32)


# An agent looks at every other host for each answer, which would otherwise take a third of the tests' time.
_parse_network: Final = lru_cache(ip_network)
_parse_owners: Final = lru_cache(parse_owners)


@lru_cache
def _verify(statements: frozenset[SignedStatement], owners: tuple[bytes, ...], net: Network) -> Statements:
    return Statements(signed for signed in statements if is_signed(owners, net, signed.statement, signed.signature))


@dataclass(eq=False)
class FakeHost:
    """`lie` changes its answers to `wesher rpc`. `faults` replace the commands or requests that begin with a text, and
    may return None to let one through. `log` has those, and `received` all input.

    `settings` are those that it runs with. If a test changes them, they are also saved before the next request.
    """

    hostname: str
    network: FakeNetwork
    directory: Path
    is_installed: bool = True
    is_joined: bool = True
    is_container: bool = False
    has_login: bool = True
    root: int = 10
    password: str = ""
    ssh_connection: str = ""
    release: str = "1.0.0-1"
    need: str = "amd64.run"
    settings: dict[str, str] = field(default_factory=lambda: {"WESHER_OVERLAY_NET": str(NET)})

    # The agent and the helper
    advertised_address: Address = _LAN_ADDRESS
    is_hidden: bool = False
    can_reload: bool = False  # otherwise every change takes a restart
    separates_subnets: bool = True  # unlike the helper of 1.0
    token: str = ""
    private_key: PrivateKey = field(default_factory=PrivateKey.generate)
    key: bytes = b""  # the public one, unless the host lies about that
    gossip_key: bytes = field(default_factory=make_key)
    next_key: PrivateKey = field(default_factory=PrivateKey.generate)
    statements: set[SignedStatement] = field(default_factory=set)
    others: Sequence[Member] = ()
    lost: set[str] = field(default_factory=set)
    restarts: int = 0

    # The operating system
    addresses: tuple[Address, ...] = ()  # outside the mesh
    public_addresses: tuple[Address, ...] = ()
    default_route_sources: tuple[Address, ...] = ()
    ingress: Ingress | None = None
    clock_lag_s: int = 0
    clients: Sequence[Client] = ()  # of the present command's login
    other_clients: Sequence[Client] = ()
    peers: dict[str, str] | None = None  # of the guests' link, by key; None while that is down
    port: int = 0  # of the guests' link
    handshake_at: int = 0  # of each guest, or 0 for none
    forwarding: Forwarding | None = None

    # What its recorder has seen
    record: Sequence[entries.Entry] = ()
    routed_since: entries.RoutedSince | None = None  # by default, it has always had its present routes
    surroundings: entries.Surroundings | None = field(default_factory=lambda: entries.Surroundings(since=0))

    # What a test puts in place of the real answers, and what it learns
    lie: Callable[[Any], Any] = lambda answer: answer
    false_facts: dict[str, Any] = field(default_factory=dict)  # fields of `Facts`
    examine: Callable[[Any], object] = lambda _: Done()  # answers the requests of `why`
    rule_uses: entries.RuleUses | None = None
    faults: dict[str, Callable[[], Outcome | None]] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)
    received: list[bytes] = field(default_factory=list)
    rules_at_approval: str | None = None

    asked_unit: str = OWN_UNIT  # of the present request; only its own is installed
    _saved_settings: dict[str, str] = field(default_factory=dict)  # the `settings` when the file last had them

    def __post_init__(self) -> None:
        self.key = self.key or bytes(self.private_key.public_key)
        self.directory.mkdir(exist_ok=True)

    @property
    def name(self) -> str:
        return self.settings.get("WESHER_NODE_NAME") or self.hostname

    @property
    def net(self) -> Network:
        return _parse_network(self.settings.get("WESHER_OVERLAY_NET", "10.0.0.0/8"))

    @property
    def owners(self) -> tuple[bytes, ...]:
        return _parse_owners(text) if (text := self.settings.get("WESHER_OWNER")) else ()

    @property
    def accepted_subnets(self) -> list[Network]:
        return [route.network for route in Settings(self.settings).parse("accept-routes") or ()]

    def verify(self, owners: Sequence[bytes]) -> Statements:
        return _verify(frozenset(self.statements), tuple(owners), self.net)

    def find_certificate(self, owners: Sequence[bytes]) -> Certificate | None:
        for certificate in self.verify(owners).certificates:
            if (certificate.name, certificate.public_key) == (self.name, self.key):
                return certificate
        return None

    @property
    def address(self) -> Address:
        if fixed := self.settings.get("WESHER_ADDRESS"):
            return ip_address(fixed)
        certificate = self.find_certificate(self.owners)
        return certificate.address if certificate else derive(self.net, self.name.encode(), 0)

    @property
    def signer(self) -> bytes | None:
        """The owner whose certificate or token it shows."""
        return next((owner for owner in self.owners if self.token or self.find_certificate([owner])), None)

    def merge(self, statements: Sequence[SignedStatement] = ()) -> None:
        with _MERGING:
            self.statements = {*self.statements, *statements}
            self.statements = {*self.verify(self.owners)}

    # --- Its commands

    def run(self, words: list[str], data: bytes) -> Outcome:
        """Run a command with `data` as its input, unless sudo refuses the password."""
        self.received.append(data)
        if words[:2] == ["env", "LC_ALL=C"]:
            words = words[2:]
        if words[:2] == ["sudo", "-kS"]:
            password, _, data = data.partition(b"\n")
            if password.decode() != self.password:
                return Outcome(1, b"", "Sorry, try again.\n")

        if "env" in words:
            words = words[words.index("env") + 1 :]
        if self.is_container and "wesher" in words:
            words = words[words.index("wesher") :]
        return self._run_unwrapped(words, data)

    def _run_unwrapped(self, words: list[str], data: bytes) -> Outcome:
        """Log a command that no longer has sudo or env in front, and run it unless one of the `faults` replaces it."""
        self.asked_unit = OWN_UNIT
        if words[:3] == ["wesher", "rpc", "--unit"]:
            self.asked_unit = words[3]
            words = words[:2]
        request = requests.decode_request(data) if words == ["wesher", "rpc"] else None
        if request:
            line = data.split()[1].decode()  # its kind, as on the wire
        elif "id -u" in words[-1]:
            line = "probe"
        else:
            line = " ".join(words)
        self.log.append(line)
        self.network.log.append((self.hostname, line))

        for start, fault in self.faults.items():
            if line.startswith(start):
                outcome = fault()
                if outcome is not None:
                    return outcome

        if words[0] == "wesher" and not self.is_installed:
            return Outcome(127, b"", "env: wesher: No such file or directory\n")
        if request is not None:
            answer = self.lie(self._answer(request))
            return Outcome(0, b"Welcome!\n" + protocol.encode(answer), "")
        if line == "probe":
            return Outcome(self.root, self.ssh_connection.encode(), "")
        return self._run_command(words, data)

    def _run_command(self, words: list[str], data: bytes) -> Outcome:
        output = ""
        match words:
            case ["sh", "-c", script] if "command -v wesher" in script:
                return Outcome(0 if self.is_installed else 12, b"", "")
            case ["sh", "-c", script] if "uname" in script:
                output = "x86_64\n/usr/bin/dpkg\n"
            case ["sh"] | ["sh", "-ec", *_]:
                self.is_installed = True
            case ["systemctl", *_]:
                self.is_joined = True

            case ["wesher", "set", *_] if self.is_container:
                return Outcome(5, b"", "wesher: error: recreate both of wesher's\n")
            case ["wesher", "set", *changes]:
                self.settings |= parse_changes([word for word in changes if word != "--force"], self.settings)
                self.merge()

            case ["wesher", "invite", "--installer"]:
                output = "Welcome!\n#!/bin/sh\ntoken=wesher1_x # the member's\n"

            case ["wesher", "leave"]:
                self.is_joined = False
            case ["wesher", "upgrade", *step]:
                output = "".join(f"upgrade {line}\n" for line in self._take_upgrade_step(step))
        return Outcome(0, output.encode(), "")

    def _take_upgrade_step(self, step: list[str]) -> Iterator[str]:
        match step:
            case ["tunnels"]:
                yield from self._test_tunnels()
            case ["plan", _] if self.is_container:
                yield "skip"
            case ["plan", release]:
                need = "current" if release == self.release else self.need
                yield f"{need} {'hidden' if self.is_hidden else 'public'}"
            case ["start", release]:
                self.network.trial = release
            case ["wait"]:
                yield "ready"
            case ["keep"]:
                self.release = self.network.trial
                yield "done"
            case ["undo"]:
                yield "failed"

    def _test_tunnels(self) -> Iterator[str]:
        """Two hidden nodes use the first public one as their relay."""
        hidden = {host.name for host in self.network.hosts.values() if host.is_hidden}
        relay = next((host.name for host in self.network.hosts.values() if not host.is_hidden), None)
        for member, _ in fake_agent.list_members(self):
            if member.name.raw in self.lost:
                continue
            yield f"tunnel {member.name}"
            if {self.name, member.name.raw} <= hidden:
                yield f"relayed {member.name} {relay}"
            else:
                yield f"independent {member.name}"

    def fall_silent(self) -> None:
        """Answer neither logins nor packets from now on, without leaving the mesh."""
        self.faults = {"": lambda: TIMED_OUT}
        for host in self.network.hosts.values():
            host.lost.add(self.name)

    def _answer(self, request: Any) -> object:
        if type(request).__module__ == diagnosis.__name__:
            return self.examine(request)
        match request:
            case protocol.GetHealth():
                return protocol.Health(problems=())
            case entries.GetRuleUses() if self.rule_uses is not None:
                return self.rule_uses
            case protocol.Join():
                token = decode_token(request.token)
                self.is_joined = True
                self.settings |= {"WESHER_OWNER": describe_value(token.owners), "WESHER_OVERLAY_NET": token.overlay_net}
                return Done()

        answer = self.handle(request)
        return replace(answer, **self.false_facts) if isinstance(answer, Facts) else answer

    def handle(self, request: object) -> Any:
        """Return the answer of wesher's real code, whatever this host would make of it."""
        with running_on(self):
            self._save_settings()
            answer = requests.answer(self.asked_unit, request)
            if not self.is_joined and not self.is_container:  # it has no other settings than the saved ones
                self._load_settings()
        return answer

    def lie_about_itself(self, **changes: Any) -> None:
        """Have it report these fields of `Running`."""

        def lie(answer: object) -> object:
            is_running = isinstance(answer, Facts) and answer.running
            return replace(answer, running=replace(answer.running, **changes)) if is_running else answer

        self.lie = lie

    # --- Its files

    def _save_settings(self) -> None:
        if self.settings != self._saved_settings:
            path = self.directory / SETTINGS_FILE
            changes = dict.fromkeys(self._saved_settings, "")
            for variable, value in self.settings.items():
                changes[variable] = shlex.quote(value) if "$" in value else value
            path.write_text(apply_changes(files.read_text(str(path)), changes))
            self._saved_settings = dict(self.settings)

    def _load_settings(self) -> None:
        self.settings = read_variables(files.read_text(str(self.directory / SETTINGS_FILE)))
        self._saved_settings = dict(self.settings)

    def _read_own_facts(self) -> Facts:
        facts: Facts = self.handle(protocol.GetFacts(with_agent=False))
        return facts

    @property
    def guests(self) -> Sequence[Guest]:
        return self._read_own_facts().guests

    @property
    def guest_interface(self) -> protocol.GuestInterface | None:
        return self._read_own_facts().guest_interface

    @property
    def retired(self) -> protocol.Retired:
        return self._read_own_facts().retired

    @property
    def known_guests(self) -> Sequence[protocol.KnownGuest]:
        return self._read_own_facts().known_guests

    @property
    def exit_filter(self) -> ExitFilter | None:
        return self._read_own_facts().exit_filter

    @property
    def guest_key(self) -> bytes:
        """The private key of the guests' link, or b"" if there is none."""
        text = files.read_text(str(self.directory / GUESTS_FILE))
        return parse_public_key(read_link(text).private_key) if text else b""

    @property
    def probes(self) -> set[str]:
        return {key for key, net in (self.peers or {}).items() if net == "(none)"}

    def add_guest_by_hand(
        self, name: str, reach: Sequence[Network] = (NET,), *, port: int = 51821, has_exit: bool = False
    ) -> Address:
        """Serve a guest as `sudo wesher guest add` does, and return its address."""
        address = _MANUAL_GUEST_NET[2 + len(self.guests)]
        guest = StoredGuest(name, encode_key(make_key()), address, tuple(reach), has_exit=has_exit)
        with running_on(self):
            old_text = files.read_text(GUESTS_FILE)
            text = old_text or guest_link.make_initial_text(_MANUAL_GUEST_NET, port)
            guest_link.serve(old_text, add_guest(text, guest))
        return address

    def lose_guest_files(self) -> None:
        """Keep only the settings, as after a rebuild."""
        for path in self.directory.iterdir():
            if path.name != SETTINGS_FILE and path.is_file():
                path.unlink()
        self.peers = None

    # --- What fake_system.py and fake_agent.py ask it

    @property
    def published(self) -> dict[str, str]:
        """What its helper says that it runs with."""
        known = {option.name: self.settings.get(variable) or option.default for variable, option in BY_VARIABLE.items()}
        keys = {"public-key": encode_key(self.key), "gossip-key": encode_key(self.gossip_key)} if self.owners else {}
        version = {"version": "1.1.0"} if self.separates_subnets else {}
        return known | keys | version | {"interface": "wgoverlay", "node-name": self.name}

    @property
    def is_recording(self) -> bool:
        return bool(self.published["allow"]) and not self.is_container

    def read_clock(self, now: float) -> float:
        return now - self.clock_lag_s

    def has_probe(self, key: bytes) -> bool:
        return encode_key(key) in (self.peers or {})

    @property
    def is_asked_unit_running(self) -> bool:
        return self.is_joined and self.asked_unit == OWN_UNIT

    @property
    def is_agent_hung(self) -> bool:
        return False

    @property
    def is_silent(self) -> bool:
        """Whether the other agents take it for failed."""
        return False

    @property
    def is_disk_full(self) -> bool:
        return False

    def reload(self, settings: Mapping[str, str]) -> None:
        """Run with these settings, which are those in its file."""
        self.settings = dict(settings)
        self._saved_settings = dict(settings)

    def start(self) -> None:
        self.restarts += 1
        self._load_settings()

    def make_link_key(self) -> str:
        return encode_key(make_key())

    def sync_record(self) -> bool:
        """Have its recorder write down what it has seen, and return whether it has one."""
        directory = self.directory / RECORD_DIRECTORY
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        for entry in self.record:
            with open(record_files.locate_day(str(directory), entry.last), "a") as day:
                day.write(record_files.encode_line(entry))

        routed_since = self.routed_since
        if routed_since is None:
            routed_since = tuple((subnet, 0) for subnet in self.accepted_subnets)
        now = int(clock.wall())
        state = record_files.State(since=0, until=now, routed_since=routed_since, surroundings=self.surroundings)
        record_files.write_state(str(directory), state)
        return self.is_recording


@dataclass(eq=False)
class FakeNetwork:
    """`hosts` are by their destinations, `configurations` are what `ssh -G` says about them, and `addresses` is the
    DNS."""

    hosts: dict[str, FakeHost] = field(default_factory=dict)
    configurations: dict[str, str] = field(default_factory=dict)
    addresses: dict[str, list[str]] = field(default_factory=dict)
    log: list[tuple[str, str]] = field(default_factory=list)
    calls: list[tuple[Sequence[str], dict[str, Any]]] = field(default_factory=list)
    trial: str = ""
    source_address: Address | None = None  # of this computer's connections
    silent: set[str] = field(default_factory=set)  # the addresses at which no handshake is answered
    unroutable: set[str] = field(default_factory=set)
    handshakes: list[str] = field(default_factory=list)  # the addresses that were tried

    def shake_hands(self, probe: Probe, _responder_key: bytes, address: Address, _port: int) -> bool:
        if str(address) in self.unroutable:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        self.handshakes.append(str(address))
        is_admitted = any(host.has_probe(probe.public_key) for host in self.hosts.values())
        return is_admitted and str(address) not in self.silent

    def look_up(self, name: str) -> Sequence[str]:
        return [name] if name[:1].isdigit() else self.addresses.get(name, ())

    def exchange(self, command: Sequence[str], data: bytes = b"", _timeout_s: float = 0, **options: Any) -> Outcome:
        self.calls.append((command, options))
        if command[0] != "ssh":
            return self.hosts["local"].run([*command], data)
        destination = command[command.index("--") + 1]
        if "-G" in command:
            return Outcome(0, self.configurations.get(destination, f"hostname {destination}\n").encode(), "")

        socket = Path(next(word for word in command if word.startswith("-oControlPath=")).partition("=")[2])
        if "-Oexit" in command:
            socket.unlink()
            return OK
        if "-Ocheck" in command:
            return OK if socket.exists() else Outcome(255, b"", "Control socket connect: No such file or directory")

        if destination not in self.hosts:
            return TIMED_OUT
        was_open = socket.exists()
        socket.touch()
        if "-fN" in command:
            return OK

        _, _, frame, _, *words = shlex.split(command[-1])
        done = self.hosts[destination].run(words, data)
        if done.status == 255:
            if not was_open:
                socket.unlink()
            return done

        begin, end = re.findall(r"mark ([\w-]+)", frame)
        before = f"{WINDOW_TITLE}{begin}\n"
        after = f"{end}\n{WINDOW_TITLE}"
        return Outcome(done.status, before.encode() + done.output + after.encode(), before + done.errors + after)

    def list_hosts_that_ran(self, start: str) -> list[str]:
        return [name for name, line in self.log if line.startswith(start)]
