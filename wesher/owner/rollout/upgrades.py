"""Upgrade nodes one at a time. Each tries the release, and goes back by itself unless we confirm it
(wesher/admin/installer/upgrade.py).

A *step* is a subcommand of `wesher upgrade`, which we run on the node, and whose answer is a line that starts with
"upgrade". Steps that wait answer with the *stage* of the trial: "busy" while it is under way, "ready" once it awaits
our confirmation, and "done" or "failed" when it has ended. The steps don't go through `wesher rpc`, because they must
work between any two releases.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, NoReturn

from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import GetIdentity, Identity, Trying
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.losses import Losses
from wesher.owner.remote.session import Session, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.rollout.identity_trial import IDENTITY_TIMEOUT_S
from wesher.owner.rollout.releases import UPLOAD_TIMEOUT_S, Release
from wesher.owner.rollout.tunnels import MAX_RETRIES, TunnelWatch, reporting_losses
from wesher.owner.terminal import noting

TRIAL_TIMEOUT_S: Final = 360.0
"""How long a node may take to try a release and to go back."""

MAX_WITNESSES: Final = 3
"""The unchanged public nodes that test their tunnels around an upgrade, to tell whether a lost node is only asleep."""

_STOPPED: Final = "no further nodes were upgraded"

_PLAN: Final = re.compile(r"skip|(current|(?:amd64|arm64)\.(?:run|deb|rpm)) (public|hidden)")


class Answer(NamedTuple):
    """A node's reply to a step of `wesher upgrade`. `remarks` are the lines that it has printed on stderr."""

    text: str
    remarks: Sequence[str]


class UpgradeNeed(NamedTuple):
    """What a node needs in order to run the release.

    `file_ending` is the end of a file's name, as in `amd64.run`. It is `current` if the node has the release already,
    and "" if it has to be upgraded in another way.
    """

    file_ending: str
    is_public: bool

    @property
    def is_skipped(self) -> bool:
        """Whether the node can't upgrade itself, as in a container."""
        return not self.file_ending

    @property
    def is_current(self) -> bool:
        return self.file_ending == "current"


def ask_for_needs(session: Session, release: Release, chosen: Collection[str]) -> dict[str, UpgradeNeed]:
    """Wait for any earlier trial to end, and return what each working node needs in order to run the release.

    A node is set aside if its answer is invalid, or if it is `chosen` and needs a file that we lack. Raises
    CommandError if a trial stays open, because that node may restart at any moment, and spoil another's trial.
    """
    idle_by_node = session.each("ending earlier changes", _end_open_trial)
    busy = [name for name, is_idle in idle_by_node.items() if not is_idle]
    if busy:
        raise CommandError(f"nothing was upgraded, because an earlier change is still open on {abbreviate_list(busy)}")

    def ask(host: Host) -> UpgradeNeed:
        # The answer is "skip" if the node can't upgrade itself. Otherwise it is the ending of the file that the node
        # needs, or "current" if it needs none, followed by "public" or "hidden", as in "amd64.run public".
        answer = _take_step(host, "plan", release.version)
        plan_match = _PLAN.fullmatch(answer.text)
        if plan_match is None:
            raise HostError("its answer is invalid; install the file there yourself")

        file_ending, reachability = plan_match.groups(default="")  # both are empty for `skip`
        if host.name in chosen:
            if file_ending not in ("", "current", *release.files):
                raise HostError(f"it needs wesher-{release.version}-{file_ending}; add that file")
            terminal.quote(host.name, answer.remarks)
        return UpgradeNeed(file_ending, is_public=reachability == "public")

    return session.each("planning", ask)


def _end_open_trial(host: Host) -> bool:
    """End whatever change a node is still trying, and return whether it is idle afterwards.

    An upgrade that an interrupted run has left open is rolled back. For the trial of a new name or address, we only
    wait.
    """

    def is_idle() -> bool:
        try:
            # During the trial of a new name or address, the node answers Trying instead of its Identity.
            return isinstance(host.ask_for_any(GetIdentity(), (Identity, Trying)), Identity)
        except HostError:  # it can't have a trial, as in a container
            return True

    with suppress(HostError):  # `ask_for_needs` goes on to ask the node, and reports any failure then
        if _take_step(host, "undo").text == "busy":  # an upgrade was open, and is still being rolled back
            _await_stage(host, "undo")
    return retry(IDENTITY_TIMEOUT_S, is_idle)


def _take_step(host: Host, *words: str) -> Answer:
    """Run `wesher upgrade WORDS` on a node, and return its answer. Raises HostError if that fails."""
    done = host.run_ok(["wesher", "upgrade", *words], timeout_s=TEST_TIMEOUT_S)
    # The login may print other lines first, such as a greeting, so take the last line that looks like an answer.
    answers = re.findall(r"(?m)^upgrade (.*)$", done.output.decode("latin-1"))
    return Answer(answers[-1] if answers else "", done.error_lines)


def _await_stage(host: Host, step: str, stages: Collection[str] = ()) -> Answer:
    """Repeat the step until the upgrade has ended, or has reached one of the `stages`. Raises HostError on timeout."""
    awaited = ("done", "failed", *stages)

    def is_awaited(answer: Answer) -> bool:
        return answer.text in awaited

    answer = retry(TRIAL_TIMEOUT_S, lambda: _take_step(host, step), is_awaited)
    if not is_awaited(answer):
        raise HostError("its upgrade does not come to an end")
    return answer


@dataclass(eq=False)
class Upgrade:
    """Upgrades nodes one at a time, while other nodes test their tunnels.

    `needs` has the answer of every node that works, whether or not it is to be upgraded. `changed` are the nodes whose
    upgrade has begun. A node runs a new release on *trial* at first, and goes back by itself unless we confirm it.
    """

    session: Session
    release: Release
    needs: Mapping[str, UpgradeNeed]
    changed: list[str] = field(default_factory=list)

    @property
    def hidden(self) -> list[str]:
        """The nodes behind NAT or a firewall."""
        return [name for name, need in self.needs.items() if not need.is_skipped and not need.is_public]

    @property
    def public(self) -> list[str]:
        """The nodes that accept connections, and so may be relays for the `hidden` ones."""
        return [name for name, need in self.needs.items() if not need.is_skipped and need.is_public]

    def run(self, chosen: Collection[str]) -> None:
        """Upgrade the `chosen` nodes, with the public ones last, since the others may only be reachable through those.

        A node that has gone offline is set aside. Raises CommandError as soon as a node fails or breaks a tunnel.
        """
        for name in (*self.hidden, *self.public):
            if name not in chosen or name in self.session.failures:
                continue
            if not self.needs[name].is_current:
                watch = TunnelWatch.begin(self.session, self._list_observers(name))
                is_online = bool(watch.leave_out_absent([name]))  # it returns the nodes that aren't left out
                if not is_online:
                    continue
                self._upgrade_node(name, watch)
            terminal.show(f"{name} runs wesher {self.release.version}")

    def _list_dependents(self, name: str) -> list[str]:
        """Return the nodes whose tunnels could break if the upgrade of the node `name` goes wrong.

        If `name` is the computer that runs wesher-owner, that is every other node, because our logins may run through
        its tunnels. If it is a public node, it is the nodes behind NAT, which may use it as their relay. Otherwise,
        there are none.
        """
        if self.session.hosts[name].login.is_local:
            return [other for other in (*self.hidden, *self.public) if other != name]
        return self.hidden if self.needs[name].is_public else []

    def _list_observers(self, name: str) -> list[str]:
        """Return the nodes that test their tunnels before and after this one's upgrade.

        They are the node itself, the nodes that may depend on it, and a few *witnesses*: public nodes that haven't been
        upgraded. If the witnesses lose a peer too, that peer has gone offline, and the release isn't to blame.
        """
        working = [other for other in self.public if other != name and other not in self.session.failures]
        witnesses = [other for other in working if other not in self.changed]
        observers = [name, *self._list_dependents(name), *witnesses[:MAX_WITNESSES]]
        return list(dict.fromkeys(observers))

    def _upgrade_node(self, name: str, watch: TunnelWatch) -> None:
        """Have a node try the release. Raises CommandError unless it keeps the release.

        Even a good release fails its trial if a peer happens to go offline just then, as a laptop does when it sleeps.
        In that case the node tries again, up to MAX_RETRIES times.
        """
        self.changed.append(name)
        for attempt in range(MAX_RETRIES + 1):
            absent_before = set(watch.absent)
            answer = self._try_release(name, watch)
            if answer.text == "done":
                terminal.quote(name, answer.remarks)
                return

            # The trial has failed. Testing the tunnels adds any peer that has gone offline to `watch.absent`.
            losses = watch.await_recovery([name], self.changed)
            has_peer_gone_offline = watch.absent != absent_before
            is_bad_luck = has_peer_gone_offline and not losses.may_be_due_to_change
            if is_bad_luck and attempt < MAX_RETRIES:
                continue

            terminal.quote(name, answer.remarks)
            with reporting_losses(losses):
                raise CommandError(f"the upgrade of {name} has failed, so {_STOPPED}")

    def _try_release(self, name: str, watch: TunnelWatch) -> Answer:
        """Have a node run the release on trial, and then tell it to keep the release or to undo the upgrade.

        Return the node's last answer, which is "done" or "failed". If the release may have broken a tunnel, we undo the
        upgrade and raise CommandError instead.
        """
        host = self.session.hosts[name]
        version = self.release.version
        file_ending = self.needs[name].file_ending  # such as "amd64.run"
        file = self.release.files[file_ending]

        def start(host: Host) -> None:
            host.run_ok(["wesher", "upgrade", "start", version], file, UPLOAD_TIMEOUT_S)

        note_if_interrupted = (
            f"{name} goes back to its previous release by itself, unless it has already completed the upgrade."
        )
        with noting(note_if_interrupted):
            self.session.one(f"sending wesher {version}", start, name, _STOPPED)
            answer = self._await_step(name, "trying the release", step="wait", until=["ready"])
            if answer.text != "ready":  # the trial has ended already, with "done" or "failed"
                return answer

            # The node now runs the release. We only test the tunnels if other nodes depend on this one.
            has_dependents = bool(self._list_dependents(name))
            losses = watch.await_recovery([name], self.changed) if has_dependents else Losses()
            must_undo = losses.may_be_due_to_change

            # Log in afresh, to prove that the release doesn't lock us out.
            host.connection.close()
            host.reconnect()
            if must_undo:
                answer = self._await_step(name, "going back", step="undo")
            else:
                answer = self._await_step(name, "confirming the release", step="keep")

        # The trial has ended, so raise outside the `with`, which would add `note_if_interrupted` to the error.
        if must_undo:
            terminal.quote(name, answer.remarks)
            self._raise_cancellation(name, losses, watch)
        return answer

    def _await_step(self, name: str, activity: str, step: str, until: Collection[str] = ()) -> Answer:
        """Repeat a `step` of `wesher upgrade` on a node until the upgrade has ended, or has reached a stage in `until`.
        The user sees that as `activity`. Raises CommandError if the node fails."""
        return self.session.one(activity, lambda host: _await_stage(host, step, stages=until), name, _STOPPED)

    def _raise_cancellation(self, name: str, losses: Losses, watch: TunnelWatch) -> NoReturn:
        """Raise CommandError for an upgrade that we have undone because tunnels were lost during its trial. First test
        the tunnels again, so that the error can say whether going back has helped."""
        remaining = watch.await_recovery([name], self.changed)
        error = CommandError(f"this happened during the trial of {name}, so its upgrade was cancelled, and {_STOPPED}")
        if remaining.is_empty:
            error.add_note(
                "The tunnels are back. If another node was restarting just then, run the same command again."
            )
        else:
            error.add_note(
                "That has not brought the tunnels back, so the cause may lie elsewhere; see: wesher-owner status"
            )
        # Report the tunnels that were lost during the trial. The error also says that the `doubtful` nodes may just be
        # asleep, so take that list from the new test, which only has the nodes that are still gone.
        with reporting_losses(replace(losses, doubtful=remaining.doubtful)):
            raise error
