"""A rollout as a table: each round brings every node from its target in the round before to the next one.

Whatever a guest loses goes before any setting changes, and whatever it gains comes after all of them. The settings
themselves aren't narrowed first, because that would briefly cut off whoever moves from one rule to another.

A hub and its exit have separate rounds, so that a request that fails for one doesn't keep the other open.
"""

from __future__ import annotations

from dataclasses import replace
from enum import Enum

from wesher.common.node_config.config import Hub, NodeConfig, has_interface_by_hand
from wesher.common.node_config.requests import Request, list_requests
from wesher.common.rpc.protocol import RememberGuests, RetireGuests
from wesher.owner.changes.plan import NodeChange, Plan


class Round(Enum):
    """The rounds in their order, each with what the user sees meanwhile."""

    NARROW_GUESTS = "cutting off guests"
    NARROW_EXIT = "restricting its exit"
    PREPARE = "preparing for guests"
    CONFIGURE = "applying its new settings"
    ADMIT_GUESTS = "updating its guests"
    ADMIT_EXIT = "updating its exit"
    FALL_BACK = "taking access away"  # only after a failure; its target is `interim`, from freshly read facts

    @property
    def only_narrows(self) -> bool:
        return self in (Round.NARROW_GUESTS, Round.NARROW_EXIT, Round.FALL_BACK)

    @property
    def precedes_settings(self) -> bool:
        return self in (Round.NARROW_GUESTS, Round.NARROW_EXIT, Round.PREPARE)


def list_targets(plan: Plan, change: NodeChange) -> dict[Round, NodeConfig]:
    """Return what a node should have after each round of a rollout in which nothing fails."""
    interim = change.interim
    wanted = change.wanted
    if change.is_waiting:  # a new key would cut off every device, so its guests only lose rights
        prepared_hub = final_hub = interim.hub
    else:
        prepared_hub = _prepare_hub(plan, change)
        final_hub = wanted.hub

    targets = {}
    targets[Round.NARROW_GUESTS] = replace(change.present, hub=interim.hub)
    targets[Round.NARROW_EXIT] = replace(targets[Round.NARROW_GUESTS], exit_filter=interim.exit_filter)
    targets[Round.PREPARE] = replace(targets[Round.NARROW_EXIT], hub=prepared_hub)
    targets[Round.CONFIGURE] = replace(targets[Round.PREPARE], settings=wanted.settings)
    targets[Round.ADMIT_GUESTS] = replace(targets[Round.CONFIGURE], hub=final_hub)
    targets[Round.ADMIT_EXIT] = replace(wanted, hub=final_hub)
    return targets


def _prepare_hub(plan: Plan, change: NodeChange) -> Hub:
    """Return the hub that a node needs before the settings change: the interim one, or that with its interface started
    or stopped. An interface that was set up by hand is left alone."""
    interim = change.interim.hub
    wanted = change.wanted.hub
    facts = plan.fleet.facts[change.name]
    interface = facts.guest_interface
    if not change.changes_hub or has_interface_by_hand(facts):
        return interim

    if wanted.net is None:
        # The node is to stop serving. That can wait, unless another one takes over its network.
        guest_nets = [served.net for served in plan.file.inventory.guest_nets.values()]
        can_wait = interface is None or not any(interface.net.overlaps(net) for net in guest_nets)
    else:
        # The new settings advertise the guests' network, so its interface should be up by then. But it can't start
        # while the node still routes that network through the mesh, to the former hub.
        is_started = interim.is_in_force and interim.net == wanted.net
        accepted_nets = change.present.settings.list_subnets("accept-routes")
        can_wait = is_started or any(wanted.net.overlaps(net) for net in accepted_nets)
    return interim if can_wait else replace(wanted, guests=interim.guests, is_interim=True)


def list_round_requests(plan: Plan, step: Round) -> dict[str, list[Request]]:
    """Return the requests of one round, for each node that gets any."""
    requests_by_node = {}
    for name in plan.settable if step is Round.CONFIGURE else plan.changing_more_than_settings:
        change = plan.changes[name]
        targets = list_targets(plan, change)
        earlier_targets = dict(zip(targets, (change.present, *targets.values()), strict=False))

        reviewed = None
        if step is Round.CONFIGURE:
            reviewed = plan.reviews[name].make_request(may_open=name in plan.scope.opened)
        sealed_key = change.key.sealed if change.key else None
        facts = plan.fleet.facts[name]
        requests = list_requests(facts, earlier_targets[step], targets[step], reviewed=reviewed, sealed_key=sealed_key)
        if requests:
            requests_by_node[name] = requests
    return requests_by_node


def list_record_requests(plan: Plan) -> dict[str, list[RetireGuests | RememberGuests]]:
    """Return the requests with which each node records the file's guests, and the revocations that it has missed.

    Every node remembers the guests' names, keys and addresses, and which of them have been revoked. This comes before
    all rounds, so that a guest which gets a new key still has its address if the run is interrupted.
    """
    history = plan.fleet.guest_history
    requests: dict[str, list[RetireGuests | RememberGuests]] = {}
    for name, facts in plan.fleet.facts.items():
        if facts.is_container:  # a container keeps no such record
            continue
        missed_revocations = history.find_missed_revocations(facts, plan.file.inventory)
        if missed_revocations.keys or missed_revocations.addresses:
            requests.setdefault(name, []).append(missed_revocations)
        if guests := history.list_unrecorded(facts, plan.file.inventory):
            requests.setdefault(name, []).append(RememberGuests(guests=tuple(guests)))
    return requests
