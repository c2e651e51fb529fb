"""The WireGuard that a lab's nodes use. It never depends on the machine, so that a test means the same everywhere.

The default is wireguard-go, which every machine can run. WESHER_LAB_WIREGUARD=kernel chooses the kernel's, as the guest
of tests/vm does. A test that is about wireguard-go itself says so with `pytest.mark.backend("userspace")`.
"""

from __future__ import annotations

import os
from typing import Final

KERNEL, USERSPACE, AUTO = BACKENDS = "kernel", "userspace", "auto"
"""The values of --wireguard."""

CHOSEN: Final = "WESHER_LAB_WIREGUARD"


def choose_backend() -> str:
    """Return the backend of a lab that doesn't name one."""
    chosen = os.environ.get(CHOSEN, USERSPACE)
    if chosen not in BACKENDS:
        raise ValueError(f"{CHOSEN}={chosen} is not a backend; use one of {', '.join(BACKENDS)}")
    return chosen
