"""The guests that the mesh has had, pooled from the nodes' records (wesher/admin/guests/retired.py) and the user's own.

A guest that the file lacks is only cut off, and may return. One that `revoke` or `remove` has locked out may not. Any
one node's word is enough to keep a guest out, since the others may have missed its revocation.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from typing import Final, NamedTuple

from privhelper.bounds import Address, Network
from wesher.common.config.guests import GUEST_NAME, MAX_GUESTS
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.rpc.protocol import Facts, KnownGuest, RetireGuests
from wesher.common.wording.text import Name

_MAX_ENTRIES: Final = 4 * MAX_GUESTS
"""A hostile node must not make our work, or the requests to the others, too large."""


class UnconfirmedRevocation(NamedTuple):
    """A guest that the user has revoked, and whose `hub` hasn't been seen to cut off the tunnel with this key."""

    hub: str
    guest: Name
    public_key: bytes

    def is_confirmed_by(self, facts: Mapping[str, Facts]) -> bool:
        node = facts.get(self.hub)
        if node is None or self.public_key not in node.retired.keys:
            return False
        return all(guest.public_key != self.public_key for guest in node.guests)


@dataclass(frozen=True)
class GuestHistory:
    """The guests that are `known` to have been in the file, and the revocations.

    `revoked_keys` and `revoked_addresses` map each revoked key or address to who reports it: a node, or the user's own
    record. `own_keys` are the keys of the guests that the user has revoked from this computer.

    The nodes' facts and requests say *retired* for revoked. A hub without a `guest_interface` is new or rebuilt.
    """

    known: Sequence[KnownGuest] = ()
    revoked_keys: Mapping[bytes, str] = field(default_factory=dict)
    revoked_addresses: Mapping[Address, str] = field(default_factory=dict)
    own_keys: Collection[bytes] = ()

    @classmethod
    def pool(cls, facts: Mapping[str, Facts], own_keys: Collection[bytes] = ()) -> GuestHistory:
        """Combine the records of all nodes with the keys of the guests that the user has revoked from this computer.

        Each revocation is stored with the first source that reports it, so that an error can name that source.
        """
        known: dict[KnownGuest, None] = {}
        keys = dict.fromkeys(own_keys, "your own record")
        addresses: dict[Address, str] = {}

        for node, report in facts.items():
            known.update(dict.fromkeys(report.known_guests[-_MAX_ENTRIES:]))
            for key in report.retired.keys:
                keys.setdefault(key, node)
            for address in report.retired.addresses:
                addresses.setdefault(address, node)
        validly_named = [guest for guest in known if GUEST_NAME.fullmatch(guest.name.raw)]
        return cls(known=validly_named, revoked_keys=keys, revoked_addresses=addresses, own_keys=own_keys)

    def find_witness(self, entry: GuestEntry) -> str:
        """Return who says that any of the guest's keys or addresses is revoked, or "" if nobody does.

        One is enough to keep the whole guest out, because whoever has revoked it may not have known of both tunnels.
        """
        for tunnel in entry.tunnels:
            if witness := self.revoked_keys.get(tunnel.public_key) or self.revoked_addresses.get(tunnel.address):
                return witness
        return ""

    def has_revoked(self, name: str) -> bool:
        """Return whether there have been guests of this name, and all of them are revoked."""
        keys = [guest.public_key for guest in self.known if guest.name.raw == name]
        return bool(keys) and all(key in self.revoked_keys for key in keys)

    @cached_property
    def _holders_by_address(self) -> dict[Address, list[KnownGuest]]:
        """The guests that have ever had each address."""
        holders: dict[Address, list[KnownGuest]] = {}
        for guest in self.known:
            holders.setdefault(guest.address, []).append(guest)
        return holders

    def find_holder(self, tunnel: Tunnel) -> KnownGuest | None:
        """Return a former guest that has had this tunnel's address under another key, or None if the address is new or
        is the tunnel's own. An address isn't reused, because an offline node would still give it the old rights."""
        holders = self._holders_by_address.get(tunnel.address, [])
        if any(guest.public_key == tunnel.public_key for guest in holders):
            return None
        return holders[0] if holders else None

    def has_guest_in(self, net: Network) -> bool:
        return any(guest.address in net for guest in self.known)

    def list_unrecorded(self, node: Facts, inventory: Inventory) -> list[KnownGuest]:
        """Return the guests that are missing from a node's record, so that `apply` can send them to it.

        Every node records the guests in the file. A new or rebuilt hub also gets all that the other nodes remember.
        """
        guests = set()
        for name, tunnel in inventory.tunnels:
            guests.add(KnownGuest(name=Name(name), public_key=tunnel.public_key, address=tunnel.address))
        if node.name.raw in inventory.guest_nets and node.guest_interface is None:
            guests.update(self.known[:_MAX_ENTRIES])
        return list(guests.difference(node.known_guests))

    def find_missed_revocations(self, node: Facts, inventory: Inventory) -> RetireGuests:
        """Return the request that tells a node of the guests' revocations that it has missed.

        Every node gets the keys that the user has revoked from this computer. A hub also gets some of the revocations
        that other nodes report, but never of a key or an address that is still in the file. If the hub is new or
        rebuilt, it gets all the others, up to a limit. Otherwise it only gets the keys of guests in its own record.
        """
        keys = set(self.own_keys)
        addresses: set[Address] = set()
        if node.name.raw in inventory.guest_nets:  # the file makes it a hub
            reported = self._select_revocations_for_hub(node, inventory)
            keys.update(reported.keys)
            addresses.update(reported.addresses)

        keys.difference_update(node.retired.keys)
        addresses.difference_update(node.retired.addresses)
        return RetireGuests(keys=tuple(keys), addresses=tuple(addresses))

    def _select_revocations_for_hub(self, node: Facts, inventory: Inventory) -> RetireGuests:
        """Return the revocations that the hub `node` should be sent, out of all that the nodes report.

        A key or an address that is still in the file is left out, because a hostile node could otherwise have a current
        guest revoked for good. A new or rebuilt hub needs all the rest. Any other hub only needs the keys of the guests
        that are in its own record.
        """
        keys = self.revoked_keys.keys() - inventory.guests_by_key.keys() - inventory.serving_keys
        addresses = self.revoked_addresses.keys() - inventory.guests_by_address.keys()

        if node.guest_interface is None:  # it is new or rebuilt, and needs them all
            return RetireGuests(
                keys=tuple(islice(keys, _MAX_ENTRIES)), addresses=tuple(islice(addresses, _MAX_ENTRIES))
            )
        known_keys = [guest.public_key for guest in node.known_guests if guest.public_key in keys]
        return RetireGuests(keys=tuple(known_keys), addresses=())
