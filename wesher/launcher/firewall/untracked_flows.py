"""Tell a server's packet from the start of an outgoing flow, if connection tracking doesn't know the flow.

Tracking only begins with the first access rule, and a client can also have its TCP connection forgotten. If the server
sends the next packet, it seems to have started the flow, and all that the client sends would pass as replies. So the
table of --allow (access_table.py) looks at such a packet's ports, and at the sockets that this host had at the start.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Final

from privhelper.netlink import Change
from wesher.common.host import nftables as nft
from wesher.common.host.nftables import Comparison, State
from wesher.common.host.socket_table import FIRST_EPHEMERAL_PORT, list_sockets

_TCP_SET: Final = "tcp_servers"
_UDP_SET: Final = "udp_servers"
SET_NAMES: Final = frozenset({_TCP_SET, _UDP_SET})

_UDP_TIMEOUT_MS: Final = 300_000
"""A UDP client can look like a server, so the guess is only made until every stream has had time to send a packet.
Tracking itself forgets a stream after two minutes of silence."""

_PORTS_PER_BATCH: Final = 2048  # half of what fits into one message
_TCP_SYN: Final = 2


def list_server_conditions() -> list[bytes]:
    """Return the alternative conditions under which a packet that seems to start an outgoing flow is a server's."""
    is_first = nft.match_state(State.NEW)
    is_midstream = is_first + nft.match_protocol(socket.IPPROTO_TCP) + nft.match_other_tcp_flags(_TCP_SYN, _TCP_SYN)
    is_first_datagram = is_first + nft.match_protocol(socket.IPPROTO_UDP)
    is_for_client = nft.match_field(nft.DESTINATION_PORT, FIRST_EPHEMERAL_PORT, Comparison.AT_LEAST)
    return [
        is_midstream + nft.match_field(nft.SOURCE_PORT, FIRST_EPHEMERAL_PORT - 1, Comparison.AT_MOST),
        is_midstream + nft.match_field_in_set(nft.SOURCE_PORT, _TCP_SET),
        is_first_datagram + nft.match_field_in_set(nft.SOURCE_PORT, _UDP_SET) + is_for_client,
    ]


def list_server_batches(table: str) -> Iterator[list[Change]]:
    """Yield the changes that add this host's servers to the table's sets, in batches that each fit into one message.

    UDP sockets only count if the table has no rules yet, because the flows of later ones have been tracked all along.
    Raises OSError.
    """
    tcp_ports = {entry.port for entry in list_sockets("tcp") if entry.is_waiting and entry.port >= FIRST_EPHEMERAL_PORT}
    udp_ports = set()
    if not nft.read_chain_names(table):
        # Some servers, such as iperf3, connect their socket to the client.
        udp_ports = {
            entry.port for entry in list_sockets("udp") if entry.is_waiting or entry.port < FIRST_EPHEMERAL_PORT
        }

    yield [
        nft.add_port_set(table, _TCP_SET, set_id=0),
        nft.add_port_set(table, _UDP_SET, set_id=1, timeout_ms=_UDP_TIMEOUT_MS),
    ]
    for name, ports in ((_TCP_SET, sorted(tcp_ports)), (_UDP_SET, sorted(udp_ports))):
        for start in range(0, len(ports), _PORTS_PER_BATCH):
            yield [nft.fill_port_set(table, name, ports[start : start + _PORTS_PER_BATCH])]
