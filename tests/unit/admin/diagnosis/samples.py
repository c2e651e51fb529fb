"""Sample answers of the daemon, from which the diagnosis starts."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

from wesher.admin.control.command_answers import Tunnel
from wesher.admin.diagnosis.probes import EndpointResult
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import read_reason

DESK: Any = {"name": "desk", "gossip_addr": "10.1.2.4:7946", "overlay_addr": "10.1.2.4"}


def make_hidden(answer: dict[str, Any]) -> dict[str, Any]:
    """Return the answer of a hidden node."""
    answer["node"] |= {"hidden": True, "gossip_addr": "10.9.9.9:7946"}
    return answer


HERE, THERE = Endpoint(ip_address("192.0.2.1"), 7946), Endpoint(ip_address("192.0.2.2"), 7946)
REPORT = Tunnel(
    last_handshake_s=5,
    rx_bytes=100,
    tx_bytes=100,
    missed_pings=0,
    is_tcp_open=True,
    source_ip=None,
    refusal=read_reason(""),
)
OUTER = EndpointResult(THERE, 0, True, True, None, 1480)
