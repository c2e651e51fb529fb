"""What the user has reviewed of a mesh file.

Whoever can commit to the file could point a node's name at their own machine, and collect its sudo password and its
approval, make themselves an owner of new nodes, or admit a device of their own as a guest. So the file's logins,
owners, guests, overlay net and publisher only count once they are in the trust file, which has an entry for each mesh
file by its path.

Groups change too often for that, and a plan shows what they open. But they also decide whom `revoke @bob` hits, so the
entry has the members that the user has reviewed or added, and that command asks about any others (F-210).
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, ip_network
from typing import Any, TypeVar

from wesher.common.admission.encoding import encode_key, parse_public_key
from wesher.common.config.expiry import describe_term, is_extended
from wesher.common.config.options import Contact
from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet
from wesher.common.mesh_file.inventory import Inventory, Login, OwnerEntry, make_ssh_fingerprint, matches
from wesher.common.output.messages import CommandError

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class TrustFile:
    path: str
    mesh_file: str  # its absolute path

    def read(self) -> Inventory:
        entry = self._read_all().get(self.mesh_file)
        return Inventory() if entry is None else _parse_entry(entry)

    def list_all(self) -> list[Inventory]:
        """Return what is trusted of each mesh file."""
        return [*map(_parse_entry, self._read_all().values())]

    def save(self, inventory: Inventory) -> None:
        entry = {
            "overlay-net": inventory.net and str(inventory.net),
            "owners": [one.line for one in inventory.owners],
            "publisher": inventory.publisher,
            "logins": inventory.nodes,
            "groups": inventory.groups,
            "guest-nets": {name: (str(served.net), served.endpoint) for name, served in inventory.guest_nets.items()},
            "guest-keys": {name: encode_key(served.key) for name, served in inventory.guest_nets.items() if served.key},
            "guests": {
                name: (via, encode_key(key), str(address), *rest)
                for name, (via, key, address, *rest) in inventory.guests.items()
            },
        }
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        write_file(self.path, json.dumps({**self._read_all(), self.mesh_file: entry}, indent=1).encode("ascii"))

    def _read_all(self) -> dict[str, Any]:
        try:
            return dict(json.loads(read_text(self.path) or "{}"))
        except (ValueError, TypeError):
            raise CommandError(f"{self.path} is damaged; delete it, and run: wesher-owner trust") from None


def _parse_entry(entry: dict[str, Any]) -> Inventory:
    guest_keys = {name: parse_public_key(key) for name, key in entry.get("guest-keys", {}).items()}
    return Inventory(
        net=ip_network(entry["overlay-net"]) if entry["overlay-net"] else None,
        owners=[*map(OwnerEntry.parse, entry["owners"])],
        publisher=entry["publisher"],
        groups=entry.get("groups", {}),
        nodes={name: one and Login(one[0], tuple(one[1]), *one[2:]) for name, one in entry["logins"].items()},
        guest_nets={
            name: GuestNet(IPv4Network(net), Contact(*endpoint), guest_keys.get(name))
            for name, (net, endpoint) in entry.get("guest-nets", {}).items()
        },
        guests={
            name: GuestEntry(via, parse_public_key(key), IPv4Address(address), *rest)
            for name, (via, key, address, *rest) in entry.get("guests", {}).items()
        },
    )


def list_untrusted(trusted: Inventory, found: Inventory) -> Iterator[tuple[str, str, str]]:
    """Yield what has changed, with its trusted value and its new one. A login that is gone counts too, because a
    revocation would no longer reach that node, and so does a node without one, which `plan` would stop reporting."""
    if found.net != trusted.net:
        yield "overlay net", str(trusted.net or "-"), str(found.net or "-")
    yield from (("owner", str(one), "-") for one in trusted.owners if one.key not in found.owner_keys)
    yield from (("owner", "-", str(one)) for one in found.owners if one not in trusted.owners)
    if found.publisher != trusted.publisher:
        yield "publisher", _describe_publisher(trusted), _describe_publisher(found)
    yield from _compare("login for", trusted.nodes, found.nodes)
    yield from _compare("guests of", trusted.guest_nets, found.guest_nets)
    yield from _list_moved_keys(trusted, found)
    yield from _compare("guest", trusted.guests, found.guests)
    yield from _list_extensions(trusted.guests, found.guests)


def _list_extensions(old: Mapping[str, GuestEntry], new: Mapping[str, GuestEntry]) -> Iterator[tuple[str, str, str]]:
    """Yield the guests whose access lasts longer. That is easy to miss in a guest's own row, or behind a new name."""
    by_key = {entry.public_key: entry for entry in old.values()}
    for name, entry in new.items():
        former = by_key.get(entry.public_key, old.get(name))
        if former is not None and is_extended(former.expires_at, entry.expires_at):
            yield f"access of {name}", describe_term(former.expires_at), f"EXTENDED {describe_term(entry.expires_at)}"


def _list_moved_keys(old: Inventory, new: Inventory) -> Iterator[tuple[str, str, str]]:
    """Yield each guest-key whose private key would go to another node, or to another login for the same node."""
    old_places = _locate_keys(old)
    for key, place in _locate_keys(new).items():
        if old_places.get(key) != place:
            yield f"PRIVATE KEY of the guest-key {encode_key(key)}", old_places.get(key, "-"), place


def _locate_keys(inventory: Inventory) -> dict[bytes, str]:
    places = {}
    for name, served in inventory.guest_nets.items():
        if served.key:
            places[served.key] = f"on {name}, at {inventory.nodes.get(name) or 'no login'}"
    return places


def list_regrouped(old: Inventory, new: Inventory, groups: Iterable[str] = ()) -> Iterator[tuple[str, str, str]]:
    """Like `list_untrusted`, for those of the `groups`, or of all, that now stand for other devices."""
    for group in groups or {**old.groups, **new.groups}:
        before, after = (
            ", ".join(name for name in (*new.nodes, *new.guests) if matches(one.groups.get(group, ()), name))
            for one in (old, new)
        )
        if before != after:
            yield f"devices in {group}", before or "-", after or "-"


def _compare(label: str, old: Mapping[str, object], new: Mapping[str, object]) -> Iterator[tuple[str, str, str]]:
    for name in (one for one in {**old, **new} if old.get(one, "-") != new.get(one, "-")):
        yield f"{label} {name}", str(old.get(name, "-") or "none"), str(new.get(name, "-") or "none")


def follow_edit(trusted: Inventory, before: Inventory, after: Inventory) -> Inventory:
    """Return `trusted` with the changes that one of our own commands has made to the file, and with no others."""
    # Renaming a node rewrites the sections of its guests, among which may be one that a `git pull` has just brought.
    pulled = {
        name for name, one in before.guests.items() if one not in (trusted.guests.get(name), after.guests.get(name))
    }
    gone = {*before.owner_keys} - {*after.owner_keys}
    added = [one for one in after.owners if one.key not in (*before.owner_keys, *trusted.owner_keys)]
    devices = [name for name in (*after.nodes, *after.guests) if name not in before.nodes and name not in before.guests]
    groups = {
        group: [*trusted.groups.get(group, ()), *(name for name in devices if matches(members, name))]
        for group, members in after.groups.items()
    }
    return replace(
        trusted,
        groups={**trusted.groups, **groups},
        net=trusted.net if after.net == before.net else after.net,
        owners=[*(one for one in trusted.owners if one.key not in gone), *added],
        nodes=_follow(trusted.nodes, before.nodes, after.nodes),
        guest_nets=_follow(trusted.guest_nets, before.guest_nets, after.guest_nets),
        guests={
            name: one
            for name, one in _follow(trusted.guests, before.guests, after.guests).items()
            if name not in pulled
        },
    )


def _follow(trusted: Mapping[str, _T], old: Mapping[str, _T], new: Mapping[str, _T]) -> dict[str, _T]:
    kept = {name: value for name, value in trusted.items() if name in new or name not in old}
    return kept | {name: value for name, value in new.items() if name not in old or value != old[name]}


def _describe_publisher(inventory: Inventory) -> str:
    return make_ssh_fingerprint(inventory.publisher.split()[1]) if inventory.publisher else "-"
