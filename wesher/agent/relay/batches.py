"""Reading and sending many datagrams with one system call (UDP_GRO and UDP_SEGMENT in udp(7)).

A *batch* is a run of datagrams between the same two ports, all of one size except that the last may be shorter. It
crosses the network stack as a single packet, but nothing changes on the wire, so the other end needn't know.

The sender decides what a batch contains, so its first datagram says nothing about the others, and a limit on work has
to count datagrams rather than calls.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, Final

from wesher.common.host.addresses import UDP_GRO, UDP_SEGMENT

Ancillary = tuple[int, int, bytes]

BATCH_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(4)
"""The room that `recvmsg` needs to report the size of a batch's datagrams."""

_MAX_PACKETS: Final = 64  # older kernels take no more, and wireguard-go expects no more
_MAX_BYTES: Final = 65_000  # with its headers, a batch must fit into one IP packet


def enable_batches(udp: socket.socket) -> bool:
    """Let the kernel deliver batches to `udp`, and return whether it supports them. If not, none may be sent either,
    because such a kernel ignores the request to split a batch, and sends it as one datagram."""
    try:
        udp.getsockopt(socket.SOL_UDP, UDP_SEGMENT)  # an emulated kernel may let us set options that it doesn't have
        udp.setsockopt(socket.SOL_UDP, UDP_GRO, 1)
    except OSError:
        return False
    return True


def split_batch(data: bytes, ancillary: list[Ancillary]) -> list[bytes]:
    """Return the datagrams that one `recvmsg` has read, and remove the report of their size from `ancillary`."""
    for item in ancillary:
        level, kind, value = item
        if level == socket.SOL_UDP and kind == UDP_GRO:
            ancillary.remove(item)
            size = int.from_bytes(value, sys.byteorder)
            return [data[start : start + size] for start in range(0, len(data), size)]
    return [data]


def send_first(udp: socket.socket, packets: Iterable[bytes], *envelope: Any) -> int:
    """Send only the first of `packets`, and return 1. This stands in for `send_batch` on a kernel without batches."""
    udp.sendmsg([next(iter(packets))], *envelope)
    return 1


def send_batch(
    udp: socket.socket, packets: Iterable[bytes], ancillary: Sequence[Ancillary] = (), *sendmsg_args: Any
) -> int:
    """Send the first of `packets` along with those that fit into its batch, and return how many were sent. Raises
    OSError if not even the first was. No packet may be empty."""
    batch = _take_batch(packets)
    if len(batch) > 1:
        segment_size = (socket.SOL_UDP, UDP_SEGMENT, len(batch[0]).to_bytes(2, sys.byteorder))
        try:
            udp.sendmsg(batch, [*ancillary, segment_size], *sendmsg_args)
        except BlockingIOError:
            raise
        except OSError:
            pass  # the datagrams may need fragmenting, or the device may lack the checksum offload that batches need
        else:
            return len(batch)

    # There is only one packet, or the kernel has refused the batch, so send them one by one.
    for sent_count, packet in enumerate(batch):
        try:
            udp.sendmsg([packet], ancillary, *sendmsg_args)
        except OSError:
            if sent_count:  # some packets have gone out, so report those instead of the error
                return sent_count
            raise
    return len(batch)


def _take_batch(packets: Iterable[bytes]) -> list[bytes]:
    """Return the leading `packets` that can be sent as one batch, within _MAX_PACKETS and _MAX_BYTES. All have the size
    of the first, except that the last may be shorter. The first is always included."""
    remaining = iter(packets)
    batch = [next(remaining)]
    size = len(batch[0])
    if size > _MAX_BYTES:
        return batch

    max_packets = min(_MAX_PACKETS, _MAX_BYTES // size)
    for packet in islice(remaining, max_packets - 1):
        if len(packet) > size:
            break
        batch.append(packet)
        if len(packet) < size:
            break
    return batch
