"""One batch of statements: build them, show them, sign them, record them, and hand them to every node.

A name is one that the user has typed or trusted, and the net and the owners come from the mesh file. All that a node
contributes is its own public keys. What has been signed so far is pooled from all nodes and verified here, so a single
one can neither hide nor invent any of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from privhelper.addressing import Address, Network, derive, is_derived
from privhelper.owner import certificate_statement, is_signed
from wesher.common.admission.encoding import encode_key, make_unsigned_revocation
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.admission.statements import Certificate, Statements, Token, read_statement
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Deliver, Done, Running
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.local.key import OwnerKey
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.signing.ledger import KeyInUse, Ledger, find_free_address


class Decision(NamedTuple):
    statement: bytes
    line: str  # for the record
    row: tuple[object, object, object, object]  # for the question


def require_net(inventory: Inventory) -> Network:
    """Return the overlay net, or raise CommandError if the file has none yet."""
    if inventory.net is None:
        raise CommandError("the mesh file has no overlay-net and owners yet; run: wesher-owner init")
    return inventory.net


def check_is_owner(key: OwnerKey, inventory: Inventory) -> None:
    """Raise CommandError unless the file lists `key` as an owner."""
    require_net(inventory)
    if key.read_public().key not in inventory.owner_keys:
        raise CommandError(
            f"{key.path}.pub is not among the owners in the mesh file; have one of them run `wesher-owner owners add` "
            "with it, or pass another --key"
        )


def pool_statements(nodes: Iterable[Running], owners: Sequence[bytes], net: Network) -> list[SignedStatement]:
    offered = dict.fromkeys(one for node in nodes for one in node.statements)
    return [one for one in offered if is_signed(tuple(owners), net, one.statement, one.signature)]


@dataclass(eq=False)
class Signing:
    """The methods raise CommandError. Each decision is entered in the `ledger`, so the next is checked against it."""

    key: OwnerKey
    inventory: Inventory
    nodes: Mapping[str, Running]
    ledger: Ledger
    decisions: list[Decision] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    _repeated: list[SignedStatement] = field(default_factory=list)  # valid already, but a node may lack them

    @classmethod
    def open(cls, key: OwnerKey, inventory: Inventory, nodes: Mapping[str, Running]) -> Signing:
        """`nodes` must have been asked for their statements."""
        check_is_owner(key, inventory)
        net = require_net(inventory)
        pooled, record = pool_statements(nodes.values(), inventory.owner_keys, net), key.read_record(net)
        for found in map(read_statement, pooled):  # even if it seems revoked, which one node alone may know (F-118)
            if isinstance(found, Certificate | Token):
                name = found.name if isinstance(found, Certificate) else f"{found.prefix}*"
                record.names.setdefault(encode_key(found.public_key), name)
        return cls(key, inventory, nodes, Ledger(net, key.read_public().key, Statements(pooled), record))

    def check_is_obeyed(self, nodes: Iterable[Running]) -> None:
        """Raise CommandError unless one of `nodes` has our key as an owner."""
        if not any(self.ledger.signer in node.owners for node in nodes):
            raise CommandError("no node that has your key as an owner answers; see: wesher-owner status")

    def find_certificate(self, name: str, public_key: bytes | None) -> Certificate | None:
        certificates = self.ledger.statements.certificates
        return next((one for one in certificates if (one.name, one.public_key) == (name, public_key)), None)

    def list_unaware_nodes(self, key: str) -> list[str]:
        """Return those that lack the revocation of a key. A node that lies about this only harms itself."""
        wanted = make_unsigned_revocation(key)
        return [name for name, node in self.nodes.items() if all(one.statement != wanted for one in node.statements)]

    def choose_address(self, name: str, reserved: Iterable[Address] = ()) -> Address:
        """Return the address for a new node: the one in the file, or else the one that it had before a rebuild. Raises
        CommandError if none is free."""
        ledger, fixed = self.ledger, self.inventory.addresses
        if name.lower() in fixed:
            self.check_address(name, fixed[name.lower()])
            return fixed[name.lower()]
        taken = {*ledger.list_taken_addresses(name), *fixed.values(), *reserved}
        former = [address for address, key in ledger.record.keys.items() if ledger.record.names[key] == name]
        former += [one.address for one in ledger.statements.certificates if one.name == name]
        if former and former[-1] not in taken and former[-1] in ledger.net:
            return former[-1]
        used = self._list_used_addresses(name)
        found = find_free_address(ledger.net, name, {*taken, *used}) or find_free_address(ledger.net, name, taken)
        if found is None:
            raise CommandError(f"all addresses that follow from the name {name} are taken; give it one in the file")
        return found

    def resolve_conflict(self, name: str, address: Address) -> Address | None:
        """Return a free address if this one is approved for another name too, as two owners can do unawares."""
        others = {one.address for one in self.ledger.statements.certificates if one.name.lower() != name.lower()}
        return self.choose_address(name, others) if address in others else None

    def check_address(self, name: str, address: Address) -> None:
        """Raise CommandError if `address` is another node's, or outside the overlay net."""
        fixed = {taken: other for other, taken in self.inventory.addresses.items() if other != name.lower()}
        if holder := (fixed | self.ledger.list_taken_addresses(name)).get(address):
            raise CommandError(f"{address} belongs to {Name(holder)}, so {name} cannot have it")
        if address not in self.ledger.net:
            raise CommandError(f"{address} is outside the overlay net {self.ledger.net}")

    def _list_used_addresses(self, name: str) -> dict[Address, str]:
        """This is only what the nodes say. One that a token has admitted moves out of the way."""
        seen = ((host, one) for host, node in self.nodes.items() for one in node.members)
        others = (
            (host, one) for host, one in seen if one.name.raw != name and one.state != "revoked" and not one.token
        )
        return {one.address: f"{host} says that {one.name} has it" for host, one in others if one.address}

    def approve(
        self,
        name: str,
        public_key: bytes,
        gossip_key: bytes,
        address: Address,
        formerly: str = "",
        *,
        countersign: bool = False,
    ) -> None:
        """Approve a node and revoke the name's other keys, unless it is the node that was `formerly` so named. Another
        owner's signature will do, unless the user wants to `countersign`. Raises CommandError on a conflict."""
        ledger, key = self.ledger, encode_key(public_key)
        ledger.check_keys(name, public_key, gossip_key)
        holders = (one for node in self.nodes.values() for one in node.members if one.public_key == public_key)
        for other in (one for one in holders if one.token and one.state != "revoked" and one.name.raw != name):
            raise KeyInUse(name, other.name)  # the ledger doesn't know the nodes that a token has admitted
        if not formerly:
            self._revoke_other_keys(name, key)
        statement = certificate_statement(name, public_key, gossip_key, address)
        if (known := self.find_certificate(name, public_key)) and known.gossip_key != gossip_key:
            raise CommandError(f"{name} reports another gossip key than the one in its certificate; nothing was signed")
        same = (one for one in ledger.statements.approvals if one.statement == statement)
        if signed := [one for one in same if not countersign or ledger.has_signed(one)]:
            self._repeated += signed
            return
        self.check_address(formerly or name, address)
        if claim := self._list_used_addresses(formerly or name).get(address):
            self.warnings.append(f"{name} gets the address {address}, but {claim}")
        fingerprint = make_fingerprint(name, public_key, gossip_key, address)
        self.add(Decision(statement, f"signed {name} {address} {key}", ("approve", name, address, fingerprint)))

    def approve_in_place(self, name: str, node: Running, known: Mapping[Address, str] = {}) -> None:
        """Approve a running node at the address in its certificate, or without one, at its present address. `known` are
        the names that earlier owners gave addresses. Raises CommandError if it isn't set up for this mesh."""
        if node.public_key is None or node.gossip_key is None or node.net != self.ledger.net:
            raise CommandError(f"{name} does not run with the mesh's owner and overlay net; restart wesher there")
        address, signed = node.address, self.find_certificate(name, node.public_key)
        expected = self.inventory.addresses.get(name.lower()), signed and signed.address
        if known.get(address, name) != name:
            self.warnings.append(f"{name} asks for {address}, which was approved for {Name(known[address])}")
        elif address not in (*expected, *known) and not is_derived(node.net, name.encode(), address):
            usual = derive(node.net, name.encode(), 0)
            self.warnings.append(f"{name} has chosen the address {address} itself; its name would give it {usual}")
        self.approve(name, node.public_key, node.gossip_key, signed.address if signed else address)

    def _revoke_other_keys(self, name: str, key: str) -> None:
        """Whoever has stolen an owner's key could sign the name with a victim's key, to have that revoked."""
        for other in sorted(self.ledger.find_keys(name) - self.ledger.find_revoked() - {key}):
            if holders := [
                one for signed, one in self.ledger.list_names() if signed == other and one.lower() != name.lower()
            ]:
                self.warnings.append(f"the key of {Name(holders[0])} was approved for {name} too, and stays valid")
                continue
            self.revoke(other)
            members = (one for node in self.nodes.values() for one in node.members)
            if any(one.name.raw == name and one.state == "alive" and one.signer for one in members):
                self.warnings.append(f"a node called {name} is in the mesh right now, and this locks it out")

    def revoke(
        self, key: str, *, is_recorded: bool = True, action: str = "revoke", unknown: str = "a key that nobody knows"
    ) -> None:
        names = [name for signed, name in self.ledger.list_names() if signed == key]
        shown = (f"{Name(name[:-1])}* (a token, and its nodes)" if name.endswith("*") else Name(name) for name in names)
        row = action, abbreviate_list([*shown]) or unknown, "", f"key {key}"
        if all(one.statement != make_unsigned_revocation(key) for one in self.decisions):
            self.add(Decision(make_unsigned_revocation(key), f"revoked {key}" if is_recorded else "", row))

    def add(self, decision: Decision) -> None:
        self.decisions.append(decision)
        self.ledger.record.add(decision.line)

    def sign(
        self, *notes: terminal.Shown, yes: bool, reach: Sequence[terminal.Shown] = (), lines: Sequence[str] = ()
    ) -> list[SignedStatement]:
        """Ask, sign and record, along with further `lines`. Without any decisions, do nothing. What the new names
        `reach` is shown first, because it may be long enough to push the decisions off the screen."""
        if not self.decisions:
            return []
        self.check_is_obeyed(self.nodes.values())
        net = self.ledger.net
        table = terminal.Table(("ACTION", "NODE", "ADDRESS", "FINGERPRINT"), [one.row for one in self.decisions])
        shown = [*reach, table, *notes]
        terminal.confirm(f"Sign this for {net}?", *shown, warnings=self.warnings, is_given=yes, no="nothing was signed")
        return self.sign_as_agreed(lines)

    def sign_as_agreed(self, lines: Sequence[str] = ()) -> list[SignedStatement]:
        """Sign and record without asking. The user must have agreed to the decisions, and seen the warnings."""
        net = self.ledger.net
        signed = self.key.sign(net, [one.statement for one in self.decisions])
        self.key.add_to_record(net, filter(None, (*(one.line for one in self.decisions), *lines)))
        return signed

    def deliver(
        self, session: Session, signed: Sequence[SignedStatement], names: Iterable[str] | None = None
    ) -> list[str]:
        """Send each node the statements, and the revocations that only others had. Return the nodes that have accepted
        them, or raise CommandError if none has."""

        def send(host: Host) -> Done:
            node = self.nodes[host.name]
            if self.ledger.signer not in node.owners:
                raise HostError("your key is not one of its owners; see: wesher-owner status")
            held = {*node.statements}
            others = (one for one in (*self.ledger.statements.revocations, *self._repeated) if one not in held)
            # It would refuse the whole batch over one signature by an owner that it doesn't have.
            missing = (one for one in others if is_signed(node.owners, self.ledger.net, one.statement, one.signature))
            return host.ask(Deliver(statements=(*signed, *missing)), Done, TEST_TIMEOUT_S)

        if not (told := session.each("delivering the signatures", send, self.nodes if names is None else names)):
            raise CommandError("no node has accepted the signatures; run the same command again")
        return [*told]
