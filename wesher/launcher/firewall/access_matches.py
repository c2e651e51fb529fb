"""The conditions for what passes without an access rule. The table of those rules (access_table.py) accepts such
packets, and the record of connections leaves them out."""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.config.options import DISCARD_PORT
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Direction, RouteKey, State

MAYBE_INBOUND: Final = (1 << 127).to_bytes(16, sys.byteorder)
"""The connection tracking label of flows that another node may have started, and that therefore get no replies from a
tunnel. Unlike the mark, it is a bit that other firewalls don't overwrite or route by."""

_UDP_HEADER_BYTES: Final = 8


class Leg(NamedTuple):
    """One direction of a flow that a peer has started, and where its packets have what the rules match."""

    load_client: Callable[[Network], bytes]
    load_server: Callable[[Network], bytes]
    server_route: RouteKey
    server_port: tuple[int, int]
    ping_types: Mapping[int, int]  # by IP version


REQUESTS: Final = Leg(
    load_client=nft.load_source,
    load_server=nft.load_destination,
    server_route=RouteKey.DESTINATION,
    server_port=nft.DESTINATION_PORT,
    ping_types={4: 8, 6: 128},
)
ANSWERS: Final = Leg(
    load_client=nft.load_destination,
    load_server=nft.load_source,
    server_route=RouteKey.SOURCE,
    server_port=nft.SOURCE_PORT,
    ping_types={4: 0, 6: 129},
)


def match_reply() -> bytes:
    """Return the conditions for a reply in a flow that this side is known to have started."""
    is_reply = nft.match_state(State.ESTABLISHED) + nft.match_direction(Direction.REPLY)
    return is_reply + nft.match_without_label(MAYBE_INBOUND)


def match_ping(overlay: Network, leg: Leg = REQUESTS) -> bytes:
    return nft.match_icmp(overlay) + nft.match_field(nft.ICMP_TYPE, leg.ping_types[overlay.version])


def list_own_ports(cluster_port: int, wireguard_port: int, leg: Leg = REQUESTS) -> Iterator[bytes]:
    """Yield the conditions for the flows that any node may start."""
    is_tcp = nft.match_protocol(socket.IPPROTO_TCP)
    is_udp = nft.match_protocol(socket.IPPROTO_UDP)
    yield is_tcp + nft.match_field(leg.server_port, cluster_port)
    yield is_udp + nft.match_field(leg.server_port, cluster_port)
    yield is_udp + nft.match_field(leg.server_port, wireguard_port)
    # Other nodes test their tunnel with an empty datagram, and reset it unless the kernel answers (tunnel_silence.py).
    is_empty = nft.match_field(nft.UDP_LENGTH, _UDP_HEADER_BYTES)
    yield is_udp + nft.match_field(leg.server_port, DISCARD_PORT) + is_empty
