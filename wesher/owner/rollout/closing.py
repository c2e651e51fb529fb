"""Take access away on each node that root can reach, whatever is wrong with the others.

This is what `apply` falls back on when it can't make its whole change, and `revoke` when a serving node doesn't answer.
Each node gets only the part of its change that closes something (common/access/narrowing.py), and no node waits for
another, or for its agent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from wesher.common.config.changes import BY_VARIABLE, list_changes
from wesher.common.config.settings import Settings
from wesher.common.policy.narrowing import leaves_open, narrow
from wesher.common.rpc.protocol import Apply, Done, Facts, GetPlan, Plan
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.remote.session import Session, check_mesh, read_roots_facts
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, TEST_TIMEOUT_S, Host, HostError, InContainer
from wesher.owner.views.effects import Update

_MAX_RESTARTS: Final = 8  # at a time


@dataclass(eq=False)
class Closing:
    """Takes access away on several nodes: first call `plan`, and then `carry_out`. Given a node's facts,
    `select_wanted` returns all the settings that it should have."""

    session: Session
    guard: LockoutGuard
    select_wanted: Callable[[Facts], Mapping[str, str]]
    updates: dict[str, Update] = field(default_factory=dict)
    still_open_nodes: list[str] = field(default_factory=list)  # those on which something remains open

    def plan(self, nodes: Iterable[Facts]) -> None:
        """Fill `updates` with the changes that would take access away on each node, and `still_open_nodes` with the
        nodes on which something would remain open. A node that can't make its change is also marked as failed in the
        session."""
        for node in nodes:
            try:
                changes = self._narrow(node)
            except HostError as error:
                self._give_up(node.name.raw, error)
                continue

            settings = dict(node.settings)
            if self._stays_partly_open(node, settings | changes):
                self.still_open_nodes.append(node.name.raw)
            if changes:
                self.updates[node.name.raw] = Update.of(settings, list_changes(settings, changes))

        # Ask each node whether it accepts its update, and drop those that are refused. The user must not be offered
        # what a node will refuse, such as a rule that cuts off an open connection.
        _, refusals = self.session.try_each(self._ask_for_plan, self.updates)
        for name, refusal in refusals.items():
            del self.updates[name]
            self._give_up(name, refusal)

    def _stays_partly_open(self, node: Facts, narrowed: Mapping[str, str]) -> bool:
        """Return whether the node still allows more than it should with the `narrowed` settings, or has to keep a guest
        that one of our logins comes from."""
        wanted = self.select_wanted(node)
        if leaves_open(Settings(narrowed), Settings(wanted)):
            return True
        return self.guard.keep_guests(node, wanted) != wanted

    def carry_out(self) -> list[str]:
        """Make the planned changes, and return the nodes that have closed something."""
        activity = "taking access away"
        terminal.announce(list(self.updates), activity)

        def close(host: Host) -> Done:
            with terminal.track(host.name, activity):
                request, warnings = self._ask_for_plan(host)
                terminal.quote(host.name, warnings)
                return host.ask(request, Done, CHANGE_TIMEOUT_S)

        answers, failures = self.session.try_each(close, self.updates, limit=_MAX_RESTARTS)
        closed = []
        for name, answer in answers.items():
            terminal.quote(name, answer.warnings)
            if answer.needs_restart:
                self.still_open_nodes.append(name)
            else:
                closed.append(name)
        for name, error in failures.items():
            self._give_up(name, error)
        return closed

    def _give_up(self, name: str, error: HostError) -> None:
        self.session.add_failure(name, error)
        self.still_open_nodes.append(name)

    def _ask_for_plan(self, host: Host) -> tuple[Apply, Sequence[str]]:
        """Return the request that closes the node, and its warnings. Raises HostError if it refuses.

        The settings are read afresh, because older ones could reopen what a colleague has just closed.
        """
        node = read_roots_facts(host)
        changes = self._narrow(node)
        from_file = {variable: value for variable, value in node.settings if variable in node.from_file}
        values = tuple((from_file | changes).items())
        cut_off = tuple(self.guard.cut_off)

        plan = host.ask(GetPlan(values=values, cut_off=cut_off), Plan, TEST_TIMEOUT_S)
        return Apply(values=values, cut_off=cut_off, digest=plan.digest or ""), plan.warnings

    def _narrow(self, node: Facts) -> dict[str, str]:
        """Return the part of the node's change that takes access away. Raises HostError if that would cut off one of
        our logins, if the node runs in containers or isn't in the mesh, or if its settings can't be read."""
        if self.guard.inventory.owners:
            check_mesh(self.session.hosts[node.name.raw], node, self.guard.inventory)

        present = {variable: value for variable, value in node.settings if variable in BY_VARIABLE}
        try:
            wanted = self.guard.keep_guests(node, self.select_wanted(node))
            changes = narrow(Settings(present), Settings(wanted))
            if changes:
                self.guard.check_settings(node, present | changes, node.guests)  # raises if a login is cut off
        except ValueError:
            raise HostError("it has settings that this wesher-owner cannot read; see: sudo wesher set") from None

        if changes and node.is_container:
            variables = " ".join(f"{variable}={value}" for variable, value in changes.items())
            raise InContainer(
                f"it runs in containers; to take access away, recreate both of wesher's with: {variables}"
            )
        return changes


def describe_outcome(closed: Sequence[str], left: Sequence[str]) -> str:
    """Return the lines that follow the error of a command which could only close things, or not even that."""
    lines = []
    if closed:
        lines.append(f"Access has been taken away on {abbreviate_list(closed, 20)} all the same.")
    if left:
        lines.append(f"Whatever should be closed on {abbreviate_list(left, 20)} may STILL be open.")
    return "\n".join(lines)
