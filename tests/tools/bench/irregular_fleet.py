"""A mesh as it looks after some years, with scripted nodes that can answer every command of wesher-owner.

Its shape is drawn from a seed: names of any length, groups of very different sizes that overlap, rules with ranges and
long lists of ports, gateways, laptops without a login, nodes that are behind NAT or have drifted from the file, and a
history of revocations. Gossip is instant, and every change works.

A release's own Python runs this file, so it may import nothing from tests/ but its neighbours.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any, Final

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from fleet_model import GUEST_NET, HUB, NET, Fleet, make_key, make_plan
from nacl.public import PrivateKey

from privhelper.bounds import Address, Network
from wesher.agent.api.topology import rules_report_to_json
from wesher.agent.mesh.reports.rules_report import make_rules_report
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.token import Invitation, TokenContact, encode_token
from wesher.common.config.changes import check_settings, parse_changes
from wesher.common.config.options import describe_value, parse_owners
from wesher.common.config.start_options import build_pinned
from wesher.common.connections.entries import Connection, Excerpt, SearchRecord
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.rpc import protocol
from wesher.common.rpc.key_proof import prove_possession
from wesher.common.rpc.rules_reports import AskedMember, ReportedRules, RulesReports
from wesher.common.rpc.sealing import unseal
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name
from wesher.owner.process import Outcome
from wesher.owner.remote.ssh import Root
from wesher.warden.owner import CERTIFICATE, certificate_statement, revocation_statement, wrap_statement

RELEASE: Final = "1.0.0-1"
NEWCOMER: Final = "newcomer"  # a host with wesher installed, which is in no mesh
APPLICANT: Final = "applicant"  # a node that waits for approval

_ROLES: Final = ("web", "db", "cache", "build-runner", "k8s-worker", "mon", "q", "analytics-warehouse")
_SITES: Final = ("fra", "ams1", "us-east-2", "sgp", "office")
_PEOPLE: Final = ("al", "bianca", "chidi", "dmitri", "evangelina", "fatima", "gu", "hiroshi", "ines")
_PORTS: Final = ("22", "443", "80+443", "5432", "6379", "9100-9199", "30000-32767", "25+110+143+465+587+993+995")


def make_owner_key(path: str) -> Ed25519PrivateKey:
    """Write a key pair without a passphrase, as ssh-keygen would."""
    key = Ed25519PrivateKey.generate()
    encoding = serialization.Encoding.PEM
    Path(path).write_bytes(
        key.private_bytes(encoding, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption())
    )
    Path(path).chmod(0o600)
    Path(f"{path}.pub").write_text(f"{OwnerEntry(key.public_key().public_bytes_raw(), path).line}\n")
    return key


@dataclass
class Shape:
    """A mesh file, and its names. The first of the `servers` is the hub, and the second has a rule for a guest."""

    servers: list[str]
    laptops: list[str]
    guests: list[str]
    text: str = ""

    @classmethod
    def draw(cls, random: Random, node_count: int, guest_count: int, owners: Sequence[bytes]) -> Shape:
        roles = random.choices(_ROLES, [1 / rank for rank in range(1, len(_ROLES) + 1)], k=node_count)
        laptop_count = node_count // 8
        servers = [f"{roles[n]}-{random.choice(_SITES)}-{n}" for n in range(1, node_count - laptop_count)]
        laptops = [f"{random.choice(_PEOPLE)}-thinkpad{n}" for n in range(laptop_count)]
        guests = [f"{random.choice(_PEOPLE)}-{random.choice(('mac', 'iphone'))}{n}" for n in range(guest_count)]
        shape = cls([HUB, *servers], laptops, guests)

        sections: dict[str, dict[str, object]] = {}
        devices = [*laptops, *guests]
        for number in range(2 + len(devices) // 12):
            size = min(len(devices), int(2 * random.paretovariate(0.7)))
            sections[f"@team{number}"] = {"members": random.sample(devices, size)}
        sources = [*sections, *(f"{role}-*" for role in sorted(set(roles))), *servers[:: len(servers) // 20 + 1]]

        def draw_rules(count: int) -> list[str]:
            return [f"{random.choice(sources)}:{random.choice(_PORTS)}" for _ in range(count)]

        sections["*"] = {"allow": ["@team0:22", f"{HUB}:9200"]}
        for role in sorted(set(roles)):
            sections[f"{role}-*"] = {"allow": draw_rules(random.randint(1, 6))}
        for number, name in enumerate(shape.servers):
            sections[name] = {"ssh": name}
            if number > 1 and random.random() < 0.3:
                sections[name]["allow"] = draw_rules(min(30, int(random.paretovariate(1))))
            if number % 40 == 3:
                sections[name]["routes"] = [f"192.168.{number // 40}.0/24"]
        sections[servers[0]]["allow"] = [f"{guests[0]}:8443"]
        sections[HUB] |= {"guest-net": str(GUEST_NET), "guest-endpoint": "45.33.1.1"}
        sections[HUB]["guest-key"] = encode_key(bytes(PrivateKey(make_key("guests")).public_key))
        for name in laptops:
            sections[name] = {"ssh": False}
        for number, name in enumerate(guests, start=2):
            key = encode_key(make_key(name))
            sections[name] = {"guest-of": HUB, "address": str(GUEST_NET[number]), "public-key": key}

        lines = [f'overlay-net = "{NET}"', f"owners = {json.dumps([OwnerEntry(key).line for key in owners])}"]
        for title, values in sections.items():
            lines += [f'\n["{title}"]', *(f"{key} = {json.dumps(value)}" for key, value in values.items())]
            if title == guests[0]:
                lines.append(f"expires = {datetime.now(UTC) + timedelta(days=7):%FT%TZ}")
        shape.text = "\n".join(lines) + "\n"
        return shape


@dataclass
class Node:
    name: str
    address: Address
    settings: dict[str, str]
    from_file: tuple[str, ...] = ()
    private_key: PrivateKey = field(default_factory=PrivateKey.generate)
    next_key: PrivateKey = field(default_factory=PrivateKey.generate)
    is_joined: bool = True
    is_hidden: bool = False
    release: str = RELEASE
    guests: tuple[protocol.Guest, ...] = ()
    guest_net: Network | None = None
    guest_key: bytes = field(default_factory=lambda: bytes(PrivateKey.generate()))
    retired: protocol.Retired = field(default_factory=protocol.Retired)
    exit_filter: protocol.ExitFilter = field(default_factory=protocol.ExitFilter)

    @property
    def guest_interface(self) -> protocol.GuestInterface | None:
        if self.guest_net is None:
            return None
        key = bytes(PrivateKey(self.guest_key).public_key)
        return protocol.GuestInterface(net=self.guest_net, port=51821, public_key=key, is_up=True, is_from_file=True)

    @property
    def key(self) -> bytes:
        """Its public key, which stands in for its gossip key too."""
        return bytes(self.private_key.public_key)

    @property
    def owners(self) -> tuple[bytes, ...]:
        text = self.settings.get("WESHER_OWNER")
        return parse_owners(text) if text else ()


class IrregularFleet(Fleet):
    """`nodes` are by their logins. The first of the `owners` has approved all but NEWCOMER and APPLICANT."""

    request_kinds = (*Fleet.request_kinds, SearchRecord)

    def __init__(self, random: Random, shape: Shape, owners: Sequence[Ed25519PrivateKey]) -> None:
        super().__init__([], shape.text)
        file = parse_mesh_file(shape.text.encode())
        keys = tuple(owner.public_key().public_bytes_raw() for owner in owners)
        identity = {"WESHER_OVERLAY_NET": str(NET), "WESHER_OWNER": describe_value(keys)}

        self.nodes: dict[str, Node] = {}
        for number, name in enumerate((*shape.servers, *shape.laptops), start=1):
            settings = dict(file.select(name))
            node = Node(name, NET[number], settings | identity, from_file=tuple(settings))
            node.is_hidden = name in shape.laptops or (number > 2 and random.random() < 0.1)
            if number > 2 and name in shape.servers and random.random() < 0.03:
                node.settings["WESHER_ALLOW"] += f",{HUB}:3389"
            self.nodes[name] = node

        statements = [revocation_statement(make_key(f"former{number}")) for number in range(len(self.nodes) // 3)]
        statements += [certificate_statement(n.name, n.key, n.key, n.address) for n in self.nodes.values()]
        self._statements = {
            text: SignedStatement(text, owners[0].sign(wrap_statement(NET, text))) for text in statements
        }
        self._approved = {node.key for node in self.nodes.values()}

        self.nodes[APPLICANT] = Node(APPLICANT, NET[-3], dict(identity))
        self.nodes[NEWCOMER] = Node(NEWCOMER, NET[-4], {}, is_joined=False)
        self.nodes[HUB].guests = self._guests
        self.nodes[HUB].guest_net = GUEST_NET
        self.nodes[HUB].guest_key = make_key("guests")
        self._gossip()

    def disown(self) -> None:
        """Make this a mesh without an owner, as it is before `init`."""
        for node in self.nodes.values():
            node.settings.pop("WESHER_OWNER", None)
        del self.nodes[APPLICANT]
        self._statements.clear()
        self._approved.clear()
        self._gossip()

    def _gossip(self) -> None:
        self._members = {}
        for login, node in self.nodes.items():
            is_approved = node.key in self._approved
            if not node.is_joined or (node.owners and not is_approved and not node.settings.get("WESHER_UNSIGNED")):
                continue
            self._members[login] = protocol.Member(
                name=Name(node.name),
                state="revoked" if revocation_statement(node.key) in self._statements else "alive",
                address=node.address,
                public_key=node.key,
                version=node.release,
                signer=node.owners[0] if is_approved else None,
                is_hidden=node.is_hidden,
                path="direct",
            )

    def _run(self, name: str, words: Sequence[str], data: bytes) -> Outcome:
        if "rpc" in words:
            return super()._run(name, words, data)
        if words[0] == "sh":
            return Outcome(Root.ALREADY, b"", "")

        node = self.nodes[name]
        lines = []
        match words[1:]:
            case ["wesher", "set", *changes]:
                node.settings |= parse_changes([word for word in changes if word != "--force"], node.settings)
                self._gossip()
            case ["wesher", "leave"]:
                node.is_joined = False
                self._gossip()
            case ["wesher", "upgrade", "tunnels"]:
                peers = [member.name for login, member in self._members.items() if login != name and member.is_live]
                lines = [f"upgrade {kind} {peer}" for peer in peers for kind in ("tunnel", "independent")]
            case ["wesher", "upgrade", "plan", _]:
                lines = [f"upgrade amd64.run {'hidden' if node.is_hidden else 'public'}"]
            case ["wesher", "upgrade", step, *_]:
                lines = ["upgrade ready" if step == "wait" else "upgrade done"]
        return Outcome(0, "".join(f"{line}\n" for line in lines).encode(), "")

    def _answer(self, name: str, request: Any) -> object:
        node = self.nodes[name]
        handlers: dict[str, Callable[[Node, Any], object]] = {
            "GetFacts": self._get_facts,
            "ReviewSettings": self._change_settings,
            "Apply": self._change_settings,
            "Enrol": self._change_settings,
            "Deliver": self._accept,
            "AskMembers": self._ask_members,
            "Invite": self._invite,
            "Join": self._join,
            "SearchRecord": self._search_record,
            "CheckRename": lambda *_: protocol.Losses(),
            "PrepareIdentity": self._prepare_identity,
            "ChangeIdentity": self._change_identity,
            "GetIdentity": lambda *_: protocol.Identity(
                name=Name(node.name), address=node.address, public_key=node.key
            ),
        }
        handler = handlers.get(type(request).__name__, self._answer_about_guests)
        return handler(node, request)

    def _get_facts(self, node: Node, request: protocol.GetFacts) -> protocol.Facts:
        members = [member for member in self._members.values() if member.public_key != node.key]
        applicants = [other for other in self.nodes.values() if other.owners and other.key not in self._approved]
        running = protocol.Running(
            net=NET,
            owners=node.owners,
            unsigned=node.settings.get("WESHER_UNSIGNED", ""),
            allow=node.settings.get("WESHER_ALLOW", ""),
            guests=node.settings.get("WESHER_GUESTS", ""),
            accept_routes=node.settings.get("WESHER_ACCEPT_ROUTES", ""),
            public_key=node.key if node.owners else None,
            gossip_key=node.key if node.owners else None,
            address=node.address,
            is_hidden=node.is_hidden,
            is_approved=node.key in self._approved,
            members=tuple(members) if request.with_members else (),
            applicants=tuple(
                protocol.Applicant(name=Name(n.name), public_key=n.key, gossip_key=n.key) for n in applicants
            ),
            statements=tuple(self._statements.values()) if request.with_statements else (),
        )
        facts = protocol.Facts(
            version=node.release,
            name=Name(node.name),
            is_member=node.is_joined,
            settings=tuple(node.settings.items()),
            from_file=node.from_file,
            guests=node.guests,
            guest_interface=node.guest_interface,
            known_guests=self._known_guests,
            retired=node.retired,
            can_expire_guests=True,
            separates_subnets=True,
            exit_filter=node.exit_filter,
            running=running if node.is_joined and request.with_agent else None,
        )
        return protocol.abridge(facts) if request.is_brief else facts

    def _change_settings(self, node: Node, request: Any) -> object:
        values = dict.fromkeys(node.from_file, "") | dict(request.values)
        if type(request) is protocol.ReviewSettings:
            return make_plan(node.settings, values)
        node.settings |= values | dict(getattr(request, "identity", ()))
        node.from_file = tuple(variable for variable, value in request.values if value)
        return protocol.Done()

    def _accept(self, _node: Node, request: protocol.Deliver) -> protocol.Done:
        news = [signed for signed in request.statements if self._statements.get(signed.statement) != signed]
        for signed in news:
            self._statements[signed.statement] = signed
            if signed.statement.startswith(CERTIFICATE):
                self._approved.update(node.key for node in self.nodes.values() if node.key in signed.statement)
        if news:
            self._gossip()
        return protocol.Done()

    def _ask_members(self, _node: Node, request: protocol.AskMembers) -> RulesReports:
        members = []
        for name in request.names:
            options = check_settings(self.nodes[name.raw].settings)
            report = rules_report_to_json(make_rules_report(build_pinned(name.raw, options), options.guests))
            rules = parse_json(json.dumps(report).encode(), ReportedRules)
            members.append(AskedMember(name=name, is_live=True, rules=rules))
        return RulesReports(members=tuple(members))

    def _invite(self, node: Node, _request: protocol.Invite) -> protocol.Token:
        contacts = (TokenContact(node.name, "192.0.2.1"),)
        return protocol.Token(
            text=encode_token(Invitation(bytes(32), contacts, str(NET), 7946, 51820, "", node.owners))
        )

    def _join(self, node: Node, _request: protocol.Join) -> protocol.Done:
        node.is_joined = True
        return protocol.Done()

    def _search_record(self, node: Node, question: SearchRecord) -> Excerpt:
        """Twenty other nodes have connected to each."""
        entry = Connection(
            first=question.since,
            last=question.since,
            count=1,
            kind="node",
            destination=node.address,
            protocol=6,
            port=22,
            is_admitted=True,
        )
        sources = list(self._members.values())[:20]
        return Excerpt(connections=tuple(replace(entry, source=s.name, address=s.address) for s in sources))

    def _prepare_identity(self, node: Node, request: protocol.PrepareIdentity) -> protocol.NewKeys:
        key = bytes(node.next_key.public_key)
        proof = prove_possession(bytes(node.next_key), request.challenge)
        return protocol.NewKeys(public_key=key, gossip_key=key, proof=proof)

    def _change_identity(self, node: Node, request: protocol.ChangeIdentity) -> protocol.Trying:
        node.name = request.name.raw
        node.address = request.address or node.address
        node.private_key = node.next_key
        self._accept(node, protocol.Deliver(statements=request.statements[:2]))
        return protocol.Trying()

    def _answer_about_guests(self, node: Node, request: object) -> object:
        match request:
            case protocol.ServeGuests():
                node.guests = request.guests
                node.guest_net = request.net
                if request.sealed_key:
                    node.guest_key = unseal(request.sealed_key, bytes(node.private_key))
            case protocol.RetireGuests():
                node.retired = replace(node.retired, keys=request.keys, addresses=request.addresses)
                node.guests = tuple(guest for guest in node.guests if guest.public_key not in request.keys)
            case protocol.FilterExit():
                node.exit_filter = request.exit_filter
            case protocol.GetGuestKey():
                return protocol.GuestKey(private_key=node.guest_key)
            case protocol.AdmitProbe():
                return protocol.ProbeAdmission(public_key=bytes(PrivateKey(node.guest_key).public_key), port=51821)
            case _:
                return super()._answer(node.name, request)
        return protocol.Done()
