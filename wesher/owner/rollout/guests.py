"""Send the hubs and exit nodes their steps of a plan (changes/steps.py).

A hub that should get its guest-key, and can't, is left waiting. All the rest is applied, and then the command fails.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from wesher.common.host import clock
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, EraseGuestKey, Facts, ServeGuests
from wesher.common.rpc.sealing import seal
from wesher.owner import terminal
from wesher.owner.changes import steps
from wesher.owner.changes.exits import ExitChange
from wesher.owner.changes.hubs import HubChange
from wesher.owner.changes.plan import Plan
from wesher.owner.remote.session import Session, read_roots_facts
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.views.plan import describe_waiting


def send_step(session: Session, step: steps.Step) -> list[str]:
    """Send the nodes their requests of one step, and return those that have carried them out. The others are set aside.

    A node that has failed before is tried too, because a step may take access away.
    """

    def send(host: Host) -> None:
        with terminal.track(host.name, step.activity):
            for request in step.requests[host.name]:
                host.ask(request, Done, CHANGE_TIMEOUT_S)

    terminal.announce(list(step.requests), step.activity)
    done, failures = session.try_each(send, step.requests)
    for name, error in failures.items():
        session.add_failure(name, error)
    return list(done)


def record_guests(session: Session, plan: Plan) -> None:
    """Have each node add the file's guests, and any revocations that it has missed, to its record of guests.

    Later plans use these records to refuse a revoked key, or an address that another guest has had. If a node fails, we
    show its error and go on, because the other nodes keep the same record.
    """
    requests = steps.record_guests(plan).requests

    def send(host: Host) -> None:
        for request in requests[host.name]:
            host.ask(request, Done)

    _, failures = session.try_each(send, [name for name in requests if name not in session.failures])
    for name, error in failures.items():
        terminal.quote(name, error.lines)


class Hubs:
    """Has the hubs serve what a plan asks for, and hands them their keys.

    `waiting` maps each hub that can't get its guest-key to the reason. Such a hub is sent nothing. The plan already
    knows of some, and `obtain_keys` may add more.
    """

    def __init__(self, session: Session, plan: Plan) -> None:
        self._session = session
        self._plan = plan
        self._sealed_keys: dict[str, bytes] = {}
        self.waiting = dict(plan.waiting)

    def obtain_keys(self, keys: GuestKeys) -> None:
        """Get the private guest-keys that hubs lack, and encrypt each for the hub that needs it. Opening our copy of
        one may take the user's passphrase. A hub whose key we can't get is added to `waiting`."""
        for name, node_key in self._plan.recipients.items():  # each hub that lacks a key, with its own public key
            hub = self._plan.hubs[name]
            if hub.missing_key is None:
                continue

            # Unless this computer has the key, we may fetch it from another node. A key that replaces one in use must
            # be our own copy, though, or whoever controls one commit and one node could choose it.
            sources = self._plan.fleet.facts if hub.may_fetch_key else {}
            try:
                self._sealed_keys[name] = seal(keys.obtain(hub.missing_key, sources), node_key)
            except CommandError as error:
                self.waiting[name] = str(error)

    def prepare(self) -> None:
        """Start or stop the interfaces whose routes are about to change. Raises CommandError if a hub fails."""
        self._serve("preparing for guests", steps.prepare_hubs(self._plan))

    def admit(self) -> None:
        """Have the hubs serve the file's guests. Then have each former hub erase its guest-key, if the file has moved
        that key to another node. Raises CommandError if a hub fails to serve its guests.

        Only this step shows the hubs' warnings, because earlier ones may be about settings that have changed since.
        """
        session = self._session
        plan = self._plan
        answers = self._serve("updating its guests", {name: hub.wanted for name, hub in plan.hubs.items()})
        for name, answer in answers.items():
            terminal.quote(name, answer.warnings)

        # A former hub is one that the file gives no network for guests, and its heir is the node that takes over its
        # key. The key is only erased once we have seen it on the heir's interface.
        heirs = {name: hub.heir for name, hub in plan.hubs.items() if hub.heir and hub.wanted.net is None}
        working_heirs = set(heirs.values()).intersection(session.working)
        fresh_facts, _ = session.try_each(read_roots_facts, working_heirs)  # these facts don't need the agent
        erasures = {}
        for name, heir in heirs.items():
            key = plan.file.inventory.guest_nets[heir].key
            interface = fresh_facts[heir].guest_interface if heir in fresh_facts else None
            if key and interface and interface.public_key == key:
                erasures[name] = EraseGuestKey(public_key=key)
        session.each("erasing the guests' key", lambda host: host.ask(erasures[host.name], Done), erasures)

    def require_done(self, facts: Mapping[str, Facts]) -> None:
        """Check the hubs' fresh `facts`, and raise CommandError unless they serve what they were told to."""
        self._session.require(self._plan.hubs, consequence="the guests could not be checked")
        if self.waiting:
            raise CommandError(f"the rest is applied, but {describe_waiting(self.waiting)[0]}")

        for name in self._plan.hubs:
            remaining_change = HubChange.of(self._plan.file, facts[name], now=clock.wall())
            if any(remaining_change.list_changes()):
                raise CommandError(f"the guests of {name} still differ from the file; see: wesher-owner plan")

    def _serve(self, activity: str, requests: Mapping[str, ServeGuests]) -> Mapping[str, Done]:
        """Send each hub its request, with any guest-key that it lacks, and return the answers. Hubs that wait for
        their key are left out. Raises CommandError if one fails."""

        def send(host: Host) -> Done:
            request = replace(requests[host.name], sealed_key=self._sealed_keys.get(host.name))
            return host.ask(request, Done, CHANGE_TIMEOUT_S)

        names = [name for name in requests if name not in self.waiting]
        answers = self._session.each(activity, send, names)
        self._session.require(names, consequence="stopped")
        return answers


def finish_exits(session: Session, exits: Mapping[str, ExitChange]) -> None:
    """Give the exit nodes, through which guests reach the Internet, the filters that the file asks for.

    An earlier step has only closed ports in those filters, and this one opens the new ones. Raises CommandError if an
    exit node fails, or has failed before.
    """
    session.require(exits, consequence="stopped")
    send_step(session, steps.finish_exits(exits))
    session.require(exits, consequence="stopped")
