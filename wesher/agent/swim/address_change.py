"""Changing this node's address at run time, when its host gets a new one.

Members don't normally accept a new address for a live member, because an attacker could use that to steal its traffic
(name_takeovers.py). The node therefore announces a leave first, and the new address once the leave has spread. A member
that received the new address first would see a name conflict, which a Go node would log.

wesher nodes handle a packet's messages in order, so they get the leave and the new address in one packet. Given only
the leave, they would remove the tunnel after a second, so that packet is resent in case it gets lost.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

LEAVE_PROPAGATION_S: Final = 2.0  # seconds for a leave to reach all members, even with memberlist's timings

MOVE_S: Final = 20.0
"""Seconds during which members may check that this node has left a former address that it still holds locally. Slightly
longer than TAKEOVER_TIMEOUT_S (name_takeovers.py)."""

RESEND_INTERVAL_S: Final = 0.3  # seconds until the packet with both messages is sent again


class AddressChange:
    """The progress of an address change. The new address goes out to all members at `announce_at`, and the
    `direct_recipients` (names of wesher nodes) get it again, with the leave, at `resend_at`. By `checks_end_at`,
    members have stopped checking the former address."""

    def __init__(self) -> None:
        self.announce_at = inf
        self.resend_at = inf
        self.checks_end_at = inf
        self.direct_recipients: Collection[str] = ()

    @property
    def is_in_progress(self) -> bool:
        """True from the leave at the old address until the new one is announced."""
        return self.announce_at < inf

    @property
    def deadline(self) -> float:
        """The time of the next action, or infinity if there is none."""
        return min(self.announce_at, self.resend_at, self.checks_end_at)

    def begin(self, now: float) -> bool:
        """Begin the change, or return False if one is already in progress, which will announce the latest address."""
        if self.is_in_progress:
            return False
        self.announce_at = now + LEAVE_PROPAGATION_S
        return True

    def mark_sent(self, direct_recipients: Collection[str], now: float) -> None:
        """Record that the packet with both messages was sent to the `direct_recipients`, and when it is due again."""
        self.direct_recipients = direct_recipients
        self.resend_at = now + RESEND_INTERVAL_S if direct_recipients else inf

    def end(self) -> None:
        """Stop announcing and resending, because the new address is out or the node is leaving for good."""
        self.announce_at = self.resend_at = inf
