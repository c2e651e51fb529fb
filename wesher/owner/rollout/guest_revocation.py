"""The part of `revoke` and `remove` that concerns guests. It takes no signature and no agent, only root's login.

A guest's serving node, or *hub* (`via` in the code), cuts the guest off, and a guest with two hubs needs both to do
that. Every node *retires* the guest's keys and addresses, which means that it records them as revoked for good. This
computer records the keys too, in case no node answers. If a hub doesn't answer, the other nodes stop admitting the
guest instead.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from privhelper.bounds import Address
from wesher.common.admission.encoding import encode_key
from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Done, Facts, Guest, RetireGuests
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.desired import leave_out_guests
from wesher.owner.changes.lockout import LockoutCheck
from wesher.owner.fleet import census
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guest_history import UnconfirmedRevocation
from wesher.owner.fleet.guest_search import make_retirement
from wesher.owner.fleet.guests import ServedGuest
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project
from wesher.owner.remote.session import Session, check_mesh
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host
from wesher.owner.rollout.fallback import Fallback, describe_outcome
from wesher.owner.rollout.sending import Sender
from wesher.owner.survey.confirmations import Confirmations
from wesher.owner.survey.survey import add_paths


@dataclass(frozen=True, slots=True)
class GuestRevocation:
    """Locks these `guests` out for good. `facts` are those of every node on which root can act."""

    project: Project
    session: Session
    inventory: Inventory
    facts: Mapping[str, Facts]
    guests: Sequence[ServedGuest]

    def list_addresses(self) -> Sequence[Address]:
        """Return the guests' addresses that are going to be revoked, so that the caller can protect logins from
        them."""
        return make_retirement(self.inventory, self.facts, self.guests).addresses

    def carry_out(self, cut_off: Collection[str]) -> list[ServedGuest]:
        """Cut the guests off, and delete their sections from the mesh file. Return the guests whose hubs haven't
        confirmed the revocation.

        `cut_off` has the values of --cut-off: the names and addresses whose logins the user is prepared to lose.
        """
        owner_key = self.project.key
        retirement = make_retirement(self.inventory, self.facts, self.guests)

        with terminal.noting("The guests may still have access. Run the same command again."):
            # With the keys in the user's own record, their next `apply` tells any node that misses this now.
            lines = [f"revoked-guest {encode_key(key)}" for key in retirement.keys]
            try:
                if self.inventory.net:  # the record tells meshes apart by their overlay nets
                    owner_key.add_to_record(self.inventory.net, lines)
            except CommandError:
                terminal.warn(f"cannot write {owner_key.path}.signed, so only the nodes will remember this")

            confirmations = Confirmations(owner_key, self.inventory)
            expected = self._list_expected(retirement)
            confirmed_earlier = confirmations.expect(expected.values())

            confirmed = self._retire(retirement)
            confirmations.confirm(revocation for revocation in expected.values() if revocation.hub in confirmed)
            self._report(confirmed)
            self._warn_of_former_hubs(confirmed)

            # By the time that one of a guest's hubs is back for a repeat, the other may be down.
            unconfirmed = []
            for served in self.guests:
                is_finished = served.via not in self.facts and expected.get(served) in confirmed_earlier
                if not is_finished and not self._is_confirmed(served, confirmed):
                    unconfirmed.append(served)
            if unconfirmed:
                self._stop_admitting(retirement.addresses, cut_off)

        # The file may also have one of the keys under another name.
        names = self.list_names()
        names.update(name for key, name in self.inventory.guests_by_key.items() if key in retirement.keys)
        with suppress(CommandError, OSError):  # the next command that reads the file says what is wrong with it
            self.project.edit(partial(Editor.drop_guests, names=names))
        return unconfirmed

    def list_admitting_nodes(self) -> dict[str, set[str]]:
        """Return the nodes whose settings list any of the guests, each with those guests' names. These settings are
        left over after the revocation, and the command then cleans them up."""
        names = self.list_names()
        names_by_node = {}
        for node, facts in self.facts.items():
            admitted_names = Policy.of(facts.saved_settings).guest_names & names
            if admitted_names:
                names_by_node[node] = set(admitted_names)
        return names_by_node

    def list_names(self) -> set[str]:
        return {served.guest.name.raw for served in self.guests}

    def list_login_warnings(self) -> list[str]:
        """Return a warning for each guest that is the source of our own ssh login to its hub, so that revoking the
        guest would cut that login off.

        This is only a warning, because the hub itself reports the source, and must not be able to block a revocation.
        """
        warnings = []
        for via, guest in self.guests:
            if via not in self.facts:
                continue
            path = self.session.hosts[via].reported_path
            if path and path.source == guest.address:
                warnings.append(f"warning: according to {via}, your own login there comes from {guest.name}")
        return warnings

    def _list_expected(self, retirement: RetireGuests) -> dict[ServedGuest, UnconfirmedRevocation]:
        """Return the confirmation that each guest needs from its hub, if that is one of the file's hubs."""
        expected = {}
        for served in self.guests:
            via, guest = served
            if via in self.inventory.guest_nets and guest.public_key and guest.public_key in retirement.keys:
                expected[served] = UnconfirmedRevocation(via, guest.name, guest.public_key)
        return expected

    def _retire(self, retirement: RetireGuests) -> list[str]:
        """Have the nodes record the guests as revoked, and return the nodes that have confirmed it.

        Every node gets the keys and addresses in `retirement`, apart from containers, which keep no such record.
        `retirement` lacks any key that we only know from a hub's implausible report. That hub must still cut the guest
        off, so each hub also gets the keys of its own revoked guests. A node that fails is set aside in the session.
        """

        def send(host: Host) -> Done:
            facts = self.facts[host.name]
            reports_guests = facts.guest_interface is not None or bool(facts.guests)
            if not reports_guests:
                # A host can run several meshes. If the login leads to the wrong one, that wesher would confirm the
                # revocation while the right one goes on serving the guests.
                check_mesh(host, facts, self.inventory)

            keys = set(retirement.keys)
            keys.update(guest.public_key for guest in self._list_guests_of(host.name) if guest.public_key)
            with terminal.track(host.name, "revoking guests"):
                request = RetireGuests(keys=tuple(keys), addresses=retirement.addresses)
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
            cut_off_names = [guest.name for guest in guests if guest.public_key in served_keys]
            if cut_off_names:
                terminal.show(
                    f"{node} has cut off {abbreviate_list(cut_off_names, 20)}, along with any open connections."
                )

            # Compare names rather than keys, because a guest may be listed once for each key that it has had.
            unserved = sorted({guest.name for guest in guests if guest.name not in cut_off_names})
            if unserved:
                terminal.show(f"{node} was not serving {abbreviate_list(unserved, 20)}, and never will again.")

    def _warn_of_former_hubs(self, confirmed: Collection[str]) -> None:
        """Warn of each node that may still think that it serves one of the revoked guests.

        Such a node was down when the guest moved to another node, and would serve it again on its return. We recognise
        it because it still advertises the guest's network, and hasn't `confirmed` the revocation.
        """
        nodes = census.list_running(self.facts).values()
        for member in census.list_others(nodes, known=confirmed):
            names = []
            for via, guest in self.guests:
                # The guest's present hub isn't a former one, and `require_cut_off` reports it.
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
        every node that could be serving the guest must have confirmed it. Only a node in a container can't be a hub."""
        if served.via:
            return served.via in confirmed
        logins = self.inventory.logins
        # A `wrapper` is a command such as `docker exec`, which leads into the node's container.
        possible_hubs = [name for name in self.session.hosts if name in logins and not logins[name].wrapper]
        return all(name in confirmed for name in possible_hubs)

    def _stop_admitting(self, addresses: Collection[Address], cut_off: Collection[str]) -> None:
        """Take the guests out of the settings of the nodes that answer, and tell the user the outcome.

        This is the fallback for when a hub hasn't confirmed the revocation, and so may still pass its guests' packets
        on. `addresses` are the guests' addresses. The lock-out check protects our logins, apart from those that the
        user has named in --cut-off (`cut_off`).
        """
        session = self.session
        # The fleet is only for that check. We start from each node's saved settings, so the file needs no sections.
        fleet = Fleet(file=MeshFile(self.inventory, sections=()), now=clock.wall(), facts=self.facts)
        lockout_check = LockoutCheck(add_paths(session, fleet), cut_off)
        names = self.list_names()
        sender = Sender(session)
        fallback = Fallback(sender, lockout_check, lambda node: leave_out_guests(node.saved_settings, names, addresses))
        fallback.plan(self.facts.values())
        fallback.carry_out()

        # A node without access rules lets everyone in, so we can't claim that it has taken access away.
        narrowed = {
            name: has_reached
            for name, has_reached in sender.narrowed.items()
            if not has_reached or fallback.changes[name].after.is_filtering
        }
        terminal.say(*describe_outcome(narrowed, fallback.left_open).splitlines())


def require_cut_off(unconfirmed: Sequence[ServedGuest]) -> None:
    """Check that no guest's revocation is `unconfirmed` by its serving node. Raises CommandError if one is."""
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
