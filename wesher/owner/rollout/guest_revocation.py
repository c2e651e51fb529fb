"""The part of `revoke` and `remove` that concerns guests. It takes no signature and no agent, only root's login.

The serving node, or *hub*, cuts a guest off, and every node records that this is for good. So does this computer, in
case no node answers. If the serving node doesn't answer, the other nodes stop admitting the guest instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from privhelper.addressing import Address, Network
from wesher.common.admission.encoding import encode_key
from wesher.common.config.guests import MAX_GUESTS
from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Done, Facts, Guest, RetireGuests
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.closing import leave_out_guests
from wesher.owner.changes.lockout import LockoutGuard
from wesher.owner.fleet import census
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guests import ServedGuest, to_guest
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.remote.session import Session, check_mesh
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host
from wesher.owner.rollout.closing import Closing, describe_outcome
from wesher.owner.survey.survey import add_paths


def find_guests(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests that match the patterns, each with the node that serves it or last did, or "" if unknown.

    Besides the file's guests, this finds those that only the nodes know: guests that were added by hand, or by a
    colleague whose commit we lack, or that are cut off.
    """
    in_file = {ServedGuest(entry.via, to_guest(name, entry)) for name, entry in inventory.guests.items()}
    former = _list_former(inventory, facts, patterns)
    current = [*_list_served(facts), *in_file]

    # `in_file` is at the end of these entries, so the file overrides what a node says about the same device.
    entries = former + current
    matching = _keep_last_per_device(served for served in entries if matches(patterns, served.guest.name.raw))
    return sorted(_prefer_unrevoked(matching, facts, current), key=lambda served: served.guest.name)


def _prefer_unrevoked(
    guests: list[ServedGuest], facts: Mapping[str, Facts], current: Sequence[ServedGuest]
) -> list[ServedGuest]:
    """Return the `guests` that aren't revoked yet. If all are, as when the command is repeated, return them all."""
    revoked = _list_finished_revocations(facts, current)
    unrevoked = [served for served in guests if (served.via, served.guest.public_key) not in revoked]
    return unrevoked or guests


def _keep_last_per_device(guests: Iterable[ServedGuest]) -> list[ServedGuest]:
    """Return the last entry for each device. Entries are about the same device if node, key and address agree."""
    by_device: dict[object, ServedGuest] = {}
    for served in guests:
        device = (served.via, served.guest.public_key, served.guest.address)
        by_device[device] = served
    return list(by_device.values())


def _list_finished_revocations(
    facts: Mapping[str, Facts], current: Sequence[ServedGuest]
) -> set[tuple[str, bytes | None]]:
    """Return each node with each key that it has retired, unless one of its `current` guests still has that key."""
    finished: set[tuple[str, bytes | None]] = set()
    for node, report in facts.items():
        finished.update((node, key) for key in report.retired.keys)
    for via, guest in current:
        finished.discard((via, guest.public_key))
    return finished


def _list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that the nodes say they serve. A hostile one must not keep us busy with more than it could."""
    served = []
    for node, report in facts.items():
        served += [ServedGuest(node, guest) for guest in report.guests[:MAX_GUESTS]]
    return served


def _list_former(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests in the nodes' history that match the patterns, each with its serving node, or "" if unknown.

    If a guest has been renamed, both its recorded name and its present name must match.
    """
    present_names = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    served_keys = {guest.public_key for _, guest in _list_served(facts)}
    hubs = _list_hubs(inventory, facts)

    former = []
    for known in GuestHistory.pool(facts).known:
        # A hostile node could list a serving node's own key as a former guest's. We would then revoke that key, and
        # every guest of the serving node would need a new configuration.
        if known.public_key in inventory.serving_keys:
            continue
        if not matches(patterns, known.name.raw):
            continue
        present_name = present_names.get(known.public_key, known.name)
        if not matches(patterns, present_name.raw):
            continue

        via = _find_hub(hubs, known.address)
        is_hub_unknown = not via
        if is_hub_unknown and known.public_key in served_keys:
            continue  # `_list_served` has a better entry for this guest, which names its serving node
        guest = Guest(name=present_name, reach=(), address=known.address, public_key=known.public_key)
        former.append(ServedGuest(via, guest))
    return former


def _find_hub(hubs: Mapping[Network, str], address: Address) -> str:
    """Return the first of the `hubs` whose network has this address, or "" if there is none."""
    for net, hub in hubs.items():
        if address in net:
            return hub
    return ""


def _list_hubs(inventory: Inventory, facts: Mapping[str, Facts]) -> dict[Network, str]:
    """Return the node that may serve the guests in each network. A colleague may have set up one that the file lacks,
    which then advertises that network."""
    hubs: dict[Network, str] = {served.net: via for via, served in inventory.guest_nets.items()}
    for node in census.list_running(facts).values():
        for member in node.members:
            if member.state == "revoked":
                continue
            for subnet in member.subnets:
                hubs.setdefault(subnet, str(member.name))
    return hubs


def describe_renamed(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[str]:
    """Return a warning for each guest that once matched the patterns, and is spared because it has another name now."""
    present_names = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    warnings = []
    for known in GuestHistory.pool(facts).known:
        name = present_names.get(known.public_key, known.name)
        if matches(patterns, known.name.raw) and not matches(patterns, name.raw):
            warnings.append(f"a device that was called {known.name} is now {name}, and KEEPS its access")
    return list(dict.fromkeys(warnings))


def _list_present(inventory: Inventory, facts: Mapping[str, Facts]) -> list[Guest]:
    """Return the file's guests, and those that its serving nodes report in their own networks."""
    guests = [to_guest(name, entry) for name, entry in inventory.guests.items()]
    return guests + [served.guest for served in _list_served(facts) if _is_in_own_net(served, inventory)]


def _is_in_own_net(served: ServedGuest, inventory: Inventory) -> bool:
    """Return whether the guest's address lies in the guest-net that the file gives its serving node."""
    guest_net = inventory.guest_nets.get(served.via)
    address = served.guest.address
    return guest_net is not None and address is not None and address in guest_net.net


@dataclass(frozen=True, slots=True)
class GuestRevocation:
    """Locks these `guests` out for good. `facts` are those of every node on which root can act."""

    project: Project
    session: Session
    inventory: Inventory
    facts: Mapping[str, Facts]
    guests: Sequence[ServedGuest]

    def list_addresses(self) -> Sequence[Address]:
        """Return the addresses in the file's networks that stop working."""
        return self._make_shared().addresses

    def carry_out(self, cut_off: Collection[str]) -> list[ServedGuest]:
        """Cut the guests off, and delete their sections. Return those whose serving nodes have not confirmed that."""
        shared = self._make_shared()
        with terminal.noting("The guests may still have access. Run the same command again."):
            self._record(shared)
            confirmed = self._retire(shared)
            self._report(confirmed)
            self._warn_of_former_hubs(confirmed)

            unconfirmed = [served for served in self.guests if not self._is_confirmed(served, confirmed)]
            if unconfirmed:
                self._stop_admitting(shared.addresses, cut_off)

        self._drop_sections(shared.keys)
        return unconfirmed

    def list_admitting_nodes(self) -> dict[str, set[str]]:
        """Return the nodes whose settings had any of the guests before the revocation, each with their names."""
        names = self.list_names()
        admitted_names = {
            node: Policy.of(facts.saved_settings).guest_names & names for node, facts in self.facts.items()
        }
        return {node: set(names) for node, names in admitted_names.items() if names}

    def list_names(self) -> set[str]:
        return {served.guest.name.raw for served in self.guests}

    def _drop_sections(self, revoked_keys: Collection[bytes]) -> None:
        """Delete the guests from the mesh file, along with any that has one of their keys under another name."""
        names = self.list_names()
        names.update(name for name, entry in self.inventory.guests.items() if entry.public_key in revoked_keys)
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            self.project.edit(partial(Editor.drop_guests, names=names))

    def warn_of_own_login(self) -> list[str]:
        """Return a warning for each guest from which, according to its serving node, our own login there comes.

        That is only a node's word, which must not hold up a revocation.
        """
        warnings = []
        for via, guest in self.guests:
            if via not in self.facts:
                continue
            path = self.session.hosts[via].reported_path
            if path and path.source == guest.address:
                warnings.append(f"warning: according to {via}, your own login there comes from {guest.name}")
        return warnings

    def _make_shared(self) -> RetireGuests:
        """Return the keys and addresses that all nodes are to record as revoked."""
        keys = self._list_shared_keys()
        addresses = self._list_shared_addresses(keys)
        return RetireGuests(keys=tuple(sorted(keys)), addresses=tuple(addresses))

    def _list_shared_keys(self) -> set[bytes]:
        """Return the guests' keys, without those that a node merely reports outside its own network. Otherwise, any
        node could have any key revoked."""
        hearsay = {served for served in _list_served(self.facts) if not _is_in_own_net(served, self.inventory)}
        former_guests = _list_former(self.inventory, self.facts, self.list_names())
        recorded_keys = {guest.public_key for _, guest in former_guests}

        keys = set()
        for served in self.guests:
            key = served.guest.public_key
            is_credible = served not in hearsay or key in recorded_keys
            if key and is_credible:
                keys.add(key)
        return keys

    def _list_shared_addresses(self, revoked_keys: Collection[bytes | None]) -> set[Address]:
        """Return the guests' addresses in their nodes' own networks, without any that a guest who stays has now."""
        addresses = set()
        for served in self.guests:
            if served.guest.address and _is_in_own_net(served, self.inventory):
                addresses.add(served.guest.address)

        revoked_names = self.list_names()
        for guest in _list_present(self.inventory, self.facts):
            is_staying = guest.name.raw not in revoked_names and guest.public_key not in revoked_keys
            if guest.address and is_staying:
                addresses.discard(guest.address)
        return addresses

    def _record(self, shared: RetireGuests) -> None:
        """Add the keys to the user's own record, so that their next `apply` tells any node that misses this now."""
        if self.inventory.net is None:
            return
        try:
            lines = [f"revoked-guest {encode_key(key)}" for key in shared.keys]
            self.project.key.add_to_record(self.inventory.net, lines)
        except CommandError:
            terminal.warn(f"cannot write {self.project.key.path}.signed, so only the nodes will remember this")

    def _retire(self, shared: RetireGuests) -> list[str]:
        """Have the nodes record the guests as revoked, and return the nodes that have confirmed it.

        Every node gets the keys and addresses in `shared`. A serving node also gets the keys of those guests that it
        serves or last did, which `shared` may lack. A node that fails is marked as failed in the session.
        """

        def send(host: Host) -> Done:
            facts = self.facts[host.name]
            sees_guests = facts.guest_interface is not None or bool(facts.guests)
            if not sees_guests:  # either the host has none, or they are another unit's
                check_mesh(host, facts, self.inventory)

            keys = set(shared.keys)
            keys.update(guest.public_key for guest in self._list_guests_of(host.name) if guest.public_key)
            with terminal.track(host.name, "revoking guests"):
                request = RetireGuests(keys=tuple(keys), addresses=shared.addresses)
                return host.ask(request, Done, TEST_TIMEOUT_S)

        nodes = [name for name, facts in self.facts.items() if not facts.is_container]
        terminal.announce(nodes, "revoking guests")
        answers, failures = self.session.try_each(send, nodes)

        for name, answer in answers.items():
            terminal.quote(name, answer.warnings)
        for name, error in failures.items():
            self.session.add_failure(name, error)
        return list(answers)

    def _list_guests_of(self, node: str) -> list[Guest]:
        """Return those of the guests to revoke that this node serves, or last did."""
        return [guest for via, guest in self.guests if via == node]

    def _report(self, confirmed: Sequence[str]) -> None:
        """Say which of its guests each of these nodes has cut off, and which it wasn't serving any more."""
        for node in confirmed:
            guests = self._list_guests_of(node)
            served_keys = {guest.public_key for guest in self.facts[node].guests}
            cut_off = [guest.name for guest in guests if guest.public_key in served_keys]
            if cut_off:
                terminal.show(f"{node} has cut off {abbreviate_list(cut_off, 20)}, along with any open connections.")

            # This goes by names, because one may have had several keys.
            unserved = sorted({guest.name for guest in guests if guest.name not in cut_off})
            if unserved:
                terminal.show(f"{node} was not serving {abbreviate_list(unserved, 20)}, and never will again.")

    def _warn_of_former_hubs(self, confirmed: Collection[str]) -> None:
        """Warn of each node that may still think that it serves one of the revoked guests.

        Such a node was down when the guest moved to another node, and would serve it again on its return. We recognise
        it because it still advertises the guest's network, and hasn't `confirmed` the revocation.
        """
        nodes = census.list_running(self.facts).values()
        for member in census.list_others(nodes, confirmed):
            names = []
            for via, guest in self.guests:
                if via == member.name.raw or guest.address is None:
                    continue
                if any(guest.address in net for net in member.subnets):
                    names.append(guest.name)

            if names:
                terminal.warn(
                    f"when {member.name} is back, it may serve {abbreviate_list(names, 20)} again, until you run: "
                    "wesher-owner apply"
                )

    def _is_confirmed(self, served: ServedGuest, confirmed: Collection[str]) -> bool:
        """Return whether the guest's serving node has confirmed the revocation. If we don't know which one that is,
        every node outside a container must have confirmed it, since any of them could be serving the guest."""
        if served.via:
            return served.via in confirmed
        logins = self.inventory.logins
        possible_hubs = [name for name in self.session.hosts if name in logins and not logins[name].wrapper]
        return all(name in confirmed for name in possible_hubs)

    def _stop_admitting(self, addresses: Collection[Address], cut_off: Collection[str]) -> None:
        """Take the guests out of the settings of the nodes that answer."""
        session = self.session
        fleet = add_paths(
            session, Fleet(file=MeshFile(self.inventory, sections=()), now=clock.wall(), facts=self.facts)
        )
        names = self.list_names()
        closing = Closing(
            session, LockoutGuard(fleet, cut_off), lambda node: leave_out_guests(node.saved_settings, names, addresses)
        )
        closing.plan(self.facts.values())
        closed = closing.carry_out()

        filtering = [name for name in closed if closing.changes[name].after.is_filtering]
        terminal.say(*describe_outcome(filtering, closing.still_open_nodes).splitlines())


def require_cut_off(unconfirmed: Sequence[ServedGuest]) -> None:
    """Raise CommandError if there are any guests whose serving nodes haven't confirmed their revocation."""
    if not unconfirmed:
        return
    unique_names = dict.fromkeys(served.guest.name for served in unconfirmed)
    unique_nodes = dict.fromkeys(served.via or "a node that may serve it" for served in unconfirmed)
    names = abbreviate_list(list(unique_names))
    nodes = abbreviate_list(list(unique_nodes))
    raise CommandError(
        f"{names} may STILL have access, because {nodes} has not confirmed the revocation; once that works, run "
        "this command again, or: wesher-owner apply"
    )
