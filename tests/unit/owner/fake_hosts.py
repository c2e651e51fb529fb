"""Hosts for wesher-owner to log in to, behind a stand-in for ssh. The signatures are real.

Like an agent, a host forgets revoked approvals and whatever a former owner has signed, refuses a batch with a foreign
signature, and shows only one certificate. Gossip only carries statements to those that have no login.
"""

from __future__ import annotations

import errno
import json
import re
import secrets
import shlex
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any, Final

from nacl.public import PrivateKey

from privhelper.bounds import Address, Network
from wesher.admin.connections.search import select
from wesher.agent.api.topology import rules_report_to_json
from wesher.agent.mesh.reports.rules_report import make_rules_report
from wesher.common.admission.statements import Certificate, Statements
from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token
from wesher.common.config.changes import add_resets, check_settings, parse_changes
from wesher.common.config.expiry import has_expired
from wesher.common.config.options import describe_value, parse_owners
from wesher.common.config.start_options import build_pinned
from wesher.common.connections import entries
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host import clock
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.method import Method
from wesher.common.rpc import diagnosis, protocol, rules_reports
from wesher.common.rpc.key_proof import prove_possession
from wesher.common.rpc.protocol import Applicant, Done, Facts, Guest, Member, Refusal, Running
from wesher.common.rpc.sealing import unseal
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.owner.remote.handshake import Probe
from wesher.warden.addressing import derive
from wesher.warden.owner import is_signed

NET: Final = ip_network("10.70.0.0/16")
OK: Final = Outcome(0, b"", "")
TIMED_OUT: Final = Outcome(255, b"", "ssh: connect to host 192.0.2.1 port 22: Connection timed out\r\n")
WINDOW_TITLE: Final = "\x1b]0;title\a"

_MERGING: Final = threading.Lock()
_REQUESTS: Final = [
    kind for module in (protocol, diagnosis, entries) for kind in vars(module).values() if isinstance(kind, type)
]


def make_key() -> bytes:
    return secrets.token_bytes(32)


def report_rules(name: str, settings: Mapping[str, str]) -> rules_reports.ReportedRules:
    """Return what wesher-owner hears from a member that runs with these settings, by way of the real code. Raises
    ValueError if no node would start with them."""
    options = check_settings(settings)
    report = make_rules_report(build_pinned(name, options), options.guests)
    return parse_json(json.dumps(rules_report_to_json(report)).encode(), rules_reports.ReportedRules)


@dataclass(eq=False)
class FakeHost:
    """`lie` changes its answers to `wesher rpc`. `faults` replace the commands or requests that begin with a text, and
    may return None to let one through. `log` has those, and `received` all input."""

    hostname: str
    network: FakeNetwork
    is_installed: bool = True
    is_joined: bool = True
    is_container: bool = False
    method: Method | None = None  # that its plans name
    advertised_address: Address | None = None
    is_hidden: bool = False
    has_login: bool = True
    token: str = ""
    root: int = 10
    password: str = ""
    ssh_connection: str = ""
    release: str = "1.0.0-1"
    need: str = "amd64.run"
    settings: dict[str, str] = field(default_factory=lambda: {"WESHER_OVERLAY_NET": str(NET)})
    from_file: set[str] = field(default_factory=set)
    private_key: PrivateKey = field(default_factory=PrivateKey.generate)
    key: bytes = b""  # the public one, unless the host lies about that
    gossip_key: bytes = field(default_factory=make_key)
    next_key: PrivateKey = field(default_factory=PrivateKey.generate)
    statements: set[SignedStatement] = field(default_factory=set)
    guests: Sequence[Guest] = ()
    guest_interface: protocol.GuestInterface | None = None
    guest_key: bytes = field(default_factory=make_key)  # the private one
    retired: protocol.Retired = field(default_factory=protocol.Retired)
    known_guests: tuple[protocol.KnownGuest, ...] = ()
    separates_subnets: bool = True
    addresses: tuple[Address, ...] = ()  # outside the mesh
    exit_filter: ExitFilter = field(default_factory=ExitFilter)
    public_addresses: tuple[Address, ...] = ()
    clock_lag_s: int = 0
    probes: set[bytes] = field(default_factory=set)
    networks: Sequence[Network] = ()
    ingress: Ingress | None = None
    others: Sequence[Member] = ()
    lost: set[str] = field(default_factory=set)
    lie: Callable[[Any], Any] = lambda answer: answer
    examine: Callable[[Any], object] = lambda _: Done()  # answers the requests of `why`
    record: Sequence[entries.Entry] = ()
    routed_since: entries.RoutedSince | None = None
    rule_uses: entries.RuleUses = field(default_factory=lambda: entries.RuleUses(now=0))
    faults: dict[str, Callable[[], Outcome | None]] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)
    received: list[bytes] = field(default_factory=list)
    rules_at_approval: str | None = None

    def __post_init__(self) -> None:
        self.key = self.key or bytes(self.private_key.public_key)

    @property
    def name(self) -> str:
        return self.settings.get("WESHER_NODE_NAME") or self.hostname

    @property
    def net(self) -> Network:
        return ip_network(self.settings.get("WESHER_OVERLAY_NET", "10.0.0.0/8"))

    @property
    def owners(self) -> tuple[bytes, ...]:
        return parse_owners(text) if (text := self.settings.get("WESHER_OWNER")) else ()

    def verify(self, owners: Sequence[bytes]) -> Statements:
        return Statements(
            signed
            for signed in [*self.statements]
            if is_signed((*owners,), self.net, signed.statement, signed.signature)
        )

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

    def _list_members(self) -> Iterator[Member]:
        for other in self.network.hosts.values():
            if other is self or not other.is_joined:
                continue
            member = Member(name=Name(other.name), state="alive", address=other.address, public_key=other.key)
            if other.key in self.verify(self.owners).revoked:
                yield replace(member, state="revoked")
            elif (signer := other.signer) in self.owners:
                yield replace(member, signer=signer, token=Name(other.token) if other.token else None)
            elif not self.owners or self.settings.get("WESHER_UNSIGNED") == "all":
                yield member
        yield from self.others

    def _ask_member(self, name: Name) -> rules_reports.AskedMember:
        report = None
        if (other := self.network.hosts.get(name.raw)) and name.raw not in self.lost:
            report = report_rules(other.name, other.settings)
        is_live = any(member.name == name and member.is_live for member in self._list_members())
        return rules_reports.AskedMember(name=name, is_live=is_live, rules=report)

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
        request = protocol.decode(data, *_REQUESTS) if words == ["wesher", "rpc"] else None
        if request:
            line = type(request).__name__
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
            case ["wesher", "invite", *_]:
                contacts = (TokenContact(self.name, "192.0.2.1"),)
                output = "Welcome!\n" + encode_token(
                    Invitation(bytes(32), contacts, str(self.net), 7946, 51820, "", self.owners)
                )

            case ["wesher", "join", _]:
                token = decode_token(data.decode())
                self.is_joined = True
                self.settings |= {"WESHER_OWNER": describe_value(token.owners), "WESHER_OVERLAY_NET": token.overlay_net}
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
        for member in self._list_members():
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
            case protocol.GetFacts():
                facts = self._describe() if request.with_agent else replace(self._describe(), running=None)
                return protocol.abridge(facts) if request.is_brief else facts
            case protocol.GetHealth():
                return protocol.Health(problems=())
            case entries.SearchRecord():
                recent = [entry for entry in self.record if entry.last >= request.since]
                return replace(select(recent, request, entries.MAX_TIME), routed_since=self.routed_since)
            case entries.GetRuleUses():
                return self.rule_uses
            case protocol.Deliver():
                return self._accept_statements(request.statements)
            case protocol.Invite():
                return protocol.Token(text=self._run_command(["wesher", "invite"], b"").output.split()[-1].decode())
            case protocol.Join():
                self._run_command(["wesher", "join", "--owner"], request.token.encode())
                return Done()
            case protocol.AskMembers():
                return rules_reports.RulesReports(members=(*map(self._ask_member, request.names),))
            case protocol.Apply() | protocol.Enrol() | protocol.GetPlan():
                return self._answer_about_settings(request)
            case (
                protocol.CheckRename() | protocol.ChangeIdentity() | protocol.PrepareIdentity() | protocol.GetIdentity()
            ):
                return self._answer_about_identity(request)
        return self._answer_about_guests(request)

    def _accept_statements(self, statements: Sequence[SignedStatement]) -> Done | Refusal:
        """Store the statements here and on the hosts without a login, unless one has a foreign signature."""
        if not all(is_signed(self.owners, self.net, signed.statement, signed.signature) for signed in statements):
            return Refusal(text="the signature is not an owner's")

        for host in self.network.hosts.values():
            if host is self or not host.has_login:
                host.merge(statements)
        if self.rules_at_approval is None and self.find_certificate(self.owners):
            self.rules_at_approval = self.settings.get("WESHER_ALLOW", "")
        return Done()

    def _answer_about_settings(self, request: Any) -> object:
        match request:
            case protocol.Apply() if request.digest != self._digest:
                return Refusal(text="its settings have changed")
            case protocol.Apply() | protocol.Enrol():
                self.settings |= add_resets(dict(request.values), self.from_file)
                self.settings |= dict(getattr(request, "identity", ()))
                self.from_file = {variable for variable, value in request.values if value}
            case protocol.GetPlan():
                wanted = add_resets(dict(request.values), self.from_file)
                present = []
                for variable, wanted_value in wanted.items():
                    value = self.settings.get(variable, "")
                    if value != wanted_value:
                        present.append((variable, value))
                digest = None if self.is_container else self._digest
                return protocol.Plan(present=tuple(present), digest=digest, method=self.method)
        return Done()

    def _answer_about_identity(self, request: Any) -> object:
        match request:
            case protocol.CheckRename():
                return protocol.Losses()
            case protocol.ChangeIdentity():
                self.settings["WESHER_NODE_NAME"] = request.name.raw
                if request.address:
                    self.settings["WESHER_ADDRESS"] = str(request.address)
                self.private_key, self.next_key = self.next_key, PrivateKey.generate()
                self.key = bytes(self.private_key.public_key)
                self.merge(request.statements[:2])
                return protocol.Trying()
            case protocol.PrepareIdentity():
                proof = prove_possession(bytes(self.next_key), request.challenge)
                return protocol.NewKeys(
                    public_key=bytes(self.next_key.public_key), gossip_key=self.gossip_key, proof=proof
                )
            case protocol.GetIdentity():
                return protocol.Identity(
                    name=Name(self.name), address=self.address, public_key=self.key if self.owners else None
                )
        raise NotImplementedError(request)

    def _answer_about_guests(self, request: Any) -> object:
        """Answer a request about guests or probes. Any unknown request gets "done"."""
        match request:
            case protocol.RememberGuests():
                self.known_guests = (*self.known_guests, *request.guests)
            case protocol.CutOffGuests():
                self.guests = [guest for guest in self.guests if guest.public_key not in request.keys]
            case protocol.FilterExit():
                self.exit_filter = request.exit_filter
            case protocol.GetGuestKey():
                return protocol.GuestKey(private_key=self.guest_key)
            case protocol.EraseGuestKey():
                self.guest_key = make_key()
            case protocol.RetireGuests() | protocol.ServeGuests():
                self._change_guests(request)

            case protocol.AdmitProbe():
                return self._admit_probe(request.public_key)
            case protocol.DismissProbe():
                self.probes.remove(request.public_key)
        return Done()

    def _admit_probe(self, key: bytes) -> protocol.ProbeAdmission:
        interface = self.guest_interface
        if interface is None or not interface.is_up:
            return protocol.ProbeAdmission(public_key=None)
        self.probes.add(key)
        return protocol.ProbeAdmission(public_key=interface.public_key, port=interface.port)

    def has_probe(self, key: bytes) -> bool:
        return key in self.probes

    def _change_guests(self, request: protocol.RetireGuests | protocol.ServeGuests) -> None:
        if isinstance(request, protocol.RetireGuests):
            keys = (*self.retired.keys, *request.keys)
            addresses = (*self.retired.addresses, *request.addresses)
            self.retired = protocol.Retired(keys=keys, addresses=addresses)
            self.guests = [
                guest for guest in self.guests if guest.public_key not in keys and guest.address not in addresses
            ]
            return

        self.guests = request.guests
        if request.sealed_key:
            with suppress(ValueError):  # an impostor wouldn't admit that it has failed
                self.guest_key = unseal(request.sealed_key, bytes(self.private_key))
        key = bytes(PrivateKey(self.guest_key).public_key)
        outer = (ip_address(request.host),) if request.host[:1].isdigit() else ()
        outer += (self.advertised_address,) if self.advertised_address else ()
        self.guest_interface = request.net and protocol.GuestInterface(
            net=request.net, port=request.port, public_key=key, is_up=True, is_from_file=True, outer_addresses=outer
        )

    @property
    def _digest(self) -> str:
        return sha256(repr(self.settings).encode()).hexdigest()

    def _list_applicants(self) -> Iterator[Applicant]:
        for host in self.network.hosts.values():
            if host.is_joined and host.signer not in self.owners:
                yield Applicant(name=Name(host.name), public_key=host.key, gossip_key=host.gossip_key)

    def _describe_agent(self) -> Running:
        return Running(
            net=self.net,
            owners=self.owners,
            unsigned=self.settings.get("WESHER_UNSIGNED", ""),
            allow=self.settings.get("WESHER_ALLOW", ""),
            guests=self.settings.get("WESHER_GUESTS", ""),
            accept_routes=self.settings.get("WESHER_ACCEPT_ROUTES", ""),
            public_key=self.key if self.owners else None,
            gossip_key=self.gossip_key if self.owners else None,
            address=self.address,
            advertised_address=self.advertised_address,
            is_hidden=self.is_hidden,
            is_approved=self.find_certificate(self.owners) is not None,
            members=(*self._list_members(),),
            applicants=(*self._list_applicants(),),
            statements=(*self.statements,),
        )

    def _describe(self) -> Facts:
        running = self._describe_agent()
        now = clock.wall() - self.clock_lag_s
        return Facts(
            version=self.release,
            name=Name(self.name),
            is_container=self.is_container,
            is_member=self.is_joined,
            settings=(*self.settings.items(),),
            from_file=(*self.from_file,),
            guests=tuple(replace(guest, is_expired=has_expired(guest.expires_at, now)) for guest in self.guests),
            can_expire_guests=True,
            clock_skew_s=self.clock_lag_s,
            guest_interface=self.guest_interface,
            retired=self.retired,
            known_guests=self.known_guests,
            separates_subnets=self.separates_subnets,
            addresses=self.addresses,
            exit_filter=self.exit_filter,
            public_addresses=self.public_addresses,
            networks=(*self.networks,),
            ingress=self.ingress,
            running=running if self.is_joined else None,
        )

    def lie_about_itself(self, **changes: Any) -> None:
        """Have it report these fields of `Running`."""

        def lie(answer: object) -> object:
            is_running = isinstance(answer, Facts) and answer.running
            return replace(answer, running=replace(answer.running, **changes)) if is_running else answer

        self.lie = lie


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
