"""Carry a guest-key, by which the devices know their serving node, between the nodes and this computer's copies
(local/key_copies.py).

Its private half only ever goes from an owner's computer to an approved node that the trusted file names, and is
encrypted for that node's key. Without it, the node waits, because a new key would cut off every device.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from wesher.common.admission.encoding import encode_key
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, EraseGuestKey, Facts, GetGuestKey, GuestKey
from wesher.common.rpc.sealing import seal
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.plan import Plan
from wesher.owner.fleet.guests import find_heir, find_missing_key
from wesher.owner.local.key_copies import KeyCopies, derive_public_key
from wesher.owner.remote.session import Session, read_roots_facts
from wesher.owner.remote.ssh import HostError


@dataclass(eq=False)
class GuestKeys:
    """The keys that one command can get at. `copies` is None unless the user is an owner."""

    session: Session
    copies: KeyCopies | None
    _private_keys: dict[bytes, bytes] = field(default_factory=dict, repr=False)  # by their public keys

    def hold(self, private_key: bytes) -> bytes:
        """Keep a key in memory for the rest of this command, and return its public key."""
        public_key = derive_public_key(private_key)
        self._private_keys[public_key] = private_key
        return public_key

    def is_held(self, public_key: bytes) -> bool:
        return public_key in self._private_keys

    def obtain(self, public_key: bytes, facts: Mapping[str, Facts]) -> bytes:
        """Return the private half of a guest-key: from memory, or else from this computer's copy, or else from a node.

        If the key comes from a node, also save a copy on this computer.

        Raises CommandError if the user isn't an owner, the copy doesn't open, or no node hands the key over.
        """
        if public_key in self._private_keys:
            return self._private_keys[public_key]
        if self.copies is None:  # the user isn't an owner
            raise CommandError("only an owner can hand it out")

        if self.copies.has(public_key):
            terminal.say(f"opening your copy of the guest-key {encode_key(public_key)}")
            self.hold(self.copies.open(public_key))
        else:
            self.fetch_into_memory(public_key, facts)
            self.copies.save(self._private_keys[public_key])
        return self._private_keys[public_key]

    def fetch_into_memory(self, public_key: bytes, facts: Mapping[str, Facts]) -> None:
        """Get a private key from one of the nodes in `facts`, and keep it in memory. Raises CommandError unless a node
        hands over that very key."""
        holders = _list_holders(public_key, facts)
        for name in holders:
            try:
                answer = self.session.hosts[name].ask(GetGuestKey(), GuestKey)
            except HostError as error:
                terminal.quote(name, error.lines)
                continue
            if self.hold(answer.private_key) == public_key:
                return

        asked = abbreviate_list(holders) or "no node"
        raise CommandError(f"{asked} has not handed over the key that the devices know")

    def seal_for_hubs(self, plan: Plan) -> Plan:
        """Return the plan with the private guest-keys that its hubs lack, each encrypted for its hub. Opening our copy
        of one may take the user's passphrase. A hub whose key we can't get is left waiting."""
        changes = dict(plan.changes)
        for name, change in plan.changes.items():
            key = change.key
            if key is None or key.recipient is None:
                continue
            try:
                private_key = self.obtain(key.public_key, plan.fleet.facts if key.may_fetch else {})
                key = replace(key, sealed=seal(private_key, key.recipient))
            except CommandError as error:
                key = replace(key, recipient=None, obstacle=str(error))
            changes[name] = replace(change, key=key)
        return replace(plan, changes=changes)

    def erase_inherited(self, plan: Plan) -> None:
        """Have each former hub erase its guest-key, if the file gives that to another node, its *heir*, and we see it
        on the heir's interface. A node that fails is set aside in the session."""
        session = self.session
        inventory = plan.file.inventory
        heirs = {}
        for name, change in plan.changes.items():
            if change.changes_hub and change.wanted.hub.net is None:
                heirs[name] = find_heir(inventory, plan.fleet.facts[name])
        fresh_facts, _ = session.try_each(read_roots_facts, set(heirs.values()).intersection(session.working))

        erasures = {}
        for name, heir in heirs.items():
            key = plan.changes[name].present.hub.key
            if key and heir in fresh_facts and find_missing_key(inventory, fresh_facts[heir]) is None:
                erasures[name] = EraseGuestKey(public_key=key)
        session.each("erasing the guests' key", lambda host: host.ask(erasures[host.name], Done), erasures)

    def keep_copies(self, inventory: Inventory, facts: Mapping[str, Facts]) -> None:
        """Save a copy of each guest-key that this computer has no copy of yet.

        The key comes from memory, or else from its hub. It is skipped silently if the hub isn't in `facts` or doesn't
        have it. If fetching or saving fails, warn and go on. Do nothing unless the user is an owner.
        """
        if self.copies is None:  # the user isn't an owner
            return
        for name, guest_net in inventory.guest_nets.items():
            public_key = guest_net.key
            if public_key is None or self.copies.has(public_key):
                continue

            is_in_memory = public_key in self._private_keys
            hub_facts = {name: facts[name]} if name in facts else {}
            if not is_in_memory and not _list_holders(public_key, hub_facts):
                continue

            try:
                if not is_in_memory:
                    self.fetch_into_memory(public_key, hub_facts)
                terminal.say(f"saving a copy of the guest-key of {name}, which only {self.copies.owner.path} opens")
                self.copies.save(self._private_keys[public_key])
            except CommandError as error:
                terminal.warn(f"you have no copy of the guest-key of {name} yet: {error}")


def recommend_new_key(inventory: Inventory, names: Collection[str], holder: str) -> Iterator[str]:
    """Yield the advice to replace the guest-key of each of these nodes that is a hub, because the `holder`, a node or
    an owner who is being locked out, may have a copy of it."""
    for name in names:
        if inventory.list_guests_of(name):
            yield (
                f"{holder} may have the key by which the guests know {name}, and could pose as that node. To replace "
                f"it, which means editing each device, run: wesher-owner guest new-key {name}"
            )


def _list_holders(public_key: bytes, facts: Mapping[str, Facts]) -> list[str]:
    """Return the nodes that say that their guests' interface has this key."""
    holders = []
    for name, node in facts.items():
        if node.guest_interface and node.guest_interface.public_key == public_key:
            holders.append(name)
    return holders
