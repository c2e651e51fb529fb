"""The steps of `plan` and `apply` that concern the serving nodes.

Whatever a guest loses is withdrawn before any setting changes, and whatever it gains comes after all of them. So
wherever a run is interrupted, no device has more rights than it had before or will have afterwards.

A node that should get the guests' key, and can't, is left waiting. All the rest is applied, and then the command fails.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from privhelper.addressing import Network
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import CutOffGuests, Done, EraseGuestKey, Facts, Guest, RememberGuests, ServeGuests
from wesher.common.rpc.sealing import seal
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.conflicts import list_conflicts, list_routes
from wesher.owner.changes.hubs import GuestChange, ServingPlan
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.local.project import list_logins
from wesher.owner.remote.session import Session, read_roots_facts
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host
from wesher.owner.rollout.guest_keys import GuestKeys

NEW_CONFIG_HINT: Final = "to see it, run: wesher-owner guest config NAME"


def make_change_table(changes: Sequence[GuestChange]) -> terminal.Table:
    """Return a table of the changes. Guests of one node that have the same change share a row."""
    guests_by_change: dict[tuple[str, str], list[str]] = {}
    for change in changes:
        guests_by_change.setdefault((change.node, change.change), []).append(change.guest)
    rows = [(node, ", ".join(guests), text) for (node, text), guests in guests_by_change.items()]
    return terminal.Table(("NODE", "GUEST", "CHANGE"), rows)


@dataclass(eq=False)
class Serving:
    """Brings the guests that the nodes serve into line with the file.

    After `plan`, the steps are `obtain_keys`, `record`, `withdraw` and `prepare`. Then the settings change, and
    `finish` comes last. `obstacles` are the reasons why no guest may be admitted. They don't keep any from being cut
    off.
    """

    session: Session
    file: MeshFile
    keys: GuestKeys
    facts: Mapping[str, Facts] = field(default_factory=dict)
    history: GuestHistory = field(default_factory=GuestHistory)
    plans: Mapping[str, ServingPlan] = field(default_factory=dict)  # of the nodes that would change
    changes: Sequence[GuestChange] = ()
    obstacles: list[str] = field(default_factory=list)
    waiting: dict[str, str] = field(default_factory=dict)  # the nodes that can't get their guest-key, and why
    _node_keys: dict[str, bytes] = field(default_factory=dict)  # the approved keys of the nodes that can
    _sealed_keys: dict[str, bytes] = field(default_factory=dict)  # their guest-keys, encrypted for `_node_keys`
    _spared: dict[str, Collection[Guest]] = field(default_factory=dict)  # each node's guests that carry our logins

    def plan(self, chosen: Collection[str], guard: LockoutGuard, approved: Mapping[str, bytes]) -> None:
        """Compare the `chosen` nodes with the file, and fill in `changes`, `plans`, `obstacles` and `waiting`.

        `approved` has the keys of the nodes that may be given a guest-key.
        """
        self._warn_of_missing_logins()
        plans = {name: ServingPlan.of(self.file, self.facts[name]) for name in chosen if name in self.facts}

        self.obstacles += list_conflicts(self.file, self.facts, self.history)
        self._add_obstacles_for_manual_guests(plans.values())
        self._add_obstacles_for_bad_records(plans.values())
        self.obstacles += [plan.expiry_problem for plan in plans.values() if plan.expiry_problem]

        known_keys = {guest.public_key for guest in self.history.known}
        changes: list[GuestChange] = []
        for plan in plans.values():
            changes += plan.list_changes(known_keys)
        self.changes = changes
        self.plans = {change.node: plans[change.node] for change in changes}

        self._spare_own_logins(guard)
        self._add_obstacles_for_missing_programs()
        self._plan_key_deliveries(approved)

    def _warn_of_missing_logins(self) -> None:
        inventory = self.file.inventory
        serving_nodes = {entry.via for entry in inventory.guests.values()}
        for via in sorted(serving_nodes.difference(list_logins(inventory))):
            terminal.warn(f"you have no login for {via}, so its guests were neither checked nor changed")

    def _spare_own_logins(self, guard: LockoutGuard) -> None:
        """Spare the guests whose change would cut off one of our logins, and set their nodes aside."""
        for name, plan in self.plans.items():
            endangered = guard.list_endangered(plan)
            self._spared[name] = endangered
            for error in endangered.values():
                self.session.add_failure(name, error)

    def _add_obstacles_for_missing_programs(self) -> None:
        """Add an obstacle for each node that is about to serve guests, but lacks wireguard-tools or nftables."""
        for name, plan in self.plans.items():
            if plan.wanted.net is not None and plan.facts.missing_guest_programs:
                terminal.quote(name, [plan.facts.missing_guest_programs])
                self.obstacles.append(f"{name} cannot serve guests yet; install what it lacks, and try again")

    def _plan_key_deliveries(self, approved: Mapping[str, bytes]) -> None:
        """Enter each node that lacks its guest-key into `_node_keys` if it can be given that key, or else into
        `waiting`, with the reason.

        Only an `approved` node is given a key. Having a login isn't enough: if someone checks out an old version of the
        mesh file, it may still have the login of a machine that has been stolen and revoked since.
        """
        for name, plan in self.plans.items():
            if plan.missing_key is None:
                continue
            if name not in approved:
                self.waiting[name] = (
                    f"its login leads to no running, approved node; after a rebuild, run: wesher-owner add {name}"
                )
            elif self.keys.can_obtain(plan.missing_key, self._list_sources(plan)):
                self._node_keys[name] = approved[name]
            else:
                self.waiting[name] = (
                    "this computer has no copy of it; have an owner who has one run `wesher-owner apply` or, if none "
                    f"has, run: wesher-owner guest new-key {name}"
                )

    def _list_sources(self, plan: ServingPlan) -> Mapping[str, Facts]:
        """Return the nodes from which a missing key may be fetched.

        A key that replaces one in use only comes from the user's own copy. Otherwise, an attacker who controls one
        commit and any one node could choose the new key.
        """
        return {} if plan.facts.guests else self.facts

    def _add_obstacles_for_manual_guests(self, plans: Collection[ServingPlan]) -> None:
        """Show how to adopt the guests that were added by hand. They are an obstacle if the file has their node serve
        guests too."""
        for plan in plans:
            if not plan.unlisted:
                continue
            explanation, *lines = plan.describe_adoption()
            terminal.say(explanation, terminal.Verbatim([*lines, ""]))
            if plan.wanted.net is not None:
                self.obstacles.append(f"{plan.node} cannot serve guests from the file while it has others")

    def _add_obstacles_for_bad_records(self, plans: Collection[ServingPlan]) -> None:
        """If a guest is about to be admitted, add an obstacle for each node that can't tell whether it was revoked."""
        served_keys: set[bytes | None] = set()
        wanted_keys: set[bytes | None] = set()
        for plan in plans:
            served_keys.update(guest.public_key for guest in plan.facts.guests)
            wanted_keys.update(guest.public_key for guest in plan.wanted.guests)
        if wanted_keys <= served_keys:
            return

        for node, facts in self.facts.items():
            if facts.guests_problem:
                terminal.quote(node, [facts.guests_problem])
                self.obstacles.append(f"{node} cannot tell which guests it serves or has revoked, so none is admitted")

    def describe(self, newcomers: Collection[str] = ()) -> Iterator[terminal.Shown]:
        """Yield a table of the changes, and then what the user should know about them.

        The `newcomers` are guests that are about to get their first configuration, so they have none to edit.
        """
        yield make_change_table(self.changes)

        cut_off = self._list_cut_off_but_not_revoked()
        if cut_off:
            yield (
                f"Putting its section back lets {abbreviate_list(cut_off)} return. To lock a device out for good, "
                "run: wesher-owner revoke NAME"
            )

        yield from self._describe_keys()

        outdated = [name for name in self._list_outdated() if name not in newcomers]
        if outdated:
            yield f"Afterwards, the configuration on {abbreviate_list(outdated)} must be edited; {NEW_CONFIG_HINT}"

    def _list_cut_off_but_not_revoked(self) -> list[Name]:
        """Return the guests that are cut off because the file lacks them, but aren't revoked, and so may return."""
        names = []
        for plan in self.plans.values():
            names += [guest.name for guest in plan.missing if guest.public_key not in self.history.revoked_keys]
        return names

    def _list_outdated(self) -> list[str]:
        """Return the file's guests whose devices need a new configuration, for a change to them or to their node."""
        affected = {change.guest or change.node for change in self.changes if change.needs_new_config}
        guests = self.file.inventory.guests
        return [name for name, entry in guests.items() if name in affected or entry.via in affected]

    def _describe_keys(self) -> Iterator[str]:
        """Yield why some nodes can't get their guest-key, and a caution for each that takes over an existing one."""
        yield from self.describe_waiting()
        for name, plan in self.plans.items():
            if plan.missing_key is None or name in self.waiting:
                continue
            is_new_key = plan.staying or self.keys.is_held(plan.missing_key)
            if not is_new_key:
                endpoint = self.file.inventory.guest_nets[name].endpoint
                yield (
                    f"The devices that know this key will connect to {name} once {endpoint} points to it. If a machine "
                    f"that had the key was broken into, decline, and run: wesher-owner guest new-key {name}"
                )

    def describe_waiting(self) -> list[str]:
        """Return an error for each node that can't get its guest-key."""
        return [f"{name} lacks the guest-key that the devices know, and {why}" for name, why in self.waiting.items()]

    def describe_withdrawal(self) -> terminal.Table:
        """Return what `withdraw` would do."""
        rows = []
        for name, plan in self.plans.items():
            leaving = self._list_leaving(plan)
            if leaving:
                rows.append((name, abbreviate_list([guest.name for guest in leaving], 20), "is cut off"))
            if self._make_withdrawal(plan):
                rows.append((name, "", "loses the subnets, names, exits and time that the file takes away"))
        return terminal.Table(("NODE", "GUEST", "CHANGE"), rows)

    def refuse_to_cut_off_others(self, names: Collection[str]) -> None:
        """Raise CommandError if adding or removing the guests with these `names` would also cut off one that the file
        lacks, and that isn't revoked. A colleague may have just added it."""
        for node, plan in self.plans.items():
            for guest in plan.missing:
                # An interrupted `guest add` leaves a key behind that no device has ever used.
                is_leftover = guest.name.raw in names and guest.last_handshake_s is None
                if not is_leftover and guest.public_key not in self.history.revoked_keys:
                    raise CommandError(
                        f"{node} serves a guest {guest.name} that the mesh file lacks; update your copy or, if it "
                        f"should go, run: wesher-owner revoke {guest.name.argument}"
                    )

    def obtain_keys(self) -> None:
        """Get the private keys that nodes lack, which may take the passphrase. If that fails, the node has to wait."""
        for name, plan in self.plans.items():
            if plan.missing_key is None or name in self.waiting:
                continue
            try:
                private_key = self.keys.obtain(plan.missing_key, self._list_sources(plan))
            except CommandError as error:
                self.waiting[name] = str(error)
            else:
                self._sealed_keys[name] = seal(private_key, self._node_keys[name])

    def record(self) -> None:
        """Have the nodes record the file's guests, and the revocations that they have missed.

        This precedes all other changes, so that a guest which gets a new key still has its address if the run is
        interrupted. If a node fails, show its error and go on, because the other nodes keep the same record.
        """
        requests: dict[str, list[object]] = {}
        for name in self.session.working:
            facts = self.facts.get(name)
            if facts is None or facts.is_container:
                continue
            guests = self.history.list_unrecorded(facts, self.file.inventory)
            retirement = self.history.find_missed_revocations(facts, self.file.inventory)
            if retirement.keys or retirement.addresses:
                requests.setdefault(name, []).append(retirement)
            if guests:
                requests.setdefault(name, []).append(RememberGuests(guests=tuple(guests)))

        def send(host: Host) -> None:
            for request in requests[host.name]:
                host.ask(request, Done)

        _, failures = self.session.try_each(send, requests)
        for name, error in failures.items():
            terminal.quote(name, error.lines)

    def withdraw(self) -> list[str]:
        """Take from the guests whatever the file doesn't give them, even on a node that has failed otherwise.

        Return the nodes that have done that, and mark those that fail at it as failed in the session.
        """
        requests: dict[str, list[object]] = {}
        for name, plan in self.plans.items():
            # Cutting off comes first, because that request needs the least, not even room on the disk.
            leaving = self._list_leaving(plan)
            if leaving:
                keys = tuple(guest.public_key for guest in leaving if guest.public_key)
                requests.setdefault(name, []).append(CutOffGuests(keys=keys))
            withdrawal = self._make_withdrawal(plan)
            if withdrawal:
                requests.setdefault(name, []).append(withdrawal)

        def send(host: Host) -> None:
            with terminal.track(host.name, "cutting off guests"):
                for request in requests[host.name]:
                    host.ask(request, Done, CHANGE_TIMEOUT_S)

        terminal.announce(list(requests), "cutting off guests")
        done, failures = self.session.try_each(send, requests)
        for name, error in failures.items():
            self.session.add_failure(name, error)
        return list(done)

    def list_unfinished(self, withdrawn: Collection[str]) -> list[str]:
        """Return the nodes on which a guest keeps something that it should lose, given the result of `withdraw`."""
        unfinished = []
        for name, plan in self.plans.items():
            should_withdraw = self._list_leaving(plan) or self._make_withdrawal(plan)
            has_failed = should_withdraw and name not in withdrawn
            if self._spared[name] or plan.expiry_problem or has_failed:
                unfinished.append(name)
        return unfinished

    def _list_leaving(self, plan: ServingPlan) -> list[Guest]:
        """Return the guests that a node serves for the file, and has to cut off before its settings change."""
        staying_keys = {guest.public_key for guest in (*plan.staying, *self._spared[plan.node])}
        return [guest for guest in plan.facts.guests if guest.is_from_file and guest.public_key not in staying_keys]

    def _make_withdrawal(self, plan: ServingPlan) -> ServeGuests | None:
        """Return the request, if any, that takes a subnet, names, an exit or time from guests that stay."""
        interface = plan.facts.guest_interface
        if interface is None or interface.is_dormant:
            return None

        # `plan.staying` has each guest with only the rights that it keeps, so one that loses any differs from today's.
        restricted = [guest for guest in plan.staying if guest not in plan.facts.guests]
        spared = {guest.public_key: guest for guest in self._spared[plan.node]}
        if all(guest.public_key in spared for guest in restricted):
            return None

        guests = {guest.public_key: guest for guest in plan.connected}
        guests.update(spared)  # these keep all their present rights
        return replace(plan.wanted, net=interface.net, port=interface.port, guests=tuple(guests.values()))

    def prepare(self) -> None:
        """Create the interfaces whose networks are about to be advertised, and stop those whose networks are about to
        be routed to another node. Raises CommandError if a node fails."""
        requests = {}
        for name, plan in self.plans.items():
            request = self._make_preparation(plan)
            if request is not None:
                requests[name] = request
        self._serve("preparing for guests", requests)

    def _make_preparation(self, plan: ServingPlan) -> ServeGuests | None:
        """Return the request, if any, that starts or stops a node's guest interface before the settings change."""
        interface = plan.facts.guest_interface
        wanted_net = plan.wanted.net
        if interface and not interface.is_from_file:  # it was set up by hand
            return None

        if wanted_net is None:  # the node is to stop serving guests
            return self._make_early_stop(plan)
        return self._make_early_start(plan, wanted_net)

    def _make_early_stop(self, plan: ServingPlan) -> ServeGuests | None:
        """Return the request that stops a node's guest interface now, if another node takes over its network.

        Otherwise return None, because the interface can stay until the settings have changed.
        """
        interface = plan.facts.guest_interface
        is_taken_over = interface is not None and self._overlaps_guest_net(interface.net)
        if is_taken_over:
            return plan.wanted  # this request has no net, which stops the interface
        return None

    def _make_early_start(self, plan: ServingPlan, wanted_net: Network) -> ServeGuests | None:
        """Return the request that starts a node's guest interface, or None if it is too early or unnecessary."""
        accepted_nets = list_routes(dict(plan.facts.settings), "accept-routes")
        if any(wanted_net.overlaps(net) for net in accepted_nets):
            return None  # until its settings change, the node routes this network to the former serving node

        interface = plan.facts.guest_interface
        is_started_already = interface and interface.is_up and interface.net == wanted_net
        if is_started_already:
            return None

        # Admit only the guests that can connect already. The others must wait until the settings have changed.
        return replace(plan.wanted, guests=tuple(plan.connected))

    def _overlaps_guest_net(self, net: Network) -> bool:
        return any(net.overlaps(served.net) for served in self.file.inventory.guest_nets.values())

    def finish(self) -> None:
        """Have the nodes serve the file's guests, and erase the keys that have moved. Raises CommandError if one of the
        nodes fails to serve them.

        Only this step shows the nodes' warnings, because earlier ones may be about settings that have changed since.
        """
        done = self._serve("updating its guests", {name: plan.wanted for name, plan in self.plans.items()})
        for name, answer in done.items():
            terminal.quote(name, answer.warnings)
        self._erase_moved_keys()

    def _erase_moved_keys(self) -> None:
        """Have each former serving node erase its guest-key, if its heir (the node that takes over) now has that."""
        heirs = {name: plan.heir for name, plan in self.plans.items() if plan.heir and plan.wanted.net is None}
        working_heirs = set(heirs.values()).intersection(self.session.working)
        fresh_facts, _ = self.session.try_each(read_roots_facts, working_heirs)

        requests = {}
        for name, heir in heirs.items():
            key = self.file.inventory.guest_nets[heir].key
            if not key or heir not in fresh_facts:
                continue
            if not ServingPlan.of(self.file, fresh_facts[heir]).missing_key:
                requests[name] = EraseGuestKey(public_key=key)
        self.session.each("erasing the guests' key", lambda host: host.ask(requests[host.name], Done), requests)

    def require_done(self, facts: Mapping[str, Facts]) -> None:
        """Check the nodes' fresh `facts`, and raise CommandError unless they serve what they were told to."""
        self.session.require(self.plans, "the guests could not be checked")
        if self.waiting:
            raise CommandError(f"the rest is applied, but {self.describe_waiting()[0]}")
        for name in self.plans:
            if any(ServingPlan.of(self.file, facts[name]).list_changes()):
                raise CommandError(f"the guests of {name} still differ from the file; see: wesher-owner plan")

    def _serve(self, activity: str, requests: Mapping[str, ServeGuests]) -> Mapping[str, Done]:
        """Send each node its request, with any guest-key that it lacks, and return the answers. Nodes that wait for
        their key are left out. Raises CommandError if a node fails."""

        def send(host: Host) -> Done:
            request = replace(requests[host.name], sealed_key=self._sealed_keys.get(host.name))
            return host.ask(request, Done, CHANGE_TIMEOUT_S)

        names = [name for name in requests if name not in self.waiting]
        done = self.session.each(activity, send, names)
        self.session.require(names, "stopped")
        return done
