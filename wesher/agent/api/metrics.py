"""The answer to `GET /metrics`, in Prometheus' text format 0.0.4.

Prometheus' client library isn't used, because every agent would keep it in memory for the sake of this one page.

Members choose their own names, so the labels are bounded:

    length     a name becomes a label only if it is valid for a peer: up to 64 printable ASCII characters
    number     a page has at most `--max-peers` names, those with a tunnel first
    reasons    a reason never contains a name
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Final

from wesher.agent.api.status import LIVE_STATES, STATE_NAMES
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.host.clock import monotonic
from wesher.common.wording.faults import read_fault

MIN_UPDATE_INTERVAL_S: Final = 1.0
"""How long a page is cached, so that strangers who request it can't keep the agent and the helper busy."""

_Sample = tuple[Mapping[str, str], float]
_Metric = tuple[str, str, str, Iterable[_Sample]]
"""Name, type, help text and samples. A sample is its labels and its value."""


class MetricsPage:
    """Caches the page that `make_page` returns for MIN_UPDATE_INTERVAL_S."""

    def __init__(self, make_page: Callable[[], Awaitable[bytes]]) -> None:
        self._make_page = make_page
        self._lock = asyncio.Lock()
        self._page = b""
        self._made_at = -inf

    async def get(self) -> bytes:
        """Return the page, rebuilding it if it is stale. Concurrent requests share one rebuild."""
        async with self._lock:
            if monotonic() - self._made_at >= MIN_UPDATE_INTERVAL_S:
                self._page = await self._make_page()
                self._made_at = monotonic()
        return self._page


def format_metrics(
    status: Mapping[str, Any],
    *,
    unix_time: float,
    active_names: Collection[str],
    max_peers: int,
    queued_broadcasts: int,
    gossip_errors: Mapping[str, int],
    helper_requests: int,
    helper_request_bytes: int,
    relayed_packets: int,
    relayed_bytes: int,
    punch_results: Mapping[str, int] = {},
    ignored_nodes: int = 0,
) -> bytes:
    """Return the metrics in Prometheus' text format.

    status                  the result of `build_status` at `unix_time`
    active_names            the members that have a tunnel
    gossip_errors           the counts of dropped messages and other errors, by reason
    punch_results           the counts of attempts at NAT traversal, by result
    ignored_nodes           how many nodes this one ignores because its owners haven't approved them
    """
    mesh = status["mesh"]
    names = [peer for peer in status["peers"] if is_valid_peer_name(peer["name"])]
    peers = sorted(names, key=lambda peer: peer["name"] not in active_names)[:max_peers]
    tunnels = [peer for peer in peers if peer["name"] in active_names]
    # fmt: off
    metrics: tuple[_Metric, ...] = (
        ("wesher_info", "gauge", "Name and version of this node, including the build number.",
            [({"node": status["node"]["name"], "version": status["version"]}, 1)]),
        ("wesher_members", "gauge", "Number of nodes in each gossip state, including this one.",
            [({"state": state}, mesh[state]) for state in STATE_NAMES.values()]),
        ("wesher_problems", "gauge", "Number of problems that wesher status reports for this node.",
            [({}, len(status["problems"]))]),
        ("wesher_hidden", "gauge", "1 if this node is behind NAT or a firewall and cannot accept connections.",
            [({}, int(status["node"]["hidden"]))]),
        ("wesher_refused_members", "gauge", "Nodes refused a tunnel (peer) or a hosts entry (hosts), by reason.",
            _count_refusals(status["refused"])),
        ("wesher_gossip_health_score", "gauge", "0 is healthy. 4 or more means too many probes go unanswered.",
            [({}, mesh["health_score"])]),
        ("wesher_gossip_queued_messages", "gauge", "Messages waiting to be gossiped.",
            [({}, queued_broadcasts)]),
        ("wesher_gossip_errors_total", "counter", "Dropped gossip messages and other errors, by reason.",
            [({"reason": reason}, count) for reason, count in sorted(gossip_errors.items())]),
        ("wesher_helper_requests_total", "counter", "Requests sent to the helper.",
            [({}, helper_requests)]),
        ("wesher_helper_request_bytes_total", "counter", "Bytes sent to the helper in requests.",
            [({}, helper_request_bytes)]),
        ("wesher_relayed_packets_total", "counter", "Packets relayed between nodes that have no direct path.",
            [({}, relayed_packets)]),
        ("wesher_relayed_bytes_total", "counter", "Bytes relayed between nodes that have no direct path.",
            [({}, relayed_bytes)]),
        ("wesher_nat_traversals_total", "counter", "Attempts at a direct path to a node behind NAT, by result.",
            [({"result": result}, count) for result, count in punch_results.items()]),
        ("wesher_peer_path", "gauge", "1 for the tunnel's path, direct or relayed, and a reason such as over_tcp.",
            [({"peer": peer["name"], "path": peer["path"], "reason": peer["path_reason"]}, 1)
             for peer in peers if peer["name"] in active_names and peer["state"] in LIVE_STATES and peer["path"]]),
        ("wesher_peer_state", "gauge", "1 for the peer's gossip state: alive, suspect, failed or left.",
            [({"peer": peer["name"], "state": peer["state"]}, 1) for peer in peers]),
        ("wesher_peer_round_trip_seconds", "gauge", "Round-trip time of the last gossip ping.",
            [({"peer": peer["name"]}, peer["rtt_ms"] / 1000) for peer in peers if peer["rtt_ms"] is not None]),
        ("wesher_peer_last_handshake_timestamp_seconds", "gauge", "Unix time of the last handshake, or 0 if none.",
            [({"peer": peer["name"]}, _get_handshake_time(peer, unix_time)) for peer in tunnels]),
        ("wesher_peer_received_bytes_total", "counter", "Bytes received through the tunnel.",
            [({"peer": peer["name"]}, peer["rx_bytes"]) for peer in tunnels]),
        ("wesher_peer_sent_bytes_total", "counter", "Bytes sent through the tunnel.",
            [({"peer": peer["name"]}, peer["tx_bytes"]) for peer in tunnels]),
    )
    if status["node"]["approved"] is not None:
        live = [peer for peer in status["peers"] if peer["state"] in ("alive", "suspect")]
        metrics += (
            ("wesher_approved", "gauge", "1 if an owner has approved this node.",
                [({}, int(status["node"]["approved"]))]),
            ("wesher_unapproved_members", "gauge", "Other live nodes without an owner's approval, such as Go nodes.",
                [({}, sum(not peer["approved"] for peer in live))]),
            ("wesher_ignored_nodes", "gauge", "Nodes ignored for lack of an owner's approval (at most 3).",
                [({}, ignored_nodes)]),
        )
    if status["subnets"]:
        gone = {None, *(peer["name"] for peer in status["peers"] if peer["state"] == "failed")}
        metrics += (
            ("wesher_subnet_gateway", "gauge", "1 if the subnet's gateway is up, 0 if it has failed or there is none.",
                [({"subnet": one["subnet"], "gateway": one["gateway"] or ""}, int(one["gateway"] not in gone))
                 for one in status["subnets"]]),
        )
    if status["routes"]:
        metrics += (
            ("wesher_subnet_healthy", "gauge", "1 if the health check for a subnet behind this node succeeds.",
                [({"subnet": one["subnet"]}, int(one["failing_for_s"] is None))
                 for one in status["routes"] if one["health_check"] is not None]),
        )
    # fmt: on
    return "".join(line for metric in metrics for line in _format_metric(*metric)).encode("ascii", "replace")


def _count_refusals(refused: Iterable[Mapping[str, str]]) -> list[_Sample]:
    """Count the refusals by reason.

    A member without a tunnel isn't counted a second time for its missing hosts entry.
    """
    found = Counter(
        (
            "peer" if refusal["peer_reason"] else "hosts",
            _describe_reason(refusal["peer_reason"] or refusal["hosts_reason"]),
        )
        for refusal in refused
    )
    return [({"part": part, "reason": reason}, count) for (part, reason), count in sorted(found.items())]


def _describe_reason(reason: str) -> str:
    """Return the text of an encoded fault, with any node name removed."""
    found = read_fault(reason)
    return found.fault(**{**found.values, "name": "another member"}).cause


def _get_handshake_time(peer: Mapping[str, Any], unix_time: float) -> int:
    """Return the Unix time of the last handshake, in WireGuard's whole seconds. The status only has its age."""
    age = peer["last_handshake_s"]
    return 0 if age is None else round(unix_time - age)


def _format_metric(name: str, kind: str, text: str, samples: Iterable[_Sample]) -> Iterator[str]:
    yield f"# HELP {name} {text}\n# TYPE {name} {kind}\n"
    for labels, value in samples:
        pairs = ",".join(f'{label}="{_escape_label_value(content)}"' for label, content in labels.items())
        yield f"{name}{{{pairs}}} {value}\n" if pairs else f"{name} {value}\n"


def _escape_label_value(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
