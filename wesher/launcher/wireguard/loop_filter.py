"""An ingress filter that keeps a peer's WireGuard packets from reaching this node through that peer's own tunnel.

The Go wesher uses each member's gossip address as its endpoint, and a node behind NAT advertises its overlay address.
So a Go node queues its handshake initiations inside the very tunnel that they are meant to open, and delivers them once
the tunnel is up. WireGuard would roam to their source, the Go node's overlay address, and encrypt its own output from
then on.

The filter drops UDP from WireGuard's port to WireGuard's port at this node's overlay address. Relayed packets pass,
because they come from the cluster port, and so does everything that a gateway forwards. It is a classic BPF program for
tc (see tc-bpf(8)), so it survives a firewall reload and disappears with the interface.
"""

from __future__ import annotations

import errno
import socket
import struct
from contextlib import suppress
from typing import Final

from privhelper.netlink import CREATE, REPLACE, Netlink, attribute, nested, u32
from wesher.launcher.bpf import LOAD_BYTE, LOAD_WORD, Field, encode_if_all, encode_return
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.options import Pinned
from wesher.warden.rules import own_address

# <linux/rtnetlink.h>, <linux/pkt_sched.h> and <linux/pkt_cls.h>
_TCMSG: Final = struct.Struct("=4xiIII")  # interface, handle, parent, info
_RTM_NEWQDISC: Final = 36
_RTM_NEWTFILTER: Final = 44
_TCA_KIND: Final = 1
_TCA_OPTIONS: Final = 2
_TCA_BPF_OPS_LEN: Final = 4
_TCA_BPF_OPS: Final = 5
_TCA_BPF_FLAGS: Final = 8
_TCA_BPF_FLAG_ACT_DIRECT: Final = 1
_CLSACT_HANDLE: Final = 0xFFFF_0000
_TC_H_CLSACT: Final = 0xFFFF_FFF1
_INGRESS_HOOK: Final = 0xFFFF_FFF2
_TC_ACT_UNSPEC: Final = 0xFFFF_FFFF
_TC_ACT_SHOT: Final = 2
_ETH_P_ALL: Final = 3

_SKF_NET_OFF: Final = 0xFFF0_0000  # makes an offset relative to the IP header

# The filter's position is fixed, so that a restart replaces it.
_PRIORITY: Final = 100
_HANDLE: Final = 1

_OFFSETS: Final = {4: (9, 16, 20), 6: (6, 24, 40)}
"""Where the protocol, the destination address and the UDP ports are, by IP version. WireGuard sends no IP options."""


def attach_loop_filter(routing: Netlink, pinned: Pinned, link: int) -> None:
    """Attach the filter to the interface with the index `link`.

    Errors are ignored, as when the kernel lacks sch_ingress or cls_bpf. Without the filter, the agent's periodic audit
    still breaks a loop, although it takes longer.
    """
    program = _compile(pinned)
    options = nested(
        _TCA_OPTIONS,
        attribute(_TCA_BPF_OPS_LEN, struct.pack("=H", len(program))),
        attribute(_TCA_BPF_OPS, b"".join(program)),
        attribute(_TCA_BPF_FLAGS, u32(_TCA_BPF_FLAG_ACT_DIRECT)),
    )

    qdisc = _TCMSG.pack(link, _CLSACT_HANDLE, _TC_H_CLSACT, 0) + attribute(_TCA_KIND, b"clsact\0")
    priority_and_protocol = _PRIORITY << 16 | socket.htons(_ETH_P_ALL)  # 16 bits each
    position = _TCMSG.pack(link, _HANDLE, _INGRESS_HOOK, priority_and_protocol)
    with suppress(OSError):
        routing.change(_RTM_NEWQDISC, qdisc, CREATE, harmless=(errno.EEXIST,))
        routing.change(_RTM_NEWTFILTER, position + attribute(_TCA_KIND, b"bpf\0") + options, CREATE | REPLACE)


def _compile(pinned: Pinned) -> list[bytes]:
    """Return the BPF program that drops UDP from WireGuard's port to WireGuard's port at this node's overlay address.

    It covers every address that the node can move to after an address conflict.
    """
    protocol_at, destination_at, ports_at = _OFFSETS[pinned.overlay_net.version]
    own_addresses = {own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)}

    drop = encode_return(_TC_ACT_SHOT)
    let_pass = encode_return(_TC_ACT_UNSPEC)

    drop_if_ours = []
    for address in own_addresses:
        is_destination = _match_bytes(address.packed, packet_offset=destination_at)
        drop_if_ours += encode_if_all(is_destination, [drop], _SKF_NET_OFF)

    both_ports = pinned.wireguard_port << 16 | pinned.wireguard_port  # source and destination
    is_wireguard = [Field(LOAD_BYTE, protocol_at, socket.IPPROTO_UDP), Field(LOAD_WORD, ports_at, both_ports)]
    return [*encode_if_all(is_wireguard, drop_if_ours, _SKF_NET_OFF), let_pass]


def _match_bytes(expected: bytes, *, packet_offset: int) -> list[Field]:
    """Return the comparisons that all hold if a packet has the `expected` bytes at `packet_offset`."""
    comparisons = []
    for offset in range(0, len(expected), 4):  # BPF compares four bytes at a time
        word = int.from_bytes(expected[offset : offset + 4], "big")
        comparisons.append(Field(LOAD_WORD, packet_offset + offset, word))
    return comparisons
