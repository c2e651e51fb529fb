"""Wait for the network at boot, when the agent's service may start before the host has an address.

Units that are ordered after wesher.service expect a working mesh, so the launcher waits for the address instead of
failing at once. If none comes, the agent still sets the overlay address before it fails, so that those units can at
least bind to it. systemd then starts the next attempt.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from wesher.common.address.bind import BindAddress
from wesher.common.host.addresses import is_of_this_host
from wesher.common.output import messages
from wesher.launcher.spawn import LaunchError

ADDRESS_TIMEOUT_S: Final = 30.0
"""Long enough for DHCP and Wi-Fi. An offline host's boot takes this much longer to finish."""

_POLL_INTERVAL_S: Final = 0.2


def wait_for_address(choose: Callable[[], BindAddress]) -> BindAddress:
    """Call `choose` until it returns an address that can be bound. Raises the last LaunchError after the timeout."""
    deadline = time.monotonic() + ADDRESS_TIMEOUT_S
    is_reported = False
    while True:
        try:
            return _require_bindable(choose())
        except LaunchError as error:
            if time.monotonic() >= deadline:
                raise
            if not is_reported:
                messages.warn(f"waiting up to {ADDRESS_TIMEOUT_S:.0f} s for the network: {error}")
                is_reported = True
        time.sleep(_POLL_INTERVAL_S)


def _require_bindable(chosen: BindAddress) -> BindAddress:
    if not chosen.bind.is_unspecified and not is_of_this_host(chosen.bind):
        raise LaunchError(f"this host doesn't have the address {chosen.bind}; check --bind-addr")
    return chosen
