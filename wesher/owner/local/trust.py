"""What the user has reviewed of a mesh file.

Whoever can commit to the file could point a node's name at their own machine, and collect its sudo password and its
approval, or make themselves an owner of new nodes. So the file's logins, owners, overlay net and publisher only count
once they are in the trust file, which has an entry for each mesh file by its path.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Any

from wesher.common.host.files import read_text, write_file
from wesher.common.mesh_file.inventory import Inventory, Login, OwnerEntry, make_ssh_fingerprint
from wesher.common.output.messages import CommandError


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
        }
        os.makedirs(os.path.dirname(self.path), 0o700, exist_ok=True)
        write_file(self.path, json.dumps({**self._read_all(), self.mesh_file: entry}, indent=1).encode("ascii"))

    def _read_all(self) -> dict[str, Any]:
        try:
            return dict(json.loads(read_text(self.path) or "{}"))
        except (ValueError, TypeError):
            raise CommandError(f"{self.path} is damaged; delete it, and run: wesher-owner trust") from None


def _parse_entry(entry: dict[str, Any]) -> Inventory:
    return Inventory(
        net=ip_network(entry["overlay-net"]) if entry["overlay-net"] else None,
        owners=[*map(OwnerEntry.parse, entry["owners"])],
        publisher=entry["publisher"],
        nodes={name: one and Login(one[0], tuple(one[1]), *one[2:]) for name, one in entry["logins"].items()},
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
    old, new = trusted.nodes, found.nodes
    for name in (one for one in {**old, **new} if old.get(one, "-") != new.get(one, "-")):
        yield f"login for {name}", str(old.get(name, "-") or "none"), str(new.get(name, "-") or "none")


def follow_edit(trusted: Inventory, before: Inventory, after: Inventory) -> Inventory:
    """Return `trusted` with the changes that one of our own commands has made to the file, and with no others."""
    old, new = before.nodes, after.nodes
    kept = {name: login for name, login in trusted.nodes.items() if name in new or name not in old}
    gone = {*before.owner_keys} - {*after.owner_keys}
    added = [one for one in after.owners if one.key not in (*before.owner_keys, *trusted.owner_keys)]
    return replace(
        trusted,
        net=trusted.net if after.net == before.net else after.net,
        owners=[*(one for one in trusted.owners if one.key not in gone), *added],
        nodes=kept | {name: login for name, login in new.items() if name not in old or login != old[name]},
    )


def _describe_publisher(inventory: Inventory) -> str:
    return make_ssh_fingerprint(inventory.publisher.split()[1]) if inventory.publisher else "-"
