"""Block the addresses that an earlier helper recorded in INTERFACE.blocked (privhelper/blocked_record.py).

Routes don't survive a reboot. Every helper therefore restores them when it starts, and wesher-block.service does so
before the network comes up. The record is kept with the node key, out of the agent's reach.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import Address
from privhelper.blocked_record import BlockedRecord
from privhelper.host_networks import Changes
from privhelper.link import Link
from privhelper.netlink import Netlink, connect
from privhelper.policy import Pinned
from wesher import messages
from wesher.host.files import sync_directory
from wesher.host.users import Credentials, act_as
from wesher.launcher.directories import hand_over_keys
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard.link import open_rtnetlink

_SUFFIX: Final = ".blocked"
_OPEN_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def restore_blocks_and_open_record(routing: Netlink, pinned: Pinned, key_dir: str, helper: Credentials) -> int | None:
    """Block the recorded addresses, and return the record's file descriptor. If it can't be opened, warn and return
    None, because a read-only disk must not keep a node out of its mesh. Raises OSError."""
    path = _locate_record(key_dir, pinned.interface)
    try:
        hand_over_keys(key_dir, helper)
        with act_as(helper):
            fd = os.open(path, os.O_RDWR | os.O_CREAT | _OPEN_FLAGS, 0o600)
            sync_directory(key_dir)
        addresses = [address for address in BlockedRecord(fd).addresses if address in pinned.overlay_net]
    except (LaunchError, OSError) as error:
        reason = f"{path}: {error.strerror}" if isinstance(error, OSError) else str(error)
        messages.warn(f"blocked addresses will be forgotten at the next reboot: {reason}")
        return None
    with closing(connect(socket.NETLINK_ROUTE)) as unused:
        _make_absent_link(routing, unused, pinned).restore_blocks(addresses)
    return fd


def block_at_boot(pinned: Pinned, key_dir: str, *, is_net_known: bool) -> None:
    """Block the accepted subnets and the recorded addresses, and add the routing rule, before there is a link. Raises
    OSError.

    The record may still have addresses of a former overlay net, which stay open. But if the net is only a guess, all
    are blocked, because the real one may be misspelled, or set in a drop-in.
    """
    with closing(open_rtnetlink()) as routing, closing(connect(socket.NETLINK_ROUTE)) as unused:
        link = _make_absent_link(routing, unused, pinned)
        link.restore_blocks(pinned.accepted_subnets)
        recorded = _read_recorded_addresses(_locate_record(key_dir, pinned.interface))
        inside = [address for address in recorded if address in pinned.overlay_net]
        link.restore_blocks(inside if is_net_known else recorded)
        link.place_rule()


def find_former_interface(key_dir: str, interface: str) -> str | None:
    """Return the interface's name before a rename: if `interface` has no record, the only name whose record has
    addresses, or else None. A mesh that was run by hand doesn't count, because it unblocks them when it stops."""
    with suppress(OSError):
        if not os.path.lexists(_locate_record(key_dir, interface)):
            names = [name.removesuffix(_SUFFIX) for name in os.listdir(key_dir) if name.endswith(_SUFFIX)]
            used = [name for name in names if _read_recorded_addresses(_locate_record(key_dir, name))]
            return used[0] if len(used) == 1 else None
    return None


def erase_record(key_dir: str, interface: str) -> None:
    """Delete the record, if there is one. No helper may be running. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(_locate_record(key_dir, interface))


def _locate_record(key_dir: str, interface: str) -> str:
    return f"{key_dir}/{interface}{_SUFFIX}"


def _read_recorded_addresses(path: str) -> Collection[Address]:
    with suppress(FileNotFoundError), open(os.open(path, os.O_RDONLY | _OPEN_FLAGS), "rb") as file:
        return BlockedRecord(file.fileno()).addresses
    return ()


def _make_absent_link(routing: Netlink, notifications: socket.socket, pinned: Pinned) -> Link:
    """Return a Link that is good for blocking only, which needs neither an interface nor notifications."""
    return Link(routing, pinned, 0, Changes(notifications, routing, pinned.overlay_net, 0))
