"""The turns in which the nodes get their settings, and the tests of their tunnels.

The nodes that take theirs without a restart can't lose a tunnel, so they go first and all at once, and nothing is
tested. The others go in turns. Each tries its settings, and rolls back by itself if they cut it off.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby

from wesher.common.node_config.requests import Request
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.plan import Plan
from wesher.owner.changes.rounds import Round, list_round_requests
from wesher.owner.changes.turns import TURN_SIZES, choose_turn, list_redundant_groups
from wesher.owner.fleet.guests import drop_guest_nets
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import Unreachable
from wesher.owner.rollout.sending import Sender
from wesher.owner.rollout.tunnels import MAX_RETRIES, TunnelWatch, reporting_losses


@dataclass(frozen=True)
class Trials:
    """Decides when the `sender` brings each node of a plan to its target for the round CONFIGURE."""

    session: Session
    sender: Sender
    plan: Plan

    @cached_property
    def _requests(self) -> Mapping[str, Sequence[Request]]:
        return list_round_requests(self.plan, Round.CONFIGURE)

    def run(self) -> None:
        """Change the nodes. Raises CommandError as soon as one has failed, or a turn has broken a tunnel."""
        restarting = [name for name in self.plan.settable if self.plan.reviews[name].method.restarts]
        if immediate := [name for name in self.plan.settable if not self.plan.reviews[name].method.restarts]:
            self._send_settings(immediate, Round.CONFIGURE.value)
            self.session.require(immediate, "apply has stopped")
        if restarting:
            self._take_turns(restarting)

    def _take_turns(self, restarting: Sequence[str]) -> None:
        session = self.session
        watch = TunnelWatch.begin(session, session.working)
        local = [name for name in restarting if session.hosts[name].login.is_local]
        remote = [name for name in restarting if name not in local]

        # The gateways of new subnets go first, and then the hubs (`_rank`). Nodes of equal rank form a stage, and no
        # node may be changed ahead of an earlier stage. Of nodes that stand in for each other, such as the relays, one
        # must stay in service during each turn. Only an online node can do that, so we choose one turn at a time.
        waiting = sorted(remote, key=self._rank)
        turn_count = 0
        while waiting:
            stages = [list(stage) for _, stage in groupby(waiting, key=self._rank)]
            online_nodes = [self.plan.fleet.facts[name] for name in remote if name not in watch.absent]
            turn = choose_turn(stages, list_redundant_groups(online_nodes), number=turn_count)  # later turns are bigger
            waiting = [name for name in waiting if name not in turn]
            if still_online := watch.leave_out_absent(turn):
                self._take_turn(still_online, watch)
                turn_count += 1

        if local:  # this computer may be the way to the others, so it is last
            self._take_turn(local, watch)

    def _rank(self, name: str) -> tuple[bool, bool]:
        """Return a key that sorts the gateways of new subnets first and, as a tie-break, the hubs.

        Gateways go first, because a node rolls back if it accepts a subnet that nobody advertises.
        """
        inventory = self.plan.file.inventory
        new_subnets = drop_guest_nets(self.plan.reviews[name].change.added_subnets, inventory)
        return not new_subnets, name not in inventory.guest_nets  # False sorts first

    def _take_turn(self, turn: Sequence[str], watch: TunnelWatch) -> None:
        """Change these nodes at the same time, and test the tunnels. Raises CommandError if a node fails, or if the
        change may have broken a tunnel.

        A node that loses a tunnel can't know why, so it rolls back, and counts as failed. But its peer may merely have
        gone offline at that moment, as a laptop does when it sleeps. If sleeping peers explain all the lost tunnels
        (`losses`), the failed nodes get the settings again.
        """
        self._send_settings(turn)
        losses = watch.await_recovery(turn, changed=self.sender.configured)

        for _ in range(MAX_RETRIES):
            failed = [name for name in turn if name in self.session.failures]
            if not failed or not losses.is_only_sleep:
                break
            for name in failed:
                del self.session.failures[name]
            self._send_settings(failed)
            losses = watch.await_recovery(turn, changed=self.sender.configured)

        with reporting_losses(losses):  # if this raises, also show which tunnels were lost
            self.session.require(turn, "apply has stopped")
            if losses.may_be_due_to_change:
                raise CommandError(
                    f"stopped after changing {abbreviate_list(turn)}; if the new settings are the cause, apply the "
                    "previous file again"
                )

    def _send_settings(self, names: Sequence[str], activity: str = "trying its new settings") -> None:
        """Have these nodes sent their new settings. One that fails is set aside in the session.

        Raises CommandError if we lose the connection to a node, because we then don't know which settings it has.
        """
        # A lasting `wesher rpc` has its file descriptors already. Other hosts need more while they work.
        are_all_lasting = all(self.session.hosts[name].keeps_rpc for name in names)
        limit = len(names) if are_all_lasting else max(TURN_SIZES)

        with terminal.noting("apply did not finish. A node that has begun keeps its new settings only if they work."):
            self.sender.send(
                Round.CONFIGURE, names, lambda host: self._requests[host.name], limit=limit, activity=activity
            )

            lost = [name for name in names if isinstance(self.session.failures.get(name), Unreachable)]
            if lost:
                raise CommandError(f"lost the connection to {abbreviate_list(lost)}")
