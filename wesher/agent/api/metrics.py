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
from typing import Any, Final, NamedTuple

from wesher.agent.api.status import LIVE_STATES, STATE_NAMES
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.host.clock import monotonic
from wesher.common.wording.faults import read_fault

MIN_UPDATE_INTERVAL_S: Final = 1.0
"""How long a page is cached, so that strangers who request it can't keep the agent and the helper busy."""

_Sample = tuple[Mapping[str, str], float]
"""A sample's labels and its value."""


class _Metric(NamedTuple):
    name: str
    kind: str
    help_text: str
    samples: Iterable[_Sample]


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
    ignored_nodes           how many nodes this one ignores because they lack an owner's approval
    """
    errors = [({"reason": reason}, count) for reason, count in sorted(gossip_errors.items())]
    traversals = [({"result": result}, count) for result, count in punch_results.items()]
    # fmt: off
    metrics = [
        *_list_node_metrics(status),
        _Metric("wesher_gossip_queued_messages", "gauge", "Messages waiting to be gossiped.",
            [({}, queued_broadcasts)]),
        _Metric("wesher_gossip_errors_total", "counter", "Dropped gossip messages and other errors, by reason.",
            errors),
        _Metric("wesher_helper_requests_total", "counter", "Requests sent to the helper.",
            [({}, helper_requests)]),
        _Metric("wesher_helper_request_bytes_total", "counter", "Bytes sent to the helper in requests.",
            [({}, helper_request_bytes)]),
        _Metric("wesher_relayed_packets_total", "counter", "Packets relayed between nodes that have no direct path.",
            [({}, relayed_packets)]),
        _Metric("wesher_relayed_bytes_total", "counter", "Bytes relayed between nodes that have no direct path.",
            [({}, relayed_bytes)]),
        _Metric("wesher_nat_traversals_total", "counter", "Attempts at a direct path to a node behind NAT, by result.",
            traversals),
    ]
    # fmt: on

    peers = _select_peers(status["peers"], active_names, max_peers)
    metrics += _list_peer_metrics(peers, active_names, unix_time)
    has_owner = status["node"]["approved"] is not None
    if has_owner:
        metrics += _list_approval_metrics(status, ignored_nodes)
    if status["subnets"]:
        metrics.append(_build_gateway_metric(status))
    if status["routes"]:
        metrics.append(_build_health_metric(status["routes"]))

    lines: list[str] = []
    for metric in metrics:
        lines.extend(_format_metric(metric))
    return "".join(lines).encode("ascii", "replace")


def _list_node_metrics(status: Mapping[str, Any]) -> list[_Metric]:
    """Return the metrics about this node and the mesh as a whole that come from the `status`."""
    node = status["node"]
    mesh = status["mesh"]
    # fmt: off
    return [
        _Metric("wesher_info", "gauge", "Name and version of this node, including the build number.",
            [({"node": node["name"], "version": status["version"]}, 1)]),
        _Metric("wesher_members", "gauge", "Number of nodes in each gossip state, including this one.",
            [({"state": state}, mesh[state]) for state in STATE_NAMES.values()]),
        _Metric("wesher_problems", "gauge", "Number of problems that wesher status reports for this node.",
            [({}, len(status["problems"]))]),
        _Metric("wesher_hidden", "gauge", "1 if this node is behind NAT or a firewall and cannot accept connections.",
            [({}, int(node["hidden"]))]),
        _Metric("wesher_refused_members", "gauge",
            "Nodes refused a tunnel (peer) or a hosts entry (hosts), by reason.",
            _count_refusals(status["refused"])),
        _Metric("wesher_gossip_health_score", "gauge", "0 is healthy. 4 or more means too many probes go unanswered.",
            [({}, mesh["health_score"])]),
    ]
    # fmt: on


def _select_peers(
    peers: Iterable[Mapping[str, Any]], active_names: Collection[str], max_peers: int
) -> list[Mapping[str, Any]]:
    """Return the peers whose names may become labels: up to `max_peers` with valid names, those with a tunnel first."""
    valid_peers = [peer for peer in peers if is_valid_peer_name(peer["name"])]
    valid_peers.sort(key=lambda peer: peer["name"] not in active_names)
    return valid_peers[:max_peers]


def _list_peer_metrics(
    peers: Iterable[Mapping[str, Any]], active_names: Collection[str], unix_time: float
) -> list[_Metric]:
    """Return the metrics that have a sample per peer. Those about tunnels only cover the peers in `active_names`."""
    paths: list[_Sample] = []
    states: list[_Sample] = []
    round_trips: list[_Sample] = []
    handshakes: list[_Sample] = []
    received: list[_Sample] = []
    sent: list[_Sample] = []

    for peer in peers:
        labels = {"peer": peer["name"]}
        states.append((labels | {"state": peer["state"]}, 1))
        if peer["rtt_ms"] is not None:
            round_trips.append((labels, peer["rtt_ms"] / 1000))
        if peer["name"] not in active_names:
            continue

        if peer["state"] in LIVE_STATES and peer["path"]:
            paths.append((labels | {"path": peer["path"], "reason": peer["path_reason"]}, 1))
        handshakes.append((labels, _get_handshake_time(peer, unix_time)))
        received.append((labels, peer["rx_bytes"]))
        sent.append((labels, peer["tx_bytes"]))

    # fmt: off
    return [
        _Metric("wesher_peer_path", "gauge",
            "1 for the tunnel's path, direct or relayed, and a reason such as over_tcp.", paths),
        _Metric("wesher_peer_state", "gauge",
            "1 for the peer's gossip state: alive, suspect, failed or left.", states),
        _Metric("wesher_peer_round_trip_seconds", "gauge",
            "Round-trip time of the last gossip ping.", round_trips),
        _Metric("wesher_peer_last_handshake_timestamp_seconds", "gauge",
            "Unix time of the last handshake, or 0 if none.", handshakes),
        _Metric("wesher_peer_received_bytes_total", "counter",
            "Bytes received through the tunnel.", received),
        _Metric("wesher_peer_sent_bytes_total", "counter",
            "Bytes sent through the tunnel.", sent),
    ]
    # fmt: on


def _list_approval_metrics(status: Mapping[str, Any], ignored_nodes: int) -> list[_Metric]:
    """Return the metrics that only a mesh with an owner has."""
    unapproved_peers = [peer for peer in status["peers"] if peer["state"] in LIVE_STATES and not peer["approved"]]
    # fmt: off
    return [
        _Metric("wesher_approved", "gauge", "1 if an owner has approved this node.",
            [({}, int(status["node"]["approved"]))]),
        _Metric("wesher_unapproved_members", "gauge", "Other live nodes without an owner's approval, such as Go nodes.",
            [({}, len(unapproved_peers))]),
        _Metric("wesher_ignored_nodes", "gauge", "Nodes ignored for lack of an owner's approval (at most 3).",
            [({}, ignored_nodes)]),
    ]
    # fmt: on


def _build_gateway_metric(status: Mapping[str, Any]) -> _Metric:
    """Return the metric that shows whether each accepted subnet has a working gateway."""
    failed_names = {peer["name"] for peer in status["peers"] if peer["state"] == "failed"}
    samples: list[_Sample] = []
    for subnet in status["subnets"]:
        gateway = subnet["gateway"]
        is_up = gateway is not None and gateway not in failed_names
        samples.append(({"subnet": subnet["subnet"], "gateway": gateway or ""}, int(is_up)))

    help_text = "1 if the subnet's gateway is up, 0 if it has failed or there is none."
    return _Metric("wesher_subnet_gateway", "gauge", help_text, samples)


def _build_health_metric(routes: Iterable[Mapping[str, Any]]) -> _Metric:
    """Return the metric for those of this node's own subnets that have a health check."""
    samples: list[_Sample] = []
    for route in routes:
        if route["health_check"] is not None:
            is_healthy = route["failing_for_s"] is None
            samples.append(({"subnet": route["subnet"]}, int(is_healthy)))

    help_text = "1 if the health check for a subnet behind this node succeeds."
    return _Metric("wesher_subnet_healthy", "gauge", help_text, samples)


def _count_refusals(refused: Iterable[Mapping[str, str]]) -> list[_Sample]:
    """Count the refusals by reason.

    A member without a tunnel isn't counted a second time for its missing hosts entry.
    """
    counts: Counter[tuple[str, str]] = Counter()
    for refusal in refused:
        if refusal["peer_reason"]:
            counts["peer", _describe_reason(refusal["peer_reason"])] += 1
        else:
            counts["hosts", _describe_reason(refusal["hosts_reason"])] += 1

    samples: list[_Sample] = []
    for (part, reason), count in sorted(counts.items()):
        samples.append(({"part": part, "reason": reason}, count))
    return samples


def _describe_reason(reason: str) -> str:
    """Return the text of an encoded fault, with any node name removed."""
    diagnosis = read_fault(reason)
    anonymous_values = {**diagnosis.values, "name": "another member"}
    return diagnosis.fault(**anonymous_values).cause


def _get_handshake_time(peer: Mapping[str, Any], unix_time: float) -> int:
    """Return the Unix time of the last handshake, in WireGuard's whole seconds. The status only has its age."""
    age = peer["last_handshake_s"]
    return 0 if age is None else round(unix_time - age)


def _format_metric(metric: _Metric) -> Iterator[str]:
    """Yield the metric's header, and then a line for each sample."""
    name = metric.name
    yield f"# HELP {name} {metric.help_text}\n# TYPE {name} {metric.kind}\n"
    for labels, value in metric.samples:
        if labels:
            pairs = ",".join(f'{label}="{_escape_label_value(content)}"' for label, content in labels.items())
            yield f"{name}{{{pairs}}} {value}\n"
        else:
            yield f"{name} {value}\n"


def _escape_label_value(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
