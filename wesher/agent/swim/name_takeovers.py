"""Name takeovers: a node at another address announces the name of a member that has left or died.

After a leave, a member may come back at another address with a higher incarnation. But an attacker with the cluster key
could forge the leave to steal a live member's name and traffic, so a takeover is accepted only after a full probe of
the old address has failed. A leaving member still answers pings for a while, and may announce its new address only
once, so the takeover is kept and the old address is probed repeatedly until the leave must have finished.

The same rule applies after a death, and the probe's packet carries the death so that a live member can refute it. While
the name's holder still counts as alive, a takeover waits and does nothing to hasten its death; otherwise an attacker
could take a name as soon as its holder missed one probe. Only an announcement with the member's own WireGuard key
counts as evidence of a missed leave.

A member that returns at the same endpoint with the other form of its IPv4 address (4 or 16 bytes) answers the probe of
the old address itself. The takeover is accepted if it answers twice without refuting the leave.

None of this is needed when every member has a certificate and the announcement carries the member's own key, since
nobody else can have that name (`Membership` in membership.py).
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from wesher.common.wire.messages import Alive

TAKEOVER_TIMEOUT_S: Final = 15.0  # seconds for which a takeover is kept; a leaving Go node still answers for ten

REQUIRED_ANSWERS: Final = 2
"""Answers after which a takeover for the same endpoint is accepted. Until the second one, the leave can be refuted."""

WAITING_TAKEOVER_TIMEOUT_S: Final = 60.0
"""Seconds for which a takeover waits for the death of a live member. Suspicions in large meshes are shorter."""

MAX_TAKEOVERS: Final = 64
"""Takeovers that may be probed at once; as many again may wait for a death. Members don't all move together."""


@dataclass(slots=True)
class _Takeover:
    message: Alive
    expires_at: float
    probe_at: float
    is_same_endpoint: bool
    answers: int = 0


class NameTakeovers:
    """The takeovers by name. A *pending* one is probed every `retry_after` seconds, and blocks later ones until it is
    settled. A *waiting* one waits for a live holder to die, and is replaced by a later one."""

    def __init__(self, retry_after: float) -> None:
        self._takeovers: dict[str, _Takeover] = {}
        self._waiting: dict[str, tuple[Alive, float]] = {}  # each announcement, and the time at which it expires
        self._retry_after = retry_after

    @property
    def deadline(self) -> float:
        """The time of the next probe, or infinity if there is none."""
        return min((takeover.probe_at for takeover in self._takeovers.values()), default=inf)

    def add(self, message: Alive, now: float, *, is_same_endpoint: bool = False) -> None:
        """Add a pending takeover, unless the name already has one or there are MAX_TAKEOVERS. `is_same_endpoint` means
        that only the form of the address differs."""
        if message.node not in self._takeovers and len(self._takeovers) < MAX_TAKEOVERS:
            self._takeovers[message.node] = _Takeover(
                message, expires_at=now + TAKEOVER_TIMEOUT_S, probe_at=now, is_same_endpoint=is_same_endpoint
            )

    def is_pending(self, name: str) -> bool:
        return name in self._takeovers

    def add_waiting(self, message: Alive, now: float) -> None:
        """Add a waiting takeover, if there is room. The holder counts as alive, or died with an equal or higher
        incarnation. In the latter case the takeover never succeeds: the holder comes back first, or is forgotten."""
        self._waiting = {name: (takeover, until) for name, (takeover, until) in self._waiting.items() if now < until}
        if message.node in self._waiting or len(self._waiting) < MAX_TAKEOVERS:
            self._waiting[message.node] = (message, now + WAITING_TAKEOVER_TIMEOUT_S)

    def pop_waiting(self, name: str, now: float) -> Alive | None:
        """Remove and return the announcement that was waiting for `name`, or None if there is none or it expired."""
        if name not in self._waiting:
            return None
        message, until = self._waiting.pop(name)
        return message if now < until else None

    def take_due(self, now: float) -> list[str]:
        """Return the names whose old address is due for a probe. None is due again until the caller reports back."""
        names = [name for name, takeover in self._takeovers.items() if now >= takeover.probe_at]
        for name in names:
            self._takeovers[name].probe_at = inf
        return names

    def on_holder_answered(self, name: str, now: float, *, is_current: bool = True) -> Alive | None:
        """Record that the member that holds `name` has answered a probe of its old address. Return the takeover's
        announcement if the caller is to accept it now, and otherwise None.

        `is_current` says whether the probe carried the holder's latest leave or death. Only then has the holder had the
        chance to refute it, so only then does the answer count."""
        takeover = self._takeovers.get(name)
        if takeover is None:
            return None

        if is_current:
            takeover.answers += 1
        if takeover.is_same_endpoint and takeover.answers == REQUIRED_ANSWERS:
            # The holder has refuted nothing, and the takeover is for its own endpoint. So the holder has rejoined.
            return self.pop_pending(name)

        # Probe the old address again later, or drop the takeover if it would have expired by then.
        takeover.probe_at = now + self._retry_after
        if takeover.probe_at >= takeover.expires_at:
            del self._takeovers[name]
        return None

    def pop_pending(self, name: str) -> Alive | None:
        """Remove the pending takeover of `name` and return its announcement, or None if there is none."""
        takeover = self._takeovers.pop(name, None)
        return None if takeover is None else takeover.message

    def drop(self, name: str) -> None:
        """Remove all takeovers of `name`."""
        self._takeovers.pop(name, None)
        self._waiting.pop(name, None)
