"""Which tunnels work. A node can only test its own, so a change on one is judged by asking the others too."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from wesher.common.output.messages import CommandError
from wesher.common.wording.text import SHOWN_NAME, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.losses import Losses, Survey, Tunnels, find_losses
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import ANSWER_TIMEOUT_S, TEST_TIMEOUT_S, Host, Unreachable

RECOVERY_TIMEOUT_S: Final = 30.0
"""How long the tunnels of other nodes may take to recover from a restart of their relay."""

MAX_RETRIES: Final = 2
"""How often a node tries a change again, if each time another node falls asleep and so spoils its trial."""


def read_tunnels(host: Host) -> Tunnels:
    """Have a node test its tunnels, and return the result. Raises HostError if the command fails.

    Nothing is upgraded. We only borrow the test from `wesher upgrade`, because every release has that. It prints lines
    of the form `upgrade KIND PEER`, where KIND is one of these:

        tunnel        the peer has answered
        gone          it has left or been revoked
        independent   its tunnel needs no third node
        relayed       its tunnel goes through a relay, whose name follows PEER
    """
    output = host.run_ok(["wesher", "upgrade", "tunnels"], timeout_s=TEST_TIMEOUT_S).output.decode("latin-1")

    def find_names(kind: str) -> set[str]:
        return set(re.findall(rf"(?m)^upgrade {kind} ({SHOWN_NAME})$", output))

    return Tunnels(
        working=find_names("tunnel"),
        gone=find_names("gone"),
        independent=find_names("independent"),
        relays=dict(re.findall(rf"(?m)^upgrade relayed ({SHOWN_NAME}) ({SHOWN_NAME})$", output)),
    )


def _check_login(host: Host) -> None:
    """Raise HostError unless the host still runs a command."""
    host.run_ok(["true"], timeout_s=ANSWER_TIMEOUT_S)


@dataclass(eq=False)
class TunnelWatch:
    """Has some nodes test their tunnels before a change, and after each of its turns.

    baseline    the tunnels that worked last, by the node that has tested them
    absent      the nodes that have gone offline since the login, but not because of the change
    """

    session: Session
    baseline: Mapping[str, Tunnels] = field(default_factory=dict)
    absent: set[str] = field(default_factory=set)

    @classmethod
    def begin(cls, session: Session, names: Iterable[str]) -> TunnelWatch:
        """Have these nodes test their tunnels, unless they have failed, and return a watch with that baseline."""
        watch = cls(session)
        observers = [name for name in names if name not in session.failures]
        if not observers:
            return watch

        with terminal.step(abbreviate_list(observers), "testing the tunnels"):
            survey = watch._survey(observers)
        watch._set_baseline(survey)
        # A node that ssh can't reach only counts as offline if no other node reaches it through a tunnel either.
        watch.absent.update(name for name in survey.unreachable if not survey.has_sign_of(name))
        return watch

    def leave_out_absent(self, names: Collection[str]) -> list[str]:
        """Return these nodes without those that have gone offline, so that the caller doesn't try to change them.

        A node in `absent` gets one more login, in case it is back. If that fails, the session sets it aside.
        """
        _, errors = self.session.try_each(_check_login, self.absent.intersection(names))
        offline = [name for name, error in errors.items() if isinstance(error, Unreachable)]
        for name in offline:
            self.session.add_failure(name, Unreachable("it has gone offline, so it was left out"))
        return [name for name in names if name not in offline]

    def await_recovery(self, turn: Collection[str], changed: Collection[str]) -> Losses:
        """Wait for the tunnels to come back after the nodes in `turn` were changed, and return what is still lost.

        `changed` are all the nodes changed so far, including those of earlier turns. Unless the change may have caused
        a loss, this also updates `baseline` and `absent` for the next turn.
        """
        if not self.baseline:  # no tunnel was seen working before the change, so there is none to wait for
            return Losses()

        def has_recovered(survey: Survey) -> bool:
            return find_losses(self.baseline, survey, turn, changed).is_empty

        observers = list(self.baseline)
        with terminal.step(abbreviate_list(observers), "testing the tunnels"):
            survey = retry(RECOVERY_TIMEOUT_S, lambda: self._survey(observers), has_recovered)
        losses = find_losses(self.baseline, survey, turn, changed)

        if losses.may_be_due_to_change:
            return losses

        # At most, some nodes are `asleep`: they have vanished, but not because of the change. Stop expecting them.
        self._set_baseline(survey)
        self.absent.update(losses.asleep)
        for name in losses.asleep:
            terminal.warn(f"{name} has gone offline, even for unchanged nodes; going on without it")
        return losses

    def _survey(self, names: Iterable[str]) -> Survey:
        """Have these nodes test their tunnels now, without setting aside those that fail."""
        tunnels, errors = self.session.try_each(read_tunnels, names)
        unreachable = [name for name, error in errors.items() if isinstance(error, Unreachable)]
        failed = [name for name in errors if name not in unreachable]
        return Survey(tunnels, unreachable, failed)

    def _set_baseline(self, survey: Survey) -> None:
        """Make the survey's working tunnels the ones that the next turn must not lose."""
        self.baseline = {name: tunnels for name, tunnels in survey.tunnels.items() if tunnels.working}


@contextmanager
def reporting_losses(losses: Losses) -> Iterator[None]:
    """Explain a CommandError that the block raises, by showing which nodes have lost tunnels or stopped answering.

    The error also gets a note about the `doubtful` nodes, which have vanished and may be either asleep or cut off.
    """
    try:
        yield
    except CommandError as error:
        for name, peers in losses.lost.items():
            terminal.quote(name, [f"has lost its tunnel to {abbreviate_list(list(peers))}"])
        for name in losses.silent:
            terminal.quote(name, ["has stopped answering"])
        if losses.doubtful:
            names = abbreviate_list(list(losses.doubtful))
            error.add_note(f"No node reaches {names}, which may just be asleep. If so, run the same command again.")
        raise
