"""The guests' tunnels, as `wg show INTERFACE dump` describes them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final, NamedTuple

_NONE: Final = "(none)"


class GuestTunnel(NamedTuple):
    """The tunnel to a guest, as WireGuard sees it. The first two fields are None before the first handshake."""

    endpoint: str | None
    last_handshake_s: int | None
    allowed_ips: str = ""  # separated by commas; a probe (rpc/probes.py) has none
    received_bytes: int = 0  # keepalives included


def parse_tunnel(fields: Sequence[str]) -> GuestTunnel:
    """Parse the fields that follow the two keys in a peer's line. Raises ValueError."""
    endpoint, allowed_ips, handshake_at, received_bytes, *_ = fields
    return GuestTunnel(
        endpoint=None if endpoint == _NONE else endpoint,
        last_handshake_s=max(0, int(time.time()) - int(handshake_at)) if int(handshake_at) else None,
        allowed_ips="" if allowed_ips == _NONE else allowed_ips,
        received_bytes=int(received_bytes),
    )
