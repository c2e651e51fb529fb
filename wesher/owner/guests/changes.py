"""How the guests that a node serves differ from those in the mesh file."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from typing import NamedTuple

import tomlkit

from privhelper.addressing import Network
from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import choose_earlier, describe_term, has_expired, is_extended
from wesher.common.host import clock
from wesher.common.mesh_file.guests import GuestEntry
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, Guest, GuestInterface, ServeGuests
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner.guests.expiry import find_expiry_problem
from wesher.owner.guests.subnets import describe_new_subnets, select_guest_routes


class GuestChange(NamedTuple):
    """The fields are those of --json. `guest` is "" for a change that concerns all guests of the `node`."""

    node: str
    guest: str
    change: str
    needs_new_config: bool = False


def make_request(file: MeshFile, node: str) -> ServeGuests:
    """Return what the file has this node serve."""
    inventory = file.inventory
    if node not in inventory.guest_nets:
        return ServeGuests(net=None)
    served = inventory.guest_nets[node]
    routes = select_guest_routes(file, node)
    guests = (replace(to_guest(name, one), reach=routes[name]) for name, one in inventory.list_guests_of(node).items())
    return ServeGuests(net=served.net, host=served.endpoint.host, port=served.endpoint.port, guests=tuple(guests))


def to_guest(name: str, entry: GuestEntry) -> Guest:
    return Guest(
        name=Name(name),
        reach=(),
        address=entry.address,
        public_key=entry.public_key,
        has_names=entry.has_names,
        has_exit=entry.has_exit,
        is_from_file=True,
        expires_at=entry.expires_at,
    )


def can_have_guests(inventory: Inventory) -> bool:
    return bool(inventory.owners) and inventory.net is not None and inventory.net.version == 4


def find_heir(inventory: Inventory, node: Facts) -> str:
    """Return the other node to which the file gives the guest-key that this one has, or "" if there is none."""
    interface = node.guest_interface
    if interface is None or not interface.is_from_file:
        return ""
    for name, served in inventory.guest_nets.items():
        if served.key == interface.public_key and name != node.name.raw:
            return name
    return ""


@dataclass(frozen=True, slots=True)
class ServingPlan:
    """One node's guests as they are, and as the file has them."""

    file: MeshFile
    facts: Facts
    wanted: ServeGuests
    now: float

    @classmethod
    def of(cls, file: MeshFile, facts: Facts) -> ServingPlan:
        return cls(file, facts, make_request(file, facts.name.raw), clock.wall())

    @property
    def inventory(self) -> Inventory:
        return self.file.inventory

    @property
    def node(self) -> str:
        return self.facts.name.raw

    @property
    def expiry_problem(self) -> str:
        return find_expiry_problem(self.inventory, self.facts)

    @property
    def missing_key(self) -> bytes | None:
        """The guest-key that the file gives the node, unless its interface has that already."""
        served = self.inventory.guest_nets.get(self.node)
        interface = self.facts.guest_interface
        if served is None or (interface is not None and interface.public_key == served.key):
            return None
        return served.key

    @property
    def heir(self) -> str:
        """The node that takes over this one's key, or "" if none does."""
        return find_heir(self.inventory, self.facts)

    @property
    def missing(self) -> list[Guest]:
        """The guests that the node serves for the file, and whose keys are no longer in it."""
        keys = {entry.public_key for entry in self.inventory.guests.values()}
        return [guest for guest in self.facts.guests if guest.is_from_file and guest.public_key not in keys]

    @property
    def staying(self) -> list[Guest]:
        """The guests that keep their tunnels while the settings change, with only what they have before and after.

        The node's firewall knows a guest by its old name until the end. If the new rules treat that name differently,
        the guest has to wait, or it would meanwhile have another's rights. A guest that is overdue doesn't stay either,
        because cutting it off works whatever the node's clock says, and even on a full disk.
        """
        wanted = {(guest.public_key, guest.address): guest for guest in self.wanted.guests}
        staying = []
        for old in self.facts.guests:
            new = wanted.get((old.public_key, old.address))
            if not old.is_from_file or new is None or not self._has_same_rights(old.name, new.name):
                continue
            if self._is_overdue(old, new):
                continue
            shared = replace(
                old,
                reach=_intersect(old.reach, new.reach),
                has_names=old.has_names and (new.has_names or new.has_exit),
                has_exit=old.has_exit and new.has_exit,
            )
            if self.facts.can_expire_guests:
                shared = replace(shared, expires_at=choose_earlier(old.expires_at, new.expires_at))
            staying.append(shared)
        return staying

    @property
    def connected(self) -> list[Guest]:
        """Those of the `staying` guests that can connect now. Serving another early would give it the old rights."""
        interface = self.facts.guest_interface
        if interface and interface.is_up:
            return self.staying
        return [guest for guest in self.staying if guest.last_handshake_s is not None]

    def _is_overdue(self, old: Guest, new: Guest) -> bool:
        """Return whether the file's expiry has passed, by this computer's clock, while the node still lets it in."""
        return has_expired(new.expires_at, self.now) and not old.is_expired

    def _has_same_rights(self, name: Name, other: Name) -> bool:
        if name == other:
            return True
        rules = self.file.select_rules(self.node)
        return all(matches(rule.names, name.raw) == matches(rule.names, other.raw) for rule in rules)

    @property
    def unlisted(self) -> list[Guest]:
        """The guests that were added by hand, although they could be in the file."""
        adopted = {(one.public_key, one.address) for one in self.wanted.guests}
        found = self.facts.guests if can_have_guests(self.inventory) else ()
        return [one for one in found if not one.is_from_file and (one.public_key, one.address) not in adopted]

    def list_changes(self, known_keys: Collection[bytes] = ()) -> Iterator[GuestChange]:
        """Yield what `apply` would do. A guest with one of the `known_keys` has been in the file before."""
        yield from self._list_interface_changes()
        for guest in self.missing:
            yield GuestChange(self.node, str(guest.name), f"is cut off, with the key {_show_key(guest)}")

        present = {one.public_key: one for one in self.facts.guests}
        for name, entry in self.inventory.guests.items():
            if entry.via != self.node and entry.public_key in present and present[entry.public_key].is_from_file:
                leaver = present[entry.public_key]
                is_unchanged = self._keeps_configuration(leaver, name)
                yield GuestChange(self.node, name, f"moves to {entry.via}", needs_new_config=not is_unchanged)
                if leaver.expires_at != entry.expires_at:
                    yield GuestChange(self.node, name, _describe_new_expiry(leaver, to_guest(name, entry)))

        for new in self.wanted.guests:
            name = new.name.raw
            old = present.get(new.public_key)
            if old is None:
                verb = "RETURNS" if new.public_key in known_keys else "is admitted"
                text = f"{verb} at {new.address} with {_describe_extras(new)}, and the key {_show_key(new)}"
                if has_expired(new.expires_at, self.now):
                    text += ", but has expired"
                elif new.expires_at is not None or new.public_key in known_keys:  # it may have had an expiry before
                    text += f", {describe_term(new.expires_at)}"
                yield GuestChange(self.node, name, text)
                continue
            for text, needs_new_config in _compare(old, new):
                yield GuestChange(self.node, name, text, needs_new_config)
            if self._is_overdue(old, new) and self.expiry_problem:
                yield GuestChange(self.node, name, "should have expired, and is cut off")
            for target in describe_new_subnets(self.file, name, old.reach, new.reach):
                yield GuestChange(self.node, name, f"gains {target}")

    def _keeps_configuration(self, old: Guest, name: str) -> bool:
        """Return whether a guest that leaves this node, and is called `name` in the file, needn't be edited."""
        interface = self.facts.guest_interface
        if interface is None or self.heir != self.inventory.guests[name].via:
            return False
        request = make_request(self.file, self.heir)
        if (interface.net, interface.port) != (request.net, request.port):
            return False
        new = next(guest for guest in request.guests if guest.name.raw == name)
        return not any(needs_new_config for _, needs_new_config in _compare(old, new))

    def _list_interface_changes(self) -> Iterator[GuestChange]:
        present, wanted = self.facts.guest_interface, self.wanted
        place = f"{wanted.net} on UDP port {wanted.port}"
        if wanted.net is None:
            if present and present.is_from_file and not present.is_dormant:
                yield GuestChange(self.node, "", "stops serving guests")
            if self.heir:
                yield GuestChange(self.node, "", f"erases the guests' key, once {self.heir} has it")
        elif self.missing_key:
            text = f"GETS THE PRIVATE KEY of the guest-key {encode_key(self.missing_key)}, and serves {place}"
            yield GuestChange(self.node, "", text, needs_new_config=bool(self.staying))
        elif present is None:
            yield GuestChange(self.node, "", f"starts serving {place}, with a new key", needs_new_config=True)
        elif (present.net, present.port) != (wanted.net, wanted.port):
            text = f"serves {place}, instead of {present.net} on port {present.port}"
            yield GuestChange(self.node, "", text, needs_new_config=True)
        elif not (present.is_up and present.is_from_file):
            yield GuestChange(self.node, "", f"serves {place}" + (" from the file" if present.is_up else " again"))
        elif any(one.has_exit for one in self.facts.guests) and _is_new_outer_address(wanted.host, present):
            yield GuestChange(self.node, "", f"restricts its exit for its new address, {wanted.host}")

    def describe_adoption(self) -> Iterator[str]:
        """Yield an explanation of the `unlisted` guests, and then the lines that put them into the file."""
        interface, node = self.facts.guest_interface, self.node
        yield (
            f"{node} has guests that were added by hand, and so have all its rights: "
            f"{abbreviate_list([one.name for one in self.unlisted])}. Remove each with `wesher-owner revoke NAME`, or "
            "adopt it by adding this to the file, along with rules that name it:"
        )
        if interface and self.wanted.net != interface.net:
            yield from ("", f"    # in the section [{node}], with the HOST that the devices connect to")
            yield from (f'    guest-net = "{interface.net}"', f'    guest-endpoint = "HOST:{interface.port}"')
            yield f'    guest-key = "{encode_key(interface.public_key)}"'
        for guest in self.unlisted:
            if guest.public_key and isinstance(guest.address, IPv4Address):
                entry = GuestEntry(node, guest.public_key, guest.address, guest.has_names, guest.has_exit)
                name = re.sub(r"[^a-z0-9_.-]", "-", guest.name.raw.lower())[:32].lstrip(".-") or "guest"
                yield from ("", *(f"    {line}" for line in tomlkit.dumps({name: entry.to_section()}).splitlines()))


def _is_new_outer_address(host: str, interface: GuestInterface) -> bool:
    try:
        address = IPv4Address(host)
    except ValueError:  # an exit carries no IPv6, and a DNS name may resolve differently on the node
        return False
    return not is_private(address) and address not in interface.outer_addresses


def _intersect(first: Sequence[Network], second: Sequence[Network]) -> tuple[Network, ...]:
    pairs = [(network, other) for network in first for other in second if network.overlaps(other)]
    return tuple(dict.fromkeys(max(pair, key=lambda network: network.prefixlen) for pair in pairs))


def _compare(old: Guest, new: Guest) -> Iterator[tuple[str, bool]]:
    """Yield each change to one device, and whether its configuration must follow."""
    if not old.is_from_file:
        yield "is adopted, and loses the rights of its serving node", False
    if old.name != new.name:
        yield f"is the device that was called {old.name}", False
    if old.address != new.address:
        yield f"moves from {old.address} to {new.address}", True
    if _describe_extras(old) != _describe_extras(new):
        yield f"has {_describe_extras(new)}, instead of {_describe_extras(old)}", True
    if {*old.reach} != {*new.reach}:
        yield f"is routed to {', '.join(map(str, new.reach))}", not new.has_exit
    if old.expires_at != new.expires_at:
        yield _describe_new_expiry(old, new), False


def _describe_new_expiry(old: Guest, new: Guest) -> str:
    terms = f"{describe_term(new.expires_at)}, instead of {describe_term(old.expires_at)}"
    if is_extended(old.expires_at, new.expires_at):
        return f"has its access EXTENDED {terms}"
    return f"only has access {terms}"


def _describe_extras(guest: Guest) -> str:
    return "names and an exit" if guest.has_exit else "names" if guest.has_names else "neither names nor an exit"


def _show_key(guest: Guest) -> str:
    return encode_key(guest.public_key or b"")
