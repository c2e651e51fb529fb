"""A node's part of `wesher-owner access`, in lines that awk can read. It answers only for itself:

open                          it has no access rules
rule PORTS PATTERN            for each of its rules, where PORTS may be `all`
admits PORTS PATTERN NAME     for each other node that the rule matches
unsigned-node NAME            for each of those that needs no certificate
own-guest PORTS PATTERN NAME  for each of its own guests that reaches it; without rules, PATTERN is `-`
guest NAME NODE               for each other node that one of its guests may reach, with this node's rights
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from privhelper.options import AccessRule
from privhelper.rules import covers
from wesher.control.command_answers import ListedMember
from wesher.gateway.guests import Guest, select_rules
from wesher.options import describe_value
from wesher.settings.access import is_named
from wesher.text import Name


def list_access(
    own_name: str, rules: Sequence[AccessRule], members: Sequence[ListedMember], guests: Sequence[Guest]
) -> Iterator[str]:
    """`members` include this node. One that is offline counts, because it has its rights again when it returns."""
    nodes = [one for one in members if one.state != "revoked" and one.overlay_addr is not None]
    others = [one for one in nodes if one.name.raw != own_name]
    reached = {
        guest: [one for one in nodes if one.overlay_addr and covers(guest.reach, one.overlay_addr)] for guest in guests
    }
    visitors = [guest for guest in guests if any(one.name.raw == own_name for one in reached[guest])]
    if not rules:
        yield "open"
        yield from (f"own-guest all - {Name(guest.name)}" for guest in visitors)
    for rule in rules:
        head = f"{describe_value((rule,)).partition(':')[2] or 'all'} {rule.pattern}"
        yield f"rule {head}"
        yield from (f"admits {head} {one.name}" for one in others if is_named(rule, one))
        yield from (f"own-guest {head} {Name(guest.name)}" for guest in visitors if select_rules(guest, [rule]))
    yield from (f"unsigned-node {one.name}" for one in others if rules and not one.approved)
    for guest in guests:
        yield from (f"guest {Name(guest.name)} {one.name}" for one in reached[guest] if one.name.raw != own_name)
