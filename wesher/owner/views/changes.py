"""The lines of a plan about a node's guests and about its exit. effects.py has those about its settings.

Besides its tunnel, a guest may have *names*, which is DNS for the nodes' names, and an *exit* to the internet.
Throughout, `old` is a guest as the node serves it now, and `new` is the same guest as the file wants it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import describe_term, has_expired, is_extended
from wesher.common.config.ports import ALL_TRAFFIC
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.node_config.config import Hub, NodeConfig, has_interface_by_hand
from wesher.common.node_config.narrowing import is_overdue
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.wording.text import abbreviate_list
from wesher.owner.changes.desired import list_exit_users
from wesher.owner.changes.plan import NodeChange
from wesher.owner.fleet.guest_routes import describe_new_subnets
from wesher.owner.fleet.guests import (
    find_expiry_problem,
    find_heir,
    find_missing_key,
    find_unblocked_address,
    list_deleted,
    select_hub,
    to_guest,
)

_MAX_NAMED_ADDRESSES: Final = 50  # in one row of a plan


class GuestChange(NamedTuple):
    """One line of a plan, with the fields of --json. `guest` is "" if it concerns all guests of the `node`."""

    node: str
    guest: str
    change: str
    needs_new_config: bool = False


class _Difference(NamedTuple):
    """A change to one guest, and whether the configuration on its device must follow."""

    text: str
    needs_new_config: bool = False


def describe_hub_change(
    file: MeshFile, facts: Facts, change: NodeChange, known_keys: Collection[bytes] = ()
) -> Iterator[GuestChange]:
    """Yield the lines for a node's guests: the interface first, then those that leave or move, and then those that are
    admitted or changed. A guest with one of the `known_keys` has been in the file before, and is said to return."""
    if not change.changes_hub:
        return
    node = change.name
    inventory = file.inventory
    wanted = change.wanted.hub
    heir = find_heir(inventory, facts)  # the node to which the file gives this one's guest-key

    if wanted.net is None:
        if change.present.hub.net is not None:
            yield GuestChange(node, "", "stops serving guests")
        if heir:
            yield GuestChange(node, "", f"erases the guests' key, once {heir} has it")
    elif difference := _compare_interface(file, facts, change):
        yield GuestChange(node, "", *difference)

    for guest in list_deleted(inventory, change.present.hub):
        yield GuestChange(node, str(guest.name), f"is cut off, with the key {_show_key(guest)}")

    heirs_hub = select_hub(file, heir)
    files_guests = {guest.public_key: guest for guest in change.present.hub.guests}
    for name, tunnel in inventory.tunnels:
        old = files_guests.get(tunnel.public_key)
        if old is not None and tunnel.via != node:
            needs_new_config = tunnel.via != heir or not _keeps_configuration(facts, old, name, heirs_hub)
            yield GuestChange(node, name, f"moves to {tunnel.via}", needs_new_config=needs_new_config)
            new = to_guest(name, inventory.guests[name], tunnel)
            if old.expires_at != new.expires_at:
                yield GuestChange(node, name, _describe_new_expiry(old, new))

    all_guests = {guest.public_key: guest for guest in facts.guests}  # the file may adopt one that was added by hand
    has_expiry_problem = bool(find_expiry_problem(inventory, facts))
    for new in wanted.guests:
        name = new.name.raw
        old = all_guests.get(new.public_key)
        if old is None:
            text = _describe_admission(new, change.now, is_returning=new.public_key in known_keys)
            yield GuestChange(node, name, text)
            continue

        for difference in _compare(old, new, is_adopted=new.public_key not in files_guests):
            yield GuestChange(node, name, *difference)
        if has_expiry_problem and is_overdue(old, new, change.now):
            yield GuestChange(node, name, "should have expired, and is cut off")
        for target in describe_new_subnets(file, name, node, old.reach, new.reach):
            yield GuestChange(node, name, f"gains {target}")


def _compare_interface(file: MeshFile, facts: Facts, change: NodeChange) -> _Difference | None:
    """Return the biggest change to the interface of a node that is to serve guests, or None if there is none."""
    present = facts.guest_interface
    wanted = change.wanted.hub
    place = f"{wanted.net} on UDP port {wanted.port}"

    if missing_key := find_missing_key(file.inventory, facts):
        text = f"GETS THE PRIVATE KEY of the guest-key {encode_key(missing_key)}, and serves {place}"
        # The guests that stay on this node have its old key in their configurations, and so need new ones.
        return _Difference(text, needs_new_config=change.keeps_guests)
    if present is None:
        return _Difference(f"starts serving {place}, with a new key", needs_new_config=True)
    if (present.net, present.port) != (wanted.net, wanted.port):
        return _Difference(f"serves {place}, instead of {present.net} on port {present.port}", needs_new_config=True)

    if not present.is_up:
        return _Difference(f"serves {place} again")
    if has_interface_by_hand(facts):
        return _Difference(f"serves {place} from the file")
    if address := find_unblocked_address(facts, wanted.host):
        return _Difference(f"restricts its exit for its new address, {address}")
    return None


def _keeps_configuration(facts: Facts, old: Guest, name: str, heir: Hub) -> bool:
    """Return whether a guest can keep the configuration on its device when it moves to the `heir` of this node's key.

    The heir must serve the same network and port, and nothing else may change for the device. `name` is the guest's
    name in the file.
    """
    interface = facts.guest_interface
    if interface is None or (interface.net, interface.port) != (heir.net, heir.port):
        return False
    new = next(guest for guest in heir.guests if guest.name.raw == name)
    return not any(difference.needs_new_config for difference in _compare(old, new))


def _describe_admission(new: Guest, now: float, *, is_returning: bool) -> str:
    """Return a plan's words for a guest that the node doesn't serve yet.

    If the guest `is_returning`, it was once deleted from the file, and the words point that out in capitals.
    """
    verb = "RETURNS" if is_returning else "is admitted"
    text = f"{verb} at {new.address} with {_describe_extras(new)}, and the key {_show_key(new)}"
    if has_expired(new.expires_at, now):
        text += ", but has expired"
    elif new.expires_at is not None or is_returning:
        # For a guest that returns, even the lack of an expiry is spelled out, because it may have had one before.
        text += f", {describe_term(new.expires_at)}"
    return text


def _compare(old: Guest, new: Guest, *, is_adopted: bool = False) -> Iterator[_Difference]:
    """Yield each difference between a guest as its hub serves it, and as the file wants it."""
    if is_adopted:
        yield _Difference("is adopted, and loses the rights of its serving node")
    if old.name != new.name:
        yield _Difference(f"is the device that was called {old.name}")
    if old.address != new.address:
        yield _Difference(f"moves from {old.address} to {new.address}", needs_new_config=True)
    if _describe_extras(old) != _describe_extras(new):
        yield _Difference(f"has {_describe_extras(new)}, instead of {_describe_extras(old)}", needs_new_config=True)
    if set(old.reach) != set(new.reach):
        networks = ", ".join(map(str, new.reach))
        yield _Difference(f"is routed to {networks}", needs_new_config=not new.has_exit)  # an exit has a default route
    if old.expires_at != new.expires_at:
        yield _Difference(_describe_new_expiry(old, new))


def _describe_new_expiry(old: Guest, new: Guest) -> str:
    """Return a plan's words for a changed expiry. An extension is in capitals, because it gives more access."""
    terms = f"{describe_term(new.expires_at)}, instead of {describe_term(old.expires_at)}"
    if is_extended(old.expires_at, new.expires_at):
        return f"has its access EXTENDED {terms}"
    return f"only has access {terms}"


def _describe_extras(guest: Guest) -> str:
    """Return a plan's words for what a guest gets besides the mesh: DNS for the nodes' names, and an exit to the
    internet."""
    if guest.has_exit:
        return "names and an exit"
    if guest.has_names:
        return "names"
    return "neither names nor an exit"


def _show_key(guest: Guest) -> str:
    return encode_key(guest.public_key or b"")


def describe_exit_change(file: MeshFile, hub: str, present: NodeConfig, wanted: ExitFilter) -> list[GuestChange]:
    """Return the lines that say what a hub's `wanted` filter opens and closes for each guest. If the filter changes in
    a way that affects no guest, a single line says so."""
    if present.exit_filter == wanted:
        return []

    address_labels = present.exit_filter.narrow(wanted.entries).describe_addresses()
    lines = []
    for guest in list_exit_users(file, hub, present):
        before = present.exit_filter.find_open_ports(guest)
        after = wanted.find_open_ports(guest)
        addresses_by_effect: dict[str, list[IPv4Address]] = {}
        for address in {**before, **after}:
            old_ports = before.get(address, ALL_TRAFFIC)
            new_ports = after.get(address, ALL_TRAFFIC)
            if old_ports == new_ports:
                continue
            if closed := old_ports - new_ports:
                addresses_by_effect.setdefault(f"closes {closed.describe()}", []).append(address)
            if opened := new_ports - old_ports:
                addresses_by_effect.setdefault(f"OPENS {opened.describe()}", []).append(address)

        for effect, addresses in addresses_by_effect.items():
            places = abbreviate_list([address_labels[address] for address in addresses], _MAX_NAMED_ADDRESSES)
            lines.append(GuestChange(hub, guest, f"its exit {effect} at {places}"))
    return lines or [GuestChange(hub, "", "updates the nodes' public addresses and ports for its exit")]
