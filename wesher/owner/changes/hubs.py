"""How the guests that a node serves differ from those in the mesh file.

A guest is either *from the file*, or was added on the node by hand, in which case other nodes take it for that node.
The file *adopts* such a guest by listing it. Besides its tunnel, a guest may have *names*, which is DNS for the nodes'
names, and an *exit* to the internet. Throughout, `old` is a guest as the node serves it now, and `new` is the same
guest as the file wants it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from ipaddress import IPv4Address
from typing import NamedTuple

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import choose_earlier, describe_term, has_expired, is_extended
from wesher.common.mesh_file.guests import Tunnel
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import FromGuest
from wesher.common.rpc.protocol import Facts, Guest, GuestInterface, ServeGuests
from wesher.common.wire.endpoint import is_private
from wesher.owner.fleet.drift import list_setting_drift
from wesher.owner.fleet.guest_routes import describe_new_subnets
from wesher.owner.fleet.guests import can_have_guests, find_expiry_problem, find_heir, make_request, to_guest
from wesher.warden.options import intersect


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


@dataclass(frozen=True)
class HubChange:
    """One node's guests as its `facts` have them at the time `now`, and as they are `wanted` by the file.

    `wanted.net` is the network of the node's guests, or None if the file doesn't make the node a hub.
    """

    file: MeshFile
    facts: Facts
    wanted: ServeGuests
    now: float

    @classmethod
    def of(cls, file: MeshFile, facts: Facts, now: float) -> HubChange:
        return cls(file, facts, make_request(file, facts.name.raw), now)

    @property
    def inventory(self) -> Inventory:
        return self.file.inventory

    @property
    def node(self) -> str:
        return self.facts.name.raw

    @cached_property
    def expiry_problem(self) -> str:
        if self.wanted.net is None:
            return ""
        return find_expiry_problem(self.inventory, self.facts)

    @property
    def missing_key(self) -> bytes | None:
        """The public half of the guest-key that the file gives the node, if the node doesn't have that key yet. It
        is None if the node has it, or if the file names none."""
        guest_net = self.inventory.guest_nets.get(self.node)
        interface = self.facts.guest_interface
        if guest_net is None:  # the file doesn't make it a hub
            return None
        if interface is not None and interface.public_key == guest_net.key:
            return None
        return guest_net.key

    @property
    def may_fetch_key(self) -> bool:
        """Whether the `missing_key` may be fetched from another node, which is only so while this one has no guests.

        A key that replaces one in use must come from the user's own copy. Otherwise, whoever controls one commit and
        any one node could choose the new key.
        """
        return not self.facts.guests

    @property
    def heir(self) -> str:
        """The node that takes over this one's key, or "" if none does."""
        return find_heir(self.inventory, self.facts)

    @property
    def missing(self) -> list[Guest]:
        """The guests that the node serves for the file, and whose keys are no longer in it."""
        keys = self.inventory.guests_by_key
        return [guest for guest in self.facts.guests if guest.is_from_file and guest.public_key not in keys]

    @cached_property
    def staying(self) -> list[Guest]:
        """The file's guests that keep their tunnels during a rollout, each with only the rights that it has both before
        and afterwards. The hub serves them like this until all nodes have their new settings."""
        wanted = {(guest.public_key, guest.address): guest for guest in self.wanted.guests}
        policy = self.file.select_policy(self.node)
        staying = []
        for old in self.facts.guests:
            new = wanted.get((old.public_key, old.address))
            if not old.is_from_file:  # it was added by hand, so the rollout neither cuts it off nor restricts it
                continue
            if new is None:  # the file has deleted it, or has changed its key or its address
                continue
            if self._should_have_expired(old, new):  # the node still admits it, although its time is up
                continue
            # The node's firewall knows a renamed guest by its old name until the rollout ends. If the new rules give
            # the two names different rights, the guest is cut off until then, or it would have the wrong ones.
            if policy.list_grants(FromGuest(old.name.raw)) != policy.list_grants(FromGuest(new.name.raw)):
                continue

            guest = replace(
                old,
                reach=tuple(dict.fromkeys(intersect(new.reach, old.reach))),
                has_names=old.has_names and (new.has_names or new.has_exit),  # an exit implies names
                has_exit=old.has_exit and new.has_exit,
            )
            if self.facts.can_expire_guests:  # that takes a recent nftables and kernel
                guest = replace(guest, expires_at=choose_earlier(old.expires_at, new.expires_at))
            staying.append(guest)
        return staying

    @property
    def connected(self) -> list[Guest]:
        """The guests that the hub may admit before the nodes have their new settings.

        Normally these are all the `staying` guests, which keep their tunnels during the rollout.

        After an interrupted change, the hub's interface may not be reported as up. A guest without a handshake may then
        be cut off at present. It is left out, because the nodes still have their old rules, and so admitting it now
        would give it its old rights back.
        """
        interface = self.facts.guest_interface
        if interface and interface.is_up:
            return self.staying
        return [guest for guest in self.staying if guest.last_handshake_s is not None]

    def _should_have_expired(self, old: Guest, new: Guest) -> bool:
        """Return whether the file's expiry has passed by this computer's clock, but the node still admits the guest."""
        return has_expired(new.expires_at, self.now) and not old.is_expired

    @property
    def unlisted(self) -> list[Guest]:
        """The guests that were added on the node by hand, and that the file doesn't list with the same key and address.

        There are none if the file can't list guests at all, which takes an owner and an IPv4 overlay net.
        """
        if not self.facts.guests or not can_have_guests(self.inventory):
            return []
        adopted = {(guest.public_key, guest.address) for guest in self.wanted.guests}
        added_by_hand = [guest for guest in self.facts.guests if not guest.is_from_file]
        return [guest for guest in added_by_hand if (guest.public_key, guest.address) not in adopted]

    def list_changes(self, known_keys: Collection[bytes] = ()) -> Iterator[GuestChange]:
        """Yield the lines of a plan for this node's guests: the interface first, then those that leave or move, and
        then those that are admitted or changed.

        A guest with one of the `known_keys` has been in the file before, so the plan says that it returns.
        """
        if self.wanted.net is None and self.facts.guest_interface is None and not self.facts.guests:
            return  # like most nodes, it is no hub, and won't become one

        yield from self._list_interface_changes()
        for guest in self.missing:  # the node serves them, but the file no longer has their keys
            yield GuestChange(self.node, str(guest.name), f"is cut off, with the key {_show_key(guest)}")

        served_by_key = {guest.public_key: guest for guest in self.facts.guests}
        for name, tunnel in self.inventory.tunnels:
            old = served_by_key.get(tunnel.public_key)
            if old is not None and old.is_from_file and tunnel.via != self.node:
                yield from self._describe_move(old, name, tunnel)

        for new in self.wanted.guests:
            old = served_by_key.get(new.public_key)
            if old is None:
                yield self._describe_admission(new, is_returning=new.public_key in known_keys)
            else:
                yield from self._describe_update(old, new)

    def _describe_move(self, old: Guest, name: str, tunnel: Tunnel) -> Iterator[GuestChange]:
        """Yield the lines of a plan for a guest that this node serves, and whose `tunnel` the file leads to another
        hub. `name` is the guest's name in the file."""
        needs_new_config = not self._keeps_configuration(old, name, tunnel.via)
        yield GuestChange(self.node, name, f"moves to {tunnel.via}", needs_new_config=needs_new_config)
        new = to_guest(name, self.inventory.guests[name], tunnel)
        if old.expires_at != new.expires_at:
            yield GuestChange(self.node, name, _describe_new_expiry(old, new))

    def _describe_admission(self, new: Guest, *, is_returning: bool) -> GuestChange:
        """Return the line of a plan for a guest that the node doesn't serve yet.

        If the guest `is_returning`, it was once deleted from the file, and the line points that out in capitals.
        """
        verb = "RETURNS" if is_returning else "is admitted"
        text = f"{verb} at {new.address} with {_describe_extras(new)}, and the key {_show_key(new)}"
        if has_expired(new.expires_at, self.now):
            text += ", but has expired"
        elif new.expires_at is not None or is_returning:
            # For a guest that returns, even the lack of an expiry is spelled out, because it may have had one before.
            text += f", {describe_term(new.expires_at)}"
        return GuestChange(self.node, new.name.raw, text)

    def _describe_update(self, old: Guest, new: Guest) -> Iterator[GuestChange]:
        """Yield the lines of a plan for a guest that the node already serves."""
        name = new.name.raw
        for difference in _compare(old, new):
            yield GuestChange(self.node, name, difference.text, needs_new_config=difference.needs_new_config)
        # With an `expiry_problem`, such as a wrong clock, the node can't be relied on to end the access by itself.
        if self._should_have_expired(old, new) and self.expiry_problem:
            yield GuestChange(self.node, name, "should have expired, and is cut off")
        for target in describe_new_subnets(self.file, name, self.node, old.reach, new.reach):
            yield GuestChange(self.node, name, f"gains {target}")

    def _keeps_configuration(self, old: Guest, name: str, new_hub: str) -> bool:
        """Return whether a guest that moves to another hub can keep the configuration on its device.

        That requires the new hub to be this node's `heir`, which takes over its guest-key. The heir must also serve the
        same network and port, and nothing else may change for the device. `name` is the guest's name in the file.
        """
        interface = self.facts.guest_interface
        if interface is None or self.heir != new_hub:
            return False
        request = self._request_of_heir
        if (interface.net, interface.port) != (request.net, request.port):
            return False
        new = next(guest for guest in request.guests if guest.name.raw == name)
        return not any(difference.needs_new_config for difference in _compare(old, new))

    @cached_property
    def _request_of_heir(self) -> ServeGuests:
        return make_request(self.file, self.heir)

    def _list_interface_changes(self) -> Iterator[GuestChange]:
        """Yield the lines of a plan for the WireGuard interface on which the node serves its guests."""
        if self.wanted.net is not None:  # the node is to be a hub
            difference = self._compare_interface()
            if difference is not None:
                yield GuestChange(self.node, "", difference.text, needs_new_config=difference.needs_new_config)
            return

        # The node isn't to be a hub. A dormant interface has stopped serving already, and only keeps its key.
        interface = self.facts.guest_interface
        if interface and interface.is_from_file and not interface.is_dormant:
            yield GuestChange(self.node, "", "stops serving guests")
        if self.heir:  # the node to which the file gives this one's guest-key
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
        if not present.is_from_file:  # it was set up by hand, and the file now takes it over
            return _Difference(f"serves {place} from the file")

        # A guest that uses this node as its exit to the internet must not reach the node's own public addresses. Behind
        # NAT, those are the router's, and can change at any time.
        if any(guest.has_exit for guest in self.facts.guests):
            hosts = [wanted.host]  # where the guests' devices connect to
            if self.facts.running and self.facts.running.advertised_address:
                hosts.append(str(self.facts.running.advertised_address))
            for host in hosts:
                if _is_new_public_address(host, present):
                    return _Difference(f"restricts its exit for its new address, {host}")
        return None


def _is_new_public_address(host: str, interface: GuestInterface) -> bool:
    """Return whether `host`, at which a hub is reached, is a public IPv4 address that the hub has yet to block.

    A hub keeps the guests that use its exit away from its own public addresses, which it lists in `outer_addresses`.
    """
    try:
        address = IPv4Address(host)
    except ValueError:  # an exit carries no IPv6, and a DNS name may resolve differently on the node
        return False
    return not is_private(address) and address not in interface.outer_addresses


def _compare(old: Guest, new: Guest) -> Iterator[_Difference]:
    """Yield each difference between a guest as its hub serves it, and as the file wants it."""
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
    """Return a plan's words for a changed expiry. An extension is in capitals, because it gives more access."""
    terms = f"{describe_term(new.expires_at)}, instead of {describe_term(old.expires_at)}"
    if is_extended(old.expires_at, new.expires_at):
        return f"has its access EXTENDED {terms}"
    return f"only has access {terms}"


def _describe_extras(guest: Guest) -> str:
    """Return a plan's words for what a guest gets besides the mesh: DNS for the nodes' names, and an exit to the
    internet."""
    if guest.has_exit:
        return "names and an exit"
    if guest.has_names:
        return "names"
    return "neither names nor an exit"


def _show_key(guest: Guest) -> str:
    return encode_key(guest.public_key or b"")


def list_drift(file: MeshFile, facts: Facts, now: float) -> list[str]:
    """Return what `status` lists as differing from the file: the names of settings, plus `guests` if the node doesn't
    serve the guests that it should."""
    drift = list_setting_drift(file, facts)
    hub = HubChange.of(file, facts, now)
    has_guests_outside_file = bool(hub.unlisted)  # they were added on the node by hand
    if has_guests_outside_file or any(hub.list_changes()):
        return list(dict.fromkeys([*drift, "guests"]))
    return drift
