"""Take access away on each node that root can reach, whatever is wrong with the others.

This is what `apply` falls back on when it can't make its whole change, and `revoke` when a hub doesn't answer. Each
node gets only the part of its change that closes something (changes/closing.py), and no node waits for another, or for
its agent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from wesher.common.config.settings import Settings
from wesher.common.policy.method import Method
from wesher.common.rpc.protocol import Apply, Done, Facts, GetPlan, Plan
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.closing import Closure, plan_closure
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.changes.nodes import NodeChange
from wesher.owner.remote.session import Session, check_mesh, read_roots_facts
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, TEST_TIMEOUT_S, Host, HostError, InContainer
from wesher.owner.survey.review import UNREADABLE_SETTINGS

_MAX_RESTARTS: Final = 8  # at a time


@dataclass(eq=False)
class Closing:
    """Takes access away on several nodes: first call `plan`, and then `carry_out`.

    Given a node's facts, `select_wanted` returns all the settings that it should have. A node's `Closure` is the part
    of the change to those settings that takes access away. The `guard` is the lock-out guard.
    """

    session: Session
    guard: LockoutGuard
    select_wanted: Callable[[Facts], Settings]
    changes: dict[str, NodeChange] = field(default_factory=dict)
    still_open_nodes: list[str] = field(default_factory=list)  # those on which something remains open
    _restarting: list[str] = field(default_factory=list)  # those that can't make their change in place

    def plan(self, nodes: Iterable[Facts]) -> None:
        """Fill in `changes` and `still_open_nodes`. A node that can't make its change is set aside in the session."""
        for node in nodes:
            name = node.name.raw
            try:
                closure = self._plan_node(node)
            except HostError as error:
                self._give_up(name, error)
                continue
            if closure.stays_open:
                self.still_open_nodes.append(name)
            if closure.change.changes:
                self.changes[name] = closure.change

        # The user must not be offered what a node will refuse, such as a rule that cuts off an open connection.
        reviews, refusals = self.session.try_each(self._ask_for_review, self.changes)
        self._restarting = [name for name, (_, review) in reviews.items() if (review.method or Method.CLOSE).restarts]
        for name, refusal in refusals.items():
            del self.changes[name]
            self._give_up(name, refusal)

    def carry_out(self) -> list[str]:
        """Make the planned changes, and return the nodes on which they are now in force. A node that fails, or that
        still needs a restart, is added to `still_open_nodes`."""
        activity = "taking access away"
        terminal.announce(list(self.changes), activity)

        def close(host: Host) -> Done:
            with terminal.track(host.name, activity):
                request, review = self._ask_for_review(host)
                terminal.quote(host.name, review.warnings)
                return host.ask(request, Done, CHANGE_TIMEOUT_S)

        in_place = [name for name in self.changes if name not in self._restarting]
        answers, failures = self.session.try_each(close, in_place)
        later_answers, later_failures = self.session.try_each(close, self._restarting, limit=_MAX_RESTARTS)

        closed = []
        for name, answer in (answers | later_answers).items():
            terminal.quote(name, answer.warnings)
            if answer.needs_restart:  # the new settings are saved, but not yet in force
                self.still_open_nodes.append(name)
            else:
                closed.append(name)
        for name, error in (failures | later_failures).items():
            self._give_up(name, error)
        return closed

    def _give_up(self, name: str, error: HostError) -> None:
        self.session.add_failure(name, error)
        self.still_open_nodes.append(name)

    def _ask_for_review(self, host: Host) -> tuple[Apply, Plan]:
        """Have the node check the change that only takes access away. Return the request that makes it, and the node's
        answer. Raises HostError if the node refuses.

        Its settings are read afresh, because older ones could reopen what a colleague has just closed.
        """
        node = read_roots_facts(host)
        closure = self._plan_node(node)
        changes = {change.option.env_var: change.new for change in closure.change.changes}

        # A request stands for all that the mesh file has for the node, so it must also repeat the settings that the
        # node has from the file already, and that aren't changing.
        from_file = {variable: value for variable, value in node.settings if variable in node.from_file}
        values = tuple((from_file | changes).items())
        cut_off = tuple(self.guard.cut_off)  # from --cut-off: the logins that the user is prepared to lose

        # With the review's digest, the node refuses the request if it would no longer do what was reviewed.
        review = host.ask(GetPlan(values=values, cut_off=cut_off), Plan, TEST_TIMEOUT_S)
        return Apply(values=values, cut_off=cut_off, digest=review.digest or ""), review

    def _plan_node(self, node: Facts) -> Closure:
        """Return how the node takes access away. Raises HostError if that would cut off one of our logins, if the node
        runs in containers or isn't in the mesh, or if its settings can't be read."""
        fleet = self.guard.fleet
        name = node.name.raw
        if fleet.inventory.owners:
            check_mesh(self.session.hosts[name], node, fleet.inventory)

        # If the saved access rules are invalid, the node still runs with its earlier ones, which only its agent can
        # report. So if `node` was read without the agent, fill in what the agent has said during the survey.
        surveyed = fleet.facts.get(name)
        if node.running is None and surveyed is not None and node.saved_settings.is_invalid("allow"):
            node = replace(node, running=surveyed.running)
        try:
            closure = plan_closure(node, self.select_wanted(node), self.guard)
        except ValueError:
            raise HostError(UNREADABLE_SETTINGS) from None

        if closure.lockout:
            raise HostError(str(closure.lockout))
        if closure.change.changes and node.is_container:
            variables = " ".join(f"{change.option.env_var}={change.new}" for change in closure.change.changes)
            raise InContainer(
                f"it runs in containers; to take access away, recreate both of wesher's with: {variables}"
            )
        return closure


def describe_outcome(closed: Sequence[str], still_open: Sequence[str]) -> str:
    """Return a summary for a command that couldn't make its whole change: the nodes on which it has `closed` access all
    the same, and the nodes on which access may be `still_open`. It is "" if there are neither."""
    lines = []
    if closed:
        lines.append(f"Access has been taken away on {abbreviate_list(closed, 20)} all the same.")
    if still_open:
        lines.append(f"Whatever should be closed on {abbreviate_list(still_open, 20)} may STILL be open.")
    return "\n".join(lines)
