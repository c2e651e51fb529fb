"""Which member gets an overlay address that several of them claim.

Addresses are derived from a hash of the name, so two names can collide. The first row in which two members differ
decides:

    working tunnel    this node has a tunnel to the member with this address and key, and its last handshake is at most
                      MAX_HANDSHAKE_AGE_S old. No announcement can take a working tunnel away
    Go node           because it can never move to another address
    pinned address    set by `--address`; such a node does not move either
    older claim       by the time at which the member took the address. An impossible time (before this program was
                      written, or after MAX_VALID_TIME_S) counts as the newest
    lower name

Only the first row depends on who is deciding. A node skips it for its own address, so exactly one of two Python nodes
concludes that it must move. Two Go nodes both keep the address, and every other node goes by its own tunnels.

Claim times are never compared with the local clock, or two nodes could reach different conclusions. A time in the
future merely makes the claim newer."""

from __future__ import annotations

from dataclasses import dataclass

from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim
from wesher.common.wire.timestamps import MAX_VALID_TIME_S, MIN_VALID_TIME_S


@dataclass(frozen=True, slots=True)
class Claimant:
    """A member that claims an overlay address. `claim` is None for a Go node. `has_working_tunnel` is the first row of
    the table in this module's docstring."""

    name: str
    claim: AddressClaim | None
    has_working_tunnel: bool = False

    def rank(self) -> tuple[int, bool, int, str]:
        """Return a sort key that is lower for the better claim. Different names never tie.

        It consists of the first row of the module's table that applies, whether the claim's time is impossible, that
        time, and the name."""
        if self.has_working_tunnel:
            return 0, False, 0, self.name
        if self.claim is None:
            return 1, False, 0, self.name

        row = 2 if self.claim.attempt == PINNED_ATTEMPT else 3
        has_impossible_time = not MIN_VALID_TIME_S <= self.claim.claim_time <= MAX_VALID_TIME_S
        return row, has_impossible_time, self.claim.claim_time, self.name
