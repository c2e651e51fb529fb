"""Change a node's name or address.

An owner can only revoke a key, so the new identity has a new one. We sign its certificate and the revocations of both
keys in advance, which lets the node finish alone, whether it keeps the change or undoes it. A hostile node would keep
both keys, so afterwards we also send the other nodes the revocation of the key that it says it has given up.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from privhelper.bounds import Address
from wesher.common.admission.encoding import encode_key
from wesher.common.admission.statements import Certificate
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.key_proof import Challenge
from wesher.common.rpc.protocol import (
    ChangeIdentity,
    Facts,
    GetFacts,
    Identity,
    NewKeys,
    PrepareIdentity,
    Running,
)
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import Session, require_running
from wesher.owner.remote.ssh import Host, HostError
from wesher.owner.rollout.identity_trial import try_identity
from wesher.owner.rollout.signing import Signing
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.survey.renaming import check_rename
from wesher.owner.terminal import noting
from wesher.owner.views.reach import describe_reach


@dataclass(eq=False)
class IdentityChange:
    """Gives the node on `host` a `new_name`, which may be its present one, and a new `address` unless that is None.

    `host.name` is the old name. `before` is the name, address and key that the node has reported at the start. The
    `run` methods return its new identity, or raise CommandError if the change is refused or undone.
    """

    project: Project
    session: Session
    inventory: Inventory
    host: Host
    before: Identity
    new_name: str
    address: Address | None  # `run_signed` sets it to the one in the new certificate

    def run_unsigned(self) -> Identity:
        """Make the change in a mesh without an owner."""
        if self._is_as_wanted(self.before):
            return self.before

        self._check_old_name()
        request = ChangeIdentity(name=Name(self.new_name), address=self.address)
        after = try_identity(self.session, self.host, self.before, request)
        if not self._is_as_wanted(after):
            self._fail_as_undone(after)
        return after

    def run_signed(self, *, yes: bool) -> Identity:
        """Make the change in a mesh with owners: have the node create a new key, sign for it, let the node try it, and
        tell the other nodes which key is no longer valid.

        Raises CommandError if the new name or address is taken, if the user declines, or if the node fails.
        """
        session = self.session
        name = self.host.name

        session.log_in(list_logins(self.inventory))
        facts = session.survey([other for other in session.hosts if other != name], with_statements=True)
        other_nodes = census.list_running(facts)
        facts[name] = session.one("reading its state", _read_under_any_name, name, "nothing was changed")
        signing = Signing.open(self.project.key, self.inventory, census.list_running(facts))

        # An interrupted run may have left something to finish, or have made the whole change.
        self._finish_interrupted_changes(signing, other_nodes)
        new_certificate = signing.find_certificate(self.new_name, self.before.public_key)
        if new_certificate and self._was_made_earlier(signing.ledger.record):
            self.address = new_certificate.address
            return self.before

        old_certificate = self._require_certificate(signing)
        if self.address is None:  # it keeps its address, for the sake of firewalls and open connections
            self.address = old_certificate.address

        # Check that the new name and the address are free. The ledger knows what the owners have signed and revoked.
        ledger = signing.ledger
        is_other_name = self.new_name.lower() != name.lower()
        if is_other_name and ledger.find_keys(self.new_name) - ledger.find_revoked():
            raise CommandError(f"there already is a node called {self.new_name}; choose another name, or revoke it")
        ledger.check_name(self.new_name)
        signing.check_address(name, self.address)

        # Access rules go by names, so before the user signs a rename, we show what it does to the node's access.
        notes: list[str] = []
        reach: list[terminal.Shown] = []
        if self.new_name != name:
            # This raises if the new name would cut off an open connection, or may cut off one of our own logins.
            notes = check_rename(session, self.project.read(), name, self.new_name, other_nodes)
            renamed_file = self.project.read_trusted(edit=lambda editor: editor.rename(name, self.new_name))  # unsaved
            reach = describe_reach([self.new_name], renamed_file, facts, formerly=name)

        # Sign for both outcomes. Neither revocation goes into the owner's record before we know which one applies.
        keys = session.one("creating a key", self._create_keys, name, "nothing was signed")
        old_key = encode_key(old_certificate.public_key)
        new_key = encode_key(keys.public_key)
        if any(key == new_key for key, _ in ledger.list_names()):
            raise CommandError(f"nothing was signed, because {name} offers a key that has been approved before")
        signing.revoke(old_key, is_recorded=False, action="revoke old key")
        signing.approve(self.new_name, keys.public_key, keys.gossip_key, self.address, former_name=name)
        signing.revoke(new_key, is_recorded=False, action="revoke if undone")
        notes.append(
            f"{name} stays in the mesh. An approval ties a key to one name and address, so it needs a new key. Only "
            "one revocation is used: that of the old key if the change works, or that of the new key if it is undone."
        )
        # The extra line goes into the owner's record, so that a later run can finish this one if it is interrupted.
        statements = signing.sign(*notes, reach=reach, yes=yes, lines=[f"replacing {old_key} {new_key}"])
        *statements_if_kept, statement_if_undone = statements  # in the order of revoke, approve, revoke above

        # Let the node try its new identity, which it then keeps or undoes.
        request = ChangeIdentity(name=Name(self.new_name), address=self.address, statements=tuple(statements))
        with noting(
            f"An honest {name} revokes one of its two keys by itself. If it is compromised, evict it for good with: "
            f"wesher-owner revoke {old_key} {new_key}"
        ):
            after = try_identity(session, self.host, self.before, request)
            if after.public_key not in (old_certificate.public_key, keys.public_key):
                raise CommandError(f"{name} reports neither its old key nor its new one")

        # Record which key the node has given up, and tell the other nodes.
        is_kept = after.public_key == keys.public_key
        abandoned_key = old_key if is_kept else new_key
        self.project.key.add_to_record(ledger.net, [f"revoked {abandoned_key}"])
        for other in other_nodes:
            session.hosts[other].reconnect()  # `try_identity` has closed our connections to them
        self._deliver(signing, other_nodes, abandoned_key, statements_if_kept if is_kept else [statement_if_undone])

        if not is_kept or not self._is_as_wanted(after):
            self._fail_as_undone(after)
        return after

    def _is_as_wanted(self, identity: Identity) -> bool:
        return identity.name.raw == self.new_name and self.address in (None, identity.address)

    def _was_made_earlier(self, record: OwnerRecord) -> bool:
        """Return whether the node has the wanted identity already, because an earlier run has made the change.

        For a rename, it isn't enough that the node reports the new name, since the login might lead to another node
        that has that name. The owner's record must show that its key has replaced one that was signed for the old name.
        """
        if not self._is_as_wanted(self.before):
            return False
        if self.new_name == self.host.name:  # only the address was to change
            return True

        present_key = encode_key(self.before.public_key or b"")
        replaced_keys = [old_key for old_key, new_key in record.replacements if new_key == present_key]
        return any(record.names.get(key) == self.host.name for key in replaced_keys)

    def _finish_interrupted_changes(self, signing: Signing, other_nodes: Mapping[str, Running]) -> None:
        """Finish revoking the keys that the node has given up in earlier, interrupted runs.

        The owner's record has each change as a pair of keys, of which the node has kept one. The other is now recorded
        as revoked, and its signed revocation is sent to the nodes that lack it.
        """
        ledger = signing.ledger
        kept_key = encode_key(self.before.public_key or b"")
        if kept_key in ledger.record.revoked:  # the node reports a revoked key, so the other key may be the valid one
            return

        # We only have the node's word for its key. So that it can't get another node's key revoked, a pair only counts
        # if one of its keys was signed for this node's name.
        keys_signed_for_name = ledger.find_keys(self.host.name)
        abandoned_keys = []
        for pair in ledger.record.replacements:
            if kept_key in pair and keys_signed_for_name.intersection(pair):
                abandoned_keys += [key for key in pair if key != kept_key]

        lines = [f"revoked {key}" for key in abandoned_keys if key not in ledger.record.revoked]
        if lines:
            self.project.key.add_to_record(ledger.net, lines)

        for key in abandoned_keys:
            unaware_nodes = [name for name in signing.list_unaware_nodes(key) if name in other_nodes]
            if not unaware_nodes:
                continue
            some_node_has_revocation = key in map(encode_key, ledger.statements.revoked)
            if some_node_has_revocation:
                # Every delivery adds the statements that a node has missed, so even an empty one sends the revocation.
                self._deliver(signing, unaware_nodes, key, statements=())
            else:
                self._warn_of_unsent_revocation(key)

    def _check_old_name(self) -> None:
        """Check that the login leads to the node that the file names. Raises CommandError if it leads to another."""
        if self.before.name.raw != self.host.name:
            raise CommandError(f"the host of {self.host.name} calls itself {self.before.name}; nothing was changed")

    def _require_certificate(self, signing: Signing) -> Certificate:
        """Return the certificate for the node's present name and key. Raises CommandError if no owner has signed it."""
        self._check_old_name()
        certificate = signing.find_certificate(self.host.name, self.before.public_key)
        if certificate is None:
            raise CommandError(
                f"no owner has approved {self.host.name} with the key that it reports; add it first or, if a token has "
                "admitted it, replace it with a node that has the name you want"
            )
        return certificate

    def _create_keys(self, host: Host) -> NewKeys:
        """Return the public keys for the new identity. Raises HostError unless the node proves that the WireGuard key
        is its own."""
        challenge = Challenge()
        request = PrepareIdentity(name=Name(self.new_name), address=self.address, challenge=bytes(challenge))
        keys = host.ask(request, NewKeys)
        if not challenge.is_met(keys.public_key, keys.proof):
            raise HostError("it offers a key that is not its own")
        return keys

    def _deliver(
        self, signing: Signing, names: Iterable[str], abandoned_key: str, statements: Sequence[SignedStatement]
    ) -> None:
        """Send these nodes the `statements`, which include the revocation of the key that the node has given up. The
        change itself is over, so if no node accepts them, only warn that the `abandoned_key` remains to be revoked."""
        try:
            signing.deliver(self.session, statements, names)
        except CommandError:
            self._warn_of_unsent_revocation(abandoned_key)

    def _warn_of_unsent_revocation(self, key: str) -> None:
        """Tell the user to revoke a key that the node has given up, since only the node holds that revocation."""
        terminal.warn(
            f"no other node has the revocation of a former key of {self.host.name}; run: wesher-owner revoke {key}"
        )

    def _fail_as_undone(self, identity: Identity) -> NoReturn:
        """Quote the node's reason for going back, and raise CommandError."""
        terminal.quote(self.host.name, [identity.failure])
        raise CommandError(f"the change was undone, and {self.host.name} is as it was")


def _read_under_any_name(host: Host) -> Facts:
    """Return the facts of a running node without checking its name, since an interrupted run may have renamed it."""
    facts = host.ask(GetFacts(with_statements=True), Facts)
    require_running(facts)
    return facts
