"""The map. A full mesh has no shape for a layout algorithm to find, so the nodes stand on cards in two columns, and the
paths run between the columns, where they never cross a card. All lengths are in pixels."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Final, NamedTuple

from wesher.owner.report.devices import Device, Level, Mesh, PathKind, group_by

_MAX_UNFOLDED: Final = 10  # nodes
_MAX_SINGLED_OUT: Final = 6  # for their broken paths, and again for their roles
_MAX_FAMILIES: Final = 12
_MAX_TAGS: Final = 3  # for a card's guests, and again for its subnets
_MAX_DOTS: Final = 120  # on one card
_DOTS_PER_ROW: Final = 15

_COLUMNS_PX: Final = (200, 712)
_TOP_PX: Final = 30
_ROW_PX: Final = 40
_GAP_PX: Final = 10
_DOT_PX: Final = 12

_SUBNET_STATES: Final = {
    True: ("subnet", Level.OK),
    False: ("subnet, unhealthy", Level.WARNING),
    None: ("subnet, health unknown", Level.UNKNOWN),
}


class Tag(NamedTuple):
    """Guests or a subnet, beside their node's card. It links to `device`."""

    device: Device
    title: str
    text: str
    level: Level


@dataclass(eq=False)
class Card:
    WIDTH: ClassVar = 208

    number: int
    nodes: Sequence[Device]
    side: int = 0
    y: int = 0

    @property
    def x(self) -> int:
        return _COLUMNS_PX[self.side]

    @property
    def title(self) -> str:
        families = {one.family for one in self.nodes}
        return str(self.nodes[0]) if len(self.nodes) == 1 else families.pop() if len(families) == 1 else "others"

    @cached_property
    def dots(self) -> list[tuple[Device, int, int]]:
        """The worst come first, so that they are never left out."""
        shown = sorted(self.nodes, key=lambda one: -one.level)[:_MAX_DOTS] if len(self.nodes) > 1 else []
        places = (divmod(index, _DOTS_PER_ROW) for index in range(len(shown)))
        return [(one, 19 + x * _DOT_PX, _ROW_PX + y * _DOT_PX) for one, (y, x) in zip(shown, places, strict=True)]

    @cached_property
    def tags(self) -> list[tuple[Tag, int]]:
        """Each comes with its distance from the card's middle."""
        tags = [*_list_tags(self.nodes)]
        return [(one, (2 * index + 1 - len(tags)) * (_ROW_PX + _GAP_PX) // 2) for index, one in enumerate(tags)]

    @property
    def height(self) -> int:
        return self.dots[-1][2] + 16 if self.dots else _ROW_PX

    @property
    def room(self) -> int:
        return max(self.height + _GAP_PX, len(self.tags) * (_ROW_PX + _GAP_PX))


class Line(NamedTuple):
    """All paths of one kind between two cards."""

    kind: PathKind
    ends: tuple[Card, Card]
    size: int
    curve: str
    middle: tuple[int, int]


class Map(NamedTuple):
    """If it `is_split`, the nodes behind NAT are on the right."""

    cards: Sequence[Card]
    lines: Sequence[Line]
    height: int
    is_split: bool


def draw_map(mesh: Mesh) -> Map:
    by_family = [one for own in mesh.families.values() for one in own if not one.server]
    cards = [Card(number, nodes) for number, nodes in enumerate(_fold(by_family))]
    is_split = {True, False} <= {one.nodes[0].is_hidden for one in cards}
    heights = [0, 0]
    for card in cards:
        card.side = int(card.nodes[0].is_hidden is not False if is_split else heights[1] < heights[0])
        heights[card.side] += card.room
    for side, column in group_by(cards, lambda one: one.side).items():
        top, spare = _TOP_PX * is_split, (max(heights) - heights[side]) // len(column)
        for card in column:
            card.y = top + (card.room + spare - card.height) // 2
            top += card.room + spare
    place = {node: card.number for card in cards for node in card.nodes}
    sizes = Counter(
        (path.kind, here, place[other])
        for node, here in place.items()
        for other, path in node.paths.items()
        if (here, node.number) < (place[other], other.number)
    )
    lines = [_draw_line(kind, cards[one], cards[other], size) for (kind, one, other), size in sorted(sizes.items())]
    return Map(cards, lines, _TOP_PX * is_split + max(heights), is_split)


def _fold(nodes: Sequence[Device]) -> list[list[Device]]:
    """A family shares a card, apart from the nodes with a role, and those with the most broken paths."""
    broken = Counter(one for one in nodes for path in one.paths.values() if path.kind is PathKind.BROKEN)
    roles = [*(one for one in nodes if one.guests or one.subnets), *(one for one in nodes if one.is_relay)]
    alone = {*dict(broken.most_common(_MAX_SINGLED_OUT)), *[*dict.fromkeys(roles)][:_MAX_SINGLED_OUT]}
    largest = dict(Counter(one.family for one in nodes if one not in alone).most_common(_MAX_FAMILIES))

    def choose_card(node: Device) -> Hashable:
        if len(nodes) <= _MAX_UNFOLDED or node in alone:
            return node
        return node.is_hidden, node.family in largest and node.family

    return [*group_by(nodes, choose_card).values()]


def _list_tags(nodes: Sequence[Device]) -> Iterator[Tag]:
    guests = [guest for node in nodes for guest in node.guests]
    if len(guests) > _MAX_TAGS:
        best, connected = min(one.level for one in guests), sum(one.level is Level.OK for one in guests)
        text = "unknown" if best is Level.UNKNOWN else f"{connected} connected"
        yield Tag(next(one for one in nodes if one.guests), f"{len(guests)} guests", text, best)
    else:
        yield from (Tag(one, str(one), f"guest, {one.state}", one.level) for one in guests)
    subnets = [Tag(node, str(net), *_SUBNET_STATES[state]) for node in nodes for net, state in node.subnets.items()]
    if len(subnets) > _MAX_TAGS:
        worst, healthy = max(subnets, key=lambda one: one.level), sum(one.level is Level.OK for one in subnets)
        subnets = [worst._replace(title=f"{len(subnets)} subnets", text=f"{healthy} known to be healthy")]
    yield from subnets


def _draw_line(kind: PathKind, one: Card, other: Card, size: int) -> Line:
    (x1, y1), (x2, y2) = ((card.x + Card.WIDTH * (not card.side), card.y + card.height // 2) for card in (one, other))
    if one is other:
        y1, y2 = y1 - 14, y2 + 14
    bulge = min(150, 24 + abs(y2 - y1) // 3) * (-1 if one.side else 1)
    x = x1 + bulge if one.side == other.side else (x1 + x2) // 2
    middle = (x1 + 6 * x + x2) // 8, (y1 + y2) // 2
    return Line(kind, (one, other), size, f"M{x1} {y1}C{x} {y1} {x} {y2} {x2} {y2}", middle)
