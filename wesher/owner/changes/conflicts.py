"""Mistakes about guests that only show when the mesh file is compared with what the nodes report.

A hub's *guest-net* is the network in which its guests have their addresses. A `GuestHistory` holds what the nodes have
recorded about present and past guests, and which keys and addresses have been revoked.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from wesher.common.config.changes import SETTABLE
from wesher.common.findings import Finding, Severity, problem, warning
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.node_config.config import Hub
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import find_expiry_problem, find_heir, list_unadopted


def check_guests(file: MeshFile, fleet: Fleet, wanted: Mapping[str, Hub]) -> Iterator[Finding]:
    """Yield a problem for each reason why the file's guests can't be applied, along with any warnings. `wanted` has the
    hub that each chosen node should have."""
    for name in sorted({tunnel.via for _, tunnel in file.inventory.tunnels}.difference(fleet.own.logins)):
        yield warning(f"you have no login for {name}, so its guests were neither checked nor changed")

    # A guest's name can clash with that of any member that is in the mesh, or may come back by itself.
    node_names = {name.lower() for name, member in fleet.seen.items() if member.is_expected}
    yield from map(problem, _list_taken_identities(file, fleet, node_names))
    yield from map(problem, list_key_conflicts(file.inventory, fleet.facts, fleet.guest_history))
    for name, facts in fleet.facts.items():
        yield from map(problem, _list_route_conflicts(file, name, facts, fleet.guest_history))
        yield from map(problem, _list_inherited_rights(file, facts, node_names, fleet.tokens))

    hubs = {name: hub for name, hub in wanted.items() if hub.net is not None}
    for name in hubs:
        if list_unadopted(file.inventory, fleet.facts[name]):
            yield problem(f"{name} cannot serve guests from the file while it has others")

    # A new guest's key and address are checked against the nodes' records, so those must be complete.
    served_keys = {guest.public_key for name in wanted for guest in fleet.facts[name].guests}
    has_new_guest = any(guest.public_key not in served_keys for hub in hubs.values() for guest in hub.guests)
    for name, facts in fleet.facts.items():
        if has_new_guest and facts.guests_problem:
            yield _quote(name, facts.guests_problem)
            yield problem(f"{name} cannot tell which guests it serves or has revoked, so none is admitted")

    for name in hubs:
        if expiry_problem := find_expiry_problem(file.inventory, fleet.facts[name]):
            yield problem(expiry_problem)

    for name, hub in hubs.items():
        missing_programs = fleet.facts[name].missing_guest_programs
        if missing_programs and hub != fleet.configs[name].hub:
            yield _quote(name, missing_programs)
            yield problem(f"{name} cannot serve guests yet; install what it lacks, and try again")


def _quote(node: str, text: str) -> Finding:
    return Finding(Severity.NOTE, text, subjects=(Name(node),), is_quoted=True)


def _list_taken_identities(file: MeshFile, fleet: Fleet, node_names: Collection[str]) -> Iterator[str]:
    """Yield an error for each guest that would take over the address of another guest, or the name of a node.

    An address is never reused, because a node that is offline would still give it the rights of its former holder.

    If a hub is serving a guest at the address, and either its name or its key is the same as in the file, we take it to
    be the same guest. So a guest can get a new name or a new key, but not both at once. If the address isn't being
    served, we look in the history for a guest that has had it under another key.
    """
    # `fleet.guests` are the guests that the hubs serve now. It is reversed so that the first one at an address wins.
    served_by_address = {(hub, guest.address): guest for hub, guest in reversed(fleet.guests)}
    served_keys = {(hub, guest.public_key) for hub, guest in fleet.guests}

    for name, tunnel in file.inventory.tunnels:
        other_holder = None
        if served := served_by_address.get((tunnel.via, tunnel.address)):
            if served.name.raw != name and served.public_key != tunnel.public_key:
                other_holder = served.name
        elif past_guest := fleet.guest_history.find_holder(tunnel):
            other_holder = past_guest.name
        if other_holder:
            yield (
                f"another guest called {other_holder} has had {tunnel.address}; give {name} an address that was never "
                "used"
            )

    for name, entry in file.inventory.guests.items():
        is_new_guest = served_keys.isdisjoint((tunnel.via, tunnel.public_key) for tunnel in entry.tunnels)
        if is_new_guest and name in node_names:
            yield f"the guest {name} would take the rights of the node of that name; rename the guest"


def _list_inherited_rights(
    file: MeshFile, node: Facts, node_names: Collection[str], tokens: Collection[str]
) -> Iterator[str]:
    """Yield an error for each deleted guest whose rights on `node` would pass to some node of the same name.

    A name in a rule means a guest if there is one, and otherwise a node. So a rule that still names a deleted guest
    would admit a member with that name (one of `node_names`), or a machine that joins under it with one of the
    `tokens`, which are patterns such as `web-*`.
    """
    before = Policy.of(node.saved_settings)
    after = file.select_policy(node.name.raw)
    deleted_guests = before.guest_names - after.guest_names
    if not deleted_guests:
        return

    names_in_rules = {name for grant in after.grants for name in grant.names}
    for name in sorted(deleted_guests & names_in_rules):
        if file.inventory.find_node(name):  # the file lists that node, so we take the rule to be meant for it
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
    """Yield an error for each hub that would use a guest-key that it must not: one that `guest new-key` has replaced,
    or one that the file gives to another hub."""
    for hub, guest_net in inventory.guest_nets.items():
        if error := find_retired_key(inventory, hub, facts, history):
            yield error
        if guest_net.key is None and hub in facts:  # the file names no guest-key, so the hub keeps its present one
            other_hub = find_heir(inventory, facts[hub])  # the hub to which the file gives that key
            if other_hub:
                yield f"{hub} would go on using the guest-key of {other_hub}; run: wesher-owner guest new-key {hub}"


def find_retired_key(inventory: Inventory, node: str, facts: Mapping[str, Facts], history: GuestHistory) -> str:
    """Return an error if the hub `node` would serve its guests with a key that `guest new-key` has replaced, or else
    "". Such a key may have been stolen."""
    guest_net = inventory.guest_nets.get(node)
    if guest_net is None:
        return ""

    key = guest_net.key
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
    """Yield an error if the routes to the guest-nets would replace routes that were set by hand on this node, or would
    overlap a network that the node is in.

    The user doesn't write those routes. `file.select` adds them to the settings `routes` and `accept-routes`, whereas
    `file.select_written` returns only what the user has written.
    """
    if not file.inventory.guest_nets:
        return

    for setting in ROUTE_SETTINGS:
        present_routes = facts.saved_settings.list_subnets(setting)
        wanted_routes = file.select(node).list_subnets(setting)

        is_written_in_file = file.select_written(node).has(setting)
        is_from_earlier_apply = SETTABLE[setting].env_var in facts.from_file
        is_by_hand = not is_written_in_file and not is_from_earlier_apply

        # A route to a former guest-net may be dropped. A container can't tell where its settings have come from, so
        # there such a route looks as if it was set by hand, and would block every change of a guest-net.
        dropped_routes = [net for net in present_routes if net not in wanted_routes]
        drops_needed_route = any(not history.has_guest_in(net) for net in dropped_routes)
        if wanted_routes and is_by_hand and drops_needed_route:
            yield (
                f"{setting} was set by hand on {node}, and the guests' network would replace that; first copy it into "
                f"the file, from: wesher-owner run {node} set"
            )

        for hub, guest_net in file.inventory.guest_nets.items():
            is_new_route = guest_net.net in wanted_routes and guest_net.net not in present_routes
            overlapped = [network for network in facts.networks if guest_net.net.overlaps(network)]
            if is_new_route and overlapped:
                yield (
                    f"the guest-net of {hub}, {guest_net.net}, overlaps {overlapped[0]}, where {node} is; "
                    "choose another"
                )
