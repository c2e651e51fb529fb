"""The requests that carry out a plan, in their order.

    record      every node notes the file's guests, and the revocations that it has missed
    withdraw    hubs and exits take away whatever the file doesn't give the guests
    prepare     hubs start or stop the interfaces whose routes are about to change
    configure   the nodes get their settings: all at once those that don't restart, and then the others in turns
    admit       hubs and exits give the guests their new rights

Whatever a guest loses goes before any setting changes, and whatever it gains comes after all of them. So wherever a run
is interrupted, no device has more rights than it had before or will have afterwards.

A `HubChange` compares what a hub serves now, in its `facts`, with the request `wanted`, which would make it serve what
the file says. Its `staying` guests keep their tunnels throughout the rollout, and have only the rights that they have
both before and afterwards. The `connected` guests are the staying ones that can connect right now. A guest is *spared*
if one of our own logins runs through it, and then loses nothing in the step `withdraw`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from wesher.common.rpc.protocol import Apply, CutOffGuests, FilterExit, Guest, RememberGuests, ServeGuests
from wesher.owner.changes.exits import ExitChange
from wesher.owner.changes.hubs import HubChange
from wesher.owner.changes.plan import Plan


class Step(NamedTuple):
    """The `requests` for each node, which all get theirs at the same time. The user sees that as `activity`."""

    activity: str
    requests: Mapping[str, Sequence[object]]


def record_guests(plan: Plan) -> Step:
    """Return the step in which the nodes record the file's guests, and the revocations that they have missed.

    Every node remembers the guests' names, keys and addresses, and which of them have been revoked. This step comes
    first, so that a guest which gets a new key still has its address if the run is interrupted.
    """
    history = plan.fleet.guest_history
    requests: dict[str, list[object]] = {}
    for name, facts in plan.fleet.facts.items():
        if facts.is_container:  # a container keeps no such record
            continue
        missed_revocations = history.find_missed_revocations(facts, plan.file.inventory)
        if missed_revocations.keys or missed_revocations.addresses:
            requests.setdefault(name, []).append(missed_revocations)
        if guests := history.list_unrecorded(facts, plan.file.inventory):
            requests.setdefault(name, []).append(RememberGuests(guests=tuple(guests)))
    return Step("recording the guests", requests)


def withdraw_guests(plan: Plan) -> Step:
    """Return the step in which the hubs cut off the guests that must go, and restrict those that stay."""
    requests: dict[str, list[object]] = {}
    for name, hub in plan.hubs.items():
        # Cutting off comes first, because that request needs the least, not even room on the disk.
        if leaving := list_leaving(hub, plan.spared[name]):
            keys = tuple(guest.public_key for guest in leaving if guest.public_key)
            requests.setdefault(name, []).append(CutOffGuests(keys=keys))
        if restriction := make_restriction(hub, plan.spared[name]):
            requests.setdefault(name, []).append(restriction)
    return Step("cutting off guests", requests)


def list_leaving(hub: HubChange, spared: Collection[Guest]) -> list[Guest]:
    """Return the file's guests that a hub has to cut off before the settings change. The `spared` ones carry our own
    logins, so they stay."""
    staying_keys = {guest.public_key for guest in (*hub.staying, *spared)}
    return [guest for guest in hub.facts.guests if guest.is_from_file and guest.public_key not in staying_keys]


def make_restriction(hub: HubChange, spared: Collection[Guest]) -> ServeGuests | None:
    """Return the request that takes rights away from the guests that stay on a hub, or None if none loses any.

    A guest can lose a subnet, DNS, its exit or some of its time. The `spared` guests carry our own logins, and lose
    nothing yet.
    """
    interface = hub.facts.guest_interface
    if interface is None or interface.is_dormant:  # it serves no guests
        return None

    # `hub.staying` has each guest with only the rights that it keeps, so one that loses any differs from today's.
    restricted = set(hub.staying).difference(hub.facts.guests)
    spared_by_key = {guest.public_key: guest for guest in spared}
    if all(guest.public_key in spared_by_key for guest in restricted):  # even if none is restricted
        return None

    guests = {guest.public_key: guest for guest in hub.connected} | spared_by_key  # the spared keep all their rights

    # The interface keeps its present network and port, because this step only takes rights away.
    return replace(hub.wanted, net=interface.net, port=interface.port, guests=tuple(guests.values()))


def restrict_exits(exits: Mapping[str, ExitChange]) -> Step:
    """Return the step in which the exit nodes close whatever their new filters close, without opening anything yet."""
    requests = {hub: [FilterExit(exit_filter=change.closing)] for hub, change in exits.items() if change.closing}
    return Step("restricting its exit", requests)


def prepare_hubs(plan: Plan) -> dict[str, ServeGuests]:
    """Return, by hub, the request that starts or stops its interface for guests before the settings change.

    A hub starts its interface, because the new settings advertise its guests' network. It doesn't if the interface is
    up already, or if it still routes that network to a former hub. A node that is no longer a hub only stops its
    interface this early if the file gives its network to another hub. An interface made by hand is left alone.
    """
    guest_nets = [served.net for served in plan.file.inventory.guest_nets.values()]
    requests = {}
    for name, hub in plan.hubs.items():
        interface = hub.facts.guest_interface
        net = hub.wanted.net
        if interface and not interface.is_from_file:  # it was set up by hand
            continue

        if net is None:
            # The node is to stop serving. That can wait, unless another one takes over its network.
            if interface and any(interface.net.overlaps(other) for other in guest_nets):
                requests[name] = hub.wanted  # a request without a `net` stops the interface
            continue

        is_started = interface is not None and interface.is_up and interface.net == net

        # A new hub can't start yet if it still routes the guests' network through the mesh, to the former hub.
        accepted_nets = hub.facts.saved_settings.list_subnets("accept-routes")
        is_routed_to_former_hub = any(net.overlaps(accepted) for accepted in accepted_nets)
        if not is_started and not is_routed_to_former_hub:
            # Admit only the guests that can connect already. The others must wait until the settings have changed.
            requests[name] = replace(hub.wanted, guests=tuple(hub.connected))
    return requests


def configure_node(plan: Plan, name: str, *, may_open: bool) -> Apply:
    """Return the request that gives a node its settings.

    The node has reviewed the same request when the plan was made, and answered with a `digest`. Sending that back makes
    it refuse if its settings have changed since. `may_open` is the user's consent to leaving all its ports open.
    """
    request = plan.requests[name]
    return Apply(
        values=request.values,
        non_relays=request.non_relays,
        cut_off=request.cut_off,
        digest=plan.digests[name] or "",
        may_open=may_open,
        may_restart=plan.methods[name].restarts,
    )


def finish_exits(exits: Mapping[str, ExitChange]) -> Step:
    """Return the step that gives each exit node its final filter, which is `wanted`.

    Earlier, `restrict_exits` has sent the interim filter `closing`, which takes access away and opens nothing. If the
    two filters are the same, the node needs no further request.
    """
    pending = {hub: change for hub, change in exits.items() if change.wanted != change.closing}
    return Step("updating its exit", {hub: [FilterExit(exit_filter=change.wanted)] for hub, change in pending.items()})
