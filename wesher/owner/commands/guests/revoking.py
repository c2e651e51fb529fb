"""The part of `revoke` and `remove` that concerns guests. It takes no signature and no agent, only root's login.

The serving node cuts a guest off, and every node records that this is for good. So does this computer, in case none
answers. If the serving node doesn't, the other nodes stop admitting the guest instead.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from privhelper.addressing import Address, Network
from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import MAX_GUESTS, select_guest_nets
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import GUESTS
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, Facts, Guest, RetireGuests
from wesher.common.service.instance import Settings
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.closing import Closing, describe_outcome
from wesher.owner.commands.lockout import LockoutGuard
from wesher.owner.guests.changes import to_guest
from wesher.owner.guests.history import GuestHistory
from wesher.owner.guests.rights import ServedGuest
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host


def find_guests(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests with such names, each with the node that serves it or last did, or "" if that is unknown.

    The nodes also know those that were added by hand, or by a colleague whose commit we lack, or that are cut off.
    """
    listed = {ServedGuest(entry.via, to_guest(name, entry)) for name, entry in inventory.guests.items()}
    found: dict[object, ServedGuest] = {}
    for served in (*_list_former(inventory, facts, patterns), *_list_served(facts), *listed):
        if matches(patterns, served.guest.name.raw):
            found[served.via, served.guest.public_key, served.guest.address] = served

    # A device that was revoked long ago only matters if there is no other, as when the command is repeated.
    settled = {(node, key) for node, report in facts.items() for key in report.retired.keys}
    settled -= {(via, guest.public_key) for via, guest in (*_list_served(facts), *listed)}
    pending = [served for served in found.values() if (served.via, served.guest.public_key) not in settled]
    return sorted(pending or found.values(), key=lambda served: served.guest.name)


def _list_served(facts: Mapping[str, Facts]) -> list[ServedGuest]:
    """Return the guests that the nodes say they serve. A hostile one must not keep us busy with more than it could."""
    return [ServedGuest(node, guest) for node, report in facts.items() for guest in report.guests[:MAX_GUESTS]]


def _list_former(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[ServedGuest]:
    """Return the guests with such names in the nodes' records, unless they go by another name now. A false record must
    not get a serving node's own key retired, which would mean editing every device."""
    names = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    served_keys = {guest.public_key for _, guest in _list_served(facts)}
    hubs = _list_hubs(inventory, facts)

    former = []
    for known in GuestHistory.pool(facts).known:
        if known.public_key in inventory.serving_keys:
            continue
        name = names.get(known.public_key, known.name)
        if not matches(patterns, known.name.raw) or not matches(patterns, name.raw):
            continue
        via = next((hub for net, hub in hubs.items() if known.address in net), "")
        if via or known.public_key not in served_keys:
            guest = Guest(name=name, reach=(), address=known.address, public_key=known.public_key)
            former.append(ServedGuest(via, guest))
    return former


def _list_hubs(inventory: Inventory, facts: Mapping[str, Facts]) -> dict[Network, str]:
    """Return the node that may serve the guests in each network. A colleague may have set up one that the file lacks,
    which then advertises that network."""
    hubs: dict[Network, str] = {served.net: via for via, served in inventory.guest_nets.items()}
    members = [member for node in census.list_running(facts).values() for member in node.members]
    for member in (member for member in members if member.state != "revoked"):
        for subnet in member.subnets:
            hubs.setdefault(subnet, str(member.name))
    return hubs


def describe_renamed(inventory: Inventory, facts: Mapping[str, Facts], patterns: Collection[str]) -> list[str]:
    """Return a warning for each guest that once had such a name, and is spared because it has another now."""
    present = {guest.public_key: guest.name for guest in _list_present(inventory, facts)}
    warnings = []
    for known in GuestHistory.pool(facts).known:
        name = present.get(known.public_key, known.name)
        if matches(patterns, known.name.raw) and not matches(patterns, name.raw):
            warnings.append(f"a device that was called {known.name} is now {name}, and KEEPS its access")
    return list(dict.fromkeys(warnings))


def _list_present(inventory: Inventory, facts: Mapping[str, Facts]) -> list[Guest]:
    """Return the file's guests, and those that its serving nodes report in their own networks."""
    guests = [to_guest(name, entry) for name, entry in inventory.guests.items()]
    return guests + [served.guest for served in _list_served(facts) if _is_in_own_net(served, inventory)]


def _is_in_own_net(served: ServedGuest, inventory: Inventory) -> bool:
    address = served.guest.address
    return (
        served.via in inventory.guest_nets and address is not None and address in inventory.guest_nets[served.via].net
    )


@dataclass(frozen=True, slots=True)
class GuestRevocation:
    """`facts` are those of every node on which root can act."""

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

        names = {served.guest.name.raw for served in self.guests}
        names.update(name for name, entry in self.inventory.guests.items() if entry.public_key in shared.keys)
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            self.project.edit(partial(Editor.drop_guests, names=names))
        return unconfirmed

    def warn_of_own_login(self) -> list[str]:
        """This is only a node's word, which must not hold up a revocation."""
        warnings = []
        for via, guest in self.guests:
            path = self.session.hosts[via].reported_path if via in self.facts else None
            if path and path.source == guest.address:
                warnings.append(f"warning: according to {via}, your own login there comes from {guest.name}")
        return warnings

    def _make_shared(self) -> RetireGuests:
        """Return what all nodes record.

        That leaves out the guests that a node reports outside its own network, or any node could have any key revoked.
        It also spares an address that a guest who stays has now.
        """
        names = {served.guest.name.raw for served in self.guests}
        hearsay = {served for served in _list_served(self.facts) if not _is_in_own_net(served, self.inventory)}
        former = {guest.public_key for _, guest in _list_former(self.inventory, self.facts, names)}
        keys = set()
        for served in self.guests:
            key = served.guest.public_key
            if key and (served not in hearsay or key in former):
                keys.add(key)

        addresses = set()
        for served in self.guests:
            if served.guest.address and _is_in_own_net(served, self.inventory):
                addresses.add(served.guest.address)
        for guest in _list_present(self.inventory, self.facts):
            if guest.address and guest.name.raw not in names and guest.public_key not in keys:
                addresses.discard(guest.address)
        return RetireGuests(keys=tuple(sorted(keys)), addresses=tuple(addresses))

    def _record(self, shared: RetireGuests) -> None:
        """The user's next `apply` passes this on to any node that misses the revocation now."""
        if self.inventory.net is None:
            return
        try:
            lines = [f"revoked-guest {encode_key(key)}" for key in shared.keys]
            self.project.key.add_to_record(self.inventory.net, lines)
        except CommandError:
            terminal.warn(f"cannot write {self.project.key.path}.signed, so only the nodes will remember this")

    def _retire(self, shared: RetireGuests) -> list[str]:
        """Send each node what all record, and whatever it has reported itself. Return those that have confirmed it."""

        def send(host: Host) -> Done:
            reported = [guest for via, guest in self.guests if via == host.name]
            keys = {*shared.keys, *(guest.public_key for guest in reported if guest.public_key)}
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

    def _report(self, confirmed: Sequence[str]) -> None:
        for node in confirmed:
            keys = {guest.public_key for guest in self.facts[node].guests}
            own = [guest for via, guest in self.guests if via == node]
            if served := [guest.name for guest in own if guest.public_key in keys]:
                terminal.show(f"{node} has cut off {abbreviate_list(served, 20)}, along with any open connections.")
            if others := sorted({guest.name for guest in own}.difference(served)):  # a name may have had several keys
                terminal.show(f"{node} was not serving {abbreviate_list(others, 20)}, and never will again.")

    def _warn_of_former_hubs(self, confirmed: Collection[str]) -> None:
        """Name the nodes that were down when the guests moved, and so still advertise their network."""
        for member in census.list_others(census.list_running(self.facts).values(), confirmed):
            names = []
            for via, guest in self.guests:
                is_advertised = guest.address is not None and any(guest.address in net for net in member.subnets)
                if is_advertised and via != member.name.raw:
                    names.append(guest.name)
            if names:
                terminal.warn(
                    f"when {member.name} is back, it may serve {abbreviate_list(names, 20)} again, until you run: "
                    "wesher-owner apply"
                )

    def _is_confirmed(self, served: ServedGuest, confirmed: Collection[str]) -> bool:
        """If the file doesn't know the guest's network, any node could be serving it."""
        if served.via:
            return served.via in confirmed
        logins = self.inventory.logins
        return all(name in confirmed for name in self.session.hosts if name in logins and not logins[name].wrapper)

    def _stop_admitting(self, addresses: Collection[Address], cut_off: Collection[str]) -> None:
        """Take the guests out of the settings of the nodes that answer."""
        guard = LockoutGuard.observe(self.session, self.inventory, self.facts, cut_off)
        names = {served.guest.name.raw for served in self.guests}
        closing = Closing(self.session, guard, partial(_leave_out, names=names, addresses=addresses))
        closing.plan(self.facts.values())
        closed = closing.carry_out()
        filtering = [name for name in closed if closing.updates[name].new.rules]
        terminal.say(*describe_outcome(filtering, closing.left).splitlines())


def _leave_out(node: Facts, names: Collection[str], addresses: Collection[Address]) -> dict[str, str]:
    """Return the node's settings without these guests, and without any network that has no other."""
    settings = Settings(dict(node.settings))
    admitted = settings.parse("guests") or ()
    remaining = tuple(guest for guest in admitted if guest.name not in names and guest.address not in addresses)

    accepted = []
    for route in settings.parse("accept-routes") or ():
        if select_guest_nets([route.network], remaining) or not select_guest_nets([route.network], admitted):
            accepted.append(route)
    routes_variable = SETTABLE["accept-routes"].env_var
    return {**settings.variables, GUESTS: describe_value(remaining), routes_variable: describe_value(tuple(accepted))}


def require_cut_off(unconfirmed: Sequence[ServedGuest]) -> None:
    """Raise CommandError if there are any."""
    if unconfirmed:
        names = abbreviate_list([*dict.fromkeys(served.guest.name for served in unconfirmed)])
        nodes = abbreviate_list([*dict.fromkeys(served.via or "a node that may serve it" for served in unconfirmed)])
        raise CommandError(
            f"{names} may STILL have access, because {nodes} has not confirmed the revocation; once that works, run "
            "this command again, or: wesher-owner apply"
        )
