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

from privhelper.bounds import Address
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
        """Ask the selected members for their views, a few at a time, and give up on the rest after QUERY_TIMEOUT_S."""
        chosen = self._select_members()
        # Each member starts out as timed out, and its query overwrites that when it finishes.
        views = {member.name: ViewQueryFinished(member.endpoint, "no answer in time") for member in chosen}
        slots = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

        async def query(member: Member) -> None:
            async with slots:
                views[member.name] = await self._gossip.query_member(member)

        queries = [asyncio.create_task(query(member)) for member in chosen]
        if queries:
            _, late = await asyncio.wait(queries, timeout=QUERY_TIMEOUT_S)
            for task in late:
                task.cancel()
        return views

    def _select_members(self) -> list[Member]:
        """Return the members to ask: live ones first, then failed ones, and only as many as MAX_VIEW_ENTRIES allows."""
        present = [member for member in self._node.members() if member.state is not NodeState.LEFT]
        candidates = [member for member in present if member.name != self._node.identity.name]
        self._rng.shuffle(candidates)
        candidates.sort(key=lambda member: not member.is_live)

        entries_per_view = max(1, len(present))
        return candidates[: MAX_VIEW_ENTRIES // entries_per_view]

    async def query_ends(self, name: str, other: str, destination: Address | None = None) -> dict[str, Any]:
        """Return the answer to `wesher why`. `ends` holds the view of the member `name`, then that of `other`:

        name, addr    the reporting member, and the address at which this node's gossip reaches it (None if unknown)
        failure       the encoded fault if it didn't report, else an empty string
        state         the state in which it sees the other member; None if it doesn't know that member
        tunnel        the fields of `TunnelReport`; None for a Go node

        With a `destination`, `other` reports the ports that it opens there, and not on itself.
        """
        ends = await asyncio.gather(self._query_end(name, other, None), self._query_end(other, name, destination))
        return {"ends": list(ends)}

    async def _query_end(self, name: str, other: str, destination: Address | None) -> dict[str, Any]:
        """Ask the member `name`, which may be this node, how it reaches `other`. Return one entry of `ends`."""
        members = {member.name: member for member in self._node.members()}
        if name not in members:
            return {"name": name, "addr": None, "failure": Fault.NOT_A_MEMBER.encode(), "state": None, "tunnel": None}

        report: TunnelReport | None
        if name == self._node.identity.name:
            states = {member.name: member.state for member in members.values()}
            report = await self._reporter.build_report(other, destination)
            failure = ""
        else:
            view = await self._query_in_time(members[name], TunnelRequest(other, destination))
            states = {entry.name: entry.state for entry in view.nodes}
            report = view.tunnel
            failure = _encode_failure(view)

        return {
            "name": name,
            "addr": str(self._node.locate(members[name])),
            "failure": failure,
            "state": STATE_NAMES[states[other]] if other in states else None,
            "tunnel": None if report is None else _tunnel_report_to_json(report),
        }

    async def query_rules(self, names: Iterable[str]) -> dict[str, Any]:
        """Ask these members for their access rules, all at once. The answer is a `RulesReports`."""
        queries = [self._query_rules(name) for name in names]
        return {"members": list(await asyncio.gather(*queries))}

    async def _query_rules(self, name: str) -> dict[str, Any]:
        """Ask one member for its access rules. In the result, `rules` is None if it is unknown or hasn't sent any."""
        rules = None
        member = self._node.get_member(name)
        if member is not None:
            view = await self._query_in_time(member, RulesRequest(name))
            if view.rules is not None:
                rules = rules_report_to_json(view.rules)

        member = self._node.get_member(name)  # it may have failed meanwhile
        is_live = member is not None and member.is_live
        return {"name": name, "is_live": is_live, "rules": rules}

    async def _query_in_time(self, member: Member, request: TunnelRequest | RulesRequest) -> ViewQueryFinished:
        """Return the member's answer to `request`, or a failure after QUERY_TIMEOUT_S."""
        view = ViewQueryFinished(member.endpoint, "no answer in time")
        with suppress(TimeoutError):
            async with asyncio.timeout(QUERY_TIMEOUT_S):
                view = await self._gossip.query_member(member, request)
        return view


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
    known_members = list(members)
    own_entries = tuple(member.as_push_pull_entry() for member in known_members)
    own_view = ViewQueryFinished(me.endpoint, nodes=own_entries, handshakes=tuple(own_handshakes))
    all_views = {**views, me.name: own_view}

    member_names = {member.name for member in known_members if member.state is not NodeState.LEFT}
    observer_names = set(all_views)
    known_names = member_names | observer_names

    # Other members may list live nodes that this one doesn't know. A hostile member could invent any number of names,
    # so only MAX_UNKNOWN_NAMES are shown.
    unknown_names = sorted(_list_live_names(all_views.values()) - known_names)
    shown_unknown_names = unknown_names[:MAX_UNKNOWN_NAMES]
    names = sorted(known_names.union(shown_unknown_names))

    return {
        "from": me.name,
        "names": names,
        "observers": [_build_observer_entry(name, all_views[name], names) for name in sorted(observer_names)],
        "not_asked": len(member_names - observer_names),
        "names_left_out": len(unknown_names) - len(shown_unknown_names),
    }


def _list_live_names(views: Iterable[ViewQueryFinished]) -> set[str]:
    """Return the names that are alive or suspect in any of the `views`."""
    names: set[str] = set()
    for view in views:
        names.update(entry.name for entry in view.nodes if entry.state in _LIVE_STATES)
    return names


def _build_observer_entry(name: str, view: ViewQueryFinished, names: list[str]) -> dict[str, Any]:
    """Return the entry of `observers` for the member `name`, with a state and a handshake age for each of `names`."""
    sees = None
    if not view.failure:
        states = {entry.name: STATE_NAMES[entry.state] for entry in view.nodes}
        sees = [states.get(other) for other in names]

    handshakes = None
    if view.handshakes is not None:
        ages = {tunnel.peer: tunnel.age for tunnel in view.handshakes}
        handshakes = [ages.get(other) for other in names]
    return {"name": name, "failure": _encode_failure(view), "sees": sees, "handshakes": handshakes}


def _tunnel_report_to_json(report: TunnelReport) -> dict[str, Any]:
    open_ports = None
    if report.open_ports is not None:
        open_ports = [list(ports) for ports in report.open_ports]
    return {
        "last_handshake_s": report.handshake_age,
        "rx_bytes": report.rx_bytes,
        "tx_bytes": report.tx_bytes,
        "missed_pings": report.missed_pings,
        "is_tcp_open": report.is_tcp_open,
        "source_ip": None if report.source_ip is None else str(report.source_ip),
        "refusal": report.refusal,
        "open_ports": open_ports,
    }


def rules_report_to_json(report: RulesReport) -> dict[str, Any]:
    """Return the report in the form of `ReportedRules` (rpc/rules_reports.py)."""
    digest = base64.b64encode(report.digest).decode("ascii")
    owners = [base64.b64encode(key).decode("ascii") for key in report.owners]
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
    if not view.failure:
        return ""
    fault = Fault.BAD_REPORT if view.is_unreadable else Fault.NO_REPORT
    return fault.encode()
