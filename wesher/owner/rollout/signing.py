"""One batch of statements: build them, show them, sign them, record them, and hand them to every node.

A statement approves a node or a token, or revokes a key. Each name in one is a name that the user has typed or trusted,
and the net and the owners come from the mesh file. All that a node contributes is its own public keys. What has been
signed so far is pooled from all nodes and verified here, so a single node can neither hide nor invent any of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.admission.encoding import encode_key, make_unsigned_revocation
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.admission.statements import Certificate, Statements, Token, read_statement
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Deliver, Done, Member, Running
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet.census import chain_members, pool_statements
from wesher.owner.invocation import word_for_colleague
from wesher.owner.local.key import OwnerKey
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.signing.ledger import KeyInUse, Ledger, find_free_address
from wesher.warden.addressing import derive, is_derived
from wesher.warden.owner import certificate_statement, is_signed


class Decision(NamedTuple):
    """A statement that is about to be signed."""

    statement: bytes
    line: str  # for the owner's record, or "" if it isn't recorded
    row: tuple[object, object, object, object]  # for the question: action, node, address and fingerprint


def require_net(inventory: Inventory) -> Network:
    """Return the overlay net, or raise CommandError if the file has none yet."""
    if inventory.net is None:
        raise CommandError("the mesh file has no overlay-net and owners yet; run: wesher-owner init")
    return inventory.net


def check_is_owner(key: OwnerKey, inventory: Inventory) -> None:
    """Check that the user may sign. Raises CommandError unless the file lists `key` as an owner."""
    require_net(inventory)
    if key.read_public().key not in inventory.owner_keys:
        raise CommandError(
            f"{key.path}.pub is not among the owners in the mesh file; have one of them run "
            f"`{word_for_colleague('owners add')}` with it, or pass another --key"
        )


@dataclass(eq=False)
class Signing:
    """Collects decisions, and then signs and delivers them.

    A *decision* is a statement that is about to be signed. The `ledger` knows what has been signed so far, and each
    decision is entered in it, so the next is checked against it. A conflict raises CommandError. The *record* is the
    file on this computer in which the user's commands note what they have signed.
    """

    key: OwnerKey
    inventory: Inventory
    nodes: Mapping[str, Running]
    ledger: Ledger
    decisions: list[Decision] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    _reused_approvals: list[SignedStatement] = field(default_factory=list)  # signed before, but a node may lack them
    _witnesses: dict[Member, str] = field(default_factory=dict)  # filled on demand, by `_list_witnesses`

    @classmethod
    def open(cls, key: OwnerKey, inventory: Inventory, nodes: Mapping[str, Running]) -> Signing:
        """Start an empty batch, which knows what the nodes and the user's own record say has been signed so far.

        `nodes` must have been asked for their statements. Raises CommandError unless `key` is an owner's.
        """
        check_is_owner(key, inventory)
        net = require_net(inventory)
        pooled = pool_statements(nodes.values(), inventory.owner_keys, net)
        record = key.read_record(net)

        # Remember the name of each key, even of a revoked one. Perhaps only one node has that revocation, and then
        # `revoke NAME` must still find the key, in order to tell the others.
        for signed in pooled:
            statement = read_statement(signed)
            if isinstance(statement, Certificate):
                record.names.setdefault(encode_key(statement.public_key), statement.name)
            elif isinstance(statement, Token):
                record.names.setdefault(encode_key(statement.public_key), f"{statement.prefix}*")

        ledger = Ledger(net, key.read_public().key, Statements(pooled), record)
        return cls(key, inventory, nodes, ledger)

    def update_nodes(self, nodes: Mapping[str, Running]) -> None:
        """Go by these answers from now on."""
        self.nodes = nodes
        self._witnesses = {}

    def _list_witnesses(self) -> Mapping[Member, str]:
        """Return each distinct entry of the nodes' member lists, with the name of a node that has it."""
        if not self._witnesses:
            for name, node in self.nodes.items():
                self._witnesses.update(dict.fromkeys(node.members, name))
        return self._witnesses

    def check_is_obeyed(self, nodes: Iterable[Running]) -> None:
        """Check that signing would have an effect. Raises CommandError unless one of `nodes` has us as an owner."""
        if not any(self.ledger.signer in node.owners for node in nodes):
            raise CommandError("no node that has your key as an owner answers; see: wesher-owner status")

    def find_certificate(self, name: str, public_key: bytes | None) -> Certificate | None:
        """Return a valid approval of this key under this name, if any node has one."""
        for certificate in self.ledger.statements.certificates:
            if certificate.name == name and certificate.public_key == public_key:
                return certificate
        return None

    def list_unaware_nodes(self, key: str) -> list[str]:
        """Return the nodes that lack the revocation of a key. A node that lies about this only harms itself."""
        revocation = make_unsigned_revocation(key)
        unaware = []
        for name, node in self.nodes.items():
            if not any(signed.statement == revocation for signed in node.statements):
                unaware.append(name)
        return unaware

    def choose_address(self, name: str, reserved: Iterable[Address] = ()) -> Address:
        """Return the address for a new node. Raises CommandError if none is free.

        The node gets the first of these:

        1. The address that the file gives it.
        2. The address that it had before a rebuild.
        3. An address that is derived from its name.

        For 2 and 3, we skip the `reserved` addresses, and any that the file or an owner has assigned to another node.
        """
        net = self.ledger.net
        addresses_in_file = self.inventory.addresses
        if name.lower() in addresses_in_file:
            self.check_address(name, addresses_in_file[name.lower()])
            return addresses_in_file[name.lower()]

        unavailable = {*self.ledger.list_taken_addresses(name), *addresses_in_file.values(), *reserved}

        # The former address is in the name's last certificate or, without one, in the user's own record.
        record = self.ledger.record
        certificates = self.ledger.statements.certificates
        former = [address for address, key in record.keys.items() if record.names[key] == name]
        former += [certificate.address for certificate in certificates if certificate.name == name]
        if former and former[-1] not in unavailable and former[-1] in net:
            return former[-1]

        # An address that the nodes merely say is in use is avoided, unless no other is left.
        claimed = self._list_claimed_addresses(name)
        address = find_free_address(net, name, unavailable.union(claimed))
        if address is None:
            address = find_free_address(net, name, unavailable)
        if address is None:
            raise CommandError(f"all addresses that follow from the name {name} are taken; give it one in the file")
        return address

    def resolve_conflict(self, name: str, address: Address) -> Address | None:
        """Return a new address for the node if its `address` is approved for another name too, and otherwise None.

        That happens when two owners approve nodes without knowing of each other's signatures.
        """
        certificates = self.ledger.statements.certificates
        taken = {certificate.address for certificate in certificates if certificate.name.lower() != name.lower()}
        if address not in taken:
            return None
        return self.choose_address(name, taken)

    def check_address(self, name: str, address: Address) -> None:
        """Check that `address` is in the overlay net, and is no other node's. Raises CommandError otherwise."""
        # An address is another node's if the file assigns it to that node, or an owner has approved it for that node.
        holders = {assigned: node for node, assigned in self.inventory.addresses.items() if node != name.lower()}
        holders |= self.ledger.list_taken_addresses(name)
        holder = holders.get(address)
        if holder:
            raise CommandError(f"{address} belongs to {Name(holder)}, so {name} cannot have it")
        if address not in self.ledger.net:
            raise CommandError(f"{address} is outside the overlay net {self.ledger.net}")

    def _list_claimed_addresses(self, name: str) -> dict[Address, str]:
        """Return the addresses that the nodes say are in use under other names, each with a text of who says so.

        A member that a token has admitted doesn't count, because it moves out of the way.
        """
        claims = {}
        for member, witness in self._list_witnesses().items():
            if member.name.raw == name or member.state == "revoked" or member.token:
                continue
            if member.address:
                claims[member.address] = f"{witness} says that {member.name} has it"
        return claims

    def approve(
        self,
        name: str,
        public_key: bytes,
        gossip_key: bytes,
        address: Address,
        former_name: str = "",
        *,
        countersign: bool = False,
    ) -> None:
        """Decide to approve a node, and to revoke any other key that was approved under its name.

        If the node is changing its name or address, `former_name` is its name before the change, and no key is revoked.

        If an owner has signed the same approval already, we reuse that signature. With `countersign`, the user must
        sign too, so we don't reuse another owner's signature.

        Raises CommandError if the name, a key or the address conflicts with what has been signed.
        """
        key = encode_key(public_key)
        self.ledger.check_keys(name, public_key, gossip_key)
        for member in self._list_witnesses():  # the ledger doesn't know the nodes that tokens have admitted
            is_admitted_by_token = member.token and member.state != "revoked"
            if is_admitted_by_token and member.public_key == public_key and member.name.raw != name:
                raise KeyInUse(name, member.name)

        is_changing_name_or_address = bool(former_name)
        if not is_changing_name_or_address:
            self._revoke_other_keys(name, key)

        statement = certificate_statement(name, public_key, gossip_key, address)
        certificate = self.find_certificate(name, public_key)
        if certificate and certificate.gossip_key != gossip_key:
            raise CommandError(f"{name} reports another gossip key than the one in its certificate; nothing was signed")

        existing = [signed for signed in self.ledger.statements.approvals if signed.statement == statement]
        if countersign:
            existing = [signed for signed in existing if self.ledger.has_signed(signed)]
        if existing:
            self._reused_approvals += existing  # to be delivered again, without a new signature
            return

        name_in_mesh = former_name or name  # the other nodes don't know a new name yet
        self.check_address(name_in_mesh, address)
        rival_claim = self._list_claimed_addresses(name_in_mesh).get(address)  # as in "web1 says that db1 has it"
        if rival_claim:
            self.warnings.append(f"{name} gets the address {address}, but {rival_claim}")

        fingerprint = make_fingerprint(name, public_key, gossip_key, address)
        self.add(
            Decision(statement, line=f"signed {name} {address} {key}", row=("approve", name, address, fingerprint))
        )

    def approve_in_place(self, name: str, node: Running, former_holders: Mapping[Address, str] = {}) -> None:
        """Decide to approve a running node at the address in its certificate or, without one, at its present address.

        A hostile node can report any present address, so the user is warned in two cases:

        - The address used to be another node's. `former_holders` maps addresses to the names for which earlier owners
          had approved them.
        - The node has chosen the address itself: it isn't the one that the file, the node's certificate or an earlier
          owner has assigned to it, and it isn't derived from the node's name either.

        Raises CommandError if the node isn't set up for this mesh.
        """
        if node.public_key is None or node.gossip_key is None or node.net != self.ledger.net:
            raise CommandError(f"{name} does not run with the mesh's owner and overlay net; restart wesher there")

        certificate = self.find_certificate(name, node.public_key)
        certified_address = certificate.address if certificate else None
        address = node.address
        former_holder = former_holders.get(address)
        address_in_file = self.inventory.addresses.get(name.lower())
        is_assigned = address in (address_in_file, certified_address) or former_holder == name

        if former_holder not in (None, name):
            self.warnings.append(f"{name} asks for {address}, which was approved for {Name(former_holders[address])}")
        elif not is_assigned and not is_derived(node.net, name.encode(), address):
            usual = derive(node.net, name.encode(), attempt=0)
            self.warnings.append(f"{name} has chosen the address {address} itself; its name would give it {usual}")
        self.approve(name, node.public_key, node.gossip_key, certified_address or address)

    def _revoke_other_keys(self, name: str, key: str) -> None:
        """Decide to revoke the valid keys of a name, apart from `key`.

        A key that is also approved for another name is spared, because of this attack: someone who has stolen an
        owner's key approves the key of db1 under the name web1 too. When we later approve a rebuilt web1, we would
        revoke all older keys of web1, and so lock out db1.
        """
        valid_keys = self.ledger.find_keys(name) - self.ledger.find_revoked()
        for old_key in sorted(valid_keys - {key}):
            aliases = [alias for alias in self._list_names_of(old_key) if alias.lower() != name.lower()]
            if aliases:
                self.warnings.append(f"the key of {Name(aliases[0])} was approved for {name} too, and stays valid")
                continue

            self.revoke(old_key)
            members = chain_members(self.nodes.values())  # a member has a `signer` if it is approved
            if any(member.name.raw == name and member.state == "alive" and member.signer for member in members):
                self.warnings.append(f"a node called {name} is in the mesh right now, and this locks it out")

    def _list_names_of(self, key: str) -> list[str]:
        """Return the names, or the patterns of tokens, for which a key has been signed."""
        return [name for signed_key, name in self.ledger.list_names() if signed_key == key]

    def revoke(
        self, key: str, *, is_recorded: bool = True, action: str = "revoke", unknown: str = "a key that nobody knows"
    ) -> None:
        """Decide to revoke a key, unless this batch does so already.

        In the table that the user confirms, the key's row shows the `action` and the names for which the key has been
        signed. If there are no such names, it shows the text `unknown` instead.

        Pass `is_recorded=False` for a revocation that may never be used, to keep it out of the record for now.
        """
        statement = make_unsigned_revocation(key)
        if any(decision.statement == statement for decision in self.decisions):
            return

        holders = abbreviate_list([_describe_holder(name) for name in self._list_names_of(key)])
        line = f"revoked {key}" if is_recorded else ""
        self.add(Decision(statement, line, row=(action, holders or unknown, "", f"key {key}")))

    def add(self, decision: Decision) -> None:
        """Put a decision into the batch, and into the ledger against which the next one is checked."""
        self.decisions.append(decision)
        self.ledger.record.add(decision.line)

    def sign(
        self, *notes: terminal.Shown, yes: bool, reach: Sequence[terminal.Shown] = (), lines: Sequence[str] = ()
    ) -> list[SignedStatement]:
        """Have the user confirm the decisions, if there are any, and then sign them and add them to the record. Return
        the signed statements, in the order of the decisions.

        The user first sees `reach`, a description of the access that the rules will give to the nodes being approved.
        It comes first because it may be long enough to push the decisions off the screen. The `notes` are shown below
        the decisions. `lines` are extra entries for the record, such as the note that one key replaces another.

        Raises CommandError if the user declines, or if no node has our key as an owner.
        """
        if not self.decisions:
            return []
        self.check_is_obeyed(self.nodes.values())

        rows = [decision.row for decision in self.decisions]
        table = terminal.Table(("ACTION", "NODE", "ADDRESS", "FINGERPRINT"), rows)
        question = f"Sign this for {self.ledger.net}?"
        terminal.confirm(question, *reach, table, *notes, warnings=self.warnings, is_given=yes, no="nothing was signed")
        return self.sign_as_agreed(lines)

    def sign_as_agreed(self, lines: Sequence[str] = ()) -> list[SignedStatement]:
        """Sign the decisions without asking, add them and any extra `lines` to the record, and return the signed
        statements. The user must have agreed to the decisions, and seen the warnings."""
        net = self.ledger.net
        signed = self.key.sign(net, [decision.statement for decision in self.decisions])

        record_lines = [decision.line for decision in self.decisions]
        record_lines += lines
        self.key.add_to_record(net, [line for line in record_lines if line])  # an unrecorded decision has ""
        return signed

    def deliver(
        self, session: Session, signed: Sequence[SignedStatement], names: Iterable[str] | None = None
    ) -> list[str]:
        """Send the `signed` statements to these nodes, or to all, along with the earlier ones that each has missed.

        Return the nodes that have accepted them. Raises CommandError if none has.
        """

        def send(host: Host) -> Done:
            node = self.nodes[host.name]
            if self.ledger.signer not in node.owners:
                raise HostError("your key is not one of its owners; see: wesher-owner status")
            request = Deliver(statements=(*signed, *self._list_missed(node)))
            return host.ask(request, Done, TEST_TIMEOUT_S)

        recipients = self.nodes if names is None else names
        answers = session.each("delivering the signatures", send, recipients)
        if not answers:
            raise CommandError("no node has accepted the signatures; run the same command again")
        return list(answers)

    def _list_missed(self, node: Running) -> list[SignedStatement]:
        """Return the statements from before this batch that a node lacks, so that they can be delivered with it.

        We look at all revocations, but only at the approvals that `approve` has reused instead of signing them again.
        """
        held = set(node.statements)
        missed = []
        for signed in (*self.ledger.statements.revocations, *self._reused_approvals):
            # The node would refuse the whole batch over one signature by an owner that it doesn't have.
            if signed not in held and is_signed(node.owners, self.ledger.net, signed.statement, signed.signature):
                missed.append(signed)
        return missed


def _describe_holder(name: str) -> str:
    """Return a node's name or a token's pattern, safe to show."""
    if name.endswith("*"):
        return f"{Name(name[:-1])}* (a token, and its nodes)"
    return str(Name(name))
