"""Make a plan: survey the fleet, compare it with the file, and have each node review its own part."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from wesher.common.config.changes import BY_VARIABLE, Change
from wesher.common.config.mistakes import NAME_PATTERN
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.method import Method
from wesher.common.rpc import protocol
from wesher.common.rpc.protocol import ReviewSettings
from wesher.common.wording.text import Name
from wesher.owner.changes.lockout import LockoutCheck
from wesher.owner.changes.plan import IDLE_ASSERTION, Plan, Review, Scope, diff
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet.gateways import describe_implied_gains
from wesher.owner.local.project import Project, Selection
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.survey.survey import add_paths, add_public_addresses, read_all_facts, survey
from wesher.owner.views.plan import show_findings, show_reviews

UNREADABLE_SETTINGS: Final = "it has settings that this wesher-owner cannot read; see: sudo wesher set"


def make_plan(
    project: Project,
    session: Session,
    file: MeshFile,
    selection: Selection,
    chosen: Collection[str],
    scope: Scope,
    *,
    only_reads: bool = False,
    known_facts: Mapping[str, protocol.Facts] | None = None,
) -> Plan:
    """Return the plan for the `chosen` nodes, to which the session has logged in, once each has reviewed its part, and
    show the plan's warnings.

    The `selection` says which nodes and members to survey, and the `scope` holds the command's other requests.

    A node that objects is set aside in the session. With `only_reads`, the nodes give shorter answers, which suffice to
    show the plan but not to carry it out. A caller that has just surveyed all hosts, with their statements, passes the
    `known_facts`. Raises CommandError if an assertion in the file matches no node.
    """
    # Ask all nodes and not just the selected ones, if any may know of a guest's revocation, or be inside a subnet.
    asked = list(session.hosts if file.inventory.guest_nets or file.advertised_subnets else selection.logins)
    if known_facts is not None:
        facts = dict(known_facts)
    elif only_reads:
        facts = read_all_facts(session, file.inventory, asked)
    else:
        facts = session.survey(asked, with_statements=True)
    facts |= session.survey_failed(asked)  # what root can read on a node whose agent fails, to take access away there
    fleet = survey(project, session, file, selection, facts)
    fleet = add_paths(session, fleet)  # the paths of our logins, for the lock-out check
    fleet = add_public_addresses(session, fleet)  # for the exit nodes' filters

    plan = diff(fleet, chosen, scope)
    # An assertion in the file is *idle* if it matches no node, which ends the command. But if a node has failed, the
    # assertion may name a member that only this node knows. We then go on, and it remains one of the plan's obstacles,
    # which forbid any change except taking access away.
    for finding in plan.obstacles:
        if finding.check == IDLE_ASSERTION and not fleet.failures:
            raise CommandError(finding.text)
    answering = [name for name in chosen if name in fleet.facts]
    show_findings(plan, answering)

    reviews = _collect_reviews(session, plan, answering)
    changes = {}
    for name, change in plan.changes.items():
        reviewed = replace(change, review=reviews.get(name))
        if reviewed.changes_settings or reviewed.changes_more_than_settings or reviewed.lockouts:
            changes[name] = reviewed
    plan = replace(plan, changes=changes)
    show_reviews(plan, reviews)
    return plan


def _collect_reviews(session: Session, plan: Plan, names: Collection[str]) -> dict[str, Review]:
    """Have these nodes check their new settings, and return their answers.

    A node that refuses them is set aside in the session. So is one that isn't in the mesh, or whose change would cut
    off one of our logins.
    """
    fleet = plan.fleet
    file = plan.file
    for name in names:
        # `outsiders` has an error for each host that isn't a node of this mesh. That is only a failure if the mesh has
        # owners, since a host may otherwise get its settings before it joins.
        if name in fleet.outsiders and fleet.inventory.owners and name not in session.failures:
            session.add_failure(name, HostError(fleet.outsiders[name]))
        gains = describe_implied_gains(fleet.facts[name], file.select_policy(name), fleet.inventory)
        if gains and name not in session.failures:
            fix = f"first run: wesher-owner upgrade {name} FILE"
            session.add_failure(name, HostError(f"its wesher is too old for {gains}; {fix}"))
    for name, change in plan.changes.items():
        if change.lockouts:
            session.add_failure(name, HostError(*dict.fromkeys(map(str, change.lockouts))))

    # Each request also says which nodes may not relay. Some of `fleet.names` come from nodes, which may be hostile, so
    # only well-formed names are passed on.
    non_relays = tuple(Name(name) for name in fleet.names if NAME_PATTERN.fullmatch(name) and not file.may_relay(name))
    lockout_check = LockoutCheck(fleet, plan.scope.cut_off)
    requests = {}
    for name in names:
        requests[name] = ReviewSettings(
            values=tuple(file.select(name).items()),
            non_relays=non_relays,
            cut_off=tuple(plan.scope.cut_off),
            own_logins=lockout_check.list_logins(fleet.facts[name]),
        )

    def ask(host: Host) -> protocol.SettingsReview:
        """Return the node's review of its new settings. Raises HostError if it has settings that we can't read."""
        answer = host.ask(requests[host.name], protocol.SettingsReview, TEST_TIMEOUT_S)
        old_settings = Settings(dict(answer.present))  # the node's current values of the settings that would change
        has_unknown_setting = any(variable not in BY_VARIABLE for variable in old_settings)
        # Access rules that we can't read may be replaced by the file's, but not dropped because the file has none.
        drops_unread_rules = old_settings.is_invalid("allow") and not file.select_policy(host.name).is_filtering
        if drops_unread_rules or has_unknown_setting:
            raise HostError(UNREADABLE_SETTINGS)
        return answer

    answers = session.each("planning", ask, names)

    # Each answer has a digest of the change as the node sees it now, and the node wants that digest back when it gets
    # its settings. So the plan must show that very change, and takes the old values from the answer instead of from the
    # survey. The new values are always the file's, whatever the node says.
    reviews = {}
    for name, answer in answers.items():
        new_values = dict(requests[name].values)
        changes = []
        for variable, old_value in dict(answer.present).items():
            changes.append(Change(BY_VARIABLE[variable], old_value, new_values.get(variable, "")))
        node = fleet.facts[name]
        reviews[name] = Review(
            request=requests[name],
            change=SettingsChange.of(node.saved_settings, changes).on(node, fleet.inventory),
            digest=answer.digest,
            method=answer.method or Method.TRIAL,  # if in doubt, take turns
            warnings=answer.warnings,
        )
    return reviews
