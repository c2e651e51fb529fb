"""The steps of `plan`, `apply` and `add` that have the exit nodes filter the other nodes' public addresses.

As with the guests themselves (serving.py), whatever closes comes first, and whatever opens comes last.
An exit node takes part even if the user has only chosen other nodes, because it enforces their rules.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address
from typing import Final

from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import Rules
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.rpc.protocol import Done, Facts, FilterExit
from wesher.common.wire.endpoint import is_private
from wesher.owner import terminal
from wesher.owner.changes.exits import ExitPlan, Sighting, make_filter
from wesher.owner.changes.hubs import GuestChange
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.fleet.drift import select_changes
from wesher.owner.remote import paths
from wesher.owner.remote.session import Session, check_mesh
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError
from wesher.owner.rollout.hubs import make_change_table

_MAX_REPORTED_ADDRESSES: Final = 256  # of one node, which may be hostile


@dataclass(eq=False)
class Exits:
    """Brings the exit nodes' filters into line with the nodes' rules: call `plan`, `close` and `finish`.

    `released` are the values of --open. A former address among them is forgotten.
    """

    session: Session
    file: MeshFile
    released: Collection[str] = ()
    plans: dict[str, ExitPlan] = field(default_factory=dict)  # of the exit nodes that would change
    closings: dict[str, ExitFilter] = field(default_factory=dict)  # what `close` gives those that let too much through
    lockouts: list[str] = field(default_factory=list)  # the exit nodes on which that has to spare one of our logins

    @property
    def changes(self) -> list[GuestChange]:
        return [change for plan in self.plans.values() for change in plan.list_changes()]

    def plan(
        self, facts: Mapping[str, Facts], chosen: Collection[str], guard: LockoutGuard, only: Collection[str] = ()
    ) -> None:
        """Compare each exit node's filter with the rules that the `chosen` nodes are about to get, and with those that
        the others have. An exit node whose change would cut off one of our logins is set aside.

        With `only`, the filters merely gain the addresses of those nodes.
        """
        hubs = self._list_hubs(facts)
        if not hubs:
            return

        sightings = self._sight_nodes(facts, chosen)
        for hub in hubs:
            plan = self._make_plan(hub, facts, sightings)
            if only:
                added = [entry for entry in plan.wanted.entries if entry.node in only]
                plan = replace(plan, wanted=plan.present.restrict(added))
            if plan.list_changes():
                self.plans[hub] = plan
                self._plan_closing(plan, facts[hub], guard)

    def _list_hubs(self, facts: Mapping[str, Facts]) -> list[str]:
        """Return the file's exit nodes that can be given a filter, and warn of the others."""
        hubs = []
        for hub in dict.fromkeys(entry.via for entry in self.file.inventory.guests.values() if entry.has_exit):
            if not self._has_answered(hub, facts):
                terminal.warn(f"the exit of {hub} was not checked, and may let through what the rules close")
            elif facts[hub].exit_filter is None:
                terminal.warn(
                    f"the exit of {hub} lets guests reach every port at the other nodes' public addresses, because its "
                    "wesher is too old to filter them; upgrade it, and then run: wesher-owner apply"
                )
            else:
                hubs.append(hub)
        return hubs

    def _has_answered(self, name: str, facts: Mapping[str, Facts]) -> bool:
        """Return whether the `facts` include this node's, and not those of another mesh on its host."""
        if name not in facts:
            return False
        try:
            check_mesh(self.session.hosts[name], facts[name], self.file.inventory)
        except HostError:
            return False
        return True

    def _sight_nodes(self, facts: Mapping[str, Facts], chosen: Collection[str]) -> dict[str, Sighting]:
        """Return the public addresses and the rules of each of the file's nodes."""
        inventory = self.file.inventory
        looked_up, _ = self.session.try_each(self._look_up, self.session.hosts)
        written = self.file.public_addresses

        sightings = {}
        for name in dict.fromkeys((*inventory.nodes, *written)):
            settings = dict(self.file.select_written(name))
            candidates = [*looked_up.get(name, ()), *map(str, written.get(name, ()))]
            rules = None
            if self._has_answered(name, facts):
                settings = dict(facts[name].settings)
                if name in chosen and not facts[name].is_container:
                    settings |= select_changes(self.file, facts[name])
                candidates += map(str, facts[name].public_addresses[:_MAX_REPORTED_ADDRESSES])
                rules = _parse_if_valid(settings.get(ALLOW, ""))

            candidates.append(Settings(settings).get_text("advertise-addr"))
            sightings[name] = Sighting(self._select_public(candidates), rules)
        return sightings

    def _look_up(self, host: Host) -> list[str]:
        """Return the addresses at which ssh and any guests reach a host. A server in a cloud doesn't know them."""
        names = [host.configuration.get("hostname", "")]
        if served := self.file.inventory.guest_nets.get(host.name):
            names.append(served.endpoint.host)
        addresses: list[str] = []
        for name in filter(None, names):
            addresses += paths.look_up(name)
        return addresses

    def _select_public(self, candidates: Sequence[str]) -> set[IPv4Address]:
        """Return those of the texts that are addresses to which an exit leads."""
        net = self.file.inventory.net
        addresses = set()
        for text in candidates:
            with suppress(ValueError):
                addresses.add(IPv4Address(text))
        return {address for address in addresses if not is_private(address) and not (net and address in net)}

    def _make_plan(self, hub: str, facts: Mapping[str, Facts], sightings: Mapping[str, Sighting]) -> ExitPlan:
        guests = {name for name, entry in self.file.inventory.list_guests_of(hub).items() if entry.has_exit}
        guests.update(guest.name.raw for guest in facts[hub].guests if guest.has_exit and guest.is_from_file)
        present = facts[hub].exit_filter or ExitFilter()

        # If the guests are moving here, the addresses that only their former exit node remembers come along.
        remembered: list[PublicAddress] = list(present.entries)
        moving_keys = {entry.public_key for entry in self.file.inventory.list_guests_of(hub).values()}
        for name, node in facts.items():
            is_former_hub = name != hub and any(guest.public_key in moving_keys for guest in node.guests)
            if is_former_hub and node.exit_filter:
                remembered += node.exit_filter.entries
        remembered = [entry for entry in remembered if entry.node != hub and str(entry.address) not in self.released]

        others = {name: sighting for name, sighting in sightings.items() if name != hub}
        return ExitPlan(hub, sorted(guests), present, make_filter(self.file, guests, others, remembered))

    def _plan_closing(self, plan: ExitPlan, hub: Facts, guard: LockoutGuard) -> None:
        """Enter the plan's first step into `closings`, without the addresses to which our own logins go."""
        endangered = guard.list_endangered_addresses(hub, plan)
        for error in endangered.values():
            self.session.add_failure(plan.hub, error)
        if endangered:
            self.lockouts.append(plan.hub)

        closing = plan.present.restrict(entry for entry in plan.wanted.entries if entry.address not in endangered)
        if any(closing.find_open_ports(guest) != plan.present.find_open_ports(guest) for guest in plan.guests):
            self.closings[plan.hub] = closing

    def describe_closing(self) -> terminal.Table:
        """Return what `close` would do."""
        changes = []
        for hub, closing in self.closings.items():
            changes += replace(self.plans[hub], wanted=closing).list_changes()
        return make_change_table(changes)

    def close(self) -> list[str]:
        """Have the exit nodes close what they should, even if they have failed otherwise. Return those that have done
        that, and mark the others as failed in the session."""

        def send(host: Host) -> Done:
            with terminal.track(host.name, "restricting its exit"):
                return host.ask(FilterExit(exit_filter=self.closings[host.name]), Done, CHANGE_TIMEOUT_S)

        terminal.announce(list(self.closings), "restricting its exit")
        done, failures = self.session.try_each(send, self.closings)
        for name, error in failures.items():
            self.session.add_failure(name, error)
        return list(done)

    def list_unfinished(self, closed: Collection[str]) -> list[str]:
        """Return the exit nodes that still let too much through, given the result of `close`."""
        return [*self.lockouts, *(hub for hub in self.closings if hub not in closed)]

    def finish(self) -> None:
        """Give the exit nodes their final filters. Raises CommandError if one of them fails."""

        def send(host: Host) -> Done:
            return host.ask(FilterExit(exit_filter=self.plans[host.name].wanted), Done, CHANGE_TIMEOUT_S)

        pending = [hub for hub, plan in self.plans.items() if plan.wanted != self.closings.get(hub)]
        self.session.each("updating its exit", send, pending)
        self.session.require(self.plans, "stopped")

    def require_done(self, facts: Mapping[str, Facts]) -> None:
        """Check the nodes' fresh `facts`, and raise CommandError unless they have the filters that they were given."""
        self.session.require(self.plans, "the exits could not be checked")
        for hub, plan in self.plans.items():
            if facts[hub].exit_filter != plan.wanted:
                raise CommandError(f"the exit of {hub} still differs from the file; see: wesher-owner plan")


def _parse_if_valid(rules: str) -> Rules | None:
    try:
        return parse_rules(rules)
    except ValueError:
        return None


def close_new_addresses(session: Session, file: MeshFile, facts: Mapping[str, Facts], nodes: Collection[str]) -> None:
    """Have the exit nodes filter the public addresses of these `nodes`, which have just joined, and no others. Raises
    CommandError if an exit node refuses, or that would cut off one of our logins."""
    if not any(entry.has_exit for entry in file.inventory.guests.values()):
        return

    exits = Exits(session, file)
    guard = LockoutGuard.observe(session, file.inventory, facts, cut_off=())
    exits.plan(facts, (), guard, only=nodes)
    terminal.say(exits.describe_closing())
    if exits.list_unfinished(exits.close()):
        raise CommandError("an exit still lets guests reach the new nodes' public addresses; see: wesher-owner plan")
    exits.finish()  # an address that another node has already closes nothing, but is recorded too
