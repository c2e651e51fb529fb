"""The names of the tables in tables.py. Their trailing space has the same purpose as in firewall/access_names.py."""

from __future__ import annotations

import re
from typing import Final

RESTORED_CHAIN: Final = "restored"
"""An empty chain, which shows that the only copy of the rules has been missing for a moment."""


def name_owned_table(interface: str, socket_number: int) -> str:
    return f"wesher-guard/{_make_safe(interface)}.{socket_number} "


def name_lasting_table(interface: str) -> str:
    """Return the name of the lasting copy. Every release replaces or deletes this table when it starts, so a rollback
    leaves no rules behind that nothing maintains."""
    return name_egress_table(interface)


def name_egress_table(name: str) -> str:
    """Return the name of the table for an interface or a systemd unit."""
    return f"wesher-egress/{_make_safe(name)} "


def _make_safe(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9_.-]", "_", name)
