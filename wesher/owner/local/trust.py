"""What the user has reviewed of a mesh file.

Whoever can commit to the file could point a node's name at their own machine, and collect its sudo password and its
approval, make themselves an owner of new nodes, or admit a device of their own as a guest. So the file's logins,
owners, guests, overlay net and publisher only count once they are in the trust file, which has an entry for each mesh
file by its path.

Groups change too often for that, and a plan shows what they open. But they also decide whom `revoke @bob` hits, so the
entry has the members that the user has reviewed or added, and that command asks about any others.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Any, NamedTuple, TypeVar

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.expiry import describe_term, is_extended
from wesher.common.config.options import Contact
from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet
from wesher.common.mesh_file.inventory import Inventory, Login, OwnerEntry, make_ssh_fingerprint, matches
from wesher.common.output.messages import CommandError

_T = TypeVar("_T")


class Difference(NamedTuple):
    """One row of what the user has to review. A value is "-" if there is none."""

    subject: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class TrustFile:
    """The entry for one `mesh_file` in the trust file at `path`. The methods raise CommandError if it is damaged."""

    path: str
    mesh_file: str  # its absolute path

    def read(self) -> Inventory:
        """Return what is trusted of the mesh file, which is empty if the user has never reviewed it."""
        entry = self._read_all().get(self.mesh_file)
        return Inventory() if entry is None else self._parse(entry)

    def list_all(self) -> list[Inventory]:
        """Return what is trusted of each mesh file."""
        return [self._parse(entry) for entry in self._read_all().values()]

    def save(self, inventory: Inventory) -> None:
        """Trust `inventory` in place of what was trusted of the mesh file before."""
        entry = _format_entry(inventory)
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        entries = self._read_all()
        entries[self.mesh_file] = entry
        write_file(self.path, json.dumps(entries, indent=1).encode("ascii"))

    def _read_all(self) -> dict[str, Any]:
        try:
            return dict(json.loads(read_text(self.path) or "{}"))
        except (ValueError, TypeError):
            raise self._make_damage_error() from None

    def _parse(self, entry: dict[str, Any]) -> Inventory:
        try:
            return _parse_entry(entry)
        except (AttributeError, KeyError, TypeError, ValueError):
            raise self._make_damage_error() from None

    def _make_damage_error(self) -> CommandError:
        return CommandError(f"{self.path} is damaged; delete it, and run: wesher-owner trust")


def _format_entry(inventory: Inventory) -> dict[str, Any]:
    """Return the trust file's entry for an inventory, ready for JSON. A login or a guest is a list of its fields."""
    guests = {name: _format_guest(guest) for name, guest in inventory.guests.items()}
    guest_nets = {}
    guest_keys = {}
    for name, served in inventory.guest_nets.items():
        guest_nets[name] = (str(served.net), served.endpoint)
        if served.key:
            guest_keys[name] = encode_key(served.key)

    return {
        "overlay-net": str(inventory.net) if inventory.net else None,
        "owners": [owner.line for owner in inventory.owners],
        "publisher": inventory.publisher,
        "logins": inventory.nodes,
        "groups": inventory.groups,
        "guest-nets": guest_nets,
        "guest-keys": guest_keys,
        "guests": guests,
    }


def _format_guest(guest: GuestEntry) -> list[object]:
    via, public_key, address, *plain_fields = guest
    return [via, encode_key(public_key), str(address), *plain_fields]


def _parse_entry(entry: dict[str, Any]) -> Inventory:
    """Undo `_format_entry`. Raises one of several built-in errors if the entry has another form."""
    net = ip_network(entry["overlay-net"]) if entry["overlay-net"] else None
    owners = [OwnerEntry.parse(line) for line in entry["owners"]]
    nodes = {name: _parse_login(fields) for name, fields in entry["logins"].items()}
    guests = {name: _parse_guest(fields) for name, fields in entry["guests"].items()}
    return Inventory(
        net=net,
        owners=owners,
        publisher=entry["publisher"],
        groups=entry["groups"],
        nodes=nodes,
        guest_nets=_parse_guest_nets(entry),
        guests=guests,
    )


def _parse_guest_nets(entry: dict[str, Any]) -> dict[str, GuestNet]:
    guest_keys = {name: parse_public_key(key) for name, key in entry["guest-keys"].items()}
    guest_nets = {}
    for name, (net, endpoint) in entry["guest-nets"].items():
        guest_nets[name] = GuestNet(IPv4Network(net), Contact(*endpoint), guest_keys.get(name))
    return guest_nets


def _parse_login(fields: list[Any] | None) -> Login | None:
    if not fields:
        return None
    destination, wrapper, *plain_fields = fields
    return Login(destination, tuple(wrapper), *plain_fields)


def _parse_guest(fields: list[Any]) -> GuestEntry:
    via, public_key, address, *plain_fields = fields
    return GuestEntry(via, parse_public_key(public_key), IPv4Address(address), *plain_fields)


def list_untrusted(trusted: Inventory, found: Inventory) -> Iterator[Difference]:
    """Yield what differs between the `trusted` inventory and the one `found` in the file.

    Removing a login counts too, because a revocation would no longer reach that node. So does adding a node without a
    login, because `plan` would then stop reporting that node as missing from the file.
    """
    if found.net != trusted.net:
        yield Difference("overlay net", str(trusted.net or "-"), str(found.net or "-"))

    # An owner counts as removed only if their key is gone, but as new if anything in their entry has changed.
    for owner in trusted.owners:
        if owner.key not in found.owner_keys:
            yield Difference("owner", str(owner), "-")
    for owner in found.owners:
        if owner not in trusted.owners:
            yield Difference("owner", "-", str(owner))
    if found.publisher != trusted.publisher:
        yield Difference("publisher", _describe_publisher(trusted), _describe_publisher(found))

    yield from _compare("login for", trusted.nodes, found.nodes)
    yield from _compare("guests of", trusted.guest_nets, found.guest_nets)
    yield from _list_moved_keys(trusted, found)
    yield from _compare("guest", trusted.guests, found.guests)
    yield from _list_extensions(trusted.guests, found.guests)


def _list_extensions(old: Mapping[str, GuestEntry], new: Mapping[str, GuestEntry]) -> Iterator[Difference]:
    """Yield the guests whose access lasts longer. That is easy to miss in a guest's own row, or behind a new name."""
    by_key = {entry.public_key: entry for entry in old.values()}
    for name, entry in new.items():
        former = by_key.get(entry.public_key, old.get(name))
        if former is not None and is_extended(former.expires_at, entry.expires_at):
            new_term = f"EXTENDED {describe_term(entry.expires_at)}"
            yield Difference(f"access of {name}", describe_term(former.expires_at), new_term)


def _list_moved_keys(old: Inventory, new: Inventory) -> Iterator[Difference]:
    """Yield each guest-key whose private key would go to another node, or to another login for the same node."""
    old_places = _locate_keys(old)
    for key, place in _locate_keys(new).items():
        if old_places.get(key) != place:
            yield Difference(f"PRIVATE KEY of the guest-key {encode_key(key)}", old_places.get(key, "-"), place)


def _locate_keys(inventory: Inventory) -> dict[bytes, str]:
    """Return the node and the login to which each guest-key's private key goes, as a text."""
    places = {}
    for name, served in inventory.guest_nets.items():
        if served.key:
            login = inventory.nodes.get(name) or "no login"
            places[served.key] = f"on {name}, at {login}"
    return places


def list_regrouped(old: Inventory, new: Inventory, groups: Iterable[str] = ()) -> Iterator[Difference]:
    """Yield those of the `groups`, or by default of all, whose new members match other devices than the old ones."""
    devices = (*new.nodes, *new.guests)
    for group in groups or {**old.groups, **new.groups}:
        before = _join_matching(old.groups.get(group, ()), devices)
        after = _join_matching(new.groups.get(group, ()), devices)
        if before != after:
            yield Difference(f"devices in {group}", before or "-", after or "-")


def _join_matching(patterns: Collection[str], names: Iterable[str]) -> str:
    return ", ".join(name for name in names if matches(patterns, name))


def _compare(label: str, old: Mapping[str, object], new: Mapping[str, object]) -> Iterator[Difference]:
    """Yield each name whose value differs. A missing name is shown as "-", and the value None as "none"."""
    for name in {**old, **new}:
        old_value = old.get(name, "-")
        new_value = new.get(name, "-")
        if old_value != new_value:
            yield Difference(f"{label} {name}", str(old_value or "none"), str(new_value or "none"))


def follow_edit(trusted: Inventory, before: Inventory, after: Inventory) -> Inventory:
    """Return `trusted` with the changes that one of our own commands has made to the file, and with no others."""
    return replace(
        trusted,
        groups=_follow_groups(trusted, before, after),
        net=trusted.net if after.net == before.net else after.net,
        owners=_follow_owners(trusted, before, after),
        nodes=_follow(trusted.nodes, before.nodes, after.nodes),
        guest_nets=_follow(trusted.guest_nets, before.guest_nets, after.guest_nets),
        guests=_follow_guests(trusted, before, after),
    )


def _follow_groups(trusted: Inventory, before: Inventory, after: Inventory) -> dict[str, Sequence[str]]:
    """Return the trusted groups, with each device that the edit has added among the members of those that match it."""
    old_devices = {*before.nodes, *before.guests}
    added_devices = [name for name in (*after.nodes, *after.guests) if name not in old_devices]

    groups = dict(trusted.groups)
    for group, patterns in after.groups.items():
        added_members = [name for name in added_devices if matches(patterns, name)]
        groups[group] = [*trusted.groups.get(group, ()), *added_members]
    return groups


def _follow_owners(trusted: Inventory, before: Inventory, after: Inventory) -> list[OwnerEntry]:
    """Return the trusted owners, without those that the edit has removed, and with those that it has added."""
    removed_keys = set(before.owner_keys) - set(after.owner_keys)
    old_keys = {*before.owner_keys, *trusted.owner_keys}
    remaining = [owner for owner in trusted.owners if owner.key not in removed_keys]
    added = [owner for owner in after.owners if owner.key not in old_keys]
    return remaining + added


def _follow_guests(trusted: Inventory, before: Inventory, after: Inventory) -> dict[str, GuestEntry]:
    """Like `_follow`, but leave out a guest that the edit has only rewritten, and that wasn't trusted before.

    Renaming a node rewrites the sections of its guests, among which may be one that a `git pull` has just brought.
    """
    guests = _follow(trusted.guests, before.guests, after.guests)
    for name, entry in before.guests.items():
        was_trusted = entry == trusted.guests.get(name)
        is_edited = entry != after.guests.get(name)
        if is_edited and not was_trusted:
            guests.pop(name, None)
    return guests


def _follow(trusted: Mapping[str, _T], before: Mapping[str, _T], after: Mapping[str, _T]) -> dict[str, _T]:
    """Return a copy of `trusted` with the same removals, additions and changes that lead from `before` to `after`."""
    followed = dict(trusted)
    for name in before.keys() - after.keys():
        followed.pop(name, None)
    for name, value in after.items():
        if name not in before or value != before[name]:
            followed[name] = value
    return followed


def _describe_publisher(inventory: Inventory) -> str:
    if not inventory.publisher:
        return "-"
    key = inventory.publisher.split()[1]
    return make_ssh_fingerprint(key)
