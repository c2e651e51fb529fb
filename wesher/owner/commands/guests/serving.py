"""The steps of `plan` and `apply` that concern the serving nodes.

A guest that goes is cut off before any setting changes, and a new one gets its tunnel after all of them. So wherever
a run is interrupted, no device has more rights than it had before or will have afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from wesher.common.config.guests import MAX_GUESTS
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, Facts, Retired, RetireGuests, ServeGuests
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.guests.changes import GuestChange, ServingPlan
from wesher.owner.guests.conflicts import list_conflicts
from wesher.owner.local.project import list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, TEST_TIMEOUT_S

NEW_CONFIG_HINT: Final = "to see it, run: wesher-owner guest config NAME"


@dataclass(eq=False)
class Serving:
    """The methods raise CommandError."""

    session: Session
    file: MeshFile
    plans: Mapping[str, ServingPlan] = field(default_factory=dict)  # of the nodes that would change
    changes: Sequence[GuestChange] = ()
    remembered: Sequence[Retired] = ()  # by each node

    def plan(self, facts: Mapping[str, Facts], chosen: Collection[str]) -> None:
        """Compare the `chosen` nodes with the file. Raises CommandError if it can't be applied."""
        inventory = self.file.inventory
        for conflict in list_conflicts(self.file, facts):
            raise CommandError(conflict)
        for via in sorted({one.via for one in inventory.guests.values()}.difference(list_logins(inventory))):
            terminal.warn(f"you have no login for {via}, so its guests were neither checked nor changed")
        plans = {name: ServingPlan.of(self.file, facts[name]) for name in chosen if name in facts}
        for plan in (one for one in plans.values() if one.unlisted):
            explanation, *lines = plan.describe_adoption()
            terminal.say(explanation, terminal.Verbatim([*lines, ""]))
            if plan.wanted.net is not None:
                raise CommandError(f"{plan.node} cannot serve guests from the file while it has others")
        _require_memory(facts, plans.values())
        self.remembered = [own.retired for own in facts.values()]
        self.changes = [change for plan in plans.values() for change in plan.list_changes()]
        self.plans = {one.node: plans[one.node] for one in self.changes}

    def describe(self, newcomers: Collection[str] = ()) -> Iterator[terminal.Shown]:
        """The `newcomers` are about to get their first configuration."""
        names: dict[tuple[str, str], list[str]] = {}
        for one in self.changes:
            names.setdefault((one.node, one.change), []).append(one.guest)
        rows = [(node, ", ".join(own), text) for (node, text), own in names.items()]
        yield terminal.Table(("NODE", "GUEST", "CHANGE"), rows)
        affected = {one.guest or one.node for one in self.changes if one.needs_new_config}
        guests = self.file.inventory.guests.items()
        if outdated := [name for name, one in guests if affected & {name, one.via} and name not in newcomers]:
            yield f"Afterwards, the configuration on {abbreviate_list(outdated)} must be edited; {NEW_CONFIG_HINT}"

    def refuse_to_revoke_others(self, names: Collection[str]) -> None:
        """Raise CommandError if adding or removing these would revoke a guest that a colleague may have just added."""
        for node, guest in ((node, one) for node, plan in self.plans.items() for one in plan.revoked):
            if guest.name.raw not in names or guest.last_handshake_s is not None:
                raise CommandError(
                    f"{node} serves a guest {guest.name} that the mesh file lacks; update your copy or, if it should "
                    f"go, run: wesher-owner revoke {guest.name.argument}"
                )

    def begin(self) -> None:
        """Revoke the guests that go, and create the interfaces whose networks are about to be advertised."""
        retirements = {name: plan.retirement for name, plan in self.plans.items()}
        retire(
            self.session,
            self.file.inventory,
            {name: one for name, one in retirements.items() if one.keys or one.addresses},
        )
        self.session.require(self.plans, "a guest may still have its tunnel")
        self._remind([name for name, plan in self.plans.items() if plan.facts.guest_interface is None])
        self._serve(
            "preparing for guests", {name: one for name, plan in self.plans.items() if (one := _make_interim(plan))}
        )

    def _remind(self, nodes: Collection[str]) -> None:
        """Tell new or rebuilt serving nodes of earlier revocations, which then hold even if no other node is asked."""
        keys = {key for one in self.remembered for key in one.keys[-MAX_GUESTS:]}
        addresses = {address for one in self.remembered for address in one.addresses[-MAX_GUESTS:]}
        if nodes and (keys or addresses):
            request = RetireGuests(keys=tuple(keys), addresses=tuple(addresses))
            self.session.each("recording revocations", lambda host: host.ask(request, Done, CHANGE_TIMEOUT_S), nodes)
            self.session.require(nodes, "stopped")

    def finish(self) -> None:
        """Only these warnings are shown, because those of `begin` may be about settings that have changed since."""
        done = self._serve("updating its guests", {name: plan.wanted for name, plan in self.plans.items()})
        for name, answer in done.items():
            terminal.quote(name, answer.warnings)

    def require_done(self, facts: Mapping[str, Facts]) -> None:
        """Raise CommandError unless the nodes, asked afresh, serve what they were told to."""
        self.session.require(self.plans, "the guests could not be checked")
        for name in self.plans:
            if any(ServingPlan.of(self.file, facts[name]).list_changes()):
                raise CommandError(f"the guests of {name} still differ from the file; see: wesher-owner plan")

    def _serve(self, activity: str, requests: Mapping[str, ServeGuests]) -> Mapping[str, Done]:
        done = self.session.each(activity, lambda host: host.ask(requests[host.name], Done, CHANGE_TIMEOUT_S), requests)
        self.session.require(requests, "stopped")
        return done


def _require_memory(facts: Mapping[str, Facts], plans: Collection[ServingPlan]) -> None:
    """Raise CommandError if a guest would be admitted while a node can't tell whether it was revoked."""
    served = {one.public_key for plan in plans for one in plan.facts.guests}
    if any(one.public_key not in served for plan in plans for one in plan.wanted.guests):
        for node, own in facts.items():
            if own.guests_problem:
                terminal.quote(node, [own.guests_problem])
                raise CommandError(f"{node} cannot tell which guests it serves or has revoked, so none is admitted")


def _make_interim(plan: ServingPlan) -> ServeGuests | None:
    """Return what the node must serve while the settings change, unless it does already. A device whose address goes
    to another key waits, or it would meanwhile have that one's new rights."""
    interface, wanted = plan.facts.guest_interface, plan.wanted
    if wanted.net is None or (interface and not interface.is_from_file):
        return None
    present = {one.address: one.public_key for one in plan.facts.guests}
    is_reassigned = any(present.get(one.address, one.public_key) != one.public_key for one in wanted.guests)
    if interface and interface.is_up and interface.net == wanted.net and not is_reassigned:
        return None
    return replace(wanted, guests=tuple(one for one in wanted.guests if present.get(one.address) == one.public_key))


def retire(session: Session, inventory: Inventory, requests: Mapping[str, RetireGuests]) -> list[str]:
    """Have each node cut off its guests in `requests`, and then the others remember that. Return those that have done
    the former.

    A request may come from what its node has reported. So the others hear nothing that belongs to a guest in the
    `inventory`, and no address outside that node's own network.
    """
    reached = [name for name in requests if name in session.hosts]
    done = session.each("revoking guests", lambda host: host.ask(requests[host.name], Done, CHANGE_TIMEOUT_S), reached)
    for name, answer in done.items():
        terminal.quote(name, answer.warnings)
    in_use = {value for one in inventory.guests.values() for value in (one.public_key, one.address)}
    nets = {name: inventory.guest_nets[name].net for name in requests if name in inventory.guest_nets}
    keys = (key for request in requests.values() for key in request.keys[:MAX_GUESTS])
    addresses = (one for name, net in nets.items() for one in requests[name].addresses[:MAX_GUESTS] if one in net)
    shared = RetireGuests(
        keys=tuple(one for one in keys if one not in in_use),
        addresses=tuple(one for one in addresses if one not in in_use),
    )
    others = [name for name in session.working if [name] != [*requests] and not session.hosts[name].login.wrapper]
    if requests and others:
        with terminal.step(abbreviate_list(others), "recording the revocation"):
            _, failures = session.try_each(lambda host: host.ask(shared, Done, TEST_TIMEOUT_S), others)
        for name, error in failures.items():
            terminal.quote(name, error.lines)
    return [*done]
