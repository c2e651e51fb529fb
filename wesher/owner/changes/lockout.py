"""Keep a change from cutting off one of this command's own logins, unless the user has named its source in --cut-off.

A node can't do that alone. If the owner's computer is a guest, the node sees a guest like any other, and dropping a
guest is meant to end its connections. So each node's change is checked against the paths that this computer sees its
logins take, and against the path that the node reports for its own login. The latter also covers a virtual machine
behind the guest's address. A *path* is here the TCP connection of a login: its source address, target address and port.

Whether a node is held back only depends on this computer and on that very node, so none can hold up another.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.admission.statements import Statements
from wesher.common.config.guests import GuestAddress
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, overlaps
from wesher.common.node_config.config import Hub, NodeConfig, list_added_by_hand, read_config
from wesher.common.node_config.narrowing import Spared, narrow
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.grants import STRANGER, FromGuest, FromNode, Source, Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts, Guest, OwnLogin
from wesher.common.wording.text import Name
from wesher.owner.fleet.census import pool_statements
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.gateways import read_policy
from wesher.owner.fleet.guests import find_missing_key
from wesher.owner.login_path import LoginPath
from wesher.warden.rules import covers


class Lockout(NamedTuple):
    """A login that a change would cut off. `source` is the name or the address from which it comes."""

    source: str
    path: LoginPath

    def __str__(self) -> str:
        source = Name(self.source)
        return (
            f"this would cut off your own login, from {source} to port {self.path.port} of {self.path.target}; correct "
            f"the file or, if you have another way in, run: wesher-owner apply --cut-off {source}"
        )


class Verdict(NamedTuple):
    """The logins that a node's change would cut off, and what its narrowing has to leave alone for their sake."""

    spared: Spared
    lockouts: Sequence[Lockout]


@dataclass(frozen=True)
class LockoutCheck:
    """Checks changes against the logins of a `fleet`, which must have been surveyed with their paths.

    `cut_off` has the names and addresses from --cut-off, whose logins need no protection.
    """

    fleet: Fleet
    cut_off: Collection[str]

    def judge(self, node: Facts, wanted: NodeConfig) -> Verdict:
        """Return what would happen to our logins while the node goes over to the `wanted` configuration, or later."""
        present = read_config(node)
        guests = self._list_endangered_guests(node, present, wanted)
        addresses = self._list_endangered_addresses(node, present.exit_filter, wanted.exit_filter)

        lockouts = list(guests.values())
        if not lockouts and (present.settings, present.hub) != (wanted.settings, wanted.hub):
            served = (*wanted.hub.guests, *list_added_by_hand(node))
            if lockout := self._find_refused_login(node, wanted.settings, served):
                lockouts.append(lockout)
        lockouts += addresses.values()

        admitted = self._list_dropped_sources(node, wanted.settings)
        return Verdict(Spared(admitted=admitted, guests=list(guests), public_addresses=list(addresses)), lockouts)

    def list_logins(self, node: Facts) -> tuple[OwnLogin, ...]:
        """Return the logins that a node should protect when it reviews its settings. It knows more than we do about
        their sources, such as the name of a node that a token has admitted."""
        logins = list(self._observed_logins)

        # Our login to a gateway may take another path than one that passes through it, from a jump host.
        logins += self._jumps_by_target.get(None, ())
        if subnets := node.saved_settings.list_subnets("routes"):
            for target, jumps in self._jumps_by_target.items():
                if target and covers(subnets, target):
                    logins += jumps

        if reported := self.fleet.reported_paths.get(node.name.raw):
            logins.append(OwnLogin(source=reported.source, port=reported.port))
        return tuple(dict.fromkeys(logins))

    @cached_property
    def _observed_logins(self) -> Collection[OwnLogin]:
        return dict.fromkeys(OwnLogin(source=path.source, port=path.port) for path in self.fleet.login_paths)

    @cached_property
    def _jumps_by_target(self) -> Mapping[Address | None, Collection[OwnLogin]]:
        """The logins that go on from a jump host that is a node, by the addresses that they go to. Those to an overlay
        address, or to a name that only the jump host can resolve, are under None."""
        addresses = {name: address for address, name in self._node_names.items()}
        logins: dict[Address | None, list[OwnLogin]] = {}
        for jump in self.fleet.jumps:
            source = addresses.get(jump.source) or _parse_address(jump.source)
            if source is None or not self._is_overlay_address(source):
                continue
            target = _parse_address(jump.target)
            if target and self._is_overlay_address(target):
                target = None
            logins.setdefault(target, []).append(OwnLogin(source=source, port=jump.port))
        return {target: dict.fromkeys(repeated) for target, repeated in logins.items()}

    def _find_refused_login(self, node: Facts, new: Settings, served: Sequence[Guest]) -> Lockout | None:
        """Return a login that the node would no longer let through with the `new` settings, if there is one.

        `served` are the guests whose hub the node will then be, with the names that they have in the `new` settings.
        """
        before = read_policy(node, self._inventory, node.saved_settings)
        after = read_policy(node, self._inventory, new)
        for path in self._list_paths(node, after):
            source = self._find_source_name(node, path)
            if not source:  # it comes from outside the mesh or from the node itself, so no access rule applies
                continue
            if self._may_cut_off(source, path):
                continue

            # Replies only find their way back to a guest as long as its hub advertises the guests' network.
            loses_replies = before.advertises(path.source) and not after.advertises(path.source)
            if loses_replies:
                return Lockout(source, path)
            if self._may_go_to_or_through(node, path) and not self._still_works(node, after, served, path):
                return Lockout(source, path)
        return None

    def _list_dropped_sources(self, node: Facts, wanted: Settings) -> list[GuestAddress]:
        """Return the guests that our logins come from, and that the node would no longer have in its settings.

        A hostile node could claim that the owner's own guest is revoked, so that every node's `wanted` settings drop
        it. Unless we spare it, each node's narrowing would be refused as a lock-out, and none would close anything.
        """
        remaining = set(wanted.guests)
        dropped: dict[Address, GuestAddress] = {
            guest.address: guest for guest in node.saved_settings.guests if guest not in remaining
        }
        if not dropped:
            return []

        sources = []
        for path in self._list_paths(node):
            guest = dropped.get(path.source)
            if guest and guest not in sources and not self._may_cut_off(guest.name, path):
                sources.append(guest)
        return sources

    def _list_endangered_guests(self, node: Facts, present: NodeConfig, wanted: NodeConfig) -> dict[Guest, Lockout]:
        """Return those of a hub's guests that one of our logins comes from, and whose tunnels the change would
        interrupt, each with that login."""
        if present.hub == wanted.hub:
            return {}
        interim = narrow(present, wanted, Spared(), self.fleet.now).hub
        gets_other_key = find_missing_key(self._inventory, node) is not None  # than the one that the devices know

        served = {guest.address: guest for guest in node.guests}
        endangered = {}
        for path in self._list_paths(node):
            guest = served.get(path.source)
            if guest is None or self._may_cut_off(guest.name.raw, path):
                continue
            if gets_other_key or not _survives_hub_change(guest, path, present.hub, interim, wanted.hub):
                endangered[guest] = Lockout(guest.name.raw, path)
        return endangered

    def _list_endangered_addresses(
        self, node: Facts, present: ExitFilter, wanted: ExitFilter
    ) -> dict[Address, Lockout]:
        """Return the nodes' public addresses that an exit node's new filter would close to our logins, during the
        change or afterwards. Each address comes with the login that it would cut off.

        This matters if our computer is a guest that reaches the internet, and so those addresses, through that exit.
        """
        if present == wanted:
            return {}
        interim = present.narrow(wanted.entries)  # only lets through what both of them do

        reported = self.fleet.reported_paths.get(node.name.raw)
        endangered: dict[Address, Lockout] = {}
        for guest in node.guests:
            if not guest.has_exit or guest.address is None:
                continue
            paths = [path for path in self._paths_from_outside if path.source == guest.address]
            if not paths and reported and reported.source == guest.address:
                # The exit node sees our login come from the guest, although our own address is another. So we are in a
                # virtual machine on the guest, and all our logins leave through it.
                paths = [path._replace(source=guest.address) for path in self.fleet.login_paths]

            name = guest.name.raw
            new_name = self._inventory.guests_by_address.get(guest.address, name)  # the file may rename the guest
            for path in paths:
                bypasses_exit = covers(guest.reach, path.target)  # the target is in the mesh, or in one of its subnets
                if bypasses_exit or self._may_cut_off(name, path):
                    continue
                is_open_now = present.is_open(name, path.target, path.port)
                is_open_meanwhile = interim.is_open(name, path.target, path.port)
                is_open_afterwards = wanted.is_open(new_name, path.target, path.port)
                if is_open_now and not (is_open_meanwhile and is_open_afterwards):
                    endangered[path.target] = Lockout(name, path)
        return endangered

    @property
    def _inventory(self) -> Inventory:
        return self.fleet.inventory

    @cached_property
    def _node_names(self) -> Mapping[Address, str]:
        """The names of the approved nodes, by their overlay addresses. They come from signed certificates, so no node
        can lie about them."""
        if self._inventory.net is None:
            return {}
        signed = pool_statements(self.fleet.running.values(), self._inventory.owner_keys, self._inventory.net)
        return {certificate.address: certificate.name for certificate in Statements(signed).certificates}

    @cached_property
    def _paths_by_target(self) -> Mapping[Address, Sequence[LoginPath]]:
        paths: dict[Address, list[LoginPath]] = {}
        for path in self.fleet.login_paths:
            paths.setdefault(path.target, []).append(path)
        return paths

    @cached_property
    def _paths_from_outside(self) -> Sequence[LoginPath]:
        """The paths that don't start at a node, and so may start at a guest."""
        return [path for path in self.fleet.login_paths if not self._is_overlay_address(path.source)]

    def _list_paths(self, node: Facts, after: Policy | None = None) -> list[LoginPath]:
        """Return the paths of the logins that a change to this node may affect.

        By default, those are all our logins, plus the path that the node reports for our login to it. To keep a large
        mesh quick, pass the node's policy `after` the change: if the node is no gateway either before or after it, the
        logins to other targets are left out.
        """
        is_never_gateway = after is not None and not after.subnets and not node.saved_settings.routes
        if is_never_gateway and node.running:  # it forwards nothing, so only the logins to itself count
            paths = list(self._paths_by_target.get(node.running.address, ()))
        else:
            paths = list(self.fleet.login_paths)

        if reported := self.fleet.reported_paths.get(node.name.raw):
            paths.append(reported)
        return paths

    def _may_cut_off(self, source: str, path: LoginPath) -> bool:
        """Return whether the user has allowed this login to be cut off, by naming its source in --cut-off.

        They may give the source's present name (`source`), its address, or a guest's new name in the mesh file.
        """
        names = {source, str(path.source), self._inventory.guests_by_address.get(path.source, source)}
        return not names.isdisjoint(self.cut_off)

    def _is_overlay_address(self, address: Address) -> bool:
        return self._inventory.net is not None and address in self._inventory.net

    def _find_source_name(self, node: Facts, path: LoginPath) -> str:
        """Return the name of the node or guest that a login comes from, or its address if it is a node whose name we
        don't know.

        Return "" if it comes from outside the mesh, or from this very node, because no access rule applies to such a
        login.
        """
        if self._is_overlay_address(path.source):
            name = self._node_names.get(path.source, str(path.source))
            return "" if name == node.name.raw else name

        for guest in node.guests:
            if guest.address == path.source:
                return guest.name.raw

        # It may come from another hub's guest. Prefer the name under which the node admits that guest today.
        admitted_guests = Policy.of(node.saved_settings).guests_by_address
        return admitted_guests.get(path.source) or self._inventory.guests_by_address.get(path.source, "")

    def _may_go_to_or_through(self, node: Facts, path: LoginPath) -> bool:
        """Return whether the login goes to the node itself, or may go through it into one of its subnets."""
        if self._ends_at_node(node, path):
            return True

        # Advertising the target's subnet isn't enough, since the login may use another gateway, or none. It can only be
        # passing through this node if the node lets it in today, by its saved settings or by those in force.
        for settings in (node.saved_settings, node.settings_in_force):
            policy = read_policy(node, self._inventory, settings)
            if policy.advertises(path.target) and self._lets_in(node, policy, node.guests, path):
                return True
        return False

    def _locate(self, node: Facts, path: LoginPath) -> Target:
        """Return what a login to or through the node is connected to."""
        is_own = path.target in node.addresses or self._ends_at_node(node, path)
        return Target.at(path.port, path.target, is_own=is_own)

    def _ends_at_node(self, node: Facts, path: LoginPath) -> bool:
        """Return whether the login goes to the node's overlay address."""
        if not self._is_overlay_address(path.target):
            return False
        if node.running:
            return path.target == node.running.address

        # Without its agent, the node can't tell its address, but its certificate or its own login may show it.
        if self._node_names.get(path.target) == node.name.raw:
            return True
        reported = self.fleet.reported_paths.get(node.name.raw)
        return reported is not None and reported.target == path.target

    def _still_works(self, node: Facts, after: Policy, served: Sequence[Guest], path: LoginPath) -> bool:
        """Return whether a login that goes to or through the node still works once the node has the policy `after`, and
        serves the `served` guests."""
        before = read_policy(node, self._inventory, node.saved_settings)
        if not self._is_overlay_address(path.target) and not after.advertises(path.target):
            return False  # the target is in a subnet, and the node stops being its gateway

        # If the login comes from another hub's guest, this node must go on routing the replies to that hub. The hub's
        # own check would refuse to give the guest up, but we can't rely on it, as we may be unable to log in there.
        is_served_here = any(guest.address == path.source for guest in node.guests)
        if not is_served_here and not self._is_overlay_address(path.source):
            old_gateways = before.list_gateways(path.source)
            new_gateways = after.list_gateways(path.source)
            keeps_a_gateway = any(overlaps(new_gateways, gateway) for gateway in old_gateways)
            if old_gateways and not keeps_a_gateway:
                return False

        is_from_unknown_node = self._is_overlay_address(path.source) and path.source not in self._node_names
        if not is_from_unknown_node:
            return self._lets_in(node, after, served, path)

        # We don't know the source's name, perhaps because a token has admitted it. The node's agent does, and makes
        # this check itself. If the agent isn't running, the login is only safe if nobody at all loses its port.
        if node.running:
            return True
        login = self._locate(node, path)
        losses = before.list_gains(since=after)  # what is allowed before the change, but not after it
        return not any(loss.target.intersect(login) for loss in losses)

    def _lets_in(self, node: Facts, policy: Policy, served: Sequence[Guest], path: LoginPath) -> bool:
        """Return whether a node with this policy accepts the login. `served` are the guests that it serves."""
        own_guest = next((guest for guest in served if guest.address == path.source), None)
        source: Source | None
        if path.source in self._node_names:
            source = FromNode(self._node_names[path.source])
        elif self._is_overlay_address(path.source):
            source = STRANGER  # a node whose name we don't know
        elif own_guest:
            source = FromGuest(own_guest.name.raw)
        else:  # another hub's guest, or a host in a subnet. It is None if the node accepts no packets from there.
            source = policy.identify(path.source)
        return source is not None and policy.allows(source, self._locate(node, path))


def _survives_hub_change(guest: Guest, path: LoginPath, present: Hub, interim: Hub, wanted: Hub) -> bool:
    """Return whether a login that comes from this guest goes on working at every step of its hub's change, without a
    new configuration on the device.

    The guest must keep its tunnel, its expiry, the hub's DNS server if ssh needs that, and a route to the target.
    """
    # Find the guest as the hub serves it throughout the change.
    if guest not in present.guests:  # it was added by hand, and stays as it is unless the file now lists it
        during_change = _find_by_key(wanted.guests, guest.public_key) or guest
    elif present.net is None or (present.net, present.port) != (wanted.net, wanted.port):
        return False  # the hub's interface is new, or gets another network or port
    elif narrowed := _find_by_key(interim.guests, guest.public_key):
        during_change = narrowed  # it keeps its tunnel, with only the rights that it has both before and afterwards
    else:
        return False  # the rollout cuts it off, at least for a while

    # A changed expiry counts too: it may cut the login off later, when nobody is there to notice.
    if during_change.expires_at != guest.expires_at:
        return False
    if path.needs_dns and guest.has_names and not during_change.has_names:
        return False  # the guest loses the hub's DNS server, which ssh needs to find the target
    if covers(guest.reach, path.target):
        return covers(during_change.reach, path.target)
    return during_change.has_exit  # the target is outside the guest's reach, so the login goes through the exit


def _parse_address(host: str) -> Address | None:
    """Return the address that ssh has for a host, or None if it has a name."""
    try:
        return ip_address(host)
    except ValueError:
        return None


def _find_by_key(guests: Iterable[Guest], public_key: bytes | None) -> Guest | None:
    return next((guest for guest in guests if guest.public_key == public_key), None)
