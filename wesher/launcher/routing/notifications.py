"""The socket on which the kernel tells the warden about changes to this host's networks."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

from privhelper.netlink import Netlink, connect
from privhelper.rtnetlink import DELETE_ROUTE, NEW_ROUTE
from wesher.launcher import bpf
from wesher.warden.host_networks import GROUPS

RECEIVE_BUFFER_BYTES: Final = 4 << 20
"""A router's notifications come in thousands. If one is lost, the warden has to read all networks again."""

_SO_ATTACH_FILTER: Final = 26
_SO_RCVBUFFORCE: Final = 33
_TYPE_OFFSET: Final = 4  # in struct nlmsghdr
_PORT_OFFSET: Final = 12
_WHOLE_PACKET: Final = 0xFFFF_FFFF


def subscribe_to_changes(routing: Netlink) -> socket.socket:
    """Return a netlink socket that receives the kernel's notifications, except about routes that were changed through
    `routing`, the helper's socket. The warden would only read and ignore those, two for each new peer."""
    changes = connect(socket.NETLINK_ROUTE, GROUPS)
    changes.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)  # capped by net.core.rmem_max
    with suppress(PermissionError):  # root in an unprivileged container can't exceed the cap
        changes.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
    with suppress(OSError):  # the filter only saves time
        bpf.attach(changes, _SO_ATTACH_FILTER, _compile(routing.port))
    return changes


def _compile(port: int) -> list[bytes]:
    """Return a BPF program that drops the notifications about routes that the netlink socket `port` has changed."""
    # BPF loads numbers in network byte order, while netlink has them in the host's.
    is_ours = bpf.Field(bpf.LOAD_WORD, _PORT_OFFSET, socket.htonl(port))
    program = []
    for kind in (NEW_ROUTE, DELETE_ROUTE):
        has_type = bpf.Field(bpf.LOAD_HALF_WORD, _TYPE_OFFSET, socket.htons(kind))
        program += bpf.encode_if_all([is_ours, has_type], [bpf.encode_return(0)])
    return [*program, bpf.encode_return(_WHOLE_PACKET)]
