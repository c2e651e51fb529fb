"""Takeovers of names: a node announces the name of a member that has left or died, but at another address.

After a leave, a member may come back at another address, with a higher incarnation. But an attacker with the cluster
key can forge a leave. The attacker would then get a live member's name, and its traffic. So a takeover is accepted only
after a whole probe of the old address has failed. A leaving member still answers pings for some time, and may announce
the new address only once. So the takeover is kept, and the old address is probed again until the leave must be over.

After a death, the same rule applies. The packet of the probe includes the death, so that a live member can refute it.
While the known member still counts as alive, the takeover waits. A takeover does not shorten this wait. Otherwise an
attacker could get a name as soon as its owner misses one probe. Only an announcement with the member's own
WireGuard key counts as a leave that this node has missed.

If a member comes back at its own endpoint with the other form of an IPv4 address (4 or 16 bytes), it answers the probe
of the old one itself. If it does not refute the leave before a second answer, the takeover is accepted.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from wesher.wire.messages import Alive

TAKEOVER_TIMEOUT_S: Final = 15.0  # seconds for which a takeover is kept; a leaving Go node still answers for ten

REQUIRED_ANSWERS: Final = 2
"""Answers after which a takeover for the same endpoint is accepted. Until the second one, the leave can be refuted."""

WAITING_TAKEOVER_TIMEOUT_S: Final = 60.0
"""Seconds for which a takeover waits for the death of a live member. Suspicions in large meshes are shorter."""

MAX_TAKEOVERS: Final = 64
"""Takeovers that are probed at the same time. The same number may wait for a death. Members do not all move at once."""


@dataclass(slots=True)
class _Takeover:
    message: Alive
    expires_at: float
    probe_at: float
    is_same_endpoint: bool
    answers: int = 0


class NameTakeovers:
    """The takeovers by name. Of several takeovers of one name, the first counts until it is settled. A takeover of
    a live member's name waits for its death, and a later one replaces it. Probes are `retry_after` seconds apart."""

    def __init__(self, retry_after: float) -> None:
        self._takeovers: dict[str, _Takeover] = {}
        self._waiting: dict[str, tuple[Alive, float]] = {}
        self._retry_after = retry_after

    @property
    def deadline(self) -> float:
        """The time of the next probe, or infinity if there is none."""
        return min((takeover.probe_at for takeover in self._takeovers.values()), default=inf)

    def add(self, message: Alive, now: float, *, is_same_endpoint: bool = False) -> None:
        """Add a takeover of the name of a member that is gone. Ignore it if there is one already, or if there are
        MAX_TAKEOVERS. `is_same_endpoint` means that only the form of the address differs."""
        if message.node not in self._takeovers and len(self._takeovers) < MAX_TAKEOVERS:
            self._takeovers[message.node] = _Takeover(message, now + TAKEOVER_TIMEOUT_S, now, is_same_endpoint)

    def is_pending(self, name: str) -> bool:
        """Return whether there is a takeover that is being checked."""
        return name in self._takeovers

    def add_waiting(self, message: Alive, now: float) -> None:
        """Add a takeover of the name of a member that counts as alive, or has died with the same incarnation or a
        higher one. In the second case, the takeover never succeeds: the member comes back first, or is forgotten."""
        self._waiting = {name: (takeover, until) for name, (takeover, until) in self._waiting.items() if now < until}
        if message.node in self._waiting or len(self._waiting) < MAX_TAKEOVERS:
            self._waiting[message.node] = (message, now + WAITING_TAKEOVER_TIMEOUT_S)

    def on_owner_gone(self, name: str, now: float) -> Alive | None:
        """Remove and return the announcement that has waited until `name` was gone. The caller must decide on it now.
        Return None if there is none, or if it has waited too long."""
        message, until = self._waiting.pop(name, (None, now))
        return message if now < until else None

    def take_due(self, now: float) -> list[str]:
        """Return the names whose old address must be probed now. The caller reports the results."""
        names = [name for name, takeover in self._takeovers.items() if now >= takeover.probe_at]
        for name in names:
            self._takeovers[name].probe_at = inf
        return names

    def on_owner_answered(self, name: str, now: float, *, is_current: bool = True) -> Alive | None:
        """Record that the known member still answers at the old address. Return the announcement if it is accepted now,
        because it has the same endpoint. Otherwise return None, and drop the takeover if its time is over. `is_current`
        means that the member could refute its latest leave or death."""
        takeover = self._takeovers.get(name)
        if takeover is None:
            return None
        takeover.answers += is_current
        if takeover.is_same_endpoint and takeover.answers == REQUIRED_ANSWERS:
            return self.on_owner_silent(name)
        takeover.probe_at = now + self._retry_after
        if takeover.probe_at >= takeover.expires_at:
            del self._takeovers[name]
        return None

    def on_owner_silent(self, name: str) -> Alive | None:
        """Remove the takeover of `name`, because no member answers at the old address. Return its announcement, which
        is accepted now, or None if there is no takeover."""
        takeover = self._takeovers.pop(name, None)
        return None if takeover is None else takeover.message

    def drop(self, name: str) -> None:
        """Remove all takeovers of `name`."""
        self._takeovers.pop(name, None)
        self._waiting.pop(name, None)
