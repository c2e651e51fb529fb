"""The model behind the report: a fleet's nodes and guests as `Device` objects, and the paths between the nodes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum, auto
from functools import cache
from itertools import groupby
from math import comb
from operator import attrgetter
from typing import Final, NamedTuple, TypeVar

from privhelper.bounds import Address, Network
from wesher.common.config.expiry import format_expiry
from wesher.common.config.patterns import PatternIndex
from wesher.common.findings import Finding
from wesher.common.rpc.protocol import Guest, Member
from wesher.common.wording.paths import PATH_REASONS, PathReason
from wesher.common.wording.text import escape_name, format_duration, shorten
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.views.guests import describe_absence

MAX_NAME_CHARS: Final = 64
_SESSION_LIFETIME_S: Final = 180  # WireGuard's Reject-After-Time
_NUMBERED_ENDING: Final = re.compile(r"(?<=[A-Za-z-])\d.*")  # the 12a of web12a

_T = TypeVar("_T")
_K = TypeVar("_K", bound=Hashable)


class Condition(IntEnum):
    """How well a device is doing. On the page, each has a shape as well as a colour. The worst comes last."""

    OK = auto()
    OFFLINE = auto()
    UNKNOWN = auto()
    NOTE = auto()
    WARNING = auto()
    DOWN = auto()


class PathKind(IntEnum):
    """How two nodes reach each other. If the two ends disagree, the kind that comes later here counts."""

    DIRECT = auto()
    IDLE = auto()
    RELAYED = auto()
    BROKEN = auto()


class Path(NamedTuple):
    kind: PathKind
    text: str


@dataclass(eq=False, slots=True)
class Device:
    """A node, or a guest. A guest has its hub as its `server`, and the hub's record of it as `served`.

    A guest with two hubs is a device behind each, since its two tunnels differ in their state, and may in their reach.

    `level` sets the device's colour and shape on the page, and `state` says the same in words. Where the page has no
    room for every device, it shows a whole `family` as one. A device's family is the first of its `groups`, or else the
    stem of its name, such as `web*` for web12.
    """

    number: int
    name: str
    family: str
    groups: list[str] = field(default_factory=list)
    level: Condition = Condition.UNKNOWN
    state: str = "unknown"
    address: Address | None = None
    version: str | None = None
    is_hidden: bool | None = None
    is_relay: bool = False
    is_down: bool = False
    subnets: dict[Network, bool | None] = field(default_factory=dict)  # whether each is healthy
    paths: dict[Device, Path] = field(default_factory=dict)  # by peer, as far as they are known
    guests: list[Device] = field(default_factory=list)
    server: Device | None = None
    served: Guest | None = None  # None if only the file has this guest
    is_added_by_hand: bool = False
    twin: Device | None = None  # the same guest behind its other hub
    notes: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        if self.twin:
            return f"{show_name(self.name)} via {self.server}"
        return show_name(self.name)

    @property
    def expiry(self) -> str:
        """The time at which a guest's access ends, or "" if it doesn't."""
        if self.served is None or self.served.expires_at is None:
            return ""
        return format_expiry(self.served.expires_at)


class Label(NamedTuple):
    """What the page shows for one `device`, or for `size` of the `total` devices in a family."""

    text: str
    size: int = 1
    total: int = 1
    device: Device | None = None


def show_name(name: str) -> str:
    """Return a name that a node may have chosen, escaped and shortened for the page."""
    return shorten(escape_name(name), MAX_NAME_CHARS)


def group_by(items: Iterable[_T], key: Callable[[_T], _K]) -> dict[_K, list[_T]]:
    groups: dict[_K, list[_T]] = {}
    for value, run in groupby(items, key):  # neighbours usually belong together, so this hashes few keys
        groups.setdefault(value, []).extend(run)
    return groups


class Mesh:
    """The devices of a fleet, linked to each other. Each has its index in `devices` as its number.

    `running` has the reports of the nodes whose agents have answered us, and `fleet.seen` has what those nodes say
    about the other members. `fleet.health` has the results of each node's own checks, in which `broken` lists the peers
    without a working tunnel, or is None if the node has tested no tunnel.
    """

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.inventory = fleet.inventory
        self.running = fleet.running
        self._groups = PatternIndex((patterns, group) for group, patterns in self.inventory.groups.items())

        self.devices: list[Device] = []
        self.nodes = self._add_nodes()
        self.guests: list[Device] = []
        for node in self.nodes.values():
            self.guests += self._add_guests(node)
        self.guest_count = len(self.guests) - self._pair_twins()

        self.families = group_by(self.devices, lambda device: device.family)
        self.up = [node for node in self.nodes.values() if not node.is_down]

        # The paths come from two sources: the direct ones that nodes omit for brevity, and those that they report.
        self._fill_in_omitted_paths()
        for name in fleet.health:
            self._read_paths(self.nodes[name])

    def list_subjects(self, finding: Finding) -> list[Device]:
        return [self.nodes[name.raw] for name in finding.subjects]

    def list_dependent_guests(self, hub: Device) -> list[Device]:
        """Return the guests that depend on this hub alone."""
        return [guest for guest in hub.guests if self.fleet.depends_on(guest.name, hub.name)]

    def count_unknown_paths(self) -> int:
        """Return for how many pairs of nodes that are up neither end has reported a path."""
        pair_count = comb(len(self.up), 2)
        known_count = sum(len(node.paths) for node in self.up) // 2  # both ends have each path
        return pair_count - known_count

    def summarise(self, devices: Collection[Device], limit: int) -> list[Label]:
        """Return at most `limit` labels: one for each device if they all fit, or else one for each family.

        A family is a group in the file, or a stem such as `web*`. The families with the most of these devices come
        first, and any beyond the limit are dropped.
        """
        if len(devices) <= limit:
            return [Label(str(device), device=device) for device in dict.fromkeys(devices)]

        labels = []
        for family, size in Counter(map(attrgetter("family"), devices)).most_common(limit):
            if size == 1:
                device = next(device for device in devices if device.family == family)
                labels.append(Label(str(device), device=device))
            else:
                labels.append(Label(family, size=size, total=len(self.families[family])))
        return labels

    def _add(self, name: str, token: str = "") -> Device:
        """Create a device, assign it to its family, and return it. `token` is the pattern of the token that has
        admitted it, if any."""
        groups = list(self._groups.find(name))
        if groups:
            family = groups[0]
        elif token:
            family = f"{show_name(token[:-1])}*"  # escape the pattern's prefix, but not its final *
        else:
            family = _NUMBERED_ENDING.sub("*", show_name(name))

        device = Device(number=len(self.devices), name=name, family=family, groups=groups)
        self.devices.append(device)
        return device

    def _add_nodes(self) -> dict[str, Device]:
        """Add the nodes with a login and then those without, and return them by name."""
        nodes = {}
        names_without_login = [state.name for state in self.fleet.members]
        for name in (*self.fleet.chosen, *names_without_login):
            # What the others say about a node is only needed if it hasn't reported itself.
            member = None if name in self.running else self.fleet.seen.get(name)
            nodes[name] = self._add_node(name, member, is_down=name in self.fleet.down)
        return nodes

    def _add_node(self, name: str, member: Member | None, *, is_down: bool) -> Device:
        """Add a node, and return it. `member` is what the other nodes say about it, if it hasn't reported itself."""
        token = member.token.raw if member and member.token else ""
        node = self._add(name, token)

        if member:
            node.address = member.address
            node.version = member.version
            node.is_hidden = member.is_hidden
            node.subnets = dict.fromkeys(member.subnets)  # None means that a subnet's health is unknown
            node.state = "alive, but not checked"
        if name in self.running:
            self._copy_own_report(node)
        if guest_net := self.inventory.guest_nets.get(name):
            node.subnets.pop(guest_net.net, None)  # the page shows the guests instead of their network

        # Without a login, we depend on what the running nodes say. If none of them knows this node, it counts as down.
        has_login = self.inventory.nodes.get(name) is not None
        is_unknown_to_running_nodes = bool(self.running) and member is None
        node.is_down = is_down or (is_unknown_to_running_nodes and not has_login)
        if node.is_down:
            node.level = Condition.OFFLINE
            node.state = "offline"
        elif name in self.fleet.health:
            node.level = Condition.OK
            node.state = "healthy"
        return node

    def _copy_own_report(self, node: Device) -> None:
        """Fill in what a running node says about itself, which counts for more than what the others say."""
        facts = self.fleet.facts[node.name]
        running = self.running[node.name]
        node.address = running.address
        node.version = facts.version
        node.is_hidden = running.is_hidden

        # Each subnet maps to its health. If the agent reports no subnets, use the settings, with the health unknown.
        saved_routes = facts.saved_settings.routes
        if running.routes:
            node.subnets = {route.subnet: route.is_healthy for route in running.routes}
        else:
            node.subnets = {route.network: None for route in saved_routes}

    def _add_guests(self, node: Device) -> Iterator[Device]:
        """Add and yield the guests that the file has for this node, and any others that it serves."""
        facts = self.fleet.facts.get(node.name)
        file_guests = self.inventory.list_guests_of(node.name) if node.name in self.inventory.guest_nets else {}
        served_guests = {}
        if facts:
            served_guests = {guest.name.raw: guest for guest in facts.guests}

        unique_names = dict.fromkeys((*file_guests, *served_guests))
        for name in unique_names:
            guest = self._add(name)
            guest.server = node
            if name in served_guests:
                guest.served = served_guests[name]
                guest.address = guest.served.address
                guest.is_added_by_hand = guest.served in self.fleet.added_by_hand[node.name]
                if guest.is_added_by_hand:  # the file's groups don't apply, even if its name fits
                    guest.groups.clear()
            else:
                guest.address = file_guests[name].get_tunnel(node.name).address
            self._set_guest_state(guest, node, is_in_file=name in file_guests)
            node.guests.append(guest)
            yield guest

    def _pair_twins(self) -> int:
        """Link the two devices of each guest that the file gives two hubs, and return the number of such guests."""
        devices = {(guest.name, node.name): guest for node in self.nodes.values() for guest in node.guests}
        pair_count = 0
        for name, entry in self.inventory.guests.items():
            pair = [devices[name, hub] for hub in entry.hubs if (name, hub) in devices]
            if len(pair) == 2:
                first, second = pair
                first.twin, second.twin = second, first
                pair_count += 1
        return pair_count

    def _set_guest_state(self, guest: Device, server: Device, *, is_in_file: bool) -> None:
        """Give a guest its level, state and notes, from what its hub (`server`) reports.

        A guest is shown as cut off if its hub is down, or if the hub's endpoint is dead and the guest isn't connected.
        That only applies to a guest that `is_in_file`.
        """
        facts = self.fleet.facts.get(server.name)
        if facts:
            guest.level, guest.state = _judge_guest(guest.served, facts.guest_link_age_s)
            if guest.served and guest.served.last_handshake_s is None:
                guest.notes.append(f"{server} only remembers handshakes since its interface for guests last started.")

        if is_in_file and self._is_cut_off(guest, server):
            guest.level = Condition.DOWN
            if guest.served and not server.is_down:
                guest.state = f"cut off, {guest.state}"
            else:
                guest.state = "cut off"

    def _is_cut_off(self, guest: Device, server: Device) -> bool:
        """Return whether a guest can't reach the mesh, because its hub is down or the hub's endpoint has failed our
        test.

        A guest that is connected right now evidently gets through, whatever the test says.
        """
        if server.is_down:
            return True
        check = self.fleet.endpoints.get(server.name)
        return check is not None and check.is_failure and guest.level is not Condition.OK

    def _fill_in_omitted_paths(self) -> None:
        """Store the direct paths that the nodes have left out of their answers.

        A node may give a brief answer, which omits the members that are alive, approved and reached directly. If it has
        also tested its tunnels, we call it a *brief node*. It has a direct path to any live node that it doesn't list.
        """
        listed_by_brief_node: dict[Device, set[str]] = {}
        for name, health in self.fleet.health.items():
            if self.running[name].omitted_members and health.broken is not None:
                listed_by_brief_node[self.nodes[name]] = {member.name.raw for member in self.running[name].members}

        # First assume a direct path for every pair of which at least one end is a brief node.
        alive = [node for node in self.up if node.name in self.running or node.name in self.fleet.seen]
        for node in alive:
            peers = alive if node in listed_by_brief_node else list(listed_by_brief_node)
            node.paths = dict.fromkeys(peers, _DIRECT)
            node.paths.pop(node, None)

        # Then remove the paths to the members that a node does list, which may not be direct. Such a path only stays if
        # the other end has omitted this node, and so considers it direct.
        for node, names in listed_by_brief_node.items():
            listed_peers = [self.nodes[name] for name in names if name in self.nodes]
            for peer in listed_peers:
                is_omitted_by_peer = peer in listed_by_brief_node and node.name not in listed_by_brief_node[peer]
                if not is_omitted_by_peer:
                    node.paths.pop(peer, None)
                    peer.paths.pop(node, None)

    def _read_paths(self, node: Device) -> None:
        """Store each path that this node reports, on both the node and its peer, and mark the relays that it uses.

        A tunnel that nobody has tested stays unknown, because a broken one can look merely idle.
        """
        broken_peers = self.fleet.health[node.name].broken
        if broken_peers is None:  # it has tested none
            return
        broken_names = {name.raw for name in broken_peers}

        members = self.running[node.name].members
        if self.running[node.name].omitted_members:
            # A brief answer omits the members that look fine in gossip, even if their tunnel is broken. Add those back.
            members += tuple(Member(name=name, state="alive") for name in broken_peers)

        for member in members:
            peer = self.nodes.get(member.name.raw)
            if peer is None or peer is node or peer.is_down:
                continue
            relay = self.nodes.get(member.relay.raw) if member.relay else None
            if relay:
                relay.is_relay = True

            path = _judge_path(member, relay, broken_names)
            if path is None:
                continue
            if peer in node.paths:  # the peer has reported it too; keep the worse report, which sorts higher
                path = max(path, node.paths[peer])
            node.paths[peer] = path
            peer.paths[node] = path


_DIRECT: Final = Path(PathKind.DIRECT, "direct")
BROKEN: Final = Path(PathKind.BROKEN, "broken")


def _judge_path(member: Member, relay: Device | None, broken_names: Collection[str]) -> Path | None:
    """Return the path to a member, as one node sees it, or None if that is unknown."""
    if member.name.raw in broken_names or member.state == "failed":
        return BROKEN
    if member.state != "alive" or not member.path:
        return None
    if member.path != "relayed":
        return _describe_path("", member.path_reason)
    relay_name = str(relay) if relay else "a relay"
    return _describe_path(relay_name, member.path_reason)


@cache  # thousands of pairs share a few of these
def _describe_path(relay_name: str, reason: PathReason | None) -> Path:
    """Return the kind and the text of a working path. `relay_name` is "" if it doesn't go through another node.

    A path over TCP counts as relayed, even if it has no relay.
    """
    if not relay_name:
        if reason == "over_tcp":
            return Path(PathKind.RELAYED, "over TCP")
        return _DIRECT

    text = f"via {relay_name}"
    if reason:
        # The page shows this text at both ends of the path, where "here" or "there" would be wrong for one of them.
        explanation = PATH_REASONS[reason][0].removesuffix(" here").removesuffix(" there")
        if explanation:
            text += f" ({explanation})"
    kind = PathKind.IDLE if reason == "idle" else PathKind.RELAYED
    return Path(kind, text)


def _judge_guest(guest: Guest | None, link_age_s: int | None) -> tuple[Condition, str]:
    """Return a guest's level and state, from the report of the node that should serve it.

    `guest` is None if that node doesn't serve it. `link_age_s` is the uptime of its interface for guests, if known.
    """
    if guest is None:
        return Condition.OFFLINE, "in the file, but not served"
    if guest.is_expired:
        return Condition.OFFLINE, "expired"

    if guest.last_handshake_s is None:
        if link_age_s is None:
            return Condition.OFFLINE, "not connected"
        return Condition.OFFLINE, describe_absence(link_age_s)  # the guest has been away for at least that long
    if guest.last_handshake_s < _SESSION_LIFETIME_S:
        return Condition.OK, "connected"
    return Condition.OFFLINE, f"last seen {format_duration(guest.last_handshake_s)} ago"
