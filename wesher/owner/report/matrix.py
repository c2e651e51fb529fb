"""Who can reach what. Devices share a row or a column only if their rights are identical, so exceptions stand out."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from ipaddress import ip_network
from itertools import islice
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import ALL_TRAFFIC, Ports, find_closed_ports, subtract_ports
from wesher.common.config.options import NOBODY
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS
from wesher.owner.commands.members import Verdict
from wesher.owner.guests.rights import KnownGuests, ServedGuest, read_settings_in_force
from wesher.owner.report.devices import Device, Mesh, group_by

MAX_COLUMNS: Final = 100
MAX_ROWS: Final = 200
_MAX_DESTINATIONS: Final = 32  # per node

_Rules = tuple[AccessRule, ...]
_Cells = tuple[Ports | None, ...]
"""The open ports for each device, by its number. None means unknown."""

_Row = tuple[Network | None, _Cells]


class Group(NamedTuple):
    """A column, or a row. That is about the `devices` themselves, or about a `subnet` behind them."""

    id: str
    devices: Sequence[Device]
    subnet: Network | None = None
    cells: _Cells = ()

    def drop(self, device: Device | None) -> Group:
        return self._replace(devices=[one for one in self.devices if one is not device])


class Matrix:
    """The rules of the `unread` nodes are unknown, and those of the `omitted` ones would make the table too large."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._find_open_ports = cache(_find_open_ports)  # most nodes have the same rules as many others
        self._judge_nodes = cache(lambda rules: tuple(self._find_open_ports(rules, name) for name in mesh.nodes))
        self._reaches = group_by(mesh.guests, lambda one: one.served.reach if one.served else ())
        tables: dict[tuple[_Row, ...], list[Device]] = {}
        settings = dict(_read_settings(mesh))
        for node, own in settings.items():
            tables.setdefault(tuple(islice(self._list_rows(node, own), _MAX_DESTINATIONS + 1)), []).append(node)
        self.unread = [one for one in mesh.nodes.values() if one not in settings]
        self.omitted: list[Device] = []
        columns = [*group_by(mesh.devices, lambda one: bool(one.server)).values()]
        rows: dict[_Row, list[Device]] = {}
        for table in sorted(tables, key=lambda one: self._rank(one, tables[one])):
            finer = _split(columns, table)
            if len(finer) > MAX_COLUMNS or len(table) > min(_MAX_DESTINATIONS, MAX_ROWS - len(rows)):
                self.omitted += tables[table]
                continue
            columns = finer
            for row in table:
                rows.setdefault(row, []).extend(tables[table])
        ordered = sorted(rows, key=lambda row: (str(row[0] or ""), rows[row][0].number))
        self.rows = [Group(f"r{number}", rows[row], *row) for number, row in enumerate(ordered)]
        self.columns = [Group(f"c{own[0].number}", own) for own in sorted(columns, key=lambda own: own[0].number)]
        self.row_of = {node: row for row in self.rows if row.subnet is None for node in row.devices}
        self.column_of = {device: column for column in self.columns for device in column.devices}

    def get_ports(self, row: Group, column: Group) -> Ports | None:
        return row.cells[column.devices[0].number]

    def list_sources(self, row: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        return _group_by_ports(((self.get_ports(row, one), one) for one in self.columns), without)

    def list_targets(self, column: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        gaps = (None, Group("unread", self.unread)), (None, Group("omitted", self.omitted))
        return _group_by_ports((*((self.get_ports(one, column), one) for one in self.rows), *gaps), without)

    def list_closed(self, column: Group, without: Device | None = None) -> list[Group]:
        rows = (one for one in self.rows if self.get_ports(one, column) == () and one.subnet is None)
        return [rest for one in rows if (rest := one.drop(without)).devices]

    def _rank(self, table: Sequence[_Row], nodes: Iterable[Device]) -> tuple[bool, int, int]:
        """The simplest go first, so that neither one node's elaborate rules nor the gateways that it has invented can
        crowd out the others."""
        is_hearsay = len(table) > 1 and not any(one.name in self._mesh.inventory.nodes for one in nodes)
        return is_hearsay, len(table), len(_split([self._mesh.devices], table))

    def _list_rows(self, node: Device, settings: Mapping[str, str]) -> Iterator[_Row]:
        """A part of a subnet gets its own row if a rule or a guest's reach singles it out."""
        rules, known = parse_rules(settings.get(ALLOW, "")), KnownGuests.read(node.name, settings)
        yield None, self._judge(rules or [AccessRule("*")], known, ip_network(node.address or 0))
        parts = [*filter(None, (one.destination for one in rules)), *(net for own in self._reaches for net in own)]
        for subnet in node.subnets:
            for part in dict.fromkeys((subnet, *(one for one in parts if _contains(subnet, one)))):
                yield part, self._judge(rules or [AccessRule("*")], known, part)

    def _judge(self, rules: Iterable[AccessRule], known: KnownGuests, destination: Network) -> _Cells:
        covering = (one for one in rules if one.destination is None or _contains(one.destination, destination))
        own = tuple(one._replace(destination=None) for one in covering if one != NOBODY)
        reaching = (own for reach, own in self._reaches.items() if any(_contains(net, destination) for net in reach))
        routed = {guest for guests in reaching for guest in guests}

        def judge_guest(guest: Device) -> Ports | None:
            if guest.server is None or guest.server.name not in self._mesh.survey.facts:
                return None
            name = guest.served and known.identify(ServedGuest(guest.server.name, guest.served))
            return self._find_open_ports(own, name) if name is not None and guest in routed else ()

        return (*self._judge_nodes(own), *map(judge_guest, self._mesh.guests))


def _read_settings(mesh: Mesh) -> Iterator[tuple[Device, Mapping[str, str]]]:
    """The digest of a member without a login only reveals its rules if they are the file's, or wide open."""
    survey = mesh.survey
    yield from ((mesh.nodes[name], read_settings_in_force(survey.facts[name])) for name in mesh.running)
    for one in survey.members.findings:
        node = mesh.nodes[one.member.name.raw]
        if not one.silence and {*one.drift} <= {"owner"}:
            yield node, survey.file.select(node.name)
        elif one.verdict is Verdict.WIDE_OPEN:  # and it may know any guest
            guests = ",".join(map(str, mesh.inventory.guest_addresses))
            nets = ",".join(str(served.net) for served in mesh.inventory.guest_nets.values())
            yield node, {GUESTS: guests, ACCEPT_ROUTES: nets}


def _find_open_ports(rules: _Rules, source: str) -> Ports:
    return subtract_ports(ALL_TRAFFIC, find_closed_ports(rules, source, AccessRule(""))) if rules else ()


def _contains(outer: Network, inner: Network) -> bool:
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _split(columns: Iterable[list[Device]], rows: Sequence[_Row]) -> list[list[Device]]:
    """Divide the columns wherever these rows tell their devices apart."""
    parts = (group_by(own, lambda one: tuple(cells[one.number] for _, cells in rows)) for own in columns)
    return [own for groups in parts for own in groups.values()]


def _group_by_ports(
    cells: Iterable[tuple[Ports | None, Group]], without: Device | None
) -> list[tuple[Ports | None, list[Group]]]:
    found: dict[Ports | None, list[Group]] = {}
    for ports, group in cells:
        if ports != () and (rest := group.drop(without)).devices:
            found.setdefault(ports, []).append(rest)
    return sorted(found.items(), key=lambda one: (one[0] is None, one[0]))
