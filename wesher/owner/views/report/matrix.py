"""The report's access matrix, which shows who can reach what.

A column is a source (a node or a guest), and a row is a destination (a node, or a subnet behind one). Each cell holds
the ports that the source may reach at the destination.

With a row and a column for every device, a large mesh would be unreadable. But most devices have the same rights as
many others, so we merge rows that are identical, and likewise columns. Fifty web servers then take one row, and if one
of them has an extra port open, it stands out in a row of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from ipaddress import ip_network
from itertools import islice
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import parse_rules
from wesher.common.access.rules import find_closed_ports
from wesher.common.config.options import NOBODY
from wesher.common.mesh_file.parser import ACCEPT_ROUTES, ALLOW, GUESTS
from wesher.common.policy.ports import ALL_TRAFFIC, Ports, subtract_ports
from wesher.owner.fleet.guests import KnownGuests, ServedGuest, read_settings_in_force
from wesher.owner.survey.members import Finding, Verdict
from wesher.owner.views.report.devices import Device, Mesh, group_by

MAX_COLUMNS: Final = 100
MAX_ROWS: Final = 200
_MAX_ROWS_PER_NODE: Final = 32

_Rules = tuple[AccessRule, ...]
_Cells = tuple[Ports | None, ...]
"""The open ports for each device, by its number. None means unknown."""


class _Row(NamedTuple):
    """Who can reach one node or, if there is a `subnet`, that subnet behind it."""

    subnet: Network | None
    cells: _Cells


_NodeRows = tuple[_Row, ...]
"""All rows of one node: its own, and those of its subnets."""


class Group(NamedTuple):
    """A column of the matrix, or a row. A row is about the `devices` themselves, or about a `subnet` behind them."""

    id: str
    devices: Sequence[Device]
    subnet: Network | None = None
    cells: _Cells = ()

    def drop(self, device: Device | None) -> Group:
        """Return the group without this device."""
        return self._replace(devices=[other for other in self.devices if other is not device])


class _Merged(NamedTuple):
    """The rows and columns before they are sorted, and the nodes whose rows didn't fit."""

    nodes_by_row: dict[_Row, list[Device]]
    columns: list[list[Device]]
    nodes_over_limit: list[Device]


class Matrix:
    """The open ports, with a column for each group of sources, and a row for each group of destinations.

    Two kinds of nodes have no row: the `nodes_with_unknown_rules`, and the `nodes_over_limit`, whose rows would make
    the matrix too large.
    """

    def __init__(self, mesh: Mesh) -> None:
        """Work out who can reach each node whose rules are known, and merge the results into rows and columns."""
        self._mesh = mesh
        self._guests_by_reach = group_by(mesh.guests, _get_reach)  # by the networks to which their packets may go

        # These are cached, because most nodes have the same rules as many others.
        self._find_open_ports = cache(_find_open_ports)
        self._judge_nodes = cache(self._judge_nodes_uncached)

        settings_by_node = dict(_read_settings(mesh))
        self.nodes_with_unknown_rules = [node for node in mesh.nodes.values() if node not in settings_by_node]

        node_groups = self._group_nodes_with_equal_rows(settings_by_node)
        merged = self._merge_within_limits(node_groups)
        self.nodes_over_limit = merged.nodes_over_limit
        self.rows = _number_rows(merged.nodes_by_row)
        self.columns = _number_columns(merged.columns)

        # Where to find each device. A gateway also has rows for its subnets, but `row_of` gives the node's own.
        self.row_of = _index_by_device(row for row in self.rows if row.subnet is None)
        self.column_of = _index_by_device(self.columns)

    def get_ports(self, row: Group, column: Group) -> Ports | None:
        return row.cells[column.devices[0].number]

    def list_sources(self, row: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        """Return the columns that may reach this row, grouped by their open ports, and `without` one device."""
        cells = [(self.get_ports(row, column), column) for column in self.columns]
        return _group_by_ports(cells, without)

    def list_targets(self, column: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        """Like `list_sources`, for the rows that this column may reach. Nodes that have no row count as unknown."""
        cells = [(self.get_ports(row, column), row) for row in self.rows]
        cells.append((None, Group("unread", self.nodes_with_unknown_rules)))
        cells.append((None, Group("omitted", self.nodes_over_limit)))
        return _group_by_ports(cells, without)

    def list_closed(self, column: Group, without: Device | None = None) -> list[Group]:
        """Return the rows of the nodes on which no port is open to this column, `without` one device."""
        closed_rows = []
        for row in self.rows:
            if row.subnet is None and self.get_ports(row, column) == ():
                remainder = row.drop(without)
                if remainder.devices:
                    closed_rows.append(remainder)
        return closed_rows

    def _group_nodes_with_equal_rows(
        self, settings: Mapping[Device, Mapping[str, str]]
    ) -> dict[_NodeRows, list[Device]]:
        """Work out each node's rows from its settings, and return the nodes grouped by those rows."""
        node_groups: dict[_NodeRows, list[Device]] = {}
        for node, node_settings in settings.items():
            # One row beyond the limit is enough to show that there are too many.
            rows = tuple(islice(self._list_rows(node, node_settings), _MAX_ROWS_PER_NODE + 1))
            node_groups.setdefault(rows, []).append(node)
        return node_groups

    def _merge_within_limits(self, node_groups: Mapping[_NodeRows, list[Device]]) -> _Merged:
        """Merge the rows of all groups of nodes into one matrix, but skip each group that would make it too large.

        Devices can only share a column if they have the same rights in every row, so adding rows may split columns.
        """
        nodes_by_row: dict[_Row, list[Device]] = {}
        nodes_over_limit: list[Device] = []
        # At first, all nodes share one column, and all guests another.
        columns = list(group_by(self._mesh.devices, _is_node).values())

        simplest_first = sorted(node_groups.items(), key=self._rank)
        for rows, nodes in simplest_first:
            finer_columns = _split(columns, rows)
            has_too_many_columns = len(finer_columns) > MAX_COLUMNS
            has_too_many_rows = len(nodes_by_row) + len(rows) > MAX_ROWS
            has_too_many_rows_per_node = len(rows) > _MAX_ROWS_PER_NODE
            if has_too_many_columns or has_too_many_rows or has_too_many_rows_per_node:
                nodes_over_limit += nodes
                continue
            columns = finer_columns
            for row in rows:
                nodes_by_row.setdefault(row, []).extend(nodes)
        return _Merged(nodes_by_row, columns, nodes_over_limit)

    def _rank(self, entry: tuple[_NodeRows, list[Device]]) -> tuple[bool, int, int]:
        """Return the sort key for some rows and the nodes that have them.

        The simplest go first, so that neither one node's elaborate rules nor the gateways that it has invented can
        crowd out the others.
        """
        rows, nodes = entry
        has_subnets = len(rows) > 1
        may_be_invented = has_subnets and not any(node.name in self._mesh.inventory.nodes for node in nodes)
        column_count = len(_split([self._mesh.devices], rows))
        return may_be_invented, len(rows), column_count

    def _list_rows(self, node: Device, settings: Mapping[str, str]) -> Iterator[_Row]:
        """Yield a row that says who can reach the node itself, and then the rows for its subnets.

        Rights may differ within a subnet, so each part of it that has its own rights gets a further row.
        """
        rules = parse_rules(settings.get(ALLOW, ""))
        if not rules:
            rules = (AccessRule("*"),)  # it is wide open
        known_guests = KnownGuests.read(node.name, settings)
        node_network = ip_network(node.address or 0)  # 0.0.0.0/32 stands in for an unknown address
        yield _Row(subnet=None, cells=self._judge(rules, known_guests, node_network))

        networks_with_own_rights = self._list_networks_with_own_rights(rules)
        for subnet in node.subnets:
            parts = [network for network in networks_with_own_rights if _contains(subnet, network)]
            for destination in dict.fromkeys((subnet, *parts)):  # without repetitions
                yield _Row(subnet=destination, cells=self._judge(rules, known_guests, destination))

    def _list_networks_with_own_rights(self, rules: Iterable[AccessRule]) -> list[Network]:
        """Return the networks that these rules name, and those to which some guest's packets are forwarded."""
        networks = [rule.destination for rule in rules if rule.destination is not None]
        for guest_networks in self._guests_by_reach:
            networks += guest_networks
        return networks

    def _judge(self, rules: Iterable[AccessRule], known_guests: KnownGuests, destination: Network) -> _Cells:
        """Return the ports of `destination` that one node's rules open to each node, and then to each guest."""
        applicable_rules = _select_rules(rules, destination)

        routed_guests: set[Device] = set()
        for reach, guests in self._guests_by_reach.items():
            if any(_contains(network, destination) for network in reach):
                routed_guests.update(guests)

        cells: list[Ports | None] = list(self._judge_nodes(applicable_rules))
        for guest in self._mesh.guests:
            cells.append(self._judge_guest(guest, applicable_rules, known_guests, is_routed=guest in routed_guests))
        return tuple(cells)

    def _judge_nodes_uncached(self, rules: _Rules) -> tuple[Ports, ...]:
        """Return the ports that these rules open to each node."""
        return tuple(self._find_open_ports(rules, name) for name in self._mesh.nodes)

    def _judge_guest(self, guest: Device, rules: _Rules, known_guests: KnownGuests, *, is_routed: bool) -> Ports | None:
        """Return the ports that these rules open to a guest, or None if its serving node hasn't answered.

        `is_routed` says whether that node forwards the guest's packets to the destination at all.
        """
        if guest.server is None or guest.server.name not in self._mesh.survey.facts:
            return None
        if guest.served is None:
            return ()

        name = known_guests.identify(ServedGuest(guest.server.name, guest.served))
        if name is None or not is_routed:
            return ()
        return self._find_open_ports(rules, name)


def _is_node(device: Device) -> bool:
    return device.server is None  # only a guest has a node that serves it


def _get_reach(guest: Device) -> tuple[Network, ...]:
    """Return the networks to which a guest's serving node forwards its packets."""
    return guest.served.reach if guest.served else ()


def _read_settings(mesh: Mesh) -> Iterator[tuple[Device, Mapping[str, str]]]:
    """Yield each node whose access rules are known, with its settings."""
    survey = mesh.survey

    # The running nodes that we have logged in to have told us their settings.
    for name in mesh.running:
        yield mesh.nodes[name], read_settings_in_force(survey.facts[name])

    # For a node without a login, we only have a `finding` of how it compares with the mesh file. We can infer its
    # settings if it follows the file, or if it is wide open (has no access rules).
    for finding in survey.members.findings:
        node = mesh.nodes[finding.member.name.raw]
        if _follows_file(finding):
            yield node, survey.file.select(node.name)
        elif finding.verdict is Verdict.WIDE_OPEN:
            yield node, _assume_wide_open_settings(mesh)


def _follows_file(finding: Finding) -> bool:
    """Return whether a node without a login is known to have the settings that the mesh file gives it.

    Its owners may differ from the file's, because they don't affect the access rules.
    """
    is_unreported = finding.silence is not None  # `silence` is the reason why the node has reported no rules
    if is_unreported:
        return False
    differing_settings = set(finding.drift) - {"owner"}
    return not differing_settings


def _assume_wide_open_settings(mesh: Mesh) -> dict[str, str]:
    """Return the settings of a node that has no access rules, assuming that it knows all the file's guests."""
    guests = ",".join(map(str, mesh.inventory.guest_addresses))
    nets = ",".join(str(served.net) for served in mesh.inventory.guest_nets.values())
    return {GUESTS: guests, ACCEPT_ROUTES: nets}


def _select_rules(rules: Iterable[AccessRule], destination: Network) -> _Rules:
    """Return the rules that apply to all of `destination`, stripped of their own destinations."""
    selected = []
    for rule in rules:
        is_covering = rule.destination is None or _contains(rule.destination, destination)
        if is_covering and rule != NOBODY:
            selected.append(rule._replace(destination=None))
    return tuple(selected)


def _find_open_ports(rules: _Rules, source: str) -> Ports:
    """Return the ports that the rules open to the name `source`. Here, no rules means that nothing is open."""
    if not rules:
        return ()
    closed_ports = find_closed_ports(rules, source, wanted=AccessRule(""))  # without ports, it asks about all
    return subtract_ports(ALL_TRAFFIC, closed_ports)


def _contains(outer: Network, inner: Network) -> bool:
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _split(columns: Iterable[list[Device]], rows: Sequence[_Row]) -> list[list[Device]]:
    """Divide the columns wherever these rows tell their devices apart."""

    def list_rights(device: Device) -> tuple[Ports | None, ...]:
        return tuple(row.cells[device.number] for row in rows)

    finer_columns: list[list[Device]] = []
    for column in columns:
        finer_columns += group_by(column, list_rights).values()
    return finer_columns


def _number_rows(nodes_by_row: Mapping[_Row, list[Device]]) -> list[Group]:
    """Return the rows with their ids: first those of the nodes themselves, and then those of the subnets."""

    def rank(row: _Row) -> tuple[str, int]:
        first_node = nodes_by_row[row][0]
        return str(row.subnet or ""), first_node.number

    groups = []
    for number, row in enumerate(sorted(nodes_by_row, key=rank)):
        groups.append(Group(f"r{number}", nodes_by_row[row], row.subnet, row.cells))
    return groups


def _number_columns(columns: Collection[list[Device]]) -> list[Group]:
    """Return the columns with their ids, in the order of their first devices."""
    ordered = sorted(columns, key=lambda devices: devices[0].number)
    return [Group(f"c{devices[0].number}", devices) for devices in ordered]


def _index_by_device(groups: Iterable[Group]) -> dict[Device, Group]:
    index = {}
    for group in groups:
        for device in group.devices:
            index[device] = group
    return index


def _group_by_ports(
    cells: Iterable[tuple[Ports | None, Group]], without: Device | None
) -> list[tuple[Ports | None, list[Group]]]:
    """Return each set of open ports, with the rows or columns that have it.

    The sets are sorted, and None, which means that the ports are unknown, comes last. The device `without` is left out.
    """
    groups_by_ports: dict[Ports | None, list[Group]] = {}
    for ports, group in cells:
        if ports == ():  # nothing is open
            continue
        remainder = group.drop(without)
        if remainder.devices:
            groups_by_ports.setdefault(ports, []).append(remainder)

    ordered_ports = sorted(groups_by_ports, key=lambda ports: (ports is None, ports))
    return [(ports, groups_by_ports[ports]) for ports in ordered_ports]
