"""Entries as rows, sentences and JSON. Rows and sentences are in this computer's time zone, and JSON is in UTC."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from wesher.common.config.expiry import format_expiry
from wesher.common.connections.entries import Connection, Gap, Visit
from wesher.common.wire.endpoint import Endpoint

CONNECTION_HEADINGS: Final = ("FROM", "TO", "RESULT", "COUNT", "FIRST", "LAST", "RULE")
VISIT_HEADINGS: Final = ("GUEST", "CONNECTED FROM", "FIRST", "LAST")
GAP_HEADINGS: Final = ("GAP FROM", "UNTIL", "CAUSE")

_PROTOCOLS: Final[dict[int, str]] = {
    socket.IPPROTO_TCP: "tcp",
    socket.IPPROTO_UDP: "udp",
    socket.IPPROTO_ICMP: "icmp",
    socket.IPPROTO_ICMPV6: "icmpv6",
}

_REASONS: Final = {
    # From the recorder
    "stopped": "the recorder was not running, as when a node has no access rules",
    "unfiltered": "the node has no access rules, so it records no connections",
    "interrupted": "a crash or a power cut may have lost the latest entries",
    "kernel": "the kernel could not count; see: sudo journalctl -u 'wesher-connections*'",
    "guests": "the guests' tunnels could not be read",
    "clock": "the clock was changed, so entries may have the wrong times",
    "reach": "a new guest could reach a network before the recorder knew of it",
    "disk": "the record could not be written",
    "full": "the record of that day had reached its size limit",
    "overflow": "too many different connections",
    "refusals": "too many different refusals, but no admitted connection is missing",
    # From a search
    "start": "the record does not go back that far",
    "unmanaged": "a node that runs by hand or in containers keeps no record",
    "damaged": "a file of the record is damaged",
    "exit": "where a guest goes through an exit is only recorded for the other nodes' known public addresses",
    "exempt": "wesher's own ports and the guests' DNS queries are not recorded",
    "results": "too many results; ask about fewer sources, or on the node itself",
    # From wesher-owner
    "unreachable": "the node could not be asked",
    "nologin": "this computer has no login for it; run there: sudo wesher connections",
    "skew": "its clock differs from this computer's, so its entries have other times",
    "unrouted": "it admitted no guest of a hub and didn't see their attempts, but no admitted connection is missing",
    "former": "it has left the mesh, and its record with it",
    "forgotten": "a node may have left the mesh with its record, and no other remembers who was in it then",
    "detour": "a gateway or an exit may have reached it at an address that isn't on record",
    "masquerade": "the source may have gone under the name of its hub or gateway; ask for that",
    "old": "its wesher is too old to keep a record",
}


def get_protocol_number(name: str) -> int:
    """Return the number of tcp or udp, or 0 for no name."""
    return {text: number for number, text in _PROTOCOLS.items()}.get(name, 0)


def format_time(seconds: int) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone():%Y-%m-%d %H:%M:%S}"


def conclude(nodes: str, since: int, until: int, connections: Sequence[Connection], gaps: Sequence[Gap]) -> str:
    """Return the sentences below the tables: what the answer covers, and what it means if nobody was admitted."""
    zone = datetime.fromtimestamp(until, UTC).astimezone().tzname()
    coverage = f"This covers {nodes} from {format_time(since)} to {format_time(until)} {zone}"
    coverage += ", apart from the gaps." if gaps else ", without a gap."
    if any(entry.is_admitted for entry in connections):
        return coverage
    if connections:
        coverage += " Every attempt above was refused."
    if any(gap.may_hide_admissions for gap in gaps):
        return f"{coverage} No such connection is on record, but there may have been one in a gap."
    return f"{coverage} No such connection was made through the mesh."


def to_json_period(since: int, until: int, *, is_complete: bool) -> dict[str, object]:
    return {"since": format_expiry(since), "until": format_expiry(until), "complete": is_complete}


def _name_protocol(number: int) -> str:
    return _PROTOCOLS.get(number, str(number))


def _describe_destination(entry: Connection) -> str:
    protocol = _name_protocol(entry.protocol)
    if entry.port:
        return f"{Endpoint(entry.destination, entry.port)}/{protocol}"
    return f"{entry.destination} protocol {protocol}"


def _describe_reason(gap: Gap) -> str:
    text = _REASONS.get(gap.reason, "a cause that only a later version of wesher knows")
    return f"from {gap.source or gap.address}: {text}" if gap.address else text


def describe_refusal(entry: Connection) -> str:
    """Return words such as `refused bob at 2027-01-05 09:12:40, on the way to 10.0.0.1:22/tcp`."""
    source = entry.source or entry.address
    return f"refused {source} at {format_time(entry.last)}, on the way to {_describe_destination(entry)}"


def to_row(entry: Connection | Visit | Gap) -> tuple[str, ...]:
    """Return the cells for the headings of the entry's type."""
    times = (format_time(entry.first), format_time(entry.last))
    if isinstance(entry, Gap):
        return (*times, _describe_reason(entry))

    source = str(entry.source or entry.address)
    if isinstance(entry, Visit):
        return (source, str(entry.endpoint), *times)
    result = "admitted" if entry.is_admitted else "refused"
    count = str(entry.count or "ongoing")
    return (source, _describe_destination(entry), result, count, *times, entry.rule or "-")


def to_public_json(entry: Connection | Visit | Gap) -> dict[str, object]:
    """Return the entry as --json and the journal have it (docs/reference/connections.md)."""
    fields: dict[str, object] = {
        "first": format_expiry(entry.first),
        "last": format_expiry(entry.last),
        "source": None if entry.source is None else entry.source.raw,
        "address": None if entry.address is None else str(entry.address),
    }
    if isinstance(entry, Gap):
        return {"type": "gap", **fields, "reason": entry.reason, "text": _describe_reason(entry)}
    if isinstance(entry, Visit):
        return {"type": "visit", **fields, "endpoint": str(entry.endpoint)}
    return {
        "type": "connection",
        **fields,
        "kind": entry.kind,
        "destination": str(entry.destination),
        "protocol": _name_protocol(entry.protocol),
        "port": entry.port or None,
        "admitted": entry.is_admitted,
        "rule": entry.rule or None,
        "count": entry.count,
    }
