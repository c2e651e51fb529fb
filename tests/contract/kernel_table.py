"""A node's access rules in the real kernel, as the oracle for whatever predicts them.

The launcher's code loads the rules, and the helper's fills the sets. A TUN device stands in for the tunnels, and a
later chain records which packets have survived.
"""

from __future__ import annotations

import fcntl
import json
import socket
import struct
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from privhelper.bounds import Address
from privhelper.netlink import Netlink, connect
from tests.contract.served_helper import make_access_sets
from tests.lab import Node
from tests.lab.namespaces import inside
from wesher.common.config.changes import check_settings
from wesher.common.config.guests import leave_out_guests
from wesher.common.config.start_options import build_pinned
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.launcher.firewall.access_table import open_access_table, remove_access_table
from wesher.warden.protocol import Peer
from wesher.warden.rules import list_access_patterns

FIRST_SOURCE_PORT = 40000
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001  # <linux/if_tun.h>
WITNESS = """table inet witness {
    set passed { type inet_service; flags dynamic; size 4096; }
    chain after { type filter hook prerouting priority 0; meta l4proto { tcp, udp } add @passed { th sport } drop; }
}"""


class Packet(NamedTuple):
    """The first packet of a flow."""

    source: Address
    address: Address
    port: int
    protocol: int = socket.IPPROTO_TCP

    def encode(self, source_port: int) -> bytes:
        syn, datagram = struct.pack("!8xHH4x", 0x5002, 999), struct.pack("!H6x", 12)
        body = struct.pack("!HH", source_port, self.port) + (syn if self.protocol == socket.IPPROTO_TCP else datagram)
        ends = self.source.packed + self.address.packed
        if self.source.version == 6:
            return struct.pack("!IHBB", 6 << 28, len(body), self.protocol, 64) + ends + body
        head = struct.pack("!HH4xBB", 0x4500, 20 + len(body), 64, self.protocol)
        return head + (-sum(struct.unpack("!9H", head + ends)) % 0xFFFF).to_bytes(2) + ends + body


class KernelTable:
    """The table of a node that has the overlay `address`, in the namespace of the lab's `node`."""

    def __init__(self, node: Node, stack: ExitStack, address: Address) -> None:
        self._node = node
        self._address = address
        with inside(node.inside):
            self._tunnel = stack.enter_context(open("/dev/net/tun", "r+b", buffering=0))  # noqa: SIM115
            self._owner = stack.enter_context(connect(NETLINK_NETFILTER))
        fcntl.ioctl(self._tunnel, TUNSETIFF, struct.pack("16sH22x", b"wgoverlay", TUN_WITHOUT_HEADER))
        node.inside.ip("link set wgoverlay up", f"address add {address} dev wgoverlay")
        node.run("nft", WITNESS)

    def load(self, settings: Mapping[str, str], peers: Mapping[str, Address]) -> None:
        """Replace the rules as a restart with these settings does, and give each of the `peers` a tunnel."""
        options = check_settings(settings)
        pinned = replace(build_pinned("gw", options), address=self._address)
        with inside(self._node.inside):
            if not pinned.allow:
                remove_access_table(pinned.interface, self._owner)
                return
            open_access_table(pinned, 7946, self._owner, options.guests)

        pinned = replace(pinned, allow=leave_out_guests(pinned.allow, options.guests))
        sets = make_access_sets(Netlink(self._owner), pinned)
        for name, address in peers.items():
            patterns = list_access_patterns(pinned, Peer(bytes(32), address, address, name))
            sets.withdraw(address, except_for=patterns)
            sets.grant(address, patterns)

    def list_passing(self, packets: Sequence[Packet]) -> set[Packet]:
        self._node.run(
            "sh", "-ec", "nft flush set inet witness passed; echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum"
        )
        for source_port, packet in enumerate(packets, FIRST_SOURCE_PORT):
            self._tunnel.write(packet.encode(source_port))
        listing = json.loads(self._node.run("nft", "--json", "list set inet witness passed").stdout)
        return {packets[port - FIRST_SOURCE_PORT] for port in listing["nftables"][1]["set"].get("elem", ())}
