"""Lay out the map. All lengths are in pixels.

A full mesh has no shape for a layout algorithm to find, so the nodes stand on cards in two columns, and the paths run
between the columns, where they never cross a card. In a large mesh, the nodes of a family (see `Device`) share a card.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Final, NamedTuple

from wesher.owner.views.report.devices import Condition, Device, Mesh, PathKind, group_by

_MAX_SMALL_MESH_NODES: Final = 10  # up to this many nodes, each has its own card
_MAX_SINGLED_OUT: Final = 6  # nodes with their own cards for their broken paths, and as many for their roles
_MAX_FAMILIES: Final = 12
_MAX_TAGS: Final = 3  # for a card's guests, and again for its subnets
_MAX_DOTS: Final = 120  # on one card
_DOTS_PER_ROW: Final = 15

_LEFT: Final = 0
_RIGHT: Final = 1

_COLUMNS_PX: Final = (200, 712)  # by side
_TOP_PX: Final = 30
_ROW_PX: Final = 40
_GAP_PX: Final = 10
_DOT_PX: Final = 12
_HALF_LOOP_PX: Final = 14  # from the middle of a card to each end of a line that returns to it
_MIN_BULGE_PX: Final = 24  # for a line within one column
_MAX_BULGE_PX: Final = 150

_SUBNET_STATES: Final = {
    True: ("subnet", Condition.OK),
    False: ("subnet, unhealthy", Condition.WARNING),
    None: ("subnet, health unknown", Condition.UNKNOWN),
}


class Tag(NamedTuple):
    """Guests or a subnet, beside their node's card. It links to `device`."""

    device: Device
    title: str
    text: str
    level: Condition


class Dot(NamedTuple):
    """One of the nodes that share a card, and its position on that card."""

    node: Device
    x: int
    y: int


@dataclass(eq=False)
class Card:
    """A box on the map, for one node or for several.

    Its *tags* are small labels beside it, for its nodes' guests and subnets. `height` is that of the box alone, and
    `room` is the height that the box and its tags need in their column.
    """

    WIDTH: ClassVar = 208

    number: int
    nodes: Sequence[Device]
    side: int = _LEFT
    y: int = 0

    @property
    def x(self) -> int:
        return _COLUMNS_PX[self.side]

    @property
    def title(self) -> str:
        """The node's name, or else the family that its nodes share, which is a group in the file or a stem such as
        `web*`. The small families of a large mesh all go on one card, "others"."""
        if len(self.nodes) == 1:
            return str(self.nodes[0])
        families = {node.family for node in self.nodes}
        return families.pop() if len(families) == 1 else "others"

    @cached_property
    def dots(self) -> list[Dot]:
        """A dot for each node, if there are several. The worst come first, so that they are never left out."""
        if len(self.nodes) <= 1:
            return []
        worst_first = sorted(self.nodes, key=lambda node: -node.level)
        dots = []
        for index, node in enumerate(worst_first[:_MAX_DOTS]):
            row, column = divmod(index, _DOTS_PER_ROW)
            dots.append(Dot(node, x=19 + column * _DOT_PX, y=_ROW_PX + row * _DOT_PX))
        return dots

    @cached_property
    def tags(self) -> list[tuple[Tag, int]]:
        """The tags beside the card, each with its vertical distance from the card's middle."""
        tags = _list_guest_tags(self.nodes) + _list_subnet_tags(self.nodes)
        spacing = _ROW_PX + _GAP_PX
        top_offset = -(len(tags) - 1) * spacing // 2
        return [(tag, top_offset + index * spacing) for index, tag in enumerate(tags)]

    @property
    def height(self) -> int:
        return self.dots[-1].y + 16 if self.dots else _ROW_PX

    @property
    def room(self) -> int:
        """The height that the card and its tags take up in their column."""
        return max(self.height + _GAP_PX, len(self.tags) * (_ROW_PX + _GAP_PX))


class Line(NamedTuple):
    """All paths of one kind between two cards. `size` is their number, and `curve` is an SVG path."""

    kind: PathKind
    ends: tuple[Card, Card]
    size: int
    curve: str
    middle: tuple[int, int]


class Map(NamedTuple):
    """The cards and the lines between them. If it `is_split`, the nodes behind NAT are on the right."""

    cards: Sequence[Card]
    lines: Sequence[Line]
    height: int
    is_split: bool


def draw_map(mesh: Mesh) -> Map:
    """Put the nodes on cards, place those in two columns, and draw the paths between them."""
    nodes: list[Device] = []
    for family in mesh.families.values():
        nodes += [device for device in family if not device.server]  # only a guest has a server
    cards = [Card(number, card_nodes) for number, card_nodes in enumerate(_group_into_cards(nodes))]

    # If the mesh has both public nodes and nodes behind NAT, each kind gets its own column.
    has_hidden_node = any(node.is_hidden for node in nodes)
    has_public_node = any(node.is_hidden is False for node in nodes)  # None means unknown
    is_split = has_hidden_node and has_public_node
    top = _TOP_PX if is_split else 0  # for the columns' headings
    column_heights = _assign_sides(cards, is_split=is_split)
    _spread_vertically(cards, column_heights, top)

    return Map(cards=cards, lines=_draw_lines(cards), height=top + max(column_heights), is_split=is_split)


def _assign_sides(cards: Sequence[Card], *, is_split: bool) -> list[int]:
    """Put each card into a column, and return the height that each column needs.

    If the map `is_split`, only nodes that are known to be public go to the left. Otherwise a card goes to the column
    that is shorter so far.
    """
    heights = [0, 0]
    for card in cards:
        if is_split:
            is_public = card.nodes[0].is_hidden is False
            card.side = _LEFT if is_public else _RIGHT
        elif heights[_RIGHT] < heights[_LEFT]:
            card.side = _RIGHT
        else:
            card.side = _LEFT
        heights[card.side] += card.room
    return heights


def _spread_vertically(cards: Sequence[Card], column_heights: Sequence[int], top: int) -> None:
    """Set each card's `y`, so that both columns fill the height of the taller one.

    Each card is centred in a slot, which has the `room` that the card and its tags need, and an equal share of the
    column's spare height.
    """
    for side, column in group_by(cards, lambda card: card.side).items():
        spare_per_card = (max(column_heights) - column_heights[side]) // len(column)
        slot_top = top
        for card in column:
            slot_height = card.room + spare_per_card
            card.y = slot_top + (slot_height - card.height) // 2
            slot_top += slot_height


def _group_into_cards(nodes: Sequence[Device]) -> list[list[Device]]:
    """Return the nodes of each card.

    Nodes may share a card with their family, which is a group in the file or a stem such as `web*`. Those behind NAT
    (`is_hidden`) never share one with public nodes.
    """
    is_small_mesh = len(nodes) <= _MAX_SMALL_MESH_NODES
    notable_nodes = _single_out(nodes)
    family_sizes = Counter(node.family for node in nodes if node not in notable_nodes)
    largest_families = dict(family_sizes.most_common(_MAX_FAMILIES))

    def choose_card(node: Device) -> Hashable:
        """Return a key that is equal for the nodes that share a card."""
        if is_small_mesh or node in notable_nodes:
            return node  # a card of its own
        if node.family in largest_families:
            return node.is_hidden, node.family  # its family's card
        return node.is_hidden  # the card for all smaller families

    return list(group_by(nodes, choose_card).values())


def _single_out(nodes: Sequence[Device]) -> set[Device]:
    """Return the nodes that deserve their own cards: those with the most broken paths, and the first few hubs, gateways
    and relays."""
    broken_counts: Counter[Device] = Counter()
    for node in nodes:
        for path in node.paths.values():
            if path.kind is PathKind.BROKEN:
                broken_counts[node] += 1
    most_broken = {node for node, _ in broken_counts.most_common(_MAX_SINGLED_OUT)}

    with_role = [node for node in nodes if node.guests or node.subnets]
    with_role += [node for node in nodes if node.is_relay and node not in with_role]
    return most_broken.union(with_role[:_MAX_SINGLED_OUT])


def _list_guest_tags(nodes: Sequence[Device]) -> list[Tag]:
    """Return a tag for each guest of these nodes or, if there are too many, one that sums them up."""
    guests: list[Device] = []
    for node in nodes:
        guests += node.guests
    if len(guests) <= _MAX_TAGS:
        return [Tag(guest, str(guest), f"guest, {guest.state}", guest.level) for guest in guests]

    best_level = min(guest.level for guest in guests)  # from best to worst: OK (connected), OFFLINE, UNKNOWN, ...
    if best_level is Condition.UNKNOWN:  # no guest is known to be connected or offline, so don't claim "0 connected"
        text = "unknown"
    else:
        connected_count = sum(guest.level is Condition.OK for guest in guests)
        text = f"{connected_count} connected"
    linked_node = next(node for node in nodes if node.guests)  # the tag links to the first node that has guests
    return [Tag(linked_node, f"{len(guests)} guests", text, best_level)]


def _list_subnet_tags(nodes: Sequence[Device]) -> list[Tag]:
    """Return a tag for each subnet of these nodes or, if there are too many, one that sums them up."""
    tags = []
    for node in nodes:
        for subnet, is_healthy in node.subnets.items():
            text, level = _SUBNET_STATES[is_healthy]
            tags.append(Tag(node, str(subnet), text, level))
    if len(tags) <= _MAX_TAGS:
        return tags

    worst = max(tags, key=lambda tag: tag.level)
    healthy_count = sum(tag.level is Condition.OK for tag in tags)
    return [Tag(worst.device, f"{len(tags)} subnets", f"{healthy_count} known to be healthy", worst.level)]


def _draw_lines(cards: Sequence[Card]) -> list[Line]:
    """Return a line for each kind of path between each pair of cards."""
    card_numbers: dict[Device, int] = {}
    for card in cards:
        for node in card.nodes:
            card_numbers[node] = card.number

    path_counts: Counter[tuple[PathKind, int, int]] = Counter()
    for node, node_card in card_numbers.items():
        for peer, path in node.paths.items():
            peer_card = card_numbers[peer]
            # Each path is stored at both its ends. To count it once, take only the end that sorts first.
            is_first_end = (node_card, node.number) < (peer_card, peer.number)
            if is_first_end:
                path_counts[path.kind, node_card, peer_card] += 1

    lines = []
    for (kind, start_card, end_card), path_count in sorted(path_counts.items()):
        lines.append(_draw_line(kind, cards[start_card], cards[end_card], path_count))
    return lines


def _draw_line(kind: PathKind, start: Card, end: Card, path_count: int) -> Line:
    """Return a curve between two cards. If they are in the same column, it bulges towards the other column."""
    x1, y1 = _locate_anchor(start)
    x2, y2 = _locate_anchor(end)
    if start is end:  # a loop, for the paths among the nodes of one card
        y1 -= _HALF_LOOP_PX
        y2 += _HALF_LOOP_PX

    height = abs(y2 - y1)
    bulge = min(_MAX_BULGE_PX, _MIN_BULGE_PX + height // 3)
    if start.side != end.side:
        control_x = (x1 + x2) // 2
    elif start.side == _LEFT:
        control_x = x1 + bulge
    else:
        control_x = x1 - bulge

    # A cubic Bezier curve. At its middle, each end has the weight 1/8, and each of its two control points 3/8.
    curve = f"M{x1} {y1}C{control_x} {y1} {control_x} {y2} {x2} {y2}"
    middle = (x1 + 6 * control_x + x2) // 8, (y1 + y2) // 2
    return Line(kind=kind, ends=(start, end), size=path_count, curve=curve, middle=middle)


def _locate_anchor(card: Card) -> tuple[int, int]:
    """Return the point at which lines meet the card: the middle of the edge that faces the other column."""
    y = card.y + card.height // 2
    if card.side == _LEFT:
        return card.x + Card.WIDTH, y
    return card.x, y
