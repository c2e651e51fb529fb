"""Remove the lasting copy of a node's firewall (tables.py), as `sudo wesher leave` does."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Final

from privhelper.access import commit
from wesher.common.host import nftables as nft
from wesher.common.host.processes import has_processes
from wesher.launcher.firewall.names import name_lasting_table

_EXIT_TIMEOUT_S: Final = 2.0
_POLL_INTERVAL_S: Final = 0.05


def remove_firewall(interface: str, confined_uid: str = "") -> None:
    """Delete the lasting copy, and any copy of it from a saved ruleset. Without CAP_NET_ADMIN, this does nothing.

    If the rules confine the agent, `confined_uid` is its uid. They then stay unless that user's processes exit soon,
    because a hostile agent may only pretend to leave.
    """
    deadline = time.monotonic() + _EXIT_TIMEOUT_S
    while confined_uid.isdigit() and has_processes(int(confined_uid)):
        if time.monotonic() > deadline:
            return
        time.sleep(_POLL_INTERVAL_S)

    lasting_table = name_lasting_table(interface)
    delete_copy(lasting_table)
    delete_copy(nft.name_saved_copy(lasting_table))


def delete_copy(table: str) -> None:
    """Delete a copy of the firewall if it exists: a table in the family `inet`, and any namesake in `bridge`."""
    with suppress(OSError):
        if nft.has_table(table):  # asking is much faster than a failed change
            with nft.open_netfilter() as netfilter:
                commit(netfilter, [nft.delete_table(table)])
                commit(netfilter, nft.move_to_family(nft.Family.BRIDGE, [nft.delete_table(table)]))
