"""The nodes and guests of a survey, and the paths between the nodes."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum, auto
from functools import cache
from math import comb
from typing import Final, NamedTuple, TypeVar

from privhelper.addressing import Address, Network
from wesher.common.config.expiry import format_expiry
from wesher.common.mesh_file.inventory import matches
from wesher.common.rpc.protocol import Guest, Member
from wesher.common.service.instance import Settings
from wesher.common.wording.paths import PATH_REASONS, PathReason
from wesher.common.wording.text import escape_name, format_duration, shorten
from wesher.owner.commands import census
from wesher.owner.commands.status import Survey
from wesher.owner.guests.overview import describe_absence

MAX_NAME_CHARS: Final = 64
_SESSION_LIFETIME_S: Final = 180  # WireGuard's Reject-After-Time

_T = TypeVar("_T")
_K = TypeVar("_K", bound=Hashable)


class Level(IntEnum):
    """Each has a shape as well as a colour. The worst comes last."""

    OK = auto()
    OFFLINE = auto()
    UNKNOWN = auto()
    NOTE = auto()
    WARNING = auto()
    DOWN = auto()


class PathKind(IntEnum):
    """If the two ends disagree, the later one counts."""

    DIRECT = auto()
    IDLE = auto()
    RELAYED = auto()
    BROKEN = auto()


class Path(NamedTuple):
    kind: PathKind
    text: str


@dataclass(eq=False, slots=True)
class Device:
    """A node, or a guest if it has a `server`. Its `family` is the first of its `groups`, or the stem of its name."""

    number: int
    name: str
    family: str
    groups: list[str] = field(default_factory=list)
    level: Level = Level.UNKNOWN
    state: str = "unknown"
    address: Address | None = None
    version: str | None = None
    is_hidden: bool | None = None
    is_relay: bool = False
    is_down: bool = False
    subnets: dict[Network, bool | None] = field(default_factory=dict)  # whether each is healthy
    paths: dict[Device, Path] = field(default_factory=dict)  # the others are unknown
    guests: list[Device] = field(default_factory=list)
    server: Device | None = None
    served: Guest | None = None  # None if only the file has this guest
    notes: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return show_name(self.name)

    @property
    def expiry(self) -> str:
        """The time at which a guest's access ends, or "" if it doesn't."""
        if self.served is None or self.served.expires_at is None:
            return ""
        return format_expiry(self.served.expires_at)


class Label(NamedTuple):
    """One `device`, or `size` of the `total` in a family."""

    text: str
    size: int = 1
    total: int = 1
    device: Device | None = None


def show_name(name: str) -> str:
    return shorten(escape_name(name), MAX_NAME_CHARS)


def group_by(items: Iterable[_T], key: Callable[[_T], _K]) -> dict[_K, list[_T]]:
    groups: dict[_K, list[_T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


class Mesh:
    def __init__(self, survey: Survey) -> None:
        self.survey, self.inventory = survey, survey.file.inventory
        self.running = census.list_running(survey.facts)
        self.devices: list[Device] = []
        names = [*(one.name for one in survey.reports), *(one.member.name.raw for one in survey.members.findings)]
        seen = {one.name.raw: one for one in census.list_others(self.running.values(), self.running)}
        down = survey.find_down()
        self.nodes = {name: self._add_node(name, seen.get(name), is_down=name in down) for name in names}
        self.guests = [guest for node in self.nodes.values() for guest in self._add_guests(node)]
        self.families = group_by(self.devices, lambda one: one.family)
        self.up = [one for one in self.nodes.values() if not one.is_down]
        for name in survey.health:
            self._read_paths(self.nodes[name])

    def count_unknown_paths(self) -> int:
        return comb(len(self.up), 2) - sum(len(one.paths) for one in self.up) // 2

    def summarise(self, devices: Collection[Device], limit: int) -> list[Label]:
        """Return at most `limit` labels, which are families unless every device can have its own."""
        groups = group_by(devices, lambda one: one.family if len(devices) > limit else one).values()
        return [
            Label(first.family, 1 + len(rest), len(self.families[first.family]))
            if rest
            else Label(str(first), device=first)
            for first, *rest in sorted(groups, key=len, reverse=True)[:limit]
        ]

    def _add(self, name: str, token: str = "") -> Device:
        groups = [group for group, patterns in self.inventory.groups.items() if matches(patterns, name)]
        stem = f"{show_name(token[:-1])}*" if token else re.sub(r"(?<=[A-Za-z-])\d.*", "*", show_name(name))
        family = groups[0] if groups else stem
        self.devices.append(Device(len(self.devices), name, family, groups))
        return self.devices[-1]

    def _add_node(self, name: str, seen: Member | None, *, is_down: bool) -> Device:
        """What a node says about itself counts for more than what the others say."""
        node = self._add(name, seen.token.raw if seen and seen.token else "")
        node.is_down = is_down or bool(self.running and not seen and not self.inventory.nodes.get(name))
        if seen:
            node.address, node.version, node.is_hidden = seen.address, seen.version, seen.is_hidden
            node.state, node.subnets = "alive, but not checked", dict.fromkeys(seen.subnets)
        if own := self.running.get(name):
            facts = self.survey.facts[name]
            node.address, node.version, node.is_hidden = own.address, facts.version, own.is_hidden
            routes = Settings(dict(facts.settings)).parse_if_valid("routes") or ()
            node.subnets = {one.subnet: one.is_healthy for one in own.routes} or {one.network: None for one in routes}
        if guest_net := self.inventory.guest_nets.get(name):
            node.subnets.pop(guest_net.net, None)
        if node.is_down:
            node.level, node.state = Level.OFFLINE, "offline"
        elif name in self.survey.health:
            node.level, node.state = Level.OK, "healthy"
        return node

    def _add_guests(self, node: Device) -> Iterator[Device]:
        facts, listed = self.survey.facts.get(node.name), self.inventory.list_guests_of(node.name)
        served = {one.name.raw: one for one in facts.guests} if facts else {}
        for name in dict.fromkeys((*listed, *served)):
            guest = self._add(name)
            guest.server, guest.served = node, served.get(name)
            guest.address = guest.served.address if guest.served else listed[name].address
            if guest.served and not guest.served.is_from_file:
                guest.groups.clear()  # no rule goes by its name
            if facts:
                guest.level, guest.state = _judge_guest(guest.served, facts.guest_link_age_s)
                if guest.served and guest.served.last_handshake_s is None:
                    guest.notes.append(f"{node} only remembers handshakes since its interface for guests last started.")
            if name in listed and self._is_cut_off(guest, node):
                guest.level = Level.DOWN
                guest.state = "cut off" if node.is_down or not guest.served else f"cut off, {guest.state}"
            node.guests.append(guest)
            yield guest

    def _is_cut_off(self, guest: Device, server: Device) -> bool:
        """Return whether a guest can't reach the mesh. One that is connected evidently doesn't need the endpoint."""
        if server.is_down:
            return True
        check = self.survey.endpoints.get(server.name)
        return check is not None and check.is_failure and guest.level is not Level.OK

    def _read_paths(self, node: Device) -> None:
        """A tunnel that nobody has tested stays unknown, because a broken one can look merely idle."""
        if (failed := self.survey.health[node.name].broken) is None:
            return
        broken = {one.raw for one in failed}
        for member in self.running[node.name].members:
            other = self.nodes.get(member.name.raw)
            if other is None or other is node or other.is_down:
                continue
            if relay := self.nodes.get(member.relay.raw) if member.relay else None:
                relay.is_relay = True
            if other.name in broken or member.state == "failed":
                path = _BROKEN
            elif member.state == "alive" and member.path:
                path = _describe_path(str(relay or "a relay") * (member.path == "relayed"), member.path_reason)
            else:
                continue
            node.paths[other] = other.paths[node] = max(path, node.paths.get(other, path))


_BROKEN: Final = Path(PathKind.BROKEN, "broken")


@cache  # thousands of pairs share a few of these
def _describe_path(relay: str, reason: PathReason | None) -> Path:
    if not relay:
        return Path(PathKind.RELAYED, "over TCP") if reason == "over_tcp" else Path(PathKind.DIRECT, "direct")
    why = PATH_REASONS[reason][0].removesuffix(" here").removesuffix(" there") if reason else ""  # both ends show it
    return Path(PathKind.IDLE if reason == "idle" else PathKind.RELAYED, f"via {relay}" + f" ({why})" * bool(why))


def _judge_guest(guest: Guest | None, link_age_s: int | None) -> tuple[Level, str]:
    if guest is None:
        return Level.OFFLINE, "in the file, but not served"
    if guest.is_expired:
        return Level.OFFLINE, "expired"
    if guest.last_handshake_s is None and link_age_s is not None:
        return Level.OFFLINE, describe_absence(link_age_s)
    if (age_s := guest.last_handshake_s) is None:  # an older node reports neither this nor the address
        return (Level.OFFLINE, "not connected") if guest.address else (Level.UNKNOWN, "unknown")
    if age_s < _SESSION_LIFETIME_S:
        return Level.OK, "connected"
    return Level.OFFLINE, f"last seen {format_duration(age_s)} ago"
