"""Block the addresses that an earlier helper recorded in INTERFACE.blocked (warden/record.py). Their names are in
INTERFACE.names.

Routes don't survive a reboot. Every helper therefore restores them when it starts, and wesher-block.service does so
before the network comes up. The record is kept with the node key, out of the agent's reach.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address, Network
from privhelper.netlink import Netlink
from wesher.common.host.files import sync_directory
from wesher.common.host.syscalls import preallocate
from wesher.common.host.users import Credentials, act_as
from wesher.common.output import messages
from wesher.launcher.directories import hand_over_keys
from wesher.launcher.firewall.answers import load_at_boot
from wesher.launcher.names.recorded_names import locate_names_record
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard.link import find_link, open_rtnetlink
from wesher.warden.options import Pinned
from wesher.warden.record import BLOCKED_LINE_BYTES, NAMES_LINE_BYTES, Record
from wesher.warden.routes import Routes

_SUFFIX: Final = ".blocked"
_OPEN_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def restore_blocks_and_open_record(routing: Netlink, pinned: Pinned, key_dir: str, helper: Credentials) -> int | None:
    """Block the recorded addresses, and return the record's file descriptor. If it can't be opened, warn and return
    None, because a read-only disk must not keep a node out of its mesh. Raises OSError."""
    path = _locate_record(key_dir, pinned.interface)
    try:
        hand_over_keys(key_dir, helper)
        fd = _open_record(path, pinned, helper, BLOCKED_LINE_BYTES)
        addresses = [address for address in _parse_addresses(fd) if address in pinned.overlay_net]
    except (LaunchError, OSError) as error:
        reason = f"{path}: {error.strerror}" if isinstance(error, OSError) else str(error)
        messages.warn(f"blocked addresses will be forgotten at the next reboot: {reason}")
        return None

    _block_all(Routes(routing, pinned), addresses)
    return fd


def open_names_record(pinned: Pinned, key_dir: str, helper: Credentials) -> int | None:
    """Return the file descriptor of the record of names, or None after a warning. Call this only if the record of
    blocked addresses could be opened."""
    path = locate_names_record(key_dir, pinned.interface)
    try:
        return _open_record(path, pinned, helper, NAMES_LINE_BYTES)
    except OSError as error:
        messages.warn(f"the names of absent nodes will be forgotten at the next start: {path}: {error.strerror}")
        return None


def _open_record(path: str, pinned: Pinned, helper: Credentials, line_bytes: int) -> int:
    """Open or create a record as the user `helper`, and return its file descriptor. On a read-only disk, warn and open
    it for reading, because what it already has must stay in force. Raises OSError."""
    with act_as(helper):
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | _OPEN_FLAGS, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS or not os.path.lexists(path):
                raise
            messages.warn(f"new nodes will not be recorded for the next boot: {path}: {error.strerror}")
            return os.open(path, os.O_RDONLY | _OPEN_FLAGS)

        sync_directory(os.path.dirname(path))
        _reserve_room(fd, pinned, line_bytes)
    return fd


def block_subnets(routing: Netlink, pinned: Pinned) -> None:
    """Add the blocking routes of the accepted subnets. Raises OSError."""
    _block_all(Routes(routing, pinned), pinned.accepted_subnets)


def block_at_boot(pinned: Pinned, key_dir: str, *, is_net_known: bool) -> None:
    """Block the accepted subnets and the recorded addresses, and add the routing rules, before there is a link. Raises
    OSError.

    The record may still have addresses of a former overlay net, which stay open. But if the net is only a guess, all
    are blocked, because the real one may be misspelled, or set in a drop-in.
    """
    with closing(open_rtnetlink()) as routing:
        routes = Routes(routing, pinned)
        block_subnets(routing, pinned)

        recorded = _read_recorded_addresses(_locate_record(key_dir, pinned.interface))
        inside = [address for address in recorded if address in pinned.overlay_net]
        _block_all(routes, inside if is_net_known else recorded)
        routes.place_rule()
        if find_link(routing, pinned.interface) is None:  # or else its helper has placed rules that fit the host
            routes.place_subnet_rules(is_followed=False)

    if pinned.accept_routes:
        with suppress(OSError):  # the routing rules are safe by themselves, and the helper's start reports the reason
            load_at_boot(pinned)


def find_former_interface(key_dir: str, interface: str) -> str | None:
    """Return the name that `interface` had before a rename, or None if there is no sign of one.

    A rename shows in that `interface` has no record, while exactly one other name has a record with addresses.
    """
    with suppress(OSError):
        if has_record(key_dir, interface):
            return None
        names = [name.removesuffix(_SUFFIX) for name in os.listdir(key_dir) if name.endswith(_SUFFIX)]
        names_with_addresses = [name for name in names if _read_recorded_addresses(_locate_record(key_dir, name))]
        if len(names_with_addresses) == 1:
            return names_with_addresses[0]
    return None


def has_record(key_dir: str, interface: str) -> bool:
    return os.path.lexists(_locate_record(key_dir, interface))


def erase_record(key_dir: str, interface: str) -> None:
    """Delete the records of addresses and names, if there are any. No helper may be running. Raises OSError."""
    for path in (locate_names_record(key_dir, interface), _locate_record(key_dir, interface)):
        with suppress(FileNotFoundError):
            os.unlink(path)


def _locate_record(key_dir: str, interface: str) -> str:
    return f"{key_dir}/{interface}{_SUFFIX}"


def _reserve_room(fd: int, pinned: Pinned, line_bytes: int) -> None:
    """In a mesh with an owner, allocate disk space for the record, so that an agent can't release names by filling the
    disk. Without an owner, it could release them anyway.

    There is room for --max-peers nodes with a tunnel and as many without, but a small disk keeps most of its space.
    """
    if not pinned.owners:
        return
    with suppress(OSError):  # not every file system can do this
        disk = os.fstatvfs(fd)
        free_bytes = disk.f_bavail * disk.f_frsize
        wanted_bytes = 2 * pinned.max_peers * line_bytes
        room_bytes = min(wanted_bytes, free_bytes // 8)
        preallocate(fd, os.fstat(fd).st_size + room_bytes)


def _read_recorded_addresses(path: str) -> Collection[Address]:
    with suppress(FileNotFoundError), open(os.open(path, os.O_RDONLY | _OPEN_FLAGS), "rb") as file:
        return _parse_addresses(file.fileno())
    return ()


def _parse_addresses(fd: int) -> list[Address]:
    addresses = []
    for line in Record(fd, BLOCKED_LINE_BYTES).saved:
        with suppress(ValueError):  # a damaged line, or the helper's deadline for inherited peers
            addresses.append(ip_address(line))
    return addresses


def _block_all(routes: Routes, destinations: Iterable[Address | Network]) -> None:
    for destination in destinations:
        routes.block(destination, is_tunnelled=True)  # the previous helper's tunnels may still be there
