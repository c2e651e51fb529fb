"""Compare a mesh file with a fleet. `plan` shows the result, and `apply` and the commands that edit the file carry it
out, in the rounds of rounds.py.

A mistake that one node finds, or a node that fails, stops the change everywhere. But that must never leave access open
which the file takes away. So a plan that has obstacles can still bring each node to its `interim` configuration.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import ip_network
from typing import Final

from wesher.common.findings import Finding, Severity, problem, warning
from wesher.common.mesh_file.parser import MeshFile, describe_wrong_access, list_wrong_sources
from wesher.common.node_config.config import NodeConfig, list_exit_guests, read_config
from wesher.common.node_config.narrowing import Spared, narrow
from wesher.common.policy.grants import Grant, Target
from wesher.common.policy.method import Method
from wesher.common.rpc.protocol import Apply, Facts, ReviewSettings
from wesher.owner.changes import conflicts
from wesher.owner.changes.desired import desire, desire_node, leave_out_guests, list_exit_nodes
from wesher.owner.changes.keys import KeyDelivery, plan_key_delivery
from wesher.owner.changes.lockout import Lockout, LockoutCheck
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.gateways import read_policy
from wesher.owner.fleet.guest_routes import describe_missing_routes
from wesher.owner.fleet.guests import find_expiry_problem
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
    opened          the nodes whose filtering the user has agreed to turn off
    may_fall_back   whether to take access away even if the rest of the change can't be made
    """

    cut_off: Sequence[str] = ()
    released: Collection[str] = ()
    edited_guests: Collection[str] = ()
    new_nodes: Collection[str] = ()
    new_keys: Collection[bytes] = ()
    opened: Collection[str] = ()
    may_fall_back: bool = True


@dataclass(frozen=True, kw_only=True)
class Review:
    """A node's own answer to the `request` for its new settings.

    change     the settings that change, with the old values as the node has given them in this answer
    digest     what it wants to see again when it gets them. A container, which can't, has None.
    method     how it will take them
    """

    request: ReviewSettings
    change: SettingsChange
    digest: str | None
    method: Method
    warnings: Sequence[str]

    def make_request(self, *, may_open: bool) -> Apply:
        """Return the request that gives the node its settings, and that it refuses if those have changed since its
        review. `may_open` is the user's consent to leaving all its ports open."""
        return Apply(
            values=self.request.values,
            non_relays=self.request.non_relays,
            cut_off=self.request.cut_off,
            own_logins=self.request.own_logins,
            digest=self.digest or "",
            may_open=may_open,
            may_restart=self.method.restarts,
        )


@dataclass(frozen=True, kw_only=True)
class NodeChange:
    """What the node `name` has at the time `now`, and what it should have.

    lockouts   the logins of ours that the change would cut off, which forbid it
    spared     what those depend on, and what `interim` therefore keeps
    key        the guest-key that it lacks, if any
    review     what it says about its new settings. Without one, those aren't sent.
    """

    name: str
    now: float
    present: NodeConfig
    wanted: NodeConfig
    spared: Spared = field(default_factory=Spared)
    lockouts: Sequence[Lockout] = ()
    key: KeyDelivery | None = None
    review: Review | None = None

    @cached_property
    def interim(self) -> NodeConfig:
        """The configuration that only allows what the node allows both before and afterwards."""
        return narrow(self.present, self.wanted, self.spared, self.now)

    @property
    def changes_settings(self) -> bool:
        return self.review is not None and bool(self.review.change.changes)

    @property
    def changes_more_than_settings(self) -> bool:
        return replace(self.present, settings=self.wanted.settings) != self.wanted

    @property
    def changes_hub(self) -> bool:
        return self.present.hub != self.wanted.hub

    @property
    def keeps_guests(self) -> bool:
        """Whether any guest keeps its tunnel to this node, for another reason than that it is spared."""
        return bool(narrow(self.present, self.wanted, Spared(), self.now).hub.guests)

    @property
    def is_waiting(self) -> bool:
        """Whether the node lacks its guest-key, and can't get it now."""
        return self.key is not None and bool(self.key.obstacle)


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What the `file` would change on the `fleet`. Here, the file lacks the sections of any guests that are revoked.

    changes    by node. Once the nodes have reviewed their parts (survey/review.py), those with nothing to do are gone.
    findings   a problem is an obstacle, which forbids any change but taking access away
    """

    fleet: Fleet
    file: MeshFile
    scope: Scope
    changes: Mapping[str, NodeChange]
    findings: Sequence[Finding]

    @property
    def obstacles(self) -> list[Finding]:
        return [finding for finding in self.findings if finding.severity is Severity.PROBLEM]

    def with_obstacles(self, *texts: str) -> Plan:
        return replace(self, findings=[*self.findings, *map(problem, texts)])

    @cached_property
    def reviews(self) -> Mapping[str, Review]:
        """The reviews of the nodes whose settings differ from the file."""
        return {
            name: change.review for name, change in self.changes.items() if change.review and change.changes_settings
        }

    @property
    def settable(self) -> list[str]:
        """The nodes whose settings differ from the file, and that can change them."""
        return [name for name, review in self.reviews.items() if review.digest is not None]

    @property
    def containers(self) -> list[str]:
        """The nodes whose settings differ from the file, but that run in containers."""
        return [name for name, review in self.reviews.items() if review.digest is None]

    @property
    def changing(self) -> list[str]:
        """The nodes that a rollout changes."""
        return list(dict.fromkeys((*self.settable, *self.changing_more_than_settings)))

    @property
    def changing_more_than_settings(self) -> list[str]:
        return [name for name, change in self.changes.items() if change.changes_more_than_settings]

    def list_left_open(self) -> list[str]:
        """Return the nodes whose guests may keep access that the file takes away, even at the `interim` target."""
        names = []
        for name, change in self.changes.items():
            # A hub with an expiry problem can't be relied on to cut off its guests when they expire.
            is_unreliable = change.changes_hub and find_expiry_problem(self.file.inventory, self.fleet.facts[name])
            if change.spared.guests or change.spared.public_addresses or is_unreliable:
                names.append(name)
        return names

    def list_unfinished_parts(self, facts: Facts, now: float) -> list[str]:
        """Return those parts of a node's `NodeConfig` that the plan changes, and that still aren't as wanted, going by
        the `facts` that the node has reported after the rollout."""
        change = self.changes[facts.name.raw]
        planned = change.present.list_differing_parts(change.wanted)
        wanted = replace(desire_node(self.file, facts, now), exit_filter=change.wanted.exit_filter)
        return [part for part in read_config(facts).list_differing_parts(wanted) if part in planned]

    def only_forgets(self, guests: Collection[str]) -> bool:
        """Return whether all that the plan does is to delete these guests, and the routes to them, from the nodes'
        settings. It may also narrow an exit, but not change what a hub serves.

        `revoke` may then carry out the plan, without applying unrelated edits of the file.
        """
        for review in self.reviews.values():
            old = review.change.old
            if old.diff(review.change.new) != old.diff(leave_out_guests(old, guests, addresses=())):
                return False

        for change in self.changes.values():
            present = change.present
            wanted_filter = change.wanted.exit_filter
            if replace(present, settings=change.wanted.settings, exit_filter=wanted_filter) != change.wanted:
                return False
            narrowed_filter = present.exit_filter.narrow(wanted_filter.entries)
            if not wanted_filter.is_same_for(list_exit_guests(present), narrowed_filter):
                return False
        return True

    def is_limited_to(self, old: MeshFile, new: MeshFile) -> bool:
        """Return whether the plan does nothing but carry out the edit from the `old` file to the `new` one.

        Each setting that it changes must go from its value in `old` to its value in `new`, and nothing else may change.
        If the user has agreed to the edit, such a plan needs no second confirmation.
        """
        for name, review in self.reviews.items():
            before = old.select(name)
            after = new.select(name)
            for option, old_text, new_text in review.change.changes:
                if old_text != before.get_explicit(option.name) or new_text != after.get_explicit(option.name):
                    return False
        return not self.changing_more_than_settings


def diff(fleet: Fleet, chosen: Collection[str], scope: Scope) -> Plan:
    """Return what the fleet's file would change on the `chosen` nodes, and on the exit nodes that enforce their rules.
    This asks no node and changes nothing."""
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

    lockout_check = LockoutCheck(fleet, scope.cut_off)
    changes = {}
    for name, wanted in desire(file, fleet, chosen, scope.released, only=scope.new_nodes).items():
        spared, lockouts = lockout_check.judge(fleet.facts[name], wanted)
        change = NodeChange(
            name=name, now=fleet.now, present=fleet.configs[name], wanted=wanted, spared=spared, lockouts=lockouts
        )
        if change.changes_hub:
            change = replace(change, key=plan_key_delivery(fleet, name, scope.new_keys))
        changes[name] = change
    chosen_hubs = {name: changes[name].wanted.hub for name in chosen if name in changes}
    mistakes += conflicts.check_guests(file, fleet, chosen_hubs)

    findings = []
    for name in list_exit_nodes(file):
        if not fleet.is_in_mesh(name):
            findings.append(warning(f"the exit of {name} was not checked, and may let through what the rules close"))
        elif name in changes and changes[name].spared.public_addresses:
            findings.append(problem(f"the exit of {name} would cut off your own login"))

    # Warn of whatever in the file probably isn't what was meant, such as a section that matches no node.
    doubts = [*file.list_doubts([*fleet.names, *fleet.tokens]), *describe_missing_routes(file)]
    doubts += describe_idle_names(file, [*fleet.names, *fleet.tokens])
    findings += map(warning, dict.fromkeys(doubts))

    # A plan for new nodes only has the exits filter their public addresses, which no mistake elsewhere may prevent.
    if not scope.new_nodes:
        findings = [*mistakes, *findings]
    return Plan(fleet=fleet, file=file, scope=scope, changes=changes, findings=findings)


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
