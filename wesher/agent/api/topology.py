"""The mesh as other members see it: all of them for `wesher graph`, two for `wesher why`, and some for wesher-owner.

The queries go over gossip rather than through the tunnels, and only when an operator asks. Failed members are asked
too, since they may be alive and see this node. In a large mesh, `wesher graph` asks a different sample each time.

An answer counts as a member's only if it was sealed with the key in that member's certificate, where it has one. Names,
states and ages in it can't be verified, so they are passed on as received. Only the number of names is limited.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterable, Mapping
from contextlib import suppress
from random import Random
from typing import Any, Final

from privhelper.addressing import Address
from wesher.agent.api.status import STATE_NAMES
from wesher.agent.swim.event import ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.reports import TunnelReporter
from wesher.common.wire.extensions import Handshake, RulesReport, RulesRequest, TunnelReport, TunnelRequest
from wesher.common.wire.messages import NodeState
from wesher.common.wording.faults import Fault

MAX_CONCURRENT_QUERIES: Final = 32
"""A quarter of the streams that a node may dial at once. Reconnecting may take another quarter."""

QUERY_TIMEOUT_S: Final = 7.0
"""For all queries together. A command waits 10 s for the control socket. A member may need REPORT_TIMEOUT_S
(wire/view_query.py), on top of two round trips that take 2 s each between two slow links."""

MAX_VIEW_ENTRIES: Final = 1 << 16
"""For all views together: enough for a mesh of 256 members, at a cost of about a second of CPU time."""

MAX_UNKNOWN_NAMES: Final = 256
"""Names that other members see and this node doesn't. A partition causes some; an attacker can invent any number."""

_LIVE_STATES: Final = (NodeState.ALIVE, NodeState.SUSPECT)


class TopologyQuery:
    """Asks the members of `node` for their views. `reporter` provides this node's own report on a tunnel."""

    def __init__(self, node: Node, gossip: GossipTransport, reporter: TunnelReporter, rng: Random) -> None:
        self._node = node
        self._gossip = gossip
        self._reporter = reporter
        self._rng = rng
        self._running_query: asyncio.Task[dict[str, ViewQueryFinished]] | None = None

    async def query_members(self) -> dict[str, ViewQueryFinished]:
        """Return the members' views by name, within QUERY_TIMEOUT_S. Concurrent callers share one round of queries.

        The view of a member that didn't answer has a `failure`.
        """
        if self._running_query is None or self._running_query.done():
            self._running_query = asyncio.create_task(self._query_members())
        return await asyncio.shield(self._running_query)

    async def _query_members(self) -> dict[str, ViewQueryFinished]:
        chosen = self._select_members()
        found = {member.name: ViewQueryFinished(member.endpoint, "no answer in time") for member in chosen}
        slots = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

        async def query(member: Member) -> None:
            async with slots:
                found[member.name] = await self._gossip.query_member(member)

        queries = [asyncio.create_task(query(member)) for member in chosen]
        if queries:
            _, late = await asyncio.wait(queries, timeout=QUERY_TIMEOUT_S)
            for task in late:
                task.cancel()
        return found

    def _select_members(self) -> list[Member]:
        """Return the members to ask: live ones first, then failed ones, and only as many as MAX_VIEW_ENTRIES allows."""
        present = [member for member in self._node.members() if member.state is not NodeState.LEFT]
        others = [member for member in present if member.name != self._node.identity.name]
        self._rng.shuffle(others)
        others.sort(key=lambda member: not member.is_live)
        return others[: MAX_VIEW_ENTRIES // max(1, len(present))]

    async def query_ends(self, name: str, other: str, destination: Address | None = None) -> dict[str, Any]:
        """Return the answer to `wesher why`. `ends` holds the view of the member `name`, then that of `other`:

        name, addr    the reporting member, and the address at which this node's gossip reaches it (None if unknown)
        failure       the encoded fault if it didn't report, else an empty string
        state         the state in which it sees the other member; None if it doesn't know that member
        tunnel        the fields of `TunnelReport`; None for a Go node

        With a `destination`, `other` reports the ports that it opens there, and not on itself.
        """
        ends = self._query_end(name, other, None), self._query_end(other, name, destination)
        return {"ends": list(await asyncio.gather(*ends))}

    async def _query_end(self, name: str, other: str, destination: Address | None) -> dict[str, Any]:
        """Ask the member `name`, which may be this node, how it reaches `other`. Return one entry of `ends`."""
        members = {member.name: member for member in self._node.members()}
        if name not in members:
            return {"name": name, "addr": None, "failure": Fault.NOT_A_MEMBER.encode(), "state": None, "tunnel": None}
        endpoint = members[name].endpoint
        report: TunnelReport | None
        if name == self._node.identity.name:
            states = {member.name: member.state for member in members.values()}
            report, failure = await self._reporter.build_report(other, destination), ""
        else:
            view = ViewQueryFinished(endpoint, "no answer in time")
            with suppress(TimeoutError):
                async with asyncio.timeout(QUERY_TIMEOUT_S):
                    view = await self._gossip.query_member(members[name], TunnelRequest(other, destination))
            states = {entry.name: entry.state for entry in view.nodes}
            report, failure = view.tunnel, _encode_failure(view)
        return {
            "name": name,
            "addr": str(self._node.locate(members[name])),
            "failure": failure,
            "state": STATE_NAMES[states[other]] if other in states else None,
            "tunnel": report and _tunnel_report_to_json(report),
        }

    async def query_rules(self, names: Iterable[str]) -> dict[str, Any]:
        """Ask these members for their access rules, all at once. The answer is a `RulesReports`."""
        return {"members": list(await asyncio.gather(*map(self._query_rules, names)))}

    async def _query_rules(self, name: str) -> dict[str, Any]:
        report = None
        if (member := self._node.get_member(name)) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(QUERY_TIMEOUT_S):
                    report = (await self._gossip.query_member(member, RulesRequest(name))).rules
        member = self._node.get_member(name)  # it may have failed meanwhile
        is_live = member is not None and member.is_live
        return {"name": name, "is_live": is_live, "rules": report and rules_report_to_json(report)}


def build_graph(
    *,
    me: Member,
    members: Iterable[Member],
    own_handshakes: Iterable[Handshake],
    views: Mapping[str, ViewQueryFinished],
) -> dict[str, Any]:
    """Return the answer to `wesher graph`. `views` is keyed by the name of the member that was asked.

        from                the name of this node
        names               all names, sorted
        observers           {name, failure, sees, handshakes} for this node and each member that was asked
        not_asked           the number of members that weren't asked
        names_left_out      the number of names beyond MAX_UNKNOWN_NAMES

    `sees` and `handshakes` have one value for each of `names`. In `sees` it is a state, or None if the observer doesn't
    know that node. In `handshakes` it is an age in seconds, or None if there is no tunnel or no handshake yet. Either
    list is None as a whole if the observer didn't send it.
    """
    known = list(members)
    mine = ViewQueryFinished(
        me.endpoint, "", tuple(member.as_push_pull_entry() for member in known), tuple(own_handshakes)
    )
    rows = dict(views) | {me.name: mine}
    present = {member.name for member in known if member.state is not NodeState.LEFT}
    expected = present | rows.keys()
    seen = {entry.name for view in rows.values() for entry in view.nodes if entry.state in _LIVE_STATES}
    strangers = sorted(seen - expected)
    names = sorted({*expected, *strangers[:MAX_UNKNOWN_NAMES]})
    return {
        "from": me.name,
        "names": names,
        "observers": [_build_observer_entry(name, rows[name], names) for name in sorted(rows)],
        "not_asked": len(present - rows.keys()),
        "names_left_out": len(strangers[MAX_UNKNOWN_NAMES:]),
    }


def _build_observer_entry(name: str, view: ViewQueryFinished, names: list[str]) -> dict[str, Any]:
    sees = {entry.name: STATE_NAMES[entry.state] for entry in view.nodes}
    ages = None if view.handshakes is None else {tunnel.peer: tunnel.age for tunnel in view.handshakes}
    return {
        "name": name,
        "failure": _encode_failure(view),
        "sees": None if view.failure else [sees.get(other) for other in names],
        "handshakes": None if ages is None else [ages.get(other) for other in names],
    }


def _tunnel_report_to_json(report: TunnelReport) -> dict[str, Any]:
    return {
        "last_handshake_s": report.handshake_age,
        "rx_bytes": report.rx_bytes,
        "tx_bytes": report.tx_bytes,
        "missed_pings": report.missed_pings,
        "is_tcp_open": report.is_tcp_open,
        "source_ip": None if report.source_ip is None else str(report.source_ip),
        "refusal": report.refusal,
        "open_ports": None if report.open_ports is None else [*map(list, report.open_ports)],
    }


def rules_report_to_json(report: RulesReport) -> dict[str, Any]:
    """Return the report in the form of `ReportedRules` (rpc/rules_reports.py)."""
    digest, *owners = (base64.b64encode(one).decode("ascii") for one in (report.digest, *report.owners))
    routes = [{"subnet": str(route.subnet), "gateways": list(route.gateways)} for route in report.accept_routes]
    return {
        "digest": digest,
        "is_wide_open": report.is_wide_open,
        "has_guests": report.has_guests,
        "owners": owners,
        "unsigned": list(report.unsigned),
        "accept_routes": routes,
    }


def _encode_failure(view: ViewQueryFinished) -> str:
    """Return the encoded fault if a member didn't report, else an empty string."""
    return view.failure and (Fault.BAD_REPORT if view.is_unreadable else Fault.NO_REPORT).encode()
