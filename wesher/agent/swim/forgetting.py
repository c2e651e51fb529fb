"""Forget messages: with `wesher forget`, an operator removes a dead or left member from the tables of all nodes.

Each wesher node applies such a message, keeps it for a day, and passes it on once. The message carries a name and an
incarnation, which is the time of the command, and covers all of the member's incarnations up to that one. A replay
therefore cannot affect a member that has restarted since. An incarnation in the future, which a fast clock or an attack
leaves behind, says nothing about restarts, so any message covers it unless the member is alive.

The state of the member decides. `i` is the incarnation in the message, `j` the one in the table:

                 unknown   ALIVE    SUSPECT                     DEAD, LEFT       self
    forget(i)    apply     ignore   i >= j: defer until dead    i >= j: apply    i >= j: refute, unless leaving

A live member is never removed. If a forgotten member announces a higher incarnation, it becomes a member again and the
message is dropped. One that was forgotten during a partition refutes the message when it finds the mesh again.

Forget messages also travel with each push/pull, because Go nodes don't pass them on and a node may have been offline. A
message that doesn't fit in the store is applied, but not passed on.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from wesher.agent.swim.member import Member
from wesher.common.wire.extensions import ForgetMessage
from wesher.common.wire.limits import MAX_FORGET_MESSAGES
from wesher.common.wire.messages import NodeState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S, is_in_future

FORGET_MESSAGE_TTL_S: Final = 86_400
"""Seconds for which a forget message is valid. A node that was offline for longer never receives it."""


class ForgetDecision(Enum):
    """The action for a forget message."""

    IGNORE = auto()
    DEFER = auto()
    """Keep the message, and forget the member when it is dead."""
    APPLY = auto()
    REFUTE = auto()


def make_forget_message(name: str, last_incarnation: int, seconds_since_2020: int) -> ForgetMessage:
    """Return a forget message for `name`. It is dated now, or at `last_incarnation` if that is only slightly ahead of
    the clock."""
    if is_in_future(last_incarnation, seconds_since_2020):
        return ForgetMessage(name, seconds_since_2020)
    return ForgetMessage(name, max(seconds_since_2020, last_incarnation))


def decide_forget(
    known: Member | None, message: ForgetMessage, *, is_self: bool, is_leaving: bool, seconds_since_2020: int
) -> ForgetDecision:
    """Return the action for a forget message. `known` is the member's entry in the table, or None."""
    if is_in_future(message.incarnation, seconds_since_2020) or is_expired(message, seconds_since_2020):
        return ForgetDecision.IGNORE
    if known is None:
        return ForgetDecision.APPLY
    if not _covers(message, known, seconds_since_2020):
        return ForgetDecision.IGNORE
    if is_self:
        return ForgetDecision.IGNORE if is_leaving else ForgetDecision.REFUTE
    return _DECISION_BY_STATE[known.state]


_DECISION_BY_STATE: Final = {
    NodeState.ALIVE: ForgetDecision.IGNORE,
    NodeState.SUSPECT: ForgetDecision.DEFER,
    NodeState.DEAD: ForgetDecision.APPLY,
    NodeState.LEFT: ForgetDecision.APPLY,
}


def _covers(message: ForgetMessage, member: Member, seconds_since_2020: int) -> bool:
    """Return whether `message` applies to the member's current incarnation, and not only to an earlier one."""
    if is_in_future(member.incarnation, seconds_since_2020):
        return member.state is not NodeState.ALIVE
    return message.incarnation >= member.incarnation


def is_expired(message: ForgetMessage, seconds_since_2020: int) -> bool:
    """Return whether the message has outlived FORGET_MESSAGE_TTL_S. Nothing expires while the clock is unset."""
    return seconds_since_2020 >= MIN_VALID_TIME_S and message.incarnation < seconds_since_2020 - FORGET_MESSAGE_TTL_S


class ForgetStore:
    """The latest forget message for each name. If there are too many, the oldest one is dropped."""

    def __init__(self) -> None:
        self._messages: dict[str, ForgetMessage] = {}

    def add(self, message: ForgetMessage, seconds_since_2020: int) -> bool:
        """Store a message, evicting expired ones and, if full, the oldest. Return False if it is no newer than the
        stored one, or if the store is full of newer ones."""
        known = self._messages.get(message.node)
        if known is not None and known.incarnation >= message.incarnation:
            return False

        self._messages = {
            name: stored for name, stored in self._messages.items() if not is_expired(stored, seconds_since_2020)
        }
        if known is None and len(self._messages) >= MAX_FORGET_MESSAGES:
            # A forget message's incarnation is the time of the command, so the lowest is the oldest.
            oldest = min(self._messages.values(), key=lambda stored: stored.incarnation)
            if oldest.incarnation >= message.incarnation:
                return False
            del self._messages[oldest.node]

        self._messages[message.node] = message
        return True

    def find_covering(self, member: Member, seconds_since_2020: int) -> ForgetMessage | None:
        """Return the message that applies to `member`, or None."""
        message = self._messages.get(member.name)
        if message is not None and _covers(message, member, seconds_since_2020):
            return message
        return None

    def drop(self, name: str) -> ForgetMessage | None:
        """Remove and return the message about `name`, if there is one."""
        return self._messages.pop(name, None)

    def list_messages(self) -> tuple[ForgetMessage, ...]:
        """Return all messages, for the user state of a push/pull."""
        return tuple(self._messages.values())
