"""A plan as the user sees it, in `plan` and before the question of `apply`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from wesher.common.findings import Severity
from wesher.common.output.messages import CommandError
from wesher.common.policy.method import Method
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import CutOffGuests, Facts
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.desired import list_exit_nodes
from wesher.owner.changes.plan import Plan, Review
from wesher.owner.changes.rounds import Round, list_round_requests
from wesher.owner.fleet.drift import find_deviations, list_setting_drift, predict_settings
from wesher.owner.fleet.gateways import describe_implied, list_implied_on
from wesher.owner.fleet.guests import list_deleted, list_unadopted
from wesher.owner.views import firewalls
from wesher.owner.views.changes import GuestChange, describe_exit_change, describe_hub_change
from wesher.owner.views.effects import EffectWording, describe_effects, describe_settings
from wesher.owner.views.guests import describe_adoption
from wesher.owner.views.members import members_to_json

NEW_CONFIG_HINT: Final = "to see it, run: wesher-owner guest config NAME"

_METHODS: Final = {
    Method.SAVE: "Only saved",
    Method.IN_PLACE: "Changed at once, without a restart",
    Method.NARROW: "Changed in turns, with a restart",
    Method.TRIAL: "Changed in turns, with a restart",
}

STILL_DIFFERING: Final = {
    "settings": "the settings of {} still differ from the file",
    "hub": "the guests of {} still differ from the file",
    "exit_filter": "the exit of {} still differs from the file",
}
"""For each part of a `NodeConfig`, the error about a node that has answered "done", and doesn't have that part."""


def show_findings(plan: Plan, chosen: Collection[str]) -> None:
    """Show the plan's warnings, and how the mesh file can adopt guests that were added by hand on `chosen` nodes.

    Findings that forbid the change (`plan.obstacles`) are left to the caller, which raises them as errors.
    """
    for finding in plan.findings:
        if finding.is_quoted:  # a node's own words, which are shown under its name
            terminal.quote(finding.subjects[0].raw, [finding.text])
        elif finding.severity is Severity.WARNING:
            terminal.warn(finding.text)

    for name in chosen:
        if list_unadopted(plan.file.inventory, plan.fleet.facts[name]):
            terminal.say(*describe_adoption(plan.file.inventory, plan.fleet.facts[name]))


def show_reviews(plan: Plan, reviews: Mapping[str, Review]) -> None:
    """Show what the nodes have said when they checked their parts of the plan: their warnings, and the ports that their
    own firewalls close.

    A node in containers can't change its own settings, so this also prints the variables with which to recreate it.
    """
    for name, review in reviews.items():
        terminal.quote(name, review.warnings)
    firewalls.quote_closed_ports(plan.file, {name: plan.fleet.facts[name] for name in reviews})

    for name in plan.containers:
        variables = " ".join(f"{change.option.env_var}={change.new}" for change in reviews[name].change.changes)
        terminal.say(f"{name} runs in containers; recreate both of wesher's with: {variables}")


def describe_plan(plan: Plan) -> list[terminal.Shown]:
    """Return the plan's effects on access, then its guests and exits, its settings, and how the nodes take them."""
    settings = {name: review.change for name, review in plan.reviews.items()}
    return terminal.join_paragraphs(
        describe_effects(settings, plan.file, [*plan.fleet.names, *plan.fleet.tokens], plan.fleet.residents),
        _describe_guests(plan),
        [make_guest_table(_list_exit_lines(plan))],
        describe_settings(settings, plan.file.inventory),
        _describe_methods(plan),
        _describe_members_without_names(plan),
    )


def _describe_methods(plan: Plan) -> Iterator[str]:
    """Yield a line for each way in which nodes take their settings, in the order of the rollout."""
    for text in dict.fromkeys(_METHODS.values()):
        names = [name for name in plan.settable if _METHODS[plan.reviews[name].method] == text]
        if names:
            yield f"{text}: {abbreviate_list(names, 20)}"


def _describe_members_without_names(plan: Plan) -> Iterator[str]:
    """Yield a reminder if names change, and the file has such names for members that `apply` can't reach."""
    new_values = set()
    for review in plan.reviews.values():
        for option, old, new in review.change.changes:
            if option.name in ("aliases", "split-dns") and new and new != old:
                new_values.add((option.name, new))

    # Such a member doesn't tell what it has, but it lacks a value that is new to the other nodes.
    labels = []
    names = set()
    for state in plan.fleet.members:
        settings = plan.file.select(state.name)
        lacking = {name for name, value in new_values if settings.get_explicit(name) == value}
        if lacking and not state.member.is_go:
            labels.append(state.label)
            names |= lacking
    if labels:
        yield (
            f"Without a login, {abbreviate_list(list(dict.fromkeys(labels)))} will not get the new "
            f"{' and '.join(sorted(names))}; copy the mesh file there, and run: sudo wesher set --file FILE"
        )


def _list_hub_lines(plan: Plan) -> list[GuestChange]:
    known_keys = {guest.public_key for guest in plan.fleet.guest_history.known}
    lines: list[GuestChange] = []
    for name, change in plan.changes.items():
        lines += describe_hub_change(plan.file, plan.fleet.facts[name], change, known_keys)
    return lines


def _list_exit_lines(plan: Plan, *, is_interim: bool = False) -> list[GuestChange]:
    """Return the lines about the exit nodes' new filters or, if `is_interim`, only about what those close."""
    lines = []
    for name in list_exit_nodes(plan.file):
        if change := plan.changes.get(name):
            target = change.interim if is_interim else change.wanted
            lines += describe_exit_change(plan.file, name, change.present, target.exit_filter)
    return lines


def make_guest_table(changes: Sequence[GuestChange]) -> terminal.Table:
    """Return a table of the changes. Guests of one node that have the same change share a row."""
    guests_by_change: dict[tuple[str, str], list[str]] = {}
    for change in changes:
        guests_by_change.setdefault((change.node, change.change), []).append(change.guest)

    rows = [(node, ", ".join(guests), text) for (node, text), guests in guests_by_change.items()]
    return terminal.Table(("NODE", "GUEST", "CHANGE"), rows)


def _describe_guests(plan: Plan) -> Iterator[terminal.Shown]:
    """Yield a table of the changes on the hubs, and then what the user should know about them."""
    inventory = plan.file.inventory
    lines = _list_hub_lines(plan)
    yield make_guest_table(lines)

    # A guest that is missing from the file is only cut off, which the user shouldn't mistake for a revocation.
    revoked_keys = plan.fleet.guest_history.revoked_keys
    cut_off = set()
    for name, change in plan.changes.items():
        if not change.changes_hub:
            continue
        # One that has only lost its tunnel to this hub still has its section.
        remaining_elsewhere = inventory.guests.keys() - inventory.list_guests_of(name).keys()
        for guest in list_deleted(inventory, change.present.hub):
            if guest.public_key not in revoked_keys and guest.name.raw not in remaining_elsewhere:
                cut_off.add(guest.name)
    if cut_off:
        yield (
            f"Putting its section back lets {abbreviate_list(sorted(cut_off))} return. To lock a device out for good, "
            "run: wesher-owner revoke NAME"
        )

    yield from describe_waiting(plan)

    # If a hub is about to get a guest-key that isn't new, devices know it already, and the hub takes them over from
    # another machine. That machine may have been broken into.
    for name, change in plan.changes.items():
        if change.key is None or change.is_waiting:
            continue
        replaces_key_in_use = change.keeps_guests  # which know the hub by another key
        is_made_by_this_command = change.key.public_key in plan.scope.new_keys
        if not replaces_key_in_use and not is_made_by_this_command:
            yield (
                f"The devices that know this key will connect to {name} once {inventory.guest_nets[name].endpoint} "
                "points to it. If a machine that had the key was broken into, decline, and run: wesher-owner guest "
                f"new-key {name}"
            )

    # Some changes need a new configuration on the device. One that names no guest affects all guests of its hub.
    # A guest that the command itself adds gets its first configuration, and so has none to edit.
    affected = {line.guest or line.node for line in lines if line.needs_new_config}
    outdated = [name for name, entry in inventory.guests.items() if not affected.isdisjoint((name, *entry.hubs))]
    outdated = [name for name in outdated if name not in plan.scope.edited_guests]
    if outdated:
        yield f"Afterwards, the configuration on {abbreviate_list(outdated)} must be edited; {NEW_CONFIG_HINT}"


def describe_waiting(plan: Plan) -> list[str]:
    """Return an error for each hub that lacks its guest-key and can't get it now."""
    errors = []
    for name, change in plan.changes.items():
        if change.key and change.key.obstacle:
            errors.append(f"{name} lacks the guest-key that the devices know, and {change.key.obstacle}")
    return errors


def describe_narrowing(plan: Plan) -> list[terminal.Table]:
    """Return a table of what the hubs would take away from their guests, and one of what the exits would close.

    If the whole file can't be applied, the user is offered just this part.
    """
    rows = []
    for name, requests in list_round_requests(plan, Round.NARROW_GUESTS).items():
        for request in requests:
            if isinstance(request, CutOffGuests):
                leaving = [
                    guest.name for guest in plan.changes[name].present.hub.guests if guest.public_key in request.keys
                ]
                rows.append((name, abbreviate_list(leaving, 20), "is cut off"))
            else:
                rows.append((name, "", "loses the subnets, names, exits and time that the file takes away"))
    return [
        terminal.Table(("NODE", "GUEST", "CHANGE"), rows),
        make_guest_table(_list_exit_lines(plan, is_interim=True)),
    ]


def warn_of_deviations(plan: Plan, facts: Mapping[str, Facts], pending: Collection[str]) -> list[str]:
    """Warn of each difference from the file that `apply` can't fix, and return the nodes that have any.

    `facts` are those of the nodes to check. The `pending` nodes have yet to get their new settings, so their rules are
    expected to differ. A node that isn't running gets a warning, but isn't returned.
    """
    deviating = []
    for name, node in facts.items():
        if node.running is None:
            terminal.warn(f"wesher is not running on {name}, so only its saved settings were checked")
            continue

        deviations = list(find_deviations(plan.file.inventory, name, node.running).values())
        if list_unadopted(plan.file.inventory, node):
            deviations.append(f"{name} has guests that are not in the file")
        if node.guests_problem:  # the node's own words for why it can't report its guests
            terminal.quote(name, [node.guests_problem])
            deviations.append(f"the guests of {name} could not be checked")

        # If the rules in force differ from the file although there is nothing left to apply, the saved rules must be
        # right, and the running wesher hasn't loaded them.
        has_other_rules = not {"allow", "guests", "accept-routes"}.isdisjoint(list_setting_drift(plan.file, node))
        if has_other_rules and name not in pending:
            deviations.append(f"{name} has saved its access rules, but still runs with others; restart wesher there")

        inventory = plan.file.inventory
        if implied := list_implied_on(node, Policy.of(predict_settings(plan.file, node)), inventory):
            deviations.append(describe_implied(name, implied, has_login=not node.is_container))

        for text in deviations:
            terminal.warn(text)
        if deviations:
            deviating.append(name)

    for state in plan.fleet.members:
        if warning := plan.fleet.old_gateways.get(state.name):
            terminal.warn(warning)
            if not state.is_waived:
                deviating.append(str(state.member.name))
    return deviating


def plan_to_json(plan: Plan | None, errors: Mapping[str, object], applied: Collection[str] = ()) -> dict[str, object]:
    """Return the result of `plan --json` or `apply --json`.

    `plan` is None if the command failed before it had one. `errors` are by node, and `applied` names the nodes that
    have got their new settings.
    """
    nodes = []
    guests = []
    members = []
    if plan is not None:
        wording = EffectWording(plan.file, [*plan.fleet.names, *plan.fleet.tokens], plan.fleet.residents)
        for name, review in plan.reviews.items():
            method = None if review.digest is None else review.method  # a container has to be recreated
            outcome = {"method": method, "warnings": review.warnings, "applied": name in applied}
            nodes.append({"name": name, **wording.to_json(name, review.change), **outcome})
        guests = [line._asdict() for line in (*_list_hub_lines(plan), *_list_exit_lines(plan))]
        members = members_to_json(plan.fleet.members)

    error_texts = {name: str(error) for name, error in errors.items()}
    return {"nodes": nodes, "guests": guests, "members": members, "errors": error_texts}


def conclude(plan: Plan, path: str) -> None:
    """Tell the user that the chosen nodes match the mesh file at `path`.

    Raises CommandError instead if the file has access rules but no node runs wesher, since nobody has then seen those
    rules in force.
    """
    if plan.file.has_rules and not plan.fleet.running:
        raise CommandError("none of these nodes runs wesher, so no rules were seen in force; see: wesher-owner status")
    if plan.fleet.chosen:
        terminal.say(f"These nodes match {path}: {abbreviate_list(plan.fleet.chosen, 20)}")
