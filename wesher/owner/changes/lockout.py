"""Keep a change from cutting off one of this command's own logins, unless the user has named its source in --cut-off.

A node can't do that alone. If the owner's computer is a guest, the node sees a guest like any other, and dropping a
guest is meant to end its connections. So each node's change is checked against the paths that this computer sees its
logins take, and against the path that the node reports for its own login. The latter also covers a virtual machine
behind the guest's address.

Whether a node is held back only depends on this computer and on that very node, so none can hold up another.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from privhelper.addressing import Address, Network
from wesher.common.access.policy import list_gains, parse_rules
from wesher.common.admission.statements import Statements
from wesher.common.config.changes import SETTABLE
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import describe_value, is_open_to
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, matches, overlaps
from wesher.common.mesh_file.parser import ALLOW, GUESTS, ROUTE_SETTINGS
from wesher.common.rpc.protocol import Facts, Guest
from wesher.common.wording.text import Name
from wesher.owner.changes.conflicts import list_routes
from wesher.owner.changes.exits import ExitPlan
from wesher.owner.changes.hubs import ServingPlan
from wesher.owner.fleet import census
from wesher.owner.fleet.census import pool_statements
from wesher.owner.login_path import LoginPath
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
    """Checks changes against the paths of this command's logins."""

    session: Session
    inventory: Inventory
    paths: Sequence[LoginPath]  # as this computer sees them
    node_names: Mapping[Address, str]  # of the approved nodes, by their overlay addresses
    cut_off: Collection[str]  # the names and addresses from --cut-off, whose logins need no protection

    @classmethod
    def observe(
        cls, session: Session, inventory: Inventory, facts: Mapping[str, Facts], cut_off: Collection[str]
    ) -> LockoutGuard:
        """Return a guard for the session's present logins. The `facts` must include the statements."""
        names = {}
        if inventory.net is not None:
            signed = pool_statements(census.list_running(facts).values(), inventory.owner_keys, inventory.net)
            names = {certificate.address: certificate.name for certificate in Statements(signed).certificates}
        paths = list(session.observe_paths().values())
        return cls(session, inventory, paths=paths, node_names=names, cut_off=cut_off)

    def check_settings(self, node: Facts, new: Mapping[str, str], served: Sequence[Guest]) -> None:
        """Raise LocksOut unless the node still lets each login through with the `new` settings. `served` are its own
        guests, under the names that those settings know them by. Raises ValueError if a setting is invalid."""
        old = dict(node.settings)
        for path in self._list_paths(node):
            source = self._name_source(node, path)
            if not source or self._may_cut_off(source, path):
                continue
            if _stops_advertising(old, new, path.source):  # which is how replies find the node's guests
                raise LocksOut.of(source, path)
            if self._may_carry(node, path) and not self._is_kept(node, new, served, path):
                raise LocksOut.of(source, path)

    def keep_guests(self, node: Facts, wanted: Mapping[str, str]) -> dict[str, str]:
        """Return the `wanted` settings for closing a node, but still with the guests that our logins come from, and
        their networks. Otherwise a node that calls the owner's own guest revoked would keep all others from closing."""
        present = dict(node.settings)
        settings = dict(wanted)
        for path in self._list_paths(node):
            for guest in _read_guests(present):
                is_needed = guest.address == path.source and not self._may_cut_off(guest.name, path)
                if is_needed and guest not in _read_guests(settings):
                    settings[GUESTS] = _add_guest(settings, guest)
                    settings |= _keep_routes(present, settings, path.source)
        return settings

    def list_endangered(self, plan: ServingPlan) -> dict[Guest, LocksOut]:
        """Return the guests of a serving node whose tunnels carry a login, and would stop doing so at some step of the
        plan. Each comes with the error for that."""
        endangered = {}
        for path in self._list_paths(plan.facts):
            for guest in plan.facts.guests:
                is_carrying = guest.address == path.source and not self._may_cut_off(guest.name.raw, path)
                if is_carrying and not _keeps_tunnel(plan, guest, path):
                    endangered[guest] = LocksOut.of(guest.name.raw, path)
        return endangered

    def list_endangered_addresses(self, hub: Facts, plan: ExitPlan) -> dict[Address, LocksOut]:
        """Return the public addresses to which a login goes through this exit node, and would no longer at some step of
        the plan. Each comes with the error for that."""
        reported = self.session.hosts[plan.hub].reported_path
        endangered: dict[Address, LocksOut] = {}
        for guest in hub.guests:
            if not guest.has_exit or guest.address is None:
                continue
            paths = [path for path in self.paths if path.source == guest.address]
            if not paths and reported and reported.source == guest.address:  # we are in a virtual machine on the guest
                paths = [path._replace(source=guest.address) for path in self.paths]

            name = guest.name.raw
            new_name = _find_guest_name(self.inventory.guest_addresses, guest.address) or name
            for path in paths:
                if _covers(guest.reach, path.target) or self._may_cut_off(name, path):
                    continue
                is_open_now = plan.present.is_open(name, path.target, path.port)
                is_open_meanwhile = plan.narrowed.is_open(name, path.target, path.port)
                is_open_afterwards = plan.wanted.is_open(new_name, path.target, path.port)
                if is_open_now and not (is_open_meanwhile and is_open_afterwards):
                    endangered[path.target] = LocksOut.of(name, path)
        return endangered

    def _list_paths(self, node: Facts) -> list[LoginPath]:
        """Return the paths that this computer sees, and the one that the node reports for its own login."""
        reported = self.session.hosts[node.name.raw].reported_path
        return [*self.paths, reported] if reported else list(self.paths)

    def _may_cut_off(self, source: str, path: LoginPath) -> bool:
        """Return whether --cut-off has the login's source: its name, its address, or the file's name for that guest,
        which may be a new one."""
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
        admitted_guests = _read_guests(dict(node.settings))
        return _find_guest_name([*admitted_guests, *self.inventory.guest_addresses], path.source)

    def _may_carry(self, node: Facts, path: LoginPath) -> bool:
        """Return whether the login goes to the node itself, or may go through it into one of its subnets."""
        if self._is_own_address(node, path):
            return True

        # The subnet may have several gateways, or the login may not come this way, so the node must let it in today.
        settings = dict(node.settings)
        return _has_route(settings, "routes", path.target) and self._lets_in(settings, node.guests, path)

    def _is_own_address(self, node: Facts, path: LoginPath) -> bool:
        """Return whether the login goes to the node's overlay address."""
        if not self._is_in_mesh(path.target):
            return False
        if node.running:
            return path.target == node.running.address

        # Without its agent, the node can't tell its address, but its certificate or its own login may show it.
        if self.node_names.get(path.target) == node.name.raw:
            return True
        reported = self.session.hosts[node.name.raw].reported_path
        return reported is not None and reported.target == path.target

    def _is_kept(self, node: Facts, new: Mapping[str, str], served: Sequence[Guest], path: LoginPath) -> bool:
        """Return whether a login that goes to or through the node still works once the node has the `new` settings, and
        serves the `served` guests."""
        is_routed = self._is_in_mesh(path.target) or _has_route(new, "routes", path.target)
        if not is_routed:
            return False

        # A guest's replies must keep going to the node that serves it now. That node would refuse to give up the
        # guest, but only if we can log in to it.
        is_served_here = any(guest.address == path.source for guest in node.guests)
        is_served_elsewhere = not is_served_here and not self._is_in_mesh(path.source)
        if is_served_elsewhere and _loses_gateway(dict(node.settings), new, path.source):
            return False

        is_from_unknown_node = self._is_in_mesh(path.source) and path.source not in self.node_names
        if not is_from_unknown_node:
            return self._lets_in(new, served, path)

        # We don't know the source's name, perhaps because a token has admitted it.
        if node.running:
            return True  # the node's agent does know the name, and makes this check itself
        return not _closes_port_to_any_name(dict(node.settings), new, path)

    def _lets_in(self, settings: Mapping[str, str], served: Sequence[Guest], path: LoginPath) -> bool:
        """Return whether a node with these settings accepts the login. `served` are the guests that it serves."""
        served_names = {guest.address: guest.name.raw for guest in served}
        if self._is_in_mesh(path.source):
            name = self.node_names.get(path.source, "")
        elif path.source in served_names:
            name = served_names[path.source]
        elif _has_route(settings, "accept-routes", path.source):
            name = _find_guest_name(_read_guests(settings), path.source)
        else:
            return False  # no tunnel of this node accepts that source address

        rules = parse_rules(settings.get(ALLOW, ""))
        if not rules:
            return True  # without rules, everything is open
        is_name_known = bool(name)
        if not is_name_known:
            return False
        return any(matches(rule.names, name) and is_open_to(rule, path.target, path.port) for rule in rules)


def _closes_port_to_any_name(old: Mapping[str, str], new: Mapping[str, str], path: LoginPath) -> bool:
    """Return whether some name may lose access to the login's port when the `new` settings replace the `old` ones."""
    old_rules = parse_rules(old.get(ALLOW, ""))
    new_rules = parse_rules(new.get(ALLOW, ""))
    if new_rules and not old_rules:  # without rules, everything was open
        return True

    # The arguments are swapped on purpose: the change loses whatever undoing it would gain.
    lost_rules = list_gains(old=new_rules, new=old_rules)
    return any(is_open_to(rule, path.target, path.port) for rule in lost_rules)


def _keeps_tunnel(plan: ServingPlan, guest: Guest, path: LoginPath) -> bool:
    """Return whether the guest, with the configuration that its device has, can use the path at every step."""
    remaining = _find_remaining_guest(plan, guest)
    if remaining is None:
        return False
    if remaining.expires_at != guest.expires_at:  # it is earlier, and nobody may be there to notice it pass
        return False
    if path.needs_dns and guest.has_names and not remaining.has_names:
        return False
    if _covers(guest.reach, path.target):
        return _covers(remaining.reach, path.target)
    return remaining.has_exit


def _find_remaining_guest(plan: ServingPlan, guest: Guest) -> Guest | None:
    """Return the guest as the node serves it throughout the plan, or None if its tunnel goes down at some step."""
    if plan.missing_key:
        return None
    if not guest.is_from_file:  # it stays as it is, unless the file adopts it
        return _find_by_key(plan.wanted.guests, guest.public_key) or guest

    interface = plan.facts.guest_interface
    if interface is None or interface.net != plan.wanted.net or interface.port != plan.wanted.port:
        return None
    return _find_by_key(plan.staying, guest.public_key)


def _find_by_key(guests: Iterable[Guest], public_key: bytes | None) -> Guest | None:
    for guest in guests:
        if guest.public_key == public_key:
            return guest
    return None


def _read_guests(settings: Mapping[str, str]) -> Sequence[GuestAddress]:
    """Return the guests that a node with these settings admits, or none if that setting is invalid."""
    return Settings(settings).parse_if_valid("guests") or ()


def _find_guest_name(guests: Iterable[GuestAddress], address: Address) -> str:
    """Return the name of the first guest with this address, or ""."""
    for guest in guests:
        if guest.address == address:
            return guest.name
    return ""


def _add_guest(settings: Mapping[str, str], guest: GuestAddress) -> str:
    """Return the value of the setting `guests` with this one added, in place of any that has its name or address."""
    guests = [other for other in _read_guests(settings) if other.name != guest.name and other.address != guest.address]
    return describe_value((*guests, guest))


def _keep_routes(old: Mapping[str, str], new: Mapping[str, str], address: Address) -> dict[str, str]:
    """Return the old values of the settings that have a route for `address`, and would lose it."""
    old_values = {}
    for setting in ROUTE_SETTINGS:
        if _has_route(old, setting, address) and not _has_route(new, setting, address):
            variable = SETTABLE[setting].env_var
            old_values[variable] = old[variable]
    return old_values


def _stops_advertising(old: Mapping[str, str], new: Mapping[str, str], address: Address) -> bool:
    return _has_route(old, "routes", address) and not _has_route(new, "routes", address)


def _loses_gateway(old: Mapping[str, str], new: Mapping[str, str], address: Address) -> bool:
    """Return whether the `old` settings accept gateways for the address, and the `new` ones accept none of those."""
    old_gateways = _list_gateways(old, address)
    new_gateways = _list_gateways(new, address)
    if not old_gateways:
        return False
    return not any(overlaps(new_gateways, gateway) for gateway in old_gateways)


def _list_gateways(settings: Mapping[str, str], address: Address) -> list[str]:
    """Return the patterns of the nodes that accept-routes allows as gateways for the address."""
    patterns: list[str] = []
    for subnet in Settings(settings).parse_if_valid("accept-routes") or ():
        if address in subnet.network:
            patterns += subnet.gateways or ["*"]
    return patterns


def _has_route(settings: Mapping[str, str], setting: str, address: Address) -> bool:
    """Return whether a subnet in the `setting`, which is routes or accept-routes, contains the address."""
    return _covers(list_routes(settings, setting), address)


def _covers(networks: Sequence[Network], address: Address) -> bool:
    return any(address in network for network in networks)
