"""The table of members, and the rules that decide which messages about them count.

The rules are memberlist's (protocol 5.2 to 5.4). `i` is the incarnation in the message, `j` the one in the table:

                 unknown      ALIVE      SUSPECT                 DEAD, LEFT    self
    alive(i)     i > e, (1)   i > j      i > j                   i > j, (2)    i > j, or i = j and other data: refute
    suspect(i)   ignore       i >= j     i >= j: a confirmation  ignore        i >= j: refute
    dead(i)      ignore       i >= j     i >= j                  ignore        i >= j: refute, unless leaving

    e    the last ended incarnation of that name (ended_incarnations.py), or 0
    (1)  0 < i <= e: inform
    (2)  i <= j, but other metadata: inform

An alive message whose address differs from the table's is a name conflict, and is ignored unless the known member has
left, or is dead and i > j. In those cases it is accepted once a probe of the known address has failed
(name_takeovers.py). If the known member has left and i <= j, the rival is informed.

"Inform" means `Decision.REPLY_DEAD`. A restarted Go node announces a lower incarnation than this node remembers, but so
does an attacker who replays an old announcement. This node therefore sends its dead message to the announced address. A
member that is alive refutes it with a higher incarnation, as it would on seeing its death in a push/pull.

wesher nodes ignore an incarnation that is too far ahead of the clock. Otherwise an attacker could accuse a member with
the highest possible one, which it could never refute. All that matters is that the limit keeps rising, so it is wide
enough for a node whose clock is years behind. A clock that reads earlier than December 2025 counts as unset, in which
case any incarnation up to 2**31 is accepted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.member import Member
from wesher.common.wire.messages import Alive, Dead, NodeState, Suspect
from wesher.common.wire.timestamps import is_ahead_of_clock

if TYPE_CHECKING:
    from random import Random


_SAMPLE_TRIES: Final = 8  # random draws for each member wanted


class Decision(Enum):
    """The action for a message about a member."""

    IGNORE = auto()
    ACCEPT = auto()  # change the table, and pass the message on
    CONFIRM = auto()  # count another accuser of a suspect member
    REFUTE = auto()  # announce this node with a higher incarnation
    CONFLICT = auto()  # report that two nodes use the name, and keep the known one
    REPLY_DEAD = auto()
    """Ignore the message, and send the member the dead message that this node has about it."""
    PROBE_HOLDER = auto()
    """Accept the message after a probe of the known address has failed."""


def decide_alive(
    known: Member | None,
    message: Alive,
    *,
    is_self: bool,
    is_leaving: bool,
    seconds_since_2020: int,
    last_ended_incarnation: int = 0,
    is_holder_gone: bool = False,
) -> Decision:
    """Return the action for an alive message.

    known                     the table's entry for the name in `message`, if there is one
    last_ended_incarnation    the incarnation at which a forgotten member of that name died or left
                              (ended_incarnations.py); 0 if there is no such record
    is_holder_gone            no member of that name answers at the address in `known`
    """
    if (is_self and is_leaving) or is_ahead_of_clock(message.incarnation, seconds_since_2020):
        return Decision.IGNORE

    if known is None:
        if message.incarnation > last_ended_incarnation:
            return Decision.ACCEPT
        # The member has died or left since this incarnation. Tell it so, in case it is back with a lower one.
        if message.incarnation > 0:
            return Decision.REPLY_DEAD
        return Decision.IGNORE  # incarnation 0 is never accepted, and there may be no death on record to reply with

    if (message.addr, message.port) != (known.addr, known.port):
        return _decide_alive_elsewhere(known, message, is_self=is_self, is_holder_gone=is_holder_gone)
    if is_self:
        return _decide_alive_about_self(known, message)

    if message.incarnation > known.incarnation:
        return Decision.ACCEPT

    # The incarnation is too low to accept. But if a dead or left member has other metadata now, it may have restarted
    # and counted from the beginning again. Tell it that it counts as dead: it will refute that with a higher
    # incarnation, which this node can accept. An attacker who has merely replayed an old message gains nothing.
    has_restarted = not known.is_live and message.meta != known.meta
    return Decision.REPLY_DEAD if has_restarted else Decision.IGNORE


def _decide_alive_elsewhere(known: Member, message: Alive, *, is_self: bool, is_holder_gone: bool) -> Decision:
    """Return the action for an alive message with a known name, but another address."""
    if is_self or not can_take_over_name(known, message):
        return Decision.CONFLICT
    if message.incarnation <= known.incarnation:
        return Decision.REPLY_DEAD
    return Decision.ACCEPT if is_holder_gone else Decision.PROBE_HOLDER


def _decide_alive_about_self(me: Member, message: Alive) -> Decision:
    """Return the action for an alive message with this node's name and address."""
    if message.incarnation < me.incarnation:
        return Decision.IGNORE
    is_echo = (message.incarnation, message.meta, message.vsn) == (me.incarnation, me.meta, me.vsn)
    return Decision.IGNORE if is_echo else Decision.REFUTE


def can_take_over_name(known: Member, message: Alive) -> bool:
    """Return whether another address may take the name: its holder has left, or died with a lower incarnation."""
    if known.state is NodeState.DEAD:
        return message.incarnation > known.incarnation
    return known.state is NodeState.LEFT


def decide_suspect(known: Member | None, message: Suspect, *, is_self: bool, seconds_since_2020: int) -> Decision:
    """Return the action for a suspect message. `known` is the member's entry in the table, or None."""
    if known is None or message.incarnation < known.incarnation:
        return Decision.IGNORE
    if _would_exceed_clock(known, message.incarnation, seconds_since_2020, is_self=is_self):
        return Decision.IGNORE
    if known.state is NodeState.SUSPECT:
        return Decision.CONFIRM
    if known.state is not NodeState.ALIVE:
        return Decision.IGNORE
    return Decision.REFUTE if is_self else Decision.ACCEPT


def decide_dead(
    known: Member | None, message: Dead, *, is_self: bool, is_leaving: bool, seconds_since_2020: int
) -> Decision:
    """Return the action for a dead message. If node and accuser are the same, the message is a leave."""
    if known is None or message.incarnation < known.incarnation:
        return Decision.IGNORE
    if _would_exceed_clock(known, message.incarnation, seconds_since_2020, is_self=is_self):
        return Decision.IGNORE
    if not known.is_live:
        return Decision.IGNORE
    return Decision.REFUTE if is_self and not is_leaving else Decision.ACCEPT


def _would_exceed_clock(known: Member, incarnation: int, seconds_since_2020: int, *, is_self: bool) -> bool:
    """Return whether an accusation, or this node's refutation of it, would push an incarnation too far ahead of the
    clock. A member that is already ahead can still be declared dead at its current incarnation."""
    return is_ahead_of_clock(incarnation, seconds_since_2020) and (is_self or incarnation > known.incarnation)


class Members:
    """The member table, and the random order in which members are probed. `revision` is replaced on every change."""

    def __init__(self, rng: Random) -> None:
        self.revision = object()
        self._rng = rng
        self._by_name: dict[str, Member] = {}
        self._gone: dict[str, Member] = {}
        self._ring: list[str] = []  # all names, in the order in which they are probed
        self._next = 0  # the position in the ring of the member to probe next
        self._watches: list[set[str]] = []

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._by_name.values())

    def get(self, name: str) -> Member | None:
        return self._by_name.get(name)

    def list_named(self, names: Iterable[str]) -> list[Member]:
        """Return the members with these names, skipping any unknown name."""
        return [self._by_name[name] for name in names if name in self._by_name]

    @property
    def gone(self) -> list[Member]:
        """The members that are dead or have left."""
        return list(self._gone.values())

    def watch(self) -> set[str]:
        """Return a set of all names, which from now on gets the name of every member that is added, changed or removed.
        The caller takes out those that it has dealt with."""
        self._watches.append(set(self._by_name))
        return self._watches[-1]

    def mark_changed(self, name: str) -> None:
        for names in self._watches:
            names.add(name)

    def put(self, member: Member) -> None:
        """Add or replace a member. A new one gets a random probe slot, so that nodes don't all probe it at once."""
        if member.name not in self._by_name:
            self._ring.append(member.name)
            slot = self._rng.randrange(len(self._ring))
            self._ring[-1], self._ring[slot] = self._ring[slot], self._ring[-1]

        self._by_name[member.name] = member
        if member.is_live:
            self._gone.pop(member.name, None)
        else:
            self._gone[member.name] = member
        self.revision = object()
        self.mark_changed(member.name)

    def sample(self, count: int, is_eligible: Callable[[Member], bool]) -> list[Member]:
        """Return up to `count` distinct eligible members, chosen at random."""
        tries = _SAMPLE_TRIES * count
        if len(self) > tries:  # scanning a large mesh is slow, so first try some random draws
            drawn: dict[str, Member] = {}
            for _ in range(tries):
                member = self._by_name[self._rng.choice(self._ring)]
                if is_eligible(member):
                    drawn[member.name] = member
                    if len(drawn) == count:
                        return list(drawn.values())

        candidates = [member for member in self if is_eligible(member)]
        return self._rng.sample(candidates, min(count, len(candidates)))

    def choose(self, is_eligible: Callable[[Member], bool]) -> Member | None:
        """Return one eligible member, chosen at random, or None if there is none."""
        sampled = self.sample(1, is_eligible)
        return sampled[0] if sampled else None

    def next_probe(self, own_name: str) -> tuple[Member | None, bool]:
        """Advance to the next live member in the probe order. Return it (None if no other member is live), and whether
        a new round has begun, which reshuffles the order."""
        is_new_round = False
        for _ in range(len(self._ring) + 1):
            if self._next >= len(self._ring):
                is_new_round = True
                self._next = 0
                self._rng.shuffle(self._ring)
            member = self._by_name[self._ring[self._next]]
            self._next += 1
            if member.name != own_name and member.is_live:
                return member, is_new_round
        return None, is_new_round

    def reap(self, own_name: str, before: float) -> list[Member]:
        """Remove and return the other members that died or left before the time `before`."""
        reaped = [gone for gone in self._gone.values() if gone.name != own_name and gone.state_changed_at < before]
        for member in reaped:
            self.remove(member.name)
        return reaped

    def remove(self, name: str) -> None:
        """Remove a member. Raise KeyError if it is unknown."""
        del self._by_name[name]
        self._gone.pop(name, None)
        self.revision = object()
        self.mark_changed(name)

        slot = self._ring.index(name)
        del self._ring[slot]
        if slot < self._next:
            self._next -= 1


class Subset:
    """The members to which a condition applies, kept up to date at a cost that grows only with the changes. The
    condition must depend on nothing but the member. A subset is never dropped from the table's watches."""

    def __init__(self, members: Members, applies: Callable[[Member], bool]) -> None:
        self._members = members
        self._applies = applies
        self._changed = members.watch()
        self._by_name: dict[str, Member] = {}

    def get(self) -> Mapping[str, Member]:
        """Return the members by name. The next call changes the result in place."""
        for name in sorted(self._changed):
            member = self._members.get(name)
            if member is not None and self._applies(member):
                self._by_name[name] = member
            else:
                self._by_name.pop(name, None)
        self._changed.clear()
        return self._by_name
