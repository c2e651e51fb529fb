"""Choosing the format of this node's metadata, so that the mesh's Go members can read it.

Python nodes read both formats (metadata/node.py), so only live Go members vote. The majority wins, and a tie goes to
the current format if it is among the winners. Without Go members, the format is 0.3.

    no Go member needed the current format         switch to the winner at once, since that harms nobody
    a Go member needed it, and it still wins       keep it
    it has not won for 60 s                        switch to the winner

A joining node thus gets its tunnels at once, while members that come and go change the format at most once a minute.

The previous run's format counts as needed, so a node that restarts alone keeps it until it meets other members. A node
that knows no format looks at the members before it publishes anything (agent/local_node.py), because every Go member
logs an error for metadata that it can't read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from wesher.agent.swim.member import Member
from wesher.common.metadata.node import MetaFormat, decode_or_none

HYSTERESIS_S: Final = 60.0
"""How long another format must have been winning before this node switches to it."""

DEFAULT_META_FORMAT: Final = MetaFormat.V03


class MetaFormatSelector:
    """Chooses the metadata format. `setting` is the value of `--meta-format`, or None for auto, and `remembered` is the
    previous run's `requested_format`."""

    def __init__(self, setting: MetaFormat | None, remembered: MetaFormat | None) -> None:
        self.requested_format = remembered
        """The format that Go members need, or None if there are none. It is saved for the next run."""
        self.has_met_members = False
        """Once this is true, `observe` needs only the Go members."""
        self._setting = setting
        self._outvoted_since: float | None = None

    @property
    def current(self) -> MetaFormat:
        """The format of this node's metadata."""
        return self._setting or self.requested_format or DEFAULT_META_FORMAT

    @property
    def is_known(self) -> bool:
        """Whether `current` was configured, remembered, or chosen after meeting members, rather than guessed."""
        return self._setting is not None or self.requested_format is not None or self.has_met_members

    def observe(self, members: Iterable[Member], now: float) -> bool:
        """Hold a vote among `members`, which include this node, and return whether `current` has changed. It never does
        with `--meta-format`, or before this node has met another member."""
        live_members = [member for member in members if member.is_live]
        votes = _count_votes(live_members)
        if len(live_members) > 1:
            self.has_met_members = True
        if self._setting is not None or not self.has_met_members:
            return False

        former_format = self.current
        self._apply_winning_format(self._get_winning_format(votes), now)
        return self.current is not former_format

    def get_members_unable_to_read(self, members: Iterable[Member]) -> list[str]:
        """Return the names of the live Go members that cannot read the current format."""
        return [
            member.name for member in members if member.is_live and read_go_format(member) not in (None, self.current)
        ]

    def next_change(self) -> float | None:
        """Return when `observe` will switch formats if the members stay the same, or None if it will not."""
        return None if self._outvoted_since is None else self._outvoted_since + HYSTERESIS_S

    def _get_winning_format(self, votes: Counter[MetaFormat]) -> MetaFormat | None:
        """Return the format with the most votes, or None if nobody has voted. The current format wins a tie."""
        if not votes:
            return None
        most_votes = max(votes.values())
        favourites = [meta_format for meta_format, count in votes.items() if count == most_votes]
        return self.current if self.current in favourites else favourites[0]

    def _apply_winning_format(self, favoured: MetaFormat | None, now: float) -> None:
        """Switch to `favoured`: at once if no format was needed, otherwise after being outvoted for HYSTERESIS_S."""
        if favoured is self.requested_format:
            self._outvoted_since = None
            return

        if self._outvoted_since is None:
            self._outvoted_since = now
        if self.requested_format is None or now >= self._outvoted_since + HYSTERESIS_S:
            self.requested_format = favoured
            self._outvoted_since = None


def _count_votes(members: Iterable[Member]) -> Counter[MetaFormat]:
    """Return how many Go members use each format."""
    votes: Counter[MetaFormat] = Counter()
    for member in members:
        go_format = read_go_format(member)
        if go_format is not None:
            votes[go_format] += 1
    return votes


def read_go_format(member: Member) -> MetaFormat | None:
    """Return the format that a Go member uses, or None for a Python node or unreadable metadata."""
    meta = decode_or_none(member.meta)
    if meta is None or meta.claim is not None:
        return None
    return meta.meta_format
