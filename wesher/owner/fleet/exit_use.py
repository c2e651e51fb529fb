"""The use that guests make of a node's access rules at its public address, which only their hub has on record."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from wesher.common.connections.entries import Excerpt, RuleUses, clip_rule
from wesher.common.policy.grants import FromGuest, Target
from wesher.common.policy.policy import Policy
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import list_in_file


def add_exit_use(fleet: Fleet, uses: Mapping[str, RuleUses], excerpts: Mapping[str, Excerpt]) -> dict[str, RuleUses]:
    """Return the nodes' `uses` of their rules, with what the hubs' `excerpts` add. A rule that admits a guest with an
    exit isn't idle at a time for which its hub can't vouch."""
    exit_guests: dict[str, list[str]] = {}
    for hub, guest in list_in_file(fleet.inventory):
        if guest.has_exit:
            exit_guests.setdefault(hub, []).append(guest.name.raw)

    result = {}
    for name, answer in uses.items():
        policy = Policy.of(fleet.facts[name].settings_in_force)
        last_used: dict[str, int] = {}
        doubtful_until: dict[str, int] = {}
        for hub, guests in exit_guests.items():
            exit_filter = fleet.configs[hub].exit_filter if hub in fleet.facts else None
            addresses = {entry.address for entry in exit_filter.entries if entry.node == name} if exit_filter else None
            if hub == name or addresses == set():  # this hub doesn't apply the node's rules
                continue

            excerpt = excerpts.get(hub, Excerpt())
            for entry in excerpt.connections:
                if entry.is_admitted and entry.source is not None and entry.destination in (addresses or ()):
                    for rule in _list_rules(policy, entry.source.raw, Target(entry.ports)):
                        last_used[rule] = max(entry.last, last_used.get(rule, 0))

            gaps = [gap for gap in excerpt.gaps if gap.may_hide_admissions]
            for guest_name in guests:
                ends = [gap.last for gap in gaps if gap.source is None or gap.source.raw == guest_name]
                end = answer.now if excerpt.surroundings is None else max(ends, default=0)
                for rule in _list_rules(policy, guest_name, Target()):
                    doubtful_until[rule] = max(end, doubtful_until.get(rule, 0))

        updated = []
        for use in answer.uses:
            used_at = max(use.last_used or 0, last_used.get(use.rule, 0))
            idle_since = max(use.idle_since, used_at, doubtful_until.get(use.rule, 0))
            updated.append(replace(use, last_used=used_at or None, idle_since=idle_since))
        result[name] = replace(answer, uses=tuple(updated))
    return result


def _list_rules(policy: Policy, guest: str, target: Target) -> list[str]:
    """Return the rules that open any of the `target` on the node itself to the guest, as `RuleUse` has them."""
    grants = [grant for grant in policy.list_grants(FromGuest(guest)) if grant.target.destination is None]
    return [clip_rule(str(grant)) for grant in grants if grant.target.intersect(target)]
