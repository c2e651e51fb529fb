"""Bring nodes to their targets, and keep track of where access has been taken away and where it may still be open.

The targets are those of a rollout's rounds (changes/rounds.py). Settings take other ways, since a node has to review
them first: trials.py sends the wanted ones, and fallback.py the interim ones after a failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from wesher.common.rpc.protocol import Done
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.plan import Plan
from wesher.owner.changes.rounds import Round, list_record_requests, list_round_requests
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError


@dataclass(eq=False)
class Sender:
    """Sends the nodes of a session their requests. A node that fails is set aside there.

    narrowed     the nodes that have taken some access away
    still_open   the nodes that may allow more than they should, even if they are among the `narrowed` ones too
    """

    session: Session
    narrowed: list[str] = field(default_factory=list)
    still_open: list[str] = field(default_factory=list)

    def record_guests(self, plan: Plan) -> None:
        """Have each node add the file's guests, and any revocations that it has missed, to its record of guests.

        Later plans use these records to refuse a revoked key, or an address that another guest has had. If a node
        fails, we only show its error, because the other nodes keep the same record.
        """
        requests = list_record_requests(plan)

        def send(host: Host) -> None:
            for request in requests[host.name]:
                host.ask(request, Done)

        _, failures = self.session.try_each(send, [name for name in requests if name not in self.session.failures])
        for name, error in failures.items():
            terminal.quote(name, error.lines)

    def send_round(self, plan: Plan, step: Round) -> None:
        """Bring all nodes to their targets for this round, at the same time.

        A round that only takes access away also goes to the nodes that have failed before, and never raises. Any other
        raises CommandError unless each of its nodes has reached the target.
        """
        requests = list_round_requests(plan, step)

        def send(host: Host) -> list[str]:
            with terminal.track(host.name, step.value):
                answers = [host.ask(request, Done, CHANGE_TIMEOUT_S) for request in requests[host.name]]
            return [warning for answer in answers for warning in answer.warnings]

        names = [name for name in requests if step.only_narrows or name not in self.session.failures]
        terminal.announce(names, step.value)
        warnings_by_node, failures = self.session.try_each(send, names)
        if step.only_narrows:
            self.narrowed += warnings_by_node
            self.give_up(failures)
            return

        self.session.failures |= failures
        self.session.require(requests, "stopped")
        if step is not Round.PREPARE:  # until then, a warning may be about settings that are yet to change
            for name, warnings in warnings_by_node.items():
                terminal.quote(name, warnings)

    def describe_outcome(self) -> str:
        """Return a summary for a command that couldn't make its whole change: the nodes on which it has taken access
        away all the same, and those on which some may still be open. It is "" if there are neither."""
        still_open = list(dict.fromkeys(self.still_open))
        closed = [name for name in dict.fromkeys(self.narrowed) if name not in still_open]
        lines = []
        if closed:
            lines.append(f"Access has been taken away on {abbreviate_list(closed, 20)} all the same.")
        if still_open:
            lines.append(f"Whatever should be closed on {abbreviate_list(still_open, 20)} may STILL be open.")
        return "\n".join(lines)

    def give_up(self, failures: Mapping[str, HostError]) -> None:
        """Set aside nodes that have failed to take access away."""
        for name, error in failures.items():
            self.session.add_failure(name, error)
            self.still_open.append(name)
