"""Mistakes about guests that only show when the mesh file is compared with what the nodes report."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from wesher.common.config.changes import SETTABLE
from wesher.common.findings import Finding, Severity, problem, warning
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name
from wesher.owner.changes.hubs import HubChange
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import find_heir


def check_guests(
    file: MeshFile, fleet: Fleet, chosen: Collection[HubChange], changing: Mapping[str, HubChange]
) -> Iterator[Finding]:
    """Yield a problem for each reason why the file's guests can't be applied, along with any warnings.

    `chosen` compares each chosen node's guests with the file, and `changing` has those that differ.
    """
    for hub in sorted({entry.via for entry in file.inventory.guests.values()}.difference(fleet.own.logins)):
        yield warning(f"you have no login for {hub}, so its guests were neither checked nor changed")

    node_names = {name.lower() for name, member in fleet.seen.items() if member.is_expected}
    yield from map(problem, _list_taken_identities(file, fleet, node_names))
    yield from map(problem, list_key_conflicts(file.inventory, fleet.facts, fleet.guest_history))
    for name, facts in fleet.facts.items():
        yield from map(problem, _list_route_conflicts(file, name, facts, fleet.guest_history))
        yield from map(problem, _list_inheritances(file, facts, node_names, fleet.tokens))

    for change in chosen:
        if change.wanted.net is not None and change.unlisted:
            yield problem(f"{change.node} cannot serve guests from the file while it has others")

    served_keys = {guest.public_key for change in chosen for guest in change.facts.guests}
    is_admitting = any(guest.public_key not in served_keys for change in chosen for guest in change.wanted.guests)
    for name, facts in fleet.facts.items():
        if is_admitting and facts.guests_problem:
            yield _quote(name, facts.guests_problem)
            yield problem(f"{name} cannot tell which guests it serves or has revoked, so none is admitted")

    yield from (problem(change.expiry_problem) for change in chosen if change.expiry_problem)

    for name, change in changing.items():
        if change.wanted.net is not None and change.facts.missing_guest_programs:
            yield _quote(name, change.facts.missing_guest_programs)
            yield problem(f"{name} cannot serve guests yet; install what it lacks, and try again")


def _quote(node: str, text: str) -> Finding:
    return Finding(Severity.NOTE, text, subjects=(Name(node),), is_quoted=True)


def _list_taken_identities(file: MeshFile, fleet: Fleet, node_names: Collection[str]) -> Iterator[str]:
    """Yield an error for each guest that would take over the address of another guest, or the name of a node.

    A node that was offline would still give an address the rights of its former holder. A guest that its hub serves
    counts as the same if it has this name or this key, so it can get a new name or a new key, but not both at once.
    """
    served_by_address = {(hub, guest.address): guest for hub, guest in reversed(fleet.guests)}
    served_keys = {(hub, guest.public_key) for hub, guest in fleet.guests}

    for name, entry in file.inventory.guests.items():
        holder = None
        if served := served_by_address.get((entry.via, entry.address)):
            if served.name.raw != name and served.public_key != entry.public_key:
                holder = served.name
        elif former := fleet.guest_history.find_holder(entry):
            holder = former.name
        if holder:
            yield f"another guest called {holder} has had {entry.address}; give {name} an address that was never used"

        if name in node_names and (entry.via, entry.public_key) not in served_keys:
            yield f"the guest {name} would take the rights of the node of that name; rename the guest"


def _list_inheritances(
    file: MeshFile, node: Facts, node_names: Collection[str], tokens: Collection[str]
) -> Iterator[str]:
    """Yield an error for each deleted guest whose name is still in the rules of this `node`, if a node of that name
    would then get its rights. That may be a member that the file doesn't list, or any machine that has one of the
    `tokens`."""
    before = Policy.of(node.saved_settings)
    after = file.select_policy(node.name.raw)
    forgotten_names = before.guest_names - after.guest_names
    if not forgotten_names:
        return

    names_in_rules = {name for grant in after.grants for name in grant.names}
    for name in sorted(forgotten_names & names_in_rules):
        if file.inventory.find_node(name):
            continue
        if name in node_names:
            heir = f"the node {name}"
        elif matches(tokens, name):
            heir = f"a token can admit a node called {name}, which"
        else:
            continue
        yield (
            f"{heir} would get the rights that the guest of that name had on {node.name}; take the name out of the "
            "rules, or give that node a section with ssh = false"
        )


def list_key_conflicts(inventory: Inventory, facts: Mapping[str, Facts], history: GuestHistory) -> Iterator[str]:
    """Yield an error for each hub whose guest-key, by which the devices know it, has been replaced for good, or belongs
    to another hub now."""
    for hub, served in inventory.guest_nets.items():
        if error := find_retired_key(inventory, hub, facts, history):
            yield error
        if served.key is None and hub in facts:  # it keeps whichever key it has
            heir = find_heir(inventory, facts[hub])
            if heir:
                yield f"{hub} would go on using the guest-key of {heir}; run: wesher-owner guest new-key {hub}"


def find_retired_key(inventory: Inventory, node: str, facts: Mapping[str, Facts], history: GuestHistory) -> str:
    """Return an error if the hub `node` would serve its guests with a key that `guest new-key` has replaced, or else
    "". Such a key may have been stolen."""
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


def _list_route_conflicts(file: MeshFile, node: str, facts: Facts, history: GuestHistory) -> Iterator[str]:
    """Yield an error if the guests' routes would replace hand-made ones on this node, or overlap its own networks."""
    if not file.inventory.guest_nets:
        return

    for setting in ROUTE_SETTINGS:
        present_routes = facts.saved_settings.list_subnets(setting)
        wanted_routes = file.select(node).list_subnets(setting)  # with those to the guests, which nobody writes

        # A container can't tell where its settings have come from, so even one from an earlier file looks hand-made
        # there. Nobody needs a route to a former guest-net, and counting it would block every change of a guest-net.
        is_by_hand = not file.select_written(node).has(setting) and SETTABLE[setting].env_var not in facts.from_file
        dropped_routes = [net for net in present_routes if net not in wanted_routes]
        if wanted_routes and is_by_hand and any(not history.has_guest_in(net) for net in dropped_routes):
            yield (
                f"{setting} was set by hand on {node}, and the guests' network would replace that; first copy it into "
                f"the file, from: wesher-owner run {node} set"
            )

        for hub, served in file.inventory.guest_nets.items():
            is_new_route = served.net in wanted_routes and served.net not in present_routes
            overlapped = [network for network in facts.networks if served.net.overlaps(network)]
            if is_new_route and overlapped:
                yield f"the guest-net of {hub}, {served.net}, overlaps {overlapped[0]}, where {node} is; choose another"
