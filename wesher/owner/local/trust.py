"""What the user has reviewed of a mesh file.

Whoever can commit to the file could point a node's name at their own machine, and collect its sudo password and its
approval, make themselves an owner of new nodes, or admit a device of their own as a guest. So the file's logins,
owners, guests, overlay net and publisher only count once they are in the trust file, which has an entry for each mesh
file by its path.

Groups change too often for that, and a plan shows what they open. But they also decide whom `revoke @bob` hits, so the
entry has the members that the user has reviewed or added, and that command asks about any others.

Each entry has a format version of its own (parsing/formats.py). One of format 1 has no `guest-keys` and no expiry for
its guests, and becomes format 2 when it is next saved. The guests' `second-tunnels` are kept apart, where an earlier
release ignores them. That is safe, because it refuses a mesh file that has any.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Any, Final, NamedTuple, TypeVar

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.expiry import check_expiry, describe_term, is_extended
from wesher.common.config.options import Contact
from wesher.common.config.patterns import NameIndex
from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet, Tunnel
from wesher.common.mesh_file.inventory import (
    Inventory,
    Login,
    OwnerEntry,
    make_ssh_fingerprint,
    matches,
    read_publisher,
)
from wesher.common.output.messages import CommandError
from wesher.common.parsing.formats import LaterFormat, StoredFile

_T = TypeVar("_T")

_MAX_FIELDS: Final = {"logins": 4, "guest-nets": 2, "guests": 6}
"""The length of the lists in these parts of an entry. Any further field is part of what the user has reviewed, so it
can't be ignored."""


class Difference(NamedTuple):
    """One row of what the user has to review. A value is "-" if there is none."""

    subject: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class TrustFile:
    """The entry for one `mesh_file` in the trust file at `path`.

    The methods raise CommandError if it is damaged, or has a later format.
    """

    path: str
    mesh_file: str  # its absolute path

    def read(self) -> Inventory:
        """Return what is trusted of the mesh file, which is empty if the user has never reviewed it."""
        entries = self._read_all()
        return self._parse(entries[self.mesh_file]) if self.mesh_file in entries else Inventory()

    def list_all(self) -> list[Inventory]:
        """Return what is trusted of each mesh file."""
        return [self._parse(entry) for entry in self._read_all().values()]

    def save(self, inventory: Inventory) -> None:
        """Trust `inventory` in place of what was trusted of the mesh file before.

        Any JSON keys that a later release has added to the entry are kept.
        """
        entries = self._read_all()
        if self.mesh_file in entries:
            self._parse(entries[self.mesh_file])  # an entry that we can't read must not be overwritten
        entries[self.mesh_file] = entries.get(self.mesh_file, {}) | _format_entry(inventory)

        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        write_file(self.path, json.dumps(entries, indent=1).encode("ascii"))

    def _read_all(self) -> dict[str, Any]:
        """Return the unparsed entries for all mesh files, by their paths."""
        with self._explaining_errors():
            entries = dict(json.loads(read_text(self.path) or "{}"))
            StoredFile.TRUST.check_json(self.path, entries)
            return entries

    def _parse(self, entry: dict[str, Any]) -> Inventory:
        """Return the inventory in one entry, after checking that it isn't in a later format."""
        with self._explaining_errors():
            StoredFile.TRUST.check_json(self.path, entry)
            # A later release may have appended fields to a login or a guest. They would be part of what the user has
            # reviewed, so we can't ignore them.
            for part, max_fields in _MAX_FIELDS.items():
                if any(isinstance(fields, list) and len(fields) > max_fields for fields in entry[part].values()):
                    raise LaterFormat(self.path)
            return _parse_entry(entry)

    @contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        """Turn the errors of reading the trust file into a CommandError that says what to do."""
        try:
            yield
        except LaterFormat as error:
            raise CommandError(str(error)) from None
        except (AttributeError, KeyError, RecursionError, TypeError, ValueError):
            raise CommandError(f"{self.path} is damaged; delete it, and run: wesher-owner trust") from None


def _format_entry(inventory: Inventory) -> dict[str, Any]:
    """Return the trust file's entry for an inventory, ready for JSON."""
    logins: dict[str, object] = dict.fromkeys(inventory.nodes)
    for name, login in inventory.nodes.items():
        if login is not None:
            logins[name] = [login.destination, login.wrapper, login.needs_root, login.instance]

    guest_nets = {}
    guest_keys = {}
    for name, guest_net in inventory.guest_nets.items():
        guest_nets[name] = [str(guest_net.net), [guest_net.endpoint.host, guest_net.endpoint.port]]
        if guest_net.key:
            guest_keys[name] = encode_key(guest_net.key)

    guests = {}
    second_tunnels = {}  # by the first one's key, since an earlier release may give the name to another device
    for name, guest in inventory.guests.items():
        first, *others = guest.tunnels
        guests[name] = [*first.to_values(), guest.has_names, guest.has_exit, guest.expires_at]
        for tunnel in others:
            second_tunnels[encode_key(first.public_key)] = tunnel.to_values()

    return {
        "format": StoredFile.TRUST.version,
        "overlay-net": str(inventory.net) if inventory.net else None,
        "owners": [owner.line for owner in inventory.owners],
        "publisher": inventory.publisher,
        "logins": logins,
        "groups": inventory.groups,
        "guest-nets": guest_nets,
        "guest-keys": guest_keys,
        "guests": guests,
        "second-tunnels": second_tunnels,
    }


def _parse_entry(entry: dict[str, Any]) -> Inventory:
    """Undo `_format_entry`, or read an entry of format 1. Raises one of several built-in errors for any other form."""
    nodes: dict[str, Login | None] = dict.fromkeys(entry["logins"])
    for name, fields in entry["logins"].items():
        if fields:
            destination, wrapper, needs_root, instance = fields
            nodes[name] = Login(_require_text(destination), tuple(map(_require_text, wrapper)), needs_root, instance)

    guest_keys = {name: parse_public_key(key) for name, key in entry.get("guest-keys", {}).items()}
    guest_nets = {}
    for name, (net, (host, port)) in entry["guest-nets"].items():
        guest_nets[name] = GuestNet(IPv4Network(net), Contact(_require_text(host), port), guest_keys.get(name))

    guests = {}
    # `expiry` has one item, or none in format 1.
    for name, (via, public_key, address, has_names, has_exit, *expiry) in entry["guests"].items():
        tunnels = [_parse_tunnel(via, public_key, address)]
        if second := entry.get("second-tunnels", {}).get(public_key):
            tunnels.append(_parse_tunnel(*second))
        expires_at = check_expiry(expiry[0]) if expiry not in ([], [None]) else None
        guests[name] = GuestEntry(tuple(tunnels), has_names, has_exit, expires_at)

    return Inventory(
        net=ip_network(entry["overlay-net"]) if entry["overlay-net"] else None,
        owners=[OwnerEntry.parse(line) for line in entry["owners"]],
        publisher=read_publisher(entry["publisher"]) if entry["publisher"] else "",
        groups={group: list(map(_require_text, members)) for group, members in entry["groups"].items()},
        nodes=nodes,
        guest_nets=guest_nets,
        guests=guests,
    )


def _parse_tunnel(via: str, public_key: str, address: str) -> Tunnel:
    return Tunnel(via, parse_public_key(public_key), IPv4Address(address))


def _require_text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(type(value).__name__)
    return value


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
    yield from _list_extensions(trusted, found)


def _list_extensions(old: Inventory, new: Inventory) -> Iterator[Difference]:
    """Yield a row for each guest whose access now expires later than before, or no longer at all.

    That would be easy to miss in the guest's own row. Guests are matched by key, so that a new name can't hide the
    extension. A guest with a new key is matched by name.
    """
    for name, entry in new.guests.items():
        former_names = [old.guests_by_key.get(tunnel.public_key, name) for tunnel in entry.tunnels]
        former_expiries = [old.guests[former].expires_at for former in former_names if former in old.guests]
        for expires_at in dict.fromkeys(former_expiries):
            if is_extended(expires_at, entry.expires_at):
                new_term = f"EXTENDED {describe_term(entry.expires_at)}"
                yield Difference(f"access of {name}", describe_term(expires_at), new_term)


def _list_moved_keys(old: Inventory, new: Inventory) -> Iterator[Difference]:
    """Yield a row for each guest-key whose private half would go to another node, or to another login for the same
    node.

    `apply` sends a hub that private key, so a commit could otherwise have it sent to an attacker unnoticed.
    """
    old_places = _describe_key_destinations(old)
    for key, place in _describe_key_destinations(new).items():
        if old_places.get(key) != place:
            yield Difference(f"PRIVATE KEY of the guest-key {encode_key(key)}", old_places.get(key, "-"), place)


def _describe_key_destinations(inventory: Inventory) -> dict[bytes, str]:
    """Return where `apply` would send the private half of each guest-key, as "on NODE, at LOGIN", by public key."""
    places = {}
    for name, guest_net in inventory.guest_nets.items():
        if guest_net.key:
            login = inventory.nodes.get(name) or "no login"
            places[guest_net.key] = f"on {name}, at {login}"
    return places


def list_regrouped(old: Inventory, new: Inventory, groups: Iterable[str] = ()) -> Iterator[Difference]:
    """Yield a row for each group that matches other devices in `new` than it did with its `old` members.

    Both lists of members are matched against the devices in `new`. If any `groups` are named, only those are compared.
    """
    devices = NameIndex((*new.nodes, *new.guests))
    for group in groups or {**old.groups, **new.groups}:
        before = ", ".join(devices.select(old.groups.get(group, ())))
        after = ", ".join(devices.select(new.groups.get(group, ())))
        if before != after:
            yield Difference(f"devices in {group}", before or "-", after or "-")


def _compare(label: str, old: Mapping[str, object], new: Mapping[str, object]) -> Iterator[Difference]:
    """Yield a row, with the subject `label NAME`, for each name whose value differs between `old` and `new`.

    A missing name is shown as "-", and the value None as "none".
    """
    for name in {**old, **new}:
        old_value = old.get(name, "-")
        new_value = new.get(name, "-")
        if old_value != new_value:
            yield Difference(f"{label} {name}", str(old_value or "none"), str(new_value or "none"))


def follow_edit(trusted: Inventory, before: Inventory, after: Inventory) -> Inventory:
    """Return the `trusted` inventory, updated for an edit that one of our own commands has made to the file.

    The user needn't review their own edit, from `before` to `after`. Any other difference, such as one that a `git
    pull` has brought, stays untrusted.
    """
    return replace(
        trusted,
        groups=_replay_on_groups(trusted, before, after),
        net=trusted.net if after.net == before.net else after.net,
        owners=_replay_on_owners(trusted, before, after),
        nodes=_replay_edit(trusted.nodes, before.nodes, after.nodes),
        guest_nets=_replay_edit(trusted.guest_nets, before.guest_nets, after.guest_nets),
        guests=_replay_on_guests(trusted, before, after),
    )


def _replay_on_groups(trusted: Inventory, before: Inventory, after: Inventory) -> dict[str, Sequence[str]]:
    """Return the trusted groups after one of our own edits.

    A device that the edit has added becomes a trusted member of each group that matches it. No other change is trusted.
    """
    old_devices = {*before.nodes, *before.guests}
    added_devices = [name for name in (*after.nodes, *after.guests) if name not in old_devices]

    groups = dict(trusted.groups)
    for group, patterns in after.groups.items():
        added_members = [name for name in added_devices if matches(patterns, name)]
        groups[group] = [*trusted.groups.get(group, ()), *added_members]
    return groups


def _replay_on_owners(trusted: Inventory, before: Inventory, after: Inventory) -> list[OwnerEntry]:
    """Return the trusted owners after one of our own edits, which has turned the inventory `before` into `after`.

    The owners that the edit has removed are dropped, and those that it has added become trusted.
    """
    removed_keys = set(before.owner_keys) - set(after.owner_keys)
    old_keys = {*before.owner_keys, *trusted.owner_keys}
    remaining = [owner for owner in trusted.owners if owner.key not in removed_keys]
    added = [owner for owner in after.owners if owner.key not in old_keys]
    return remaining + added


def _replay_on_guests(trusted: Inventory, before: Inventory, after: Inventory) -> dict[str, GuestEntry]:
    """Return the trusted guests, updated for those that one of our own edits has added, changed or removed.

    A guest that wasn't trusted before doesn't become so by being changed. Renaming a node rewrites the sections of all
    its guests, among which may be one that a `git pull` has just brought.
    """
    guests = _replay_edit(trusted.guests, before.guests, after.guests)
    for name, entry in before.guests.items():
        was_trusted = entry == trusted.guests.get(name)
        is_edited = entry != after.guests.get(name)
        if is_edited and not was_trusted:
            guests.pop(name, None)
    return guests


def _replay_edit(trusted: Mapping[str, _T], before: Mapping[str, _T], after: Mapping[str, _T]) -> dict[str, _T]:
    """Return a copy of `trusted` with the same removals, additions and changes that lead from `before` to `after`."""
    updated = dict(trusted)
    for name in before.keys() - after.keys():
        updated.pop(name, None)
    for name, value in after.items():
        if name not in before or value != before[name]:
            updated[name] = value
    return updated


def _describe_publisher(inventory: Inventory) -> str:
    """Return the fingerprint of the publisher's key, with which releases are signed, or "-" if there is none."""
    if not inventory.publisher:
        return "-"
    key = inventory.publisher.split()[1]  # an ssh public key, as in "TYPE BASE64"
    return make_ssh_fingerprint(key)
