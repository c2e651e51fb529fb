"""Block the addresses that an earlier helper recorded in INTERFACE.blocked (privhelper/blocked_record.py).

Routes don't survive a reboot. Every helper therefore restores them when it starts, and wesher-block.service does so
before the network comes up. The record is kept with the node key, out of the agent's reach.
"""

from __future__ import annotations

import os
import socket
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import Address
from privhelper.blocked_record import BlockedRecord
from privhelper.host_networks import Changes
from privhelper.link import Link
from privhelper.netlink import Netlink, connect
from privhelper.policy import Pinned
from wesher import user_messages
from wesher.launcher.files.directories import act_as, hand_over_keys
from wesher.launcher.privileges.credentials import Credentials
from wesher.launcher.processes.spawn import LaunchError
from wesher.launcher.wireguard.wireguard_link import open_rtnetlink

_OPEN_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def restore_for_helper(routing: Netlink, pinned: Pinned, key_dir: str, helper: Credentials) -> int | None:
    """Block the recorded addresses, and return a descriptor of the record. If it can't be opened, warn and return None,
    because a read-only disk must not keep a node out of its mesh. Raises OSError."""
    path = _locate(key_dir, pinned.interface)
    try:
        hand_over_keys(key_dir, helper)
        with act_as(helper):
            fd = os.open(path, os.O_RDWR | os.O_CREAT | _OPEN_FLAGS, 0o600)
            _sync_directory(key_dir)
        addresses = _read(fd, pinned)
    except (LaunchError, OSError) as error:
        reason = f"{path}: {error.strerror}" if isinstance(error, OSError) else str(error)
        user_messages.warn(f"blocked addresses will be forgotten at the next reboot: {reason}")
        return None
    with closing(connect(socket.NETLINK_ROUTE)) as unused:
        _make_absent_link(routing, unused, pinned).block(addresses)
    return fd


def block_at_boot(pinned: Pinned, key_dir: str) -> None:
    """Block the accepted subnets and the recorded addresses, before there is a link. Raises OSError."""
    with closing(open_rtnetlink()) as routing, closing(connect(socket.NETLINK_ROUTE)) as unused:
        link = _make_absent_link(routing, unused, pinned)
        link.block(pinned.accepted_networks)
        with suppress(FileNotFoundError):
            fd = os.open(_locate(key_dir, pinned.interface), os.O_RDONLY | _OPEN_FLAGS)
            with open(fd, "rb"):
                link.block(_read(fd, pinned))
        link.place_rule()


def erase_record(key_dir: str, interface: str) -> None:
    """Delete the record, if there is one. No helper may be running. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(_locate(key_dir, interface))


def _locate(key_dir: str, interface: str) -> str:
    return f"{key_dir}/{interface}.blocked"


def _read(fd: int, pinned: Pinned) -> list[Address]:
    return [address for address in BlockedRecord(fd).addresses if address in pinned.overlay_net]


def _make_absent_link(routing: Netlink, notifications: socket.socket, pinned: Pinned) -> Link:
    """Return a Link that is good for blocking only, which needs neither an interface nor notifications."""
    return Link(routing, pinned, 0, Changes(notifications, routing, pinned.overlay_net, 0))


def _sync_directory(path: str) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
