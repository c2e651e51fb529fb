"""Mistakes about guests that only show when the mesh file is compared with what the nodes report."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from privhelper.addressing import Network
from wesher.common.config.changes import SETTABLE
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.guests import GuestEntry
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.wording.text import Name
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import find_heir


def list_conflicts(file: MeshFile, facts: Mapping[str, Facts], history: GuestHistory) -> Iterator[str]:
    """Yield an error for each conflict about a guest's address or name, a guest-key, or the routes to guests.

    It doesn't check whether the guests have been revoked.
    """
    for name, entry in file.inventory.guests.items():
        served = facts[entry.via].guests if entry.via in facts else ()
        holder = _find_other_holder(name, entry, served, history)
        if holder:
            yield f"another guest called {holder} has had {entry.address}; give {name} an address that was never used"
        is_not_yet_served = all(guest.public_key != entry.public_key for guest in served)
        if is_not_yet_served and _is_nodes_name(name, facts):
            yield f"the guest {name} would take the rights of the node of that name; rename the guest"

    yield from list_key_conflicts(file.inventory, facts, history)
    for node, report in facts.items():
        yield from _list_route_conflicts(file, node, report, history)
        yield from _list_inheritances(file, node, facts)


def _list_inheritances(file: MeshFile, node: str, facts: Mapping[str, Facts]) -> Iterator[str]:
    """Yield an error for each guest that the `node` is to forget, if a rule for it would then admit a member of the
    same name, which the file doesn't list."""
    for guest in Settings(dict(facts[node].settings)).parse_if_valid("guests") or ():
        if guest.name in file.inventory.guests or file.inventory.find_node(guest.name):
            continue
        is_named = any(guest.name in rule.names for rule in file.select_rules(node))
        if is_named and _is_nodes_name(guest.name, facts):
            yield (
                f"the node {guest.name} would get the rights that the guest of that name had on {node}; take the name "
                "out of the rules, or give that node a section with ssh = false"
            )


def list_key_conflicts(inventory: Inventory, facts: Mapping[str, Facts], history: GuestHistory) -> Iterator[str]:
    """Yield an error for each serving node whose key has been retired, or belongs to another node now."""
    for via, served in inventory.guest_nets.items():
        if problem := find_retired_key(inventory, via, facts, history):
            yield problem
        if served.key is None and via in facts:  # it keeps whichever key it has
            heir = find_heir(inventory, facts[via])
            if heir:
                yield f"{via} would go on using the guest-key of {heir}; run: wesher-owner guest new-key {via}"


def find_retired_key(inventory: Inventory, node: str, facts: Mapping[str, Facts], history: GuestHistory) -> str:
    """Return an error if the node would serve its guests with a key that has been retired, or else ""."""
    served = inventory.guest_nets.get(node)
    if served is None:
        return ""

    key = served.key
    interface = facts[node].guest_interface if node in facts else None
    if not key and interface is not None:  # the file names no guest-key, so the node keeps its present one
        key = interface.public_key
    if not key or key not in history.revoked_keys:
        return ""
    return (
        f"according to {history.revoked_keys[key]}, the guest-key of {node} has been replaced for good; update your "
        f"copy of the file, or run: wesher-owner guest new-key {node}"
    )


def list_routes(settings: Mapping[str, str], name: str) -> list[Network]:
    """Return the networks in one of the ROUTE_SETTINGS."""
    return [route.network for route in Settings(settings).parse_if_valid(name) or ()]


def _find_other_holder(name: str, entry: GuestEntry, served: Sequence[Guest], history: GuestHistory) -> Name | None:
    """Return another guest that has had this one's address, and whose rights an offline node would still give it.

    Among the `served` guests, one counts as the same if it has this name or this key. So a guest can get a new name or
    a new key, but not both at once.
    """
    for guest in served:
        if guest.address == entry.address:
            is_same = guest.name.raw == name or guest.public_key == entry.public_key
            return None if is_same else guest.name
    former = history.find_holder(entry)
    return former.name if former else None


def _is_nodes_name(name: str, facts: Mapping[str, Facts]) -> bool:
    """Return whether any node knows a member of this name that is in the mesh, or may come back."""
    for report in facts.values():
        if report.running is None:
            continue
        if any(member.is_expected and member.name.raw.lower() == name for member in report.running.members):
            return True
    return False


def _list_route_conflicts(file: MeshFile, node: str, facts: Facts, history: GuestHistory) -> Iterator[str]:
    """Yield an error if the guests' routes would replace hand-made ones on this node, or overlap its own networks."""
    if not file.inventory.guest_nets:
        return
    wanted_settings = file.select(node)  # these include the routes to guests, which nobody has to write into the file

    for setting in ROUTE_SETTINGS:
        present_routes = list_routes(dict(facts.settings), setting)
        wanted_routes = list_routes(wanted_settings, setting)

        is_overwritten_by_file = bool(wanted_routes)
        loses_route = _drops_needed_route(present_routes, wanted_routes, history)
        if is_overwritten_by_file and loses_route and _is_set_by_hand(file, node, facts, setting):
            yield (
                f"{setting} was set by hand on {node}, and the guests' network would replace that; first copy it into "
                f"the file, from: wesher-owner run {node} set"
            )

        new_routes = [net for net in wanted_routes if net not in present_routes]
        yield from _list_overlaps(file.inventory, node, facts, new_routes)


def _drops_needed_route(present: Sequence[Network], wanted: Sequence[Network], history: GuestHistory) -> bool:
    """Return whether the `wanted` routes lack one of the `present` ones, other than a route to a former guest-net.

    Nobody needs a route to a former guest-net. On a container it looks hand-made, so counting it would block every
    change of a guest-net.
    """
    dropped_routes = [net for net in present if net not in wanted]
    return any(not history.has_guest_in(net) for net in dropped_routes)


def _is_set_by_hand(file: MeshFile, node: str, facts: Facts, setting: str) -> bool:
    """Return whether a node's setting is neither written in the file now, nor known to have come from it earlier.

    A container can't tell where its settings have come from, so even one from an earlier file looks hand-made there.
    """
    variable = SETTABLE[setting].env_var
    return variable not in file.select_written(node) and variable not in facts.from_file


def _list_overlaps(inventory: Inventory, node: str, facts: Facts, new_routes: Sequence[Network]) -> Iterator[str]:
    """Yield an error for each guest-net among a node's `new_routes` that overlaps a network that the node is in."""
    for via, served in inventory.guest_nets.items():
        if served.net not in new_routes:
            continue
        overlapped = [network for network in facts.networks if served.net.overlaps(network)]
        if overlapped:
            yield f"the guest-net of {via}, {served.net}, overlaps {overlapped[0]}, where {node} is; choose another"
