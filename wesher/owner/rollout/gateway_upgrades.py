"""Name what an upgrade changes in the subnets behind the gateways, and get the user's consent.

Under wesher 1.0, a rule without a destination also opens a gateway's subnets (common/policy/implied.py). The new
release's installer checks that on each node too, and only goes ahead if it finds the file that `locate_consent` names.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence

from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import Grant
from wesher.common.policy.implied import implies_subnets, list_implied, locate_consent
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.gateways import is_old_member, list_open_subnets
from wesher.owner.fleet.guests import drop_guest_nets
from wesher.owner.remote.session import Session, read_roots_facts, read_running
from wesher.owner.remote.ssh import Host
from wesher.owner.views.effects import GroupNames


def confirm_gateways(
    session: Session, file: MeshFile, version: str, chosen: Collection[str], skipped: Collection[str], *, yes: bool
) -> None:
    """Show what the release `version` closes or opens behind the gateways, and have the user agree for the `chosen`
    nodes. The `skipped` nodes and the members without a login are upgraded in another way, so they are only shown.

    Raises CommandError if the user declines.
    """
    is_going_back = implies_subnets(version)
    working = [name for name in (*chosen, *skipped) if name not in session.failures]
    facts, _ = session.try_each(read_roots_facts, working)  # one that can't tell is stopped by its installer

    implied = {}
    for name, node in facts.items():
        if node.separates_subnets == is_going_back:
            policy = Policy.of(node.saved_settings)
            implied[name] = list_implied(policy.rules, list_open_subnets(node, policy, file.inventory))
    asked = [name for name in chosen if implied.get(name)]

    nodes, _ = session.try_each(read_running, session.working)
    for member in census.list_others(nodes.values(), known=session.hosts):
        if member.is_expected and is_old_member(member) != is_going_back:
            subnets = drop_guest_nets(member.subnets, file.inventory)
            implied[str(member.name)] = list_implied(file.select_policy(member.name.raw).rules, subnets)

    parts = _describe_changes({name: grants for name, grants in implied.items() if grants}, file, version)
    if not asked:
        terminal.say(*parts)
        return
    question = f"{'Open' if is_going_back else 'Close'} this behind {abbreviate_list(asked)}?"
    terminal.confirm(question, *parts, is_given=yes, no="nothing was upgraded")

    def pass_on_consent(host: Host) -> None:
        host.run_ok(["touch", locate_consent(implied[host.name])])

    if not is_going_back:
        session.each("passing on your consent", pass_on_consent, asked)


def _describe_changes(implied: Mapping[str, Sequence[Grant]], file: MeshFile, version: str) -> list[terminal.Shown]:
    """Return a table of what each gateway's rules imply and, if that is about to close, the rules that keep it open."""
    if not implied:
        return []
    groups = GroupNames(file.inventory)
    is_going_back = implies_subnets(version)
    verb = "opens" if is_going_back else "closes"

    rows = []
    remedies = []
    for name, grants in implied.items():
        grouped = [grant.with_names([groups.describe(grant.names)]) for grant in grants]
        rows += [(name, f"{verb} {grant.target} to {'+'.join(grant.names)}") for grant in grouped]
        remedies.append(f"    {name}: allow = {json.dumps([str(grant) for grant in grouped])}")

    scope = "also opens a gateway's subnets" if is_going_back else "only opens the gateway itself"
    parts: list[terminal.Shown] = [
        f"In wesher {version}, a rule without a destination {scope}.",
        "",
        terminal.Table(("GATEWAY", "EFFECT"), rows),
    ]
    if not is_going_back:
        parts += ["", "To keep any of it open, first add these rules to the gateway's section, and apply the file:"]
        parts += remedies
    return parts
