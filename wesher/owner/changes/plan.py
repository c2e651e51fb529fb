"""Compare a mesh file with a fleet. `plan` shows the result, and `apply` and the commands that edit the file carry it
out, in the order of steps.py.

A mistake that one node finds, or a node that fails, stops the change everywhere. But that must never leave access open
which the file takes away. So a plan that has obstacles can still fall back on closing (closing.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Final

from wesher.common.config.changes import list_changes
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.findings import Finding, Severity, problem, warning
from wesher.common.mesh_file.parser import MeshFile, describe_wrong_access, list_wrong_sources
from wesher.common.policy.grants import Grant, Target
from wesher.common.policy.method import Method
from wesher.common.rpc.protocol import GetPlan, Guest
from wesher.common.wording.text import Name
from wesher.owner.changes import conflicts
from wesher.owner.changes.closing import leave_out_guests
from wesher.owner.changes.exits import ExitChange, compare_exits, list_exit_warnings
from wesher.owner.changes.hubs import GuestChange, HubChange
from wesher.owner.changes.lockout import Lockout, LockoutGuard
from wesher.owner.changes.nodes import NodeChange
from wesher.owner.fleet.census import find_approved_keys
from wesher.owner.fleet.drift import predict_settings, select_changes
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.gateways import read_policy
from wesher.owner.fleet.guest_routes import describe_missing_routes
from wesher.owner.fleet.names import describe_idle_names

IDLE_ASSERTION: Final = "idle assertion"
"""The `check` of the finding about an assertion that matches no node, and so could never fail."""


@dataclass(frozen=True, kw_only=True)
class Scope:
    """What the command asks for, besides the file.

    cut_off         the names and addresses in --cut-off
    released        the former public addresses in --open, which the exit nodes may forget
    edited_guests   the guests that the command itself adds, removes or gives a new hub key. Without any, it is about
                    the whole file.
    new_nodes       the nodes that the command has just added, with their settings. The plan is then only about the exit
                    nodes filtering their public addresses.
    new_keys        the guest-keys that the command has just made
    may_fall_back   whether to take access away even if the rest of the change can't be made
    """

    cut_off: Sequence[str] = ()
    released: Collection[str] = ()
    edited_guests: Collection[str] = ()
    new_nodes: Collection[str] = ()
    new_keys: Collection[bytes] = ()
    may_fall_back: bool = True


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What the `file` would change on the `fleet`. Here, the file lacks the sections of any guests that are revoked.

    requests     what to ask each chosen node, to have it check its part
    nodes        the changes of settings
    hubs         the changes to the guests that a node serves, and `guest_changes` the same, line by line
    exits        the changes to the exit nodes' filters
    lockouts     the logins of ours that each node's change would cut off
    spared       the guests that carry those logins, which each hub therefore leaves as they are
    recipients   the approved key of each hub that is to get its guest-key
    waiting      the hubs that can't get theirs, and why
    findings     a problem is an obstacle, which forbids any change but taking access away

    The nodes' own review (survey/review.py) adds:

    digests      what each node wants to see again when it gets its settings. A container, which can't, has None.
    methods      how it will take them
    remarks      its warnings
    """

    fleet: Fleet
    file: MeshFile
    scope: Scope
    guard: LockoutGuard
    requests: Mapping[str, GetPlan]
    nodes: Mapping[str, NodeChange]
    hubs: Mapping[str, HubChange]
    guest_changes: Sequence[GuestChange]
    exits: Mapping[str, ExitChange]
    lockouts: Mapping[str, Sequence[Lockout]]
    spared: Mapping[str, Collection[Guest]]
    recipients: Mapping[str, bytes]
    waiting: Mapping[str, str]
    findings: Sequence[Finding]
    digests: Mapping[str, str | None] = field(default_factory=dict)
    methods: Mapping[str, Method] = field(default_factory=dict)
    remarks: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def obstacles(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity is Severity.PROBLEM]

    @property
    def settable(self) -> list[str]:
        """The nodes that differ from the file, and can change their own settings."""
        return [name for name in self.nodes if self.digests[name] is not None]

    @property
    def restarting(self) -> list[str]:
        """The `settable` nodes that restart. That can cut a tunnel, so they are changed in turns."""
        return [name for name in self.settable if self.methods[name].restarts]

    @property
    def immediate(self) -> list[str]:
        """The other `settable` nodes, which are all changed at once."""
        return [name for name in self.settable if not self.methods[name].restarts]

    @property
    def containers(self) -> list[str]:
        """The nodes that differ from the file, but run in containers."""
        return [name for name in self.nodes if self.digests[name] is None]

    @property
    def changing(self) -> list[str]:
        """The nodes whose settings, guests or exit a rollout changes."""
        return list(dict.fromkeys((*self.settable, *self.hubs, *self.exits)))

    @property
    def exit_changes(self) -> list[GuestChange]:
        return [line for change in self.exits.values() for line in change.list_changes()]

    def only_forgets(self, guests: Collection[str]) -> bool:
        """Return whether all that the plan does is to delete these guests, and the routes to them, from the nodes'
        settings. It may also restrict an exit, but not change what a hub serves.

        `revoke` may then carry out the plan, without applying unrelated edits of the file.
        """
        for node in self.nodes.values():
            without_guests = leave_out_guests(node.old, guests, addresses=())
            planned_changes = node.old.diff(node.new)
            permitted_changes = node.old.diff(without_guests)
            if planned_changes != permitted_changes:
                return False
        return not self.hubs and all(change.opens_nothing for change in self.exits.values())

    def is_limited_to(self, old: MeshFile, new: MeshFile) -> bool:
        """Return whether the plan does nothing but carry out the edit from the `old` file to the `new` one.

        Each setting that it changes must go from its value in `old` to its value in `new`, and no hub or exit may
        change. If the user has agreed to the edit, such a plan needs no second confirmation.
        """
        for name, node in self.nodes.items():
            before = old.select(name)
            after = new.select(name)
            for option, old_text, new_text in node.changes:
                if old_text != before.get_explicit(option.name) or new_text != after.get_explicit(option.name):
                    return False
        return not self.hubs and not self.exits


def diff(fleet: Fleet, chosen: Collection[str], scope: Scope) -> Plan:
    """Return what the fleet's file would change on the `chosen` nodes, and on the exit nodes that enforce their rules.
    This asks no node and changes nothing."""
    facts = {name: fleet.facts[name] for name in chosen if name in fleet.facts}
    guard = LockoutGuard(fleet, scope.cut_off)
    lockouts: dict[str, list[Lockout]] = {}
    is_about_whole_file = not scope.edited_guests  # as opposed to a command that only edits some guests
    mistakes = list(_find_idle_assertions(fleet)) if is_about_whole_file else []

    if is_about_whole_file or not scope.may_fall_back:  # removing a guest opens nothing
        mistakes += map(problem, _find_ways_around_assertions(fleet))

    # Go on as if the file lacked the guests that are revoked, which cuts off any that still has its tunnel.
    revoked_guests = []
    for name, entry in fleet.inventory.guests.items():
        if witness := fleet.guest_history.find_witness(entry):  # whoever says that the guest is revoked
            revoked_guests.append(name)
            text = f"according to {witness}, the guest {name} has a key or an address that was revoked for good"
            mistakes.append(problem(f"{text}; update your copy of the file, or delete that section"))
    file = fleet.file.leave_out_guests(revoked_guests) if revoked_guests else fleet.file

    # Compare the guests that each node serves with the file's. This covers every node, since any may be about to become
    # a hub, or to stop being one. `hubs` then keeps only the nodes whose guests change.
    guest_comparisons = {name: HubChange.of(file, node, fleet.now) for name, node in facts.items()}
    known_keys = {guest.public_key for guest in fleet.guest_history.known}
    guest_changes = [line for hub in guest_comparisons.values() for line in hub.list_changes(known_keys)]
    hubs = {line.node: guest_comparisons[line.node] for line in guest_changes}
    spared = {}
    for name, hub in hubs.items():
        # A guest that carries one of our logins keeps its tunnel, and the login is reported as a lock-out.
        spared[name] = guard.list_endangered_guests(hub)
        lockouts[name] = list(spared[name].values())
    mistakes += conflicts.check_guests(file, fleet, guest_comparisons.values(), hubs)

    # Of the hubs that lack their guest-key, the `recipients` will be sent it, and the others are left `waiting`.
    recipients, waiting = _plan_key_deliveries(fleet, hubs, scope)

    # Compare each node's settings with the file's, and prepare the request that has the node review them. It also says
    # which nodes may not relay. Some of `fleet.names` come from nodes, which may be hostile, so only well-formed names
    # are passed on.
    non_relays = tuple(Name(name) for name in fleet.names if NAME_PATTERN.fullmatch(name) and not file.may_relay(name))
    requests = {}
    nodes = {}
    for name, node in facts.items():
        values = tuple(file.select(name).items())
        requests[name] = GetPlan(values=values, non_relays=non_relays, cut_off=tuple(scope.cut_off))
        if changes := list_changes(node.saved_settings, select_changes(file, node)):
            nodes[name] = NodeChange.of(node.saved_settings, changes).on(node, file.inventory)
        lockout = guard.find_lockout(node, predict_settings(file, node), guest_comparisons[name].wanted.guests)
        if lockout and not lockouts.get(name):
            lockouts[name] = [lockout]

    # Compare the exit nodes' filters, which limit what guests reach at the nodes' public addresses.
    exits = {}
    findings = list(list_exit_warnings(file, fleet))
    for change in compare_exits(file, fleet, chosen, scope.released, only=scope.new_nodes):
        endangered = guard.list_endangered_addresses(change)
        exits[change.hub] = change.sparing(endangered)  # the addresses of our logins stay open while the rest closes
        if endangered:
            lockouts.setdefault(change.hub, []).extend(endangered.values())
            findings.append(problem(f"the exit of {change.hub} would cut off your own login"))

    # Warn of whatever in the file probably isn't what was meant, such as a section that matches no node.
    doubts = [*file.list_doubts([*fleet.names, *fleet.tokens]), *describe_missing_routes(file)]
    doubts += describe_idle_names(file, [*fleet.names, *fleet.tokens])
    findings += map(warning, dict.fromkeys(doubts))

    # A plan for new nodes only has the exits filter their public addresses, which no mistake elsewhere may prevent.
    if not scope.new_nodes:
        findings = [*mistakes, *findings]
    return Plan(
        fleet=fleet,
        file=file,
        scope=scope,
        guard=guard,
        requests=requests,
        nodes=nodes,
        hubs=hubs,
        guest_changes=guest_changes,
        exits=exits,
        lockouts={name: logins for name, logins in lockouts.items() if logins},
        spared=spared,
        recipients=recipients,
        waiting=waiting,
        findings=findings,
    )


def _find_idle_assertions(fleet: Fleet) -> Iterator[Finding]:
    """Yield a problem for each assertion in the file that matches no node.

    An assertion states what access must or must not exist. If it matches no node, as after a typo, it could never fail.
    But a revoked node or a former guest is no typo, so those still count as matches.
    """
    revoked: set[str] = set()
    for node in fleet.running.values():
        revoked.update(str(member.name) for member in node.members if member.state == "revoked")
    former_guests = [guest.name.raw for guest in fleet.guest_history.known]

    node_names = [*fleet.names, *fleet.tokens, *sorted(revoked)]
    for mistake in fleet.file.list_idle_assertions(node_names, former_guests):
        yield Finding(Severity.PROBLEM, mistake, check=IDLE_ASSERTION)


def _find_ways_around_assertions(fleet: Fleet) -> Iterator[str]:
    """Yield an error for each must-deny that a gateway would break, because the node has an address in its subnet. The
    file alone can't show that."""
    file = fleet.file
    policies = {name: node.in_force for name, node in fleet.nodes.items() if node.in_force}
    for name, facts in fleet.facts.items():
        policies[name] = read_policy(facts, file.inventory, predict_settings(file, facts))

    for gateway, policy in policies.items():
        residents = [resident for subnet in policy.subnets for resident in fleet.residents.find(gateway, subnet)]
        for name, address in residents:
            for names, denied in file.select_assertions(name, "must-deny"):
                if denied.destination is not None:
                    continue
                assertion = Grant(names, Target(denied.ports, ip_network(address)))
                sources = list_wrong_sources(policy, assertion, is_must_allow=False)
                if source := next((source for source in sources if source not in (name, gateway)), None):
                    access = describe_wrong_access(Grant(names, denied), is_must_allow=False)
                    yield (
                        f"the assertion fails: {source} {access} on {name} at its address {address}, through the "
                        f"gateway {gateway}; give {gateway} rules that leave out that address"
                    )


def _plan_key_deliveries(
    fleet: Fleet, hubs: Mapping[str, HubChange], scope: Scope
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return which hubs can be sent the guest-key that they lack, each with its approved public key, and which can't,
    each with the reason.

    Only an approved node is given a key. Having a login isn't enough: an old version of the mesh file may still have
    the login of a machine that has been stolen and revoked since.
    """
    lacking = {name: hub for name, hub in hubs.items() if hub.missing_key}
    if not lacking:
        return {}, {}
    approved = find_approved_keys(fleet.inventory, fleet.facts, fleet.own.revoked_nodes)
    keys_on_nodes = {node.guest_interface.public_key for node in fleet.facts.values() if node.guest_interface}

    recipients = {}
    waiting = {}
    for name, hub in lacking.items():
        has_local_copy = hub.missing_key in scope.new_keys or hub.missing_key in fleet.own.guest_keys
        can_be_fetched = fleet.own.is_owner and hub.may_fetch_key and hub.missing_key in keys_on_nodes
        if name not in approved:
            waiting[name] = (
                f"its login leads to no running, approved node; after a rebuild, run: wesher-owner add {name}"
            )
        elif has_local_copy or can_be_fetched:
            recipients[name] = approved[name]
        else:
            waiting[name] = (
                "this computer has no copy of it; have an owner who has one run `wesher-owner apply` or, if none has, "
                f"run: wesher-owner guest new-key {name}"
            )
    return recipients, waiting
