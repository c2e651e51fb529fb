"""Apply a change of wesher-owner's that only takes access away, without giving the agent or another node a veto.

An ordinary change is rolled back unless the agent and the other nodes answer afterwards. Here that would let a hung or
hostile agent, or a laptop that falls asleep, keep a stolen device in. It would also prove nothing, because no access
rule applies to the packets that a trial sends. Two other things protect the administrator: wesher-owner checks the
paths of its own logins, and the node reviews the connections of those in advance.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import suppress

from wesher.admin.settings.applying import Outcome, describe_reload, describe_restart, list_other_units
from wesher.admin.settings.clients import list_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import Proposal, UnknownConnections, get_daemon, review_rules
from wesher.admin.settings.service import restart, start_supervisor_if_abandoned
from wesher.common.config.options import describe_value
from wesher.common.host.signals import ignore_signals
from wesher.common.output.messages import CommandError
from wesher.common.policy.narrowing import only_narrows
from wesher.launcher.helper.reload import ReloadFailed


def is_narrowing(proposal: Proposal) -> bool:
    """Return whether the proposal changes a running node, and only to take access away."""
    if not proposal.changed or not proposal.is_running:
        return False
    try:
        if not only_narrows(proposal.settings, proposal.new_settings):
            return False
    except ValueError:  # the present settings are invalid, so this is a repair
        return False

    # Only a trial can tell whether a login to this host's address in a subnet depends on the route.
    return not any(proposal.drops_subnet_of(client) and proposal.protects(client) for client in list_clients())


def review_narrowing(proposal: Proposal, cut_off: Collection[str]) -> Iterator[str]:
    """Yield warnings about the proposal. Raises CommandError if it is known to cut off a connection that the proposal
    `protects`, and whose source isn't in `cut_off`."""
    try:
        yield from review_rules(proposal, cut_off, force=False)
    except UnknownConnections:
        yield "its agent does not answer, so the new rules may cut off open connections"


def apply_narrowing(unit: str, file: SettingsFile, proposal: Proposal) -> Outcome:
    """Put settings in force that only take access away: in place or, if that fails, with a restart. Raises OSError if
    a file can't be written.

    If the restart fails before the helper has put the settings in force, restore the old ones and raise CommandError.
    A later failure is only a warning, because a hostile agent could otherwise get the access back by failing.
    """
    began = time.time()
    start_supervisor_if_abandoned(unit, file)  # a separate process, which rolls back if this one dies
    ignore_signals()
    file.begin_trial(proposal.text)

    if proposal.reload is not None:
        with suppress(ReloadFailed):
            proposal.reload.carry_out()
            file.note_in_force()
            file.end_trial()
            return describe_reload(proposal)

    fault = restart(unit, list_other_units(proposal))
    if fault and not _has_helper_applied(proposal):
        file.restore()
        remaining_fault = restart(unit)
        file.end_trial()
        message = f"with these settings, {fault}. The previous ones are back"
        if remaining_fault:
            message += f", but {remaining_fault}"
        raise CommandError(message)

    file.end_trial()
    warnings = [f"the new settings are in force, but {fault}"] if fault else []
    return describe_restart(unit, proposal, began, warnings, is_tested=False)


def _has_helper_applied(proposal: Proposal) -> bool:
    """Return whether a helper has published the new rules and guests, which it does once they are in the kernel."""
    helper = get_daemon(proposal.settings).settings
    # An agent can make its helper exit, so `recall` also accepts what a stopped helper has published. But a node's
    # first rules may be too much for its kernel, so then the helper must still be running.
    had_rules = proposal.old_policy.is_filtering
    read_published = helper.recall if had_rules else helper.find

    if read_published("interface") is None:
        return False
    if (read_published("allow") or "") != proposal.new_policy.format_rules():
        return False
    return (read_published("guests") or "") == describe_value(proposal.options.guests)
