"""Whether a hub that lacks its guest-key, by which the devices know it, can be sent that key.

Only an approved node is given a key. Having a login isn't enough: an old version of the mesh file may still have the
login of a machine that has been stolen and revoked since. A hub that can't get its key is left *waiting*.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from wesher.owner.fleet.census import find_approved_keys
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import find_missing_key
from wesher.owner.invocation import word_for_colleague


@dataclass(frozen=True, kw_only=True)
class KeyDelivery:
    """A guest-key that a hub lacks.

    may_fetch   whether it may come from another node, instead of from this computer's copy
    recipient   the hub's own approved key, for which the guest-key is encrypted, or None if the hub is waiting
    obstacle    why it is waiting, with the fix
    sealed      the encrypted private key, once a rollout has obtained it
    """

    public_key: bytes
    may_fetch: bool
    recipient: bytes | None = None
    obstacle: str = ""
    sealed: bytes | None = field(default=None, repr=False)


def plan_key_delivery(fleet: Fleet, name: str, new_keys: Collection[bytes]) -> KeyDelivery | None:
    """Return how a node gets the guest-key that the file gives it, or None if it lacks none. `new_keys` are those that
    the command has just made."""
    key = find_missing_key(fleet.inventory, fleet.facts[name])
    if key is None:
        return None

    # A key that replaces one in use must come from the user's own copy. Otherwise, whoever controls one commit and any
    # one node could choose the new key.
    may_fetch = not fleet.facts[name].guests

    approved = find_approved_keys(fleet.inventory, fleet.facts, fleet.own.revoked_nodes)
    if name not in approved:
        obstacle = f"its login leads to no running, approved node; after a rebuild, run: wesher-owner add {name}"
        return KeyDelivery(public_key=key, may_fetch=may_fetch, obstacle=obstacle)

    keys_on_nodes = {node.guest_interface.public_key for node in fleet.facts.values() if node.guest_interface}
    has_local_copy = key in new_keys or key in fleet.own.guest_keys
    can_be_fetched = fleet.own.is_owner and may_fetch and key in keys_on_nodes
    if not has_local_copy and not can_be_fetched:
        obstacle = (
            f"this computer has no copy of it; have an owner who has one run `{word_for_colleague('apply')}` or, if "
            f"none has, run: wesher-owner guest new-key {name}"
        )
        return KeyDelivery(public_key=key, may_fetch=may_fetch, obstacle=obstacle)
    return KeyDelivery(public_key=key, may_fetch=may_fetch, recipient=approved[name])
