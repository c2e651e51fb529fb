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
from wesher.owner.fleet.drift import list_setting_drift
from wesher.owner.fleet.guest_routes import describe_new_subnets
from wesher.owner.fleet.guests import can_have_guests, find_expiry_problem, find_heir, make_request, to_guest


class GuestChange(NamedTuple):
    """One line of a plan, with the fields of --json. `guest` is "" if it concerns all guests of the `node`."""

    node: str
    guest: str
    change: str
    needs_new_config: bool = False


class _Difference(NamedTuple):
    """A change to one guest, and whether the configuration on its device must follow."""

    text: str
    needs_new_config: bool = False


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
        if served is None:
            return None
        if interface is not None and interface.public_key == served.key:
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
        """The guests that keep their tunnels while the settings change, with only what they have before and after."""
        wanted = {(guest.public_key, guest.address): guest for guest in self.wanted.guests}
        staying = []
        for old in self.facts.guests:
            new = wanted.get((old.public_key, old.address))
            if new is not None and self._may_stay(old, new):
                staying.append(self._keep_common_rights(old, new))
        return staying

    def _may_stay(self, old: Guest, new: Guest) -> bool:
        """Return whether a guest can keep its tunnel while it changes from `old` to `new`."""
        if not old.is_from_file:
            return False
        # The node's firewall knows a guest by its old name until the end. If the new rules treat that name differently,
        # the guest has to wait, or it would meanwhile have another's rights.
        if not self._has_same_rights(old.name, new.name):
            return False
        # Cutting off an overdue guest works whatever the node's clock says, and even on a full disk.
        return not self._is_overdue(old, new)

    def _keep_common_rights(self, old: Guest, new: Guest) -> Guest:
        """Return `old` with only the reach, DNS names, exit and time that `new` has too."""
        guest = replace(
            old,
            reach=_intersect(old.reach, new.reach),
            has_names=old.has_names and (new.has_names or new.has_exit),  # an exit implies names
            has_exit=old.has_exit and new.has_exit,
        )
        if self.facts.can_expire_guests:
            guest = replace(guest, expires_at=choose_earlier(old.expires_at, new.expires_at))
        return guest

    @property
    def connected(self) -> list[Guest]:
        """Those of the `staying` guests that can connect now. Serving another early would give it the old rights."""
        interface = self.facts.guest_interface
        if interface and interface.is_up:
            return self.staying
        return [guest for guest in self.staying if guest.last_handshake_s is not None]

    def _is_overdue(self, old: Guest, new: Guest) -> bool:
        """Return whether the file's expiry has passed by this computer's clock, but the node still admits the guest."""
        return has_expired(new.expires_at, self.now) and not old.is_expired

    def _has_same_rights(self, name: Name, other: Name) -> bool:
        """Return whether each of the file's rules for this node matches either both names or neither."""
        if name == other:
            return True
        rules = self.file.select_rules(self.node)
        return all(matches(rule.names, name.raw) == matches(rule.names, other.raw) for rule in rules)

    @property
    def unlisted(self) -> list[Guest]:
        """The guests that were added by hand, although they could be in the file."""
        if not can_have_guests(self.inventory):
            return []
        adopted = {(guest.public_key, guest.address) for guest in self.wanted.guests}
        added_by_hand = [guest for guest in self.facts.guests if not guest.is_from_file]
        return [guest for guest in added_by_hand if (guest.public_key, guest.address) not in adopted]

    def list_changes(self, known_keys: Collection[bytes] = ()) -> Iterator[GuestChange]:
        """Yield what `apply` would do. A guest with one of the `known_keys` has been in the file before."""
        yield from self._list_interface_changes()
        for guest in self.missing:  # the node serves them, but the file no longer has their keys
            yield GuestChange(self.node, str(guest.name), f"is cut off, with the key {_show_key(guest)}")

        served_by_key = {guest.public_key: guest for guest in self.facts.guests}
        for name, entry in self.inventory.guests.items():
            old = served_by_key.get(entry.public_key)
            if old is not None and old.is_from_file and entry.via != self.node:
                yield from self._describe_move(old, name, entry)

        for new in self.wanted.guests:
            old = served_by_key.get(new.public_key)
            if old is None:
                yield self._describe_admission(new, is_returning=new.public_key in known_keys)
            else:
                yield from self._describe_update(old, new)

    def _describe_move(self, old: Guest, name: str, entry: GuestEntry) -> Iterator[GuestChange]:
        """Yield the changes to a guest that this node serves, and that the file gives to another."""
        is_unchanged = self._keeps_configuration(old, name)
        yield GuestChange(self.node, name, f"moves to {entry.via}", needs_new_config=not is_unchanged)
        if old.expires_at != entry.expires_at:
            yield GuestChange(self.node, name, _describe_new_expiry(old, to_guest(name, entry)))

    def _describe_admission(self, new: Guest, *, is_returning: bool) -> GuestChange:
        """Return the change for a guest that the node doesn't serve yet."""
        verb = "RETURNS" if is_returning else "is admitted"
        text = f"{verb} at {new.address} with {_describe_extras(new)}, and the key {_show_key(new)}"
        if has_expired(new.expires_at, self.now):
            text += ", but has expired"
        elif new.expires_at is not None or is_returning:  # it may have had an expiry before
            text += f", {describe_term(new.expires_at)}"
        return GuestChange(self.node, new.name.raw, text)

    def _describe_update(self, old: Guest, new: Guest) -> Iterator[GuestChange]:
        """Yield the changes to a guest that the node already serves."""
        name = new.name.raw
        for difference in _compare(old, new):
            yield GuestChange(self.node, name, difference.text, needs_new_config=difference.needs_new_config)
        if self._is_overdue(old, new) and self.expiry_problem:
            yield GuestChange(self.node, name, "should have expired, and is cut off")
        for target in describe_new_subnets(self.file, name, old.reach, new.reach):
            yield GuestChange(self.node, name, f"gains {target}")

    def _keeps_configuration(self, old: Guest, name: str) -> bool:
        """Return whether a guest that leaves this node can keep its configuration. The file calls it `name`."""
        interface = self.facts.guest_interface
        if interface is None or self.heir != self.inventory.guests[name].via:
            return False
        request = make_request(self.file, self.heir)
        if (interface.net, interface.port) != (request.net, request.port):
            return False
        new = next(guest for guest in request.guests if guest.name.raw == name)
        return not any(difference.needs_new_config for difference in _compare(old, new))

    def _list_interface_changes(self) -> Iterator[GuestChange]:
        """Yield the changes to the node's interface for guests, which concern them all."""
        if self.wanted.net is not None:
            difference = self._compare_interface()
            if difference is not None:
                yield GuestChange(self.node, "", difference.text, needs_new_config=difference.needs_new_config)
            return

        present = self.facts.guest_interface
        if present and present.is_from_file and not present.is_dormant:
            yield GuestChange(self.node, "", "stops serving guests")
        if self.heir:
            yield GuestChange(self.node, "", f"erases the guests' key, once {self.heir} has it")

    def _compare_interface(self) -> _Difference | None:
        """Return the biggest change to the interface of a node that is to serve guests, or None if there is none."""
        present = self.facts.guest_interface
        wanted = self.wanted
        place = f"{wanted.net} on UDP port {wanted.port}"

        if self.missing_key:  # the file gives the node a guest-key that its interface doesn't have yet
            text = f"GETS THE PRIVATE KEY of the guest-key {encode_key(self.missing_key)}, and serves {place}"
            # The guests that stay on this node have its old key in their configurations, and so need new ones.
            keeps_any_guest = bool(self.staying)
            return _Difference(text, needs_new_config=keeps_any_guest)
        if present is None:
            return _Difference(f"starts serving {place}, with a new key", needs_new_config=True)
        if (present.net, present.port) != (wanted.net, wanted.port):
            text = f"serves {place}, instead of {present.net} on port {present.port}"
            return _Difference(text, needs_new_config=True)

        if not present.is_up:
            return _Difference(f"serves {place} again")
        if not present.is_from_file:
            return _Difference(f"serves {place} from the file")

        # A guest that uses this node as its exit to the internet must not reach the node's own public addresses.
        is_exit = any(guest.has_exit for guest in self.facts.guests)
        if is_exit and _is_new_outer_address(wanted.host, present):
            return _Difference(f"restricts its exit for its new address, {wanted.host}")
        return None

    def describe_adoption(self) -> Iterator[str]:
        """Yield an explanation of the `unlisted` guests, and then the lines that put them into the file."""
        names = abbreviate_list([guest.name for guest in self.unlisted])
        yield (
            f"{self.node} has guests that were added by hand, and so have all its rights: {names}. Remove each with "
            "`wesher-owner revoke NAME`, or adopt it by adding this to the file, along with rules that name it:"
        )

        interface = self.facts.guest_interface
        if interface and self.wanted.net != interface.net:
            yield ""
            yield f"    # in the section [{self.node}], with the HOST that the devices connect to"
            yield f'    guest-net = "{interface.net}"'
            yield f'    guest-endpoint = "HOST:{interface.port}"'
            yield f'    guest-key = "{encode_key(interface.public_key)}"'

        for guest in self.unlisted:
            section = _format_section(self.node, guest)
            if section:
                yield ""
                for line in section.splitlines():
                    yield f"    {line}"


def _format_section(via: str, guest: Guest) -> str:
    """Return the section that puts a guest of the node `via` into the file, or "" if it lacks a key or IPv4 address."""
    if not guest.public_key or not isinstance(guest.address, IPv4Address):
        return ""
    entry = GuestEntry(via, guest.public_key, guest.address, has_names=guest.has_names, has_exit=guest.has_exit)

    # The node has supplied the name, which may not be valid in the file.
    name = re.sub(r"[^a-z0-9_.-]", "-", guest.name.raw.lower())
    name = name[:32].lstrip(".-") or "guest"
    return tomlkit.dumps({name: entry.to_section()})


def _is_new_outer_address(host: str, interface: GuestInterface) -> bool:
    """Return whether `host` is a public IPv4 address that the node's exit doesn't know as the node's own yet."""
    try:
        address = IPv4Address(host)
    except ValueError:  # an exit carries no IPv6, and a DNS name may resolve differently on the node
        return False
    return not is_private(address) and address not in interface.outer_addresses


def _intersect(first: Sequence[Network], second: Sequence[Network]) -> tuple[Network, ...]:
    """Return the networks that both lists cover. Of two that overlap, that is always the narrower one."""
    common = []
    for network in first:
        for other in second:
            if not network.overlaps(other):
                continue
            if other.prefixlen > network.prefixlen:
                common.append(other)
            else:
                common.append(network)
    return tuple(dict.fromkeys(common))  # without repetitions


def _compare(old: Guest, new: Guest) -> Iterator[_Difference]:
    """Yield each change to one device."""
    if not old.is_from_file:
        yield _Difference("is adopted, and loses the rights of its serving node")
    if old.name != new.name:
        yield _Difference(f"is the device that was called {old.name}")
    if old.address != new.address:
        yield _Difference(f"moves from {old.address} to {new.address}", needs_new_config=True)
    if _describe_extras(old) != _describe_extras(new):
        yield _Difference(f"has {_describe_extras(new)}, instead of {_describe_extras(old)}", needs_new_config=True)
    if set(old.reach) != set(new.reach):
        networks = ", ".join(map(str, new.reach))
        yield _Difference(f"is routed to {networks}", needs_new_config=not new.has_exit)  # an exit has a default route
    if old.expires_at != new.expires_at:
        yield _Difference(_describe_new_expiry(old, new))


def _describe_new_expiry(old: Guest, new: Guest) -> str:
    terms = f"{describe_term(new.expires_at)}, instead of {describe_term(old.expires_at)}"
    if is_extended(old.expires_at, new.expires_at):
        return f"has its access EXTENDED {terms}"
    return f"only has access {terms}"


def _describe_extras(guest: Guest) -> str:
    if guest.has_exit:
        return "names and an exit"
    if guest.has_names:
        return "names"
    return "neither names nor an exit"


def _show_key(guest: Guest) -> str:
    return encode_key(guest.public_key or b"")


def list_drift(file: MeshFile, facts: Facts) -> list[str]:
    """Return the settings that differ from the file, plus `guests` if the node serves other guests than it should."""
    drift = list_setting_drift(file, facts)
    serving = ServingPlan.of(file, facts)
    if serving.unlisted or any(serving.list_changes()):
        return list(dict.fromkeys([*drift, "guests"]))
    return drift
