"""Keep a change from cutting off one of this command's own logins, unless the user has named its source in --cut-off.

A node can't do that alone. To it, the owner's Mac is a guest like any other, and dropping a guest is meant to end its
connections. So each node's change is held against the paths that this computer sees its logins take, and against the
one that the node reports for its own login, which also covers a virtual machine behind the Mac's address.

Whether a node is held back only depends on this computer and on that very node, so none can hold up another.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from privhelper.addressing import Address, Network
from wesher.common.access.policy import list_gains, parse_rules
from wesher.common.admission.statements import Statements
from wesher.common.config.changes import SETTABLE
from wesher.common.config.options import describe_value, is_open_to
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ALLOW, GUESTS, ROUTE_SETTINGS
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.service.instance import Settings
from wesher.common.wording.text import Name
from wesher.owner.commands import census
from wesher.owner.commands.signing import pool_statements
from wesher.owner.guests.changes import ServingPlan
from wesher.owner.guests.conflicts import list_routes
from wesher.owner.remote.paths import LoginPath
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import HostError


class LocksOut(HostError):
    """A node's change would cut off one of our logins."""

    @classmethod
    def of(cls, source: str, path: LoginPath) -> LocksOut:
        return cls(
            f"this would cut off your own login, from {Name(source)} to port {path.port} of {path.target}; correct the "
            f"file or, if you have another way in, run: wesher-owner apply --cut-off {Name(source)}"
        )


@dataclass(frozen=True, slots=True)
class LockoutGuard:
    """`paths` are those that this computer sees, and `node_names` the approved ones by their addresses."""

    session: Session
    inventory: Inventory
    paths: Sequence[LoginPath]
    node_names: Mapping[Address, str]
    cut_off: Collection[str]

    @classmethod
    def observe(
        cls, session: Session, inventory: Inventory, facts: Mapping[str, Facts], cut_off: Collection[str]
    ) -> LockoutGuard:
        """The `facts` must include the statements."""
        names = {}
        if inventory.net is not None:
            signed = pool_statements(census.list_running(facts).values(), inventory.owner_keys, inventory.net)
            names = {certificate.address: certificate.name for certificate in Statements(signed).certificates}
        return cls(session, inventory, list(session.observe_paths().values()), names, cut_off)

    def check_settings(self, node: Facts, new: Mapping[str, str], served: Sequence[Guest]) -> None:
        """Raise LocksOut unless the node still lets each login through with the `new` settings, by which it judges its
        own guests under their names in `served`. Raises ValueError if a setting is invalid."""
        old = dict(node.settings)
        for path in self._list_paths(node):
            source = self._name_source(node, path)
            if not source or self._is_named(source, path):
                continue
            if _stops_advertising(old, new, path.source):  # which is how replies find the node's guests
                raise LocksOut.of(source, path)
            if self._is_own_address(node, path):
                is_needed = True
            else:  # the subnet may have several gateways, or the login may not come this way
                is_needed = _covers(list_routes(old, "routes"), path.target) and self._lets_in(old, node.guests, path)
            if is_needed and not self._is_kept(node, new, served, path):
                raise LocksOut.of(source, path)

    def keep_guests(self, node: Facts, wanted: Mapping[str, str]) -> dict[str, str]:
        """Return the `wanted` settings for closing a node, but still with the guests that our logins come from, and
        their networks. Otherwise a node that calls the owner's Mac revoked would keep all others from closing."""
        present = Settings(dict(node.settings))
        kept = dict(wanted)
        for path in self._list_paths(node):
            for guest in present.parse_if_valid("guests") or ():
                is_needed = guest.address == path.source and not self._is_named(guest.name, path)
                others = Settings(kept).parse_if_valid("guests") or ()
                if is_needed and guest not in others:
                    others = [other for other in others if other.name != guest.name and other.address != guest.address]
                    kept[GUESTS] = describe_value((*others, guest))
                    kept |= _keep_routes(dict(node.settings), kept, path.source)
        return kept

    def list_endangered(self, plan: ServingPlan) -> dict[Guest, LocksOut]:
        """Return the guests of a serving node whose tunnels carry a login, and wouldn't throughout the plan."""
        endangered = {}
        for path in self._list_paths(plan.facts):
            for guest in plan.facts.guests:
                is_carrying = guest.address == path.source and not self._is_named(guest.name.raw, path)
                if is_carrying and not _keeps_tunnel(plan, guest, path):
                    endangered[guest] = LocksOut.of(guest.name.raw, path)
        return endangered

    def _list_paths(self, node: Facts) -> list[LoginPath]:
        reported = self.session.hosts[node.name.raw].reported_path
        return [*self.paths, reported] if reported else list(self.paths)

    def _is_named(self, source: str, path: LoginPath) -> bool:
        """The file may have a new name for a guest."""
        names = {source, str(path.source)}
        names.update(guest.name for guest in self.inventory.guest_addresses if guest.address == path.source)
        return not names.isdisjoint(self.cut_off)

    def _is_in_mesh(self, address: Address) -> bool:
        return self.inventory.net is not None and address in self.inventory.net

    def _name_source(self, node: Facts, path: LoginPath) -> str:
        """Return the name of the device that a login comes from, or its address if that is a node's whose name is
        unknown. Return "" if it comes from outside the mesh, or from this very node."""
        if self._is_in_mesh(path.source):
            name = self.node_names.get(path.source, str(path.source))
            return "" if name == node.name.raw else name
        for guest in node.guests:
            if guest.address == path.source:
                return guest.name.raw
        admitted = Settings(dict(node.settings)).parse_if_valid("guests") or ()
        for known in (*admitted, *self.inventory.guest_addresses):
            if known.address == path.source:
                return str(known.name)
        return ""

    def _is_own_address(self, node: Facts, path: LoginPath) -> bool:
        """Return whether the login goes to the node's overlay address, which its agent may not be there to tell."""
        if not self._is_in_mesh(path.target):
            return False
        reported = self.session.hosts[node.name.raw].reported_path
        if node.running:
            return path.target == node.running.address
        return self.node_names.get(path.target) == node.name.raw or bool(reported and reported.target == path.target)

    def _is_kept(self, node: Facts, new: Mapping[str, str], served: Sequence[Guest], path: LoginPath) -> bool:
        if not self._is_in_mesh(path.target) and not _covers(list_routes(new, "routes"), path.target):
            return False
        if not self._is_in_mesh(path.source) or path.source in self.node_names:
            return self._lets_in(new, served, path)
        if node.running:  # it knows the source's name, as of a node that a token has admitted, and checks this itself
            return True
        old_rules = parse_rules(dict(node.settings).get(ALLOW, ""))
        new_rules = parse_rules(new.get(ALLOW, ""))
        if new_rules and not old_rules:
            return False
        return not any(is_open_to(lost, path.target, path.port) for lost in list_gains(new_rules, old_rules))

    def _lets_in(self, settings: Mapping[str, str], served: Sequence[Guest], path: LoginPath) -> bool:
        """Return whether a node with these settings and guests of its own accepts the login."""
        names = {guest.address: guest.name.raw for guest in served}
        if self._is_in_mesh(path.source):
            name = self.node_names.get(path.source, "")
        elif path.source in names:
            name = names[path.source]
        elif _covers(list_routes(settings, "accept-routes"), path.source):
            admitted = Settings(settings).parse_if_valid("guests") or ()
            name = next((guest.name for guest in admitted if guest.address == path.source), "")
        else:
            return False

        rules = parse_rules(settings.get(ALLOW, ""))
        if not rules:
            return True
        own_rules = [rule for rule in rules if name and matches(rule.names, name)]
        return any(is_open_to(rule, path.target, path.port) for rule in own_rules)


def _keeps_tunnel(plan: ServingPlan, guest: Guest, path: LoginPath) -> bool:
    """Return whether the guest, with the configuration that its device has, can use the path at every step."""
    interface = plan.facts.guest_interface
    if plan.missing_key:
        return False
    if not guest.is_from_file:
        adopted = [new for new in plan.wanted.guests if new.public_key == guest.public_key]
        remaining = adopted[0] if adopted else guest
    elif interface is None or (interface.net, interface.port) != (plan.wanted.net, plan.wanted.port):
        return False
    elif staying := [new for new in plan.staying if new.public_key == guest.public_key]:
        remaining = staying[0]
    else:
        return False

    if remaining.expires_at != guest.expires_at:  # it is earlier, and nobody may be there to notice it pass
        return False
    if path.needs_dns and guest.has_names and not remaining.has_names:
        return False
    if _covers(guest.reach, path.target):
        return _covers(remaining.reach, path.target)
    return remaining.has_exit


def _keep_routes(old: Mapping[str, str], new: Mapping[str, str], address: Address) -> dict[str, str]:
    """Return the old values of the settings that have a route for `address`, and would lose it."""
    kept = {}
    for name in ROUTE_SETTINGS:
        if _covers(list_routes(old, name), address) and not _covers(list_routes(new, name), address):
            kept[SETTABLE[name].env_var] = old[SETTABLE[name].env_var]
    return kept


def _stops_advertising(old: Mapping[str, str], new: Mapping[str, str], address: Address) -> bool:
    return _covers(list_routes(old, "routes"), address) and not _covers(list_routes(new, "routes"), address)


def _covers(networks: Sequence[Network], address: Address) -> bool:
    return any(address in network for network in networks)
