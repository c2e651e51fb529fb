"""Bring nodes to their targets, and keep track of which have reached them.

The targets are those of a rollout's rounds (changes/rounds.py), and `list_requests` says what each takes. This is the
only code that sends those requests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from wesher.common.node_config.requests import Request
from wesher.common.rpc.protocol import Done
from wesher.owner import terminal
from wesher.owner.changes.plan import Plan
from wesher.owner.changes.rounds import Round, list_record_requests, list_round_requests
from wesher.owner.remote.session import MAX_COMMANDS, Session
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host


@dataclass(eq=False)
class Sender:
    """Sends the nodes of a session their requests. A node that fails is set aside there.

    narrowed     for each node that was asked to take access away, whether it has reached all those targets
    configured   for each node that has accepted its wanted settings, whether they are in force, and not only saved
    """

    session: Session
    narrowed: dict[str, bool] = field(default_factory=dict)
    configured: dict[str, bool] = field(default_factory=dict)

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
        """Bring all nodes to their targets for this round, at the same time. Unless the round only takes access away,
        raise CommandError if one of its nodes has failed."""
        requests = list_round_requests(plan, step)
        self.send(step, requests, lambda host: requests[host.name])
        if not step.only_narrows:
            self.session.require(requests, "stopped")

    def send(
        self,
        step: Round,
        names: Iterable[str],
        list_for: Callable[[Host], Sequence[Request]],
        *,
        limit: int = MAX_COMMANDS,
        activity: str = "",
    ) -> None:
        """Bring these nodes to their targets for a round, `limit` at a time, and show that as `activity`, or by default
        in the round's own words. A node that has failed before is skipped, unless the round only takes access away.

        `list_for` returns a node's requests just before they are sent, and may raise HostError.
        """
        session = self.session
        activity = activity or step.value
        names = [name for name in names if step.only_narrows or name not in session.failures]
        terminal.announce(names, activity)

        def send_requests(host: Host) -> list[Done]:
            with terminal.track(host.name, activity):
                return [host.ask(request, Done, CHANGE_TIMEOUT_S) for request in list_for(host)]

        answers_by_node, failures = session.try_each(send_requests, names, limit)
        for name in names:
            answers = answers_by_node.get(name, [])
            has_reached = name not in failures and not any(answer.needs_restart for answer in answers)
            if step.only_narrows:
                self.narrowed[name] = has_reached and self.narrowed.get(name, True)
            if name in failures:
                session.add_failure(name, failures[name])
            elif step is Round.CONFIGURE:
                self.configured[name] = has_reached

            if not step.precedes_settings:  # until then, a warning may be about settings that are yet to change
                terminal.quote(name, [warning for answer in answers for warning in answer.warnings])
