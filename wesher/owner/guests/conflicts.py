"""Mistakes about guests that only show when the mesh file is held against the nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from privhelper.addressing import Network
from wesher.common.config.changes import SETTABLE
from wesher.common.mesh_file.guests import GuestEntry
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.service.instance import Settings
from wesher.common.wording.text import Name
from wesher.owner.guests.changes import find_heir
from wesher.owner.guests.history import GuestHistory


def list_conflicts(file: MeshFile, facts: Mapping[str, Facts], history: GuestHistory) -> Iterator[str]:
    """Yield an error for each, apart from the guests that are revoked."""
    for name, entry in file.inventory.guests.items():
        served = facts[entry.via].guests if entry.via in facts else ()
        holder = _find_other_holder(name, entry, served, history)
        if holder:
            yield f"another guest called {holder} has had {entry.address}; give {name} an address that was never used"
        if all(guest.public_key != entry.public_key for guest in served) and _is_nodes_name(name, facts):
            yield f"the guest {name} would take the rights of the node of that name; rename the guest"

    yield from list_key_conflicts(file.inventory, facts, history)
    for node, report in facts.items():
        yield from _list_route_conflicts(file, node, report, history)


def list_key_conflicts(inventory: Inventory, facts: Mapping[str, Facts], history: GuestHistory) -> Iterator[str]:
    """Yield an error for each serving node whose key has been retired, or belongs to another node now."""
    for via, served in inventory.guest_nets.items():
        if problem := find_retired_key(inventory, via, facts, history):
            yield problem
        if served.key is None and via in facts and (heir := find_heir(inventory, facts[via])):
            yield f"{via} would go on using the guest-key of {heir}; run: wesher-owner guest new-key {via}"


def find_retired_key(inventory: Inventory, node: str, facts: Mapping[str, Facts], history: GuestHistory) -> str:
    """Return an error if the node would serve its guests with a key that has been retired, or else ""."""
    served = inventory.guest_nets.get(node)
    if served is None:
        return ""
    interface = facts[node].guest_interface if node in facts else None
    key = served.key or (interface and interface.public_key)
    if not key or key not in history.revoked_keys:
        return ""
    return (
        f"according to {history.revoked_keys[key]}, the guest-key of {node} has been replaced for good; update your "
        f"copy of the file, or run: wesher-owner guest new-key {node}"
    )


def list_routes(settings: Mapping[str, str], name: str) -> list[Network]:
    """Return the networks in one of the ROUTE_SETTINGS."""
    return [one.network for one in Settings(settings).parse_if_valid(name) or ()]


def _find_other_holder(name: str, entry: GuestEntry, served: Sequence[Guest], history: GuestHistory) -> Name | None:
    """Return who else has had the guest's address. A node that is offline still gives it that one's rights.

    A guest that is being served can get a new name or a new key, but not both at once.
    """
    for guest in served:
        if guest.address == entry.address:
            is_same = guest.name.raw == name or guest.public_key == entry.public_key
            return None if is_same else guest.name
    former = history.find_holder(entry)
    return former.name if former else None


def _is_nodes_name(name: str, facts: Mapping[str, Facts]) -> bool:
    members = (member for report in facts.values() if report.running for member in report.running.members)
    return any(member.is_expected and member.name.raw.lower() == name for member in members)


def _list_route_conflicts(file: MeshFile, node: str, facts: Facts, history: GuestHistory) -> Iterator[str]:
    if not file.inventory.guest_nets:
        return
    selected, written = file.select(node), file.select_written(node)
    for setting in ROUTE_SETTINGS:
        variable = SETTABLE[setting].env_var
        present, wanted = list_routes(dict(facts.settings), setting), list_routes(selected, setting)
        # A container can't tell where a setting has come from, but a former network of guests is no loss.
        replaced = [net for net in present if net not in wanted and not history.has_guest_in(net)]
        if wanted and replaced and variable not in (*written, *facts.from_file):
            yield (
                f"{setting} was set by hand on {node}, and the guests' network would replace that; first copy it into "
                f"the file, from: wesher-owner run {node} set"
            )
        for via, served in file.inventory.guest_nets.items():
            net = served.net
            if net in wanted and net not in present and (local := next(filter(net.overlaps, facts.networks), None)):
                yield f"the guest-net of {via}, {net}, overlaps {local}, where {node} is; choose another"
