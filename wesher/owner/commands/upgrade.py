"""`upgrade`. Each node tries the release, and goes back by itself unless we confirm it
(wesher/admin/installer/upgrade.py).

The steps don't go through `wesher rpc`, because they must work between any two releases.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import GetIdentity, Identity, Trying
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.identity import IDENTITY_TIMEOUT_S
from wesher.owner.commands.releases import UPLOAD_TIMEOUT_S, Release
from wesher.owner.commands.tunnels import TunnelWatch, quote_losses
from wesher.owner.local.project import Project, select_logins
from wesher.owner.remote.session import Session, read_running, retry
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host, HostError
from wesher.owner.terminal import noting

TRIAL_TIMEOUT_S: Final = 360.0
"""How long a node may take to try a release and to go back."""

_PLAN: Final = re.compile(r"skip|(current|(?:amd64|arm64)\.(?:run|deb|rpm)) (public|hidden)")


class Answer(NamedTuple):
    text: str
    remarks: Sequence[str]


class UpgradePlan(NamedTuple):
    """`need` is how the name of its file ends, or `current`, or "" if it has to be upgraded in another way."""

    need: str
    is_public: bool


def upgrade(project: Project, paths: Sequence[str]) -> None:
    inventory = project.read_trusted().inventory
    release, logins = Release.read(project, paths, inventory.publisher), select_logins(inventory, ())
    with project.open_session() as session:
        session.log_in(logins)
        if session.failures:
            terminal.warn(f"cannot log in as root to {abbreviate_list([*session.failures])}, which will be left out")
        _await_open_trials(session)
        plans = session.each("planning", lambda host: _plan(host, release))
        hidden, public = (
            [name for name, one in plans.items() if one.need and one.is_public is kind] for kind in (False, True)
        )
        for name in (*hidden, *public):  # the others may only be reachable through the public ones
            if plans[name].need != "current":
                is_local = session.hosts[name].login.is_local
                dependents = [*hidden, *public] if is_local else hidden if plans[name].is_public else []
                _upgrade_node(session, name, release, plans[name].need, [one for one in dependents if one != name])
            terminal.show(f"{name} runs wesher {release.version}")
        if skipped := [name for name, one in plans.items() if not one.need]:
            terminal.show(f"These nodes have to be upgraded in another way: {', '.join(skipped)}")
        nodes, _ = session.try_each(read_running, session.working)
        if unlisted := census.list_unlisted(nodes.values(), inventory):
            terminal.warn(census.describe_unlisted(unlisted))
        session.require(logins, "not all nodes were upgraded")


def _take_step(host: Host, *words: str) -> Answer:
    done = host.run_ok(["wesher", "upgrade", *words], timeout_s=TEST_TIMEOUT_S)
    answers = re.findall(r"(?m)^upgrade (.*)$", done.output.decode("latin-1"))  # after any greeting
    return Answer(answers[-1] if answers else "", done.error_lines)


def _await_stage(host: Host, step: str, stages: Collection[str] = ()) -> Answer:
    """Repeat the step until the upgrade has ended, or has reached one of the `stages`."""
    stages = ("done", "failed", *stages)
    answer = retry(TRIAL_TIMEOUT_S, lambda: _take_step(host, step), lambda one: one.text in stages)
    if answer.text not in stages:
        raise HostError("its upgrade does not come to an end")
    return answer


def _await_open_trials(session: Session) -> None:
    """A node that tries a release, a name or new settings may restart at any moment, and spoil another's trial."""

    def is_trying(host: Host) -> bool:
        try:
            return isinstance(host.ask_for_any(GetIdentity(), (Identity, Trying)), Trying)
        except HostError:  # it can't have a trial, as in a container
            return False

    def settle(host: Host) -> bool:
        with suppress(HostError):  # the plan reports it
            if _take_step(host, "undo").text == "busy":  # an interrupted run has left it open
                _await_stage(host, "undo")
        return retry(IDENTITY_TIMEOUT_S, lambda: not is_trying(host))

    if busy := [name for name, is_settled in session.each("ending earlier changes", settle).items() if not is_settled]:
        raise CommandError(f"nothing was upgraded, because an earlier change is still open on {abbreviate_list(busy)}")


def _plan(host: Host, release: Release) -> UpgradePlan:
    answer = _take_step(host, "plan", release.version)
    if (found := _PLAN.fullmatch(answer.text)) is None:
        raise HostError("its answer is invalid; install the file there yourself")
    if found[1] not in (None, "current", *release.files):
        raise HostError(f"it needs wesher-{release.version}-{found[1]}; add that file")
    terminal.quote(host.name, answer.remarks)
    return UpgradePlan(found[1] or "", found[2] == "public")


def _upgrade_node(session: Session, name: str, release: Release, need: str, dependents: Sequence[str]) -> None:
    """The new release must let us log in afresh, and keep up the tunnels of the nodes that depend on this one."""
    watch, stopped = TunnelWatch.begin(session, dependents), "no further nodes were upgraded"
    losses: Mapping[str, str] = {}

    def start(host: Host) -> None:
        host.run_ok(["wesher", "upgrade", "start", release.version], release.files[need], UPLOAD_TIMEOUT_S)

    with noting(f"{name} goes back to its previous release by itself, unless it has already completed the upgrade."):
        session.one(f"sending wesher {release.version}", start, name, stopped)
        answer = session.one("trying the release", lambda host: _await_stage(host, "wait", ["ready"]), name, stopped)
        if answer.text == "ready":
            losses = watch.await_recovery()
            session.hosts[name].connection.close()
            session.hosts[name].reconnect()
            activity, step = ("going back", "undo") if losses else ("confirming the release", "keep")
            answer = session.one(activity, lambda host: _await_stage(host, step), name, stopped)
    terminal.quote(name, answer.remarks)
    if losses:
        quote_losses(losses)
        error = CommandError(f"this happened during the trial of {name}, so its upgrade was cancelled, and {stopped}")
        error.add_note(
            "That has not brought the tunnels back, so the cause may lie elsewhere; see: wesher-owner status"
            if watch.await_recovery()
            else "The tunnels are back. If another node was restarting just then, run the same command again."
        )
        raise error
    if answer.text != "done":
        raise CommandError(f"the upgrade of {name} has failed, so {stopped}")
