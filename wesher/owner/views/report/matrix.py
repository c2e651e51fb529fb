"""The report's access matrix, which shows who can reach what.

A column is a source (a node or a guest), and a row is a destination (a node, or a subnet behind one). Each cell holds
the ports that the source may reach at the destination.

With a row and a column for every device, a large mesh would be unreadable. But most devices have the same rights as
many others, so we merge rows that are identical, and likewise columns. Fifty web servers then take one row, and if one
of them has an extra port open, it stands out in a row of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_network
from itertools import islice
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.config.ports import NO_PORTS, Ports
from wesher.common.policy.grants import FromNode, Source, Target, contains
from wesher.common.policy.policy import Policy
from wesher.owner.fleet.access import Access, locate
from wesher.owner.fleet.fleet import NodeState
from wesher.owner.views.report.devices import Device, Mesh, group_by

MAX_COLUMNS: Final = 100
MAX_ROWS: Final = 200
_MAX_ROWS_PER_NODE: Final = 32

_Cells = tuple[Ports | None, ...]
"""The open ports for each device, by its number. None means unknown."""


class _Row(NamedTuple):
    """Who can reach one node or, if there is a `subnet`, that subnet behind it."""

    subnet: Network | None
    cells: _Cells


_NodeRows = tuple[_Row, ...]
"""All rows of one node: its own, and those of its subnets."""


@dataclass(frozen=True, eq=False)
class Group:
    """A column of the matrix, or a row. A row is about the `devices` themselves, or about a `subnet` behind them."""

    id: str
    devices: Sequence[Device]
    subnet: Network | None = None
    cells: _Cells = ()

    def drop(self, device: Device | None) -> Group:
        """Return the group without this device."""
        if device not in self.devices:
            return self
        return replace(self, devices=[other for other in self.devices if other is not device])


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
        self._access = Access(mesh.fleet)
        self._guests_by_reach = group_by(mesh.guests, _get_reach)  # by the networks to which their packets may go
        self._served_guests = {(guest.server.name, guest.name): guest for guest in mesh.guests if guest.server}
        self._cell_cache: dict[tuple[object, ...], _Cells] = {}  # many nodes have the same rules

        # Until a rule opens it, a cell is closed. It is unknown for a guest whose hub hasn't answered.
        self._default_cells: list[Ports | None] = [NO_PORTS] * len(mesh.devices)
        for guest in mesh.guests:
            if guest.server is None or guest.server.name not in mesh.fleet.facts:
                self._default_cells[guest.number] = None

        # Group the nodes whose rows are identical. `in_force` is the policy that a node is known to run with.
        self.nodes_with_unknown_rules = []
        node_groups: dict[_NodeRows, list[Device]] = {}
        for name, device in mesh.nodes.items():
            node = mesh.fleet.nodes.get(name)
            if node is None or node.in_force is None:
                self.nodes_with_unknown_rules.append(device)
                continue
            # One row beyond the limit is enough to show that there are too many.
            rows = tuple(islice(self._list_rows(device, node, node.in_force), _MAX_ROWS_PER_NODE + 1))
            node_groups.setdefault(rows, []).append(device)

        merged = self._merge_within_limits(node_groups)
        self.nodes_over_limit = merged.nodes_over_limit
        self.rows = _number_rows(merged.nodes_by_row)
        self.columns = _number_columns(merged.columns)

        # Where to find each device. A gateway also has rows for its subnets, but `row_of` gives the node's own.
        self.row_of = _index_by_device(row for row in self.rows if row.subnet is None)
        self.column_of = _index_by_device(self.columns)

    def get_ports(self, row: Group, column: Group) -> Ports | None:
        """Return the ports in one cell, or None if they are unknown. All devices of a column have the same rights, so
        the first stands for all."""
        return row.cells[column.devices[0].number]

    def list_sources(self, row: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        """Return who can reach this row: each set of open ports, with the columns that have it.

        The page uses this for a device's details, and passes that device as `without` so that it isn't its own source.
        """
        cells = [(self.get_ports(row, column), column) for column in self.columns]
        return _group_by_ports(cells, without)

    def list_targets(self, column: Group, without: Device | None = None) -> list[tuple[Ports | None, list[Group]]]:
        """Return what this column can reach: each set of open ports, with the rows that have it.

        Nodes that have no row are listed under None, for unknown ports. The device `without` is left out.
        """
        cells = [(self.get_ports(row, column), row) for row in self.rows]
        cells.append((None, Group("unread", self.nodes_with_unknown_rules)))
        cells.append((None, Group("omitted", self.nodes_over_limit)))
        return _group_by_ports(cells, without)

    def list_closed(self, column: Group, without: Device | None = None) -> list[Group]:
        """Return the rows of the nodes on which no port is open to this column. Subnets' rows are not included.

        The device `without` is taken out of its row, so that a device's details don't list the device itself.
        """
        closed_rows = []
        for row in self.rows:
            if row.subnet is None and self.get_ports(row, column) == NO_PORTS:
                remainder = row.drop(without)
                if remainder.devices:
                    closed_rows.append(remainder)
        return closed_rows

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
        """Return the sort key that decides which groups of nodes get into the matrix first, in case not all fit.

        `entry` is the rows that some nodes have in common, and those nodes. The groups that need the fewest rows and
        columns go first, and gateways that the file doesn't list go last. That way, a hostile node can't crowd out the
        others with elaborate rules, or with gateways that it has invented.
        """
        rows, nodes = entry
        has_subnets = len(rows) > 1
        may_be_invented = has_subnets and not any(node.name in self._mesh.inventory.nodes for node in nodes)
        column_count = len(_split([self._mesh.devices], rows))
        return may_be_invented, len(rows), column_count

    def _list_rows(self, device: Device, node: NodeState, policy: Policy) -> Iterator[_Row]:
        """Yield a row that says who can reach the node itself, and then the rows for its subnets.

        Rights may differ within a subnet, so each part of it that has its own rights gets a further row.
        """
        own_network = ip_network(node.address or 0)  # 0.0.0.0/32 stands in for an unknown address
        yield _Row(subnet=None, cells=self._compute_cells(node.name, policy, locate(node, policy), own_network))

        # A part has its own rights if a rule names it, or if a hub forwards some guests' packets to just that part.
        possible_parts = [grant.target.destination for grant in policy.grants if grant.target.destination]
        for reach in self._guests_by_reach:
            possible_parts += reach
        for subnet in device.subnets:
            parts = [network for network in possible_parts if contains(subnet, network)]
            for part in dict.fromkeys((subnet, *parts)):
                cells = list(self._compute_cells(node.name, policy, Target(destination=part), network=part))
                # Whatever the rules open, a node can't use it without a route through this gateway.
                for name, source in self._mesh.nodes.items():
                    if cells[source.number] and self._access.lacks_route(name, node.name, part):
                        cells[source.number] = NO_PORTS
                yield _Row(subnet=part, cells=tuple(cells))

    def _compute_cells(self, node: str, policy: Policy, destination: Target, network: Network) -> _Cells:
        """Return the cells of one row: the ports that the `node`'s policy opens to each device at the `destination`.

        `destination` is what we ask the policy about: a subnet, or the node itself. `network` is the same
        place as actual addresses, which we need because a guest only gets there if its hub forwards to them.
        """
        # An admission lists the nodes and guests that one of the policy's rules lets in.
        admissions = self._access.list_admissions(node, policy)
        # A guest's reach is the networks to which its hub forwards its packets. Select those that include this one.
        covering_reaches = [reach for reach in self._guests_by_reach if any(contains(net, network) for net in reach)]

        # Nodes with the same policy share one list of admissions, so its identity stands for the policy.
        cache_key = id(admissions), destination, *covering_reaches
        if cache_key in self._cell_cache:
            return self._cell_cache[cache_key]

        # Find the devices that any rule lets in, and who each is to the policy. It may see a guest as the guest's hub.
        sources: dict[Device, Source] = {}
        for admission in admissions:
            for name in admission.nodes:
                if name in self._mesh.nodes:
                    sources[self._mesh.nodes[name]] = FromNode(name)
            for served in admission.guests:
                source = self._access.identify(served, node, policy)
                guest = self._served_guests.get((served.via, served.guest.name.raw))
                if source and guest and served.guest.reach in covering_reaches:
                    sources[guest] = source

        cells = list(self._default_cells)
        for device, source in sources.items():
            cells[device.number] = policy.find_open_ports(source, destination)
        self._cell_cache[cache_key] = tuple(cells)
        return self._cell_cache[cache_key]


def _is_node(device: Device) -> bool:
    return device.server is None  # only a guest has a node that serves it


def _get_reach(guest: Device) -> tuple[Network, ...]:
    """Return the networks to which a guest's hub forwards its packets."""
    return guest.served.reach if guest.served else ()


def _split(columns: Iterable[list[Device]], rows: Sequence[_Row]) -> list[list[Device]]:
    """Return the columns, split so that all devices in each have the same open ports in every one of these `rows`."""
    rights = list(zip(*(row.cells for row in rows), strict=True))  # by the number of the device
    finer_columns: list[list[Device]] = []
    for column in columns:
        finer_columns += group_by(column, lambda device: rights[device.number]).values()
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
    """Return the row or column to which each device belongs."""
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
