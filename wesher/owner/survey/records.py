"""Ask the nodes for their records of who connected."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from privhelper.bounds import Address
from wesher.common.connections.entries import MAX_CLOCK_ERROR_S, Excerpt, Gap, GetRuleUses, RuleUses, SearchRecord
from wesher.common.host import clock
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.owner.fleet import census
from wesher.owner.fleet.connections import (
    MeshRecord,
    add_unrouted_gap,
    list_masquerades,
    name_guests,
    select_guest_nets,
)
from wesher.owner.fleet.detours import Detours
from wesher.owner.fleet.exit_use import add_exit_use
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.former_nodes import choose_witnesses, list_former_nodes
from wesher.owner.fleet.members import list_members_without_login
from wesher.owner.local.project import list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, TooOld

_HARMLESS_SKEW_S: Final = 10  # the record's times are no more exact, and the measurement includes the request's travel


def search_mesh(
    session: Session,
    file: MeshFile,
    facts: Mapping[str, Facts],
    question: SearchRecord,
    *,
    names: Sequence[str],
    targets: Sequence[str] | None,
    guests: Mapping[Address, str],
) -> MeshRecord:
    """Return what the nodes have on record for the `question`, with a gap for each record that is out of reach.

    names     the present nodes in question
    targets   their patterns, if the question is about reaching those nodes at whatever address
    guests    the names of the file's present and former guests
    """
    inventory = file.inventory
    logins = list_logins(inventory)
    members = list_members_without_login(inventory, census.list_running(facts).values(), logins)
    now = int(clock.wall())
    witnesses = choose_witnesses(facts)
    detours = Detours(file, facts, members, question, now)

    answers = _search_records(session, question, names, facts, now, witnesses)
    if targets is None:
        excerpts = {name: detours.add_exit_gap(name, answers[name], question.all_destinations) for name in names}
    else:
        # Ask every other node about the targets' addresses outside the mesh, since any may have been a gateway.
        addresses = list(detours.list_outer_addresses(answers))
        destinations = tuple(dict.fromkeys(sighting.network.network_address for sighting in addresses))
        others = [name for name in (*logins, *members) if [name] != names] if destinations else []
        further = _search_records(session, replace(question, destinations=destinations), others, facts, now, witnesses)
        excerpts = detours.merge(answers, addresses, further)
        answers = further | answers

    testimonies = [answers[name] for name in witnesses if name in answers]
    other_gaps = [
        *list_former_nodes(file, facts, testimonies, question, targets=targets or ["*"], covered=excerpts, now=now),
        *list_masquerades(inventory, guests, answers, question, now),
    ]

    guest_nets = select_guest_nets(inventory, list(guests) if question.sources is None else question.addresses)
    for name, excerpt in excerpts.items():
        other_nets = [net for hub, net in guest_nets.items() if hub.lower() != name.lower()]
        excerpts[name] = add_unrouted_gap(name_guests(excerpt, guests), other_nets, question.since, now)
    return MeshRecord(question.since, now, excerpts, other_gaps)


def _search_records(
    session: Session,
    question: SearchRecord,
    names: Iterable[str],
    facts: Mapping[str, Facts],
    now: int,
    witnesses: Collection[str],
) -> dict[str, Excerpt]:
    """Return the answer of each of these nodes. For one that gives none, it is a gap that says why, and a node that
    fails is also set aside. The `witnesses` among them also list the nodes that they have seen."""

    def make_gap(reason: str) -> Excerpt:
        return Excerpt(gaps=(Gap(first=question.since, last=now, reason=reason),))

    def ask(host: Host) -> Excerpt:
        own_question = replace(question, with_nodes=host.name in witnesses)
        skew_s = facts[host.name].clock_skew_s
        if _HARMLESS_SKEW_S < skew_s <= MAX_CLOCK_ERROR_S:  # its clock may be the slow one
            own_question = replace(own_question, since=max(0, question.since - skew_s))

        try:
            excerpt = host.ask(own_question, Excerpt, TEST_TIMEOUT_S)
        except TooOld:
            return make_gap("old")
        if skew_s > MAX_CLOCK_ERROR_S:  # it has searched another period than we mean
            return replace(excerpt, gaps=(*make_gap("skew").gaps, *excerpt.gaps))
        return excerpt

    names = list(names)
    answers = session.each("searching its record", ask, [name for name in names if name in facts])
    return {
        name: answers.get(name) or make_gap("unreachable" if name in session.hosts else "nologin") for name in names
    }


def add_rule_uses(session: Session, fleet: Fleet) -> Fleet:
    """Return the fleet with the use of the rules, from the nodes with a login that have rules and can tell."""
    filtering = [name for name, node in fleet.running.items() if node.allow and name not in session.failures]
    uses, _ = session.try_each(lambda host: host.ask(GetRuleUses(), RuleUses, TEST_TIMEOUT_S), filtering)

    def ask_about_exit(host: Host) -> Excerpt:
        addresses = tuple(fleet.configs[host.name].exit_filter.describe_addresses())
        return host.ask(SearchRecord(since=0, destinations=addresses), Excerpt, TEST_TIMEOUT_S)

    hubs = [name for name, config in fleet.configs.items() if config.exit_filter.entries]
    excerpts, _ = session.try_each(ask_about_exit, [hub for hub in hubs if hub not in session.failures])
    return replace(fleet, rule_uses=add_exit_use(fleet, uses, excerpts))
