"""The command `wesher status`. Problems come first, followed by the nodes that have one."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import click

from wesher.admin.control.answers import ListedPeer, ListedRoute, ListedSubnet, NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.control.public_answers import PublicPeer, PublicStatus
from wesher.admin.diagnosis.paths import summarize_path
from wesher.admin.diagnosis.status import Details, read_details, read_settings_problems, read_status
from wesher.admin.diagnosis.status_faults import find_admission_fault, is_peer_degraded, list_stale_tunnels
from wesher.admin.guests.listing import GuestList, read_guest_list
from wesher.cli.options import pass_daemon
from wesher.cli.tables import DEGRADED_URGENCY, URGENCY, format_age, format_ranked_table, tabulate_guests
from wesher.cli.terminal import render, show_text
from wesher.common.config.options import NO_RULES
from wesher.common.findings import Severity
from wesher.common.host.root_calls import RootCall
from wesher.common.output.messages import ProblemFound, warn
from wesher.common.parsing.bounded_json import to_json
from wesher.common.waiting import pause
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import (
    Colour,
    Line,
    Name,
    abbreviate_list,
    colour_lines,
    fold,
    format_duration,
    format_size,
    wrap,
)

REDRAW_INTERVAL_S: Final = 2.0  # for `status --watch`

_LIVE: Final = ("alive", "suspect")

_STATUS_COLUMNS: Final = ("NODE", "STATE", "ADDRESS", "PATH", "HANDSHAKE", "RX", "TX", "RTT")
_STATUS_PRIORITY: Final = ("NODE", "STATE", "HANDSHAKE", "ADDRESS", "RTT", "RX", "TX", "PATH")
_PUBLIC_STATUS_COLUMNS: Final = ("NODE", "STATE", "ADDRESS", "PATH", "HANDSHAKE", "RTT")
_PUBLIC_STATUS_PRIORITY: Final = ("NODE", "STATE", "ADDRESS", "HANDSHAKE", "RTT", "PATH")

_SUBNETS_COLUMNS: Final = ("SUBNET", "GATEWAY", "OTHER GATEWAYS")
_ROUTES_COLUMNS: Final = ("ADVERTISED SUBNET", "HEALTH CHECK", "RESULT")
_WAITING_COLUMNS: Final = ("WAITING FOR APPROVAL", "FROM", "SINCE")
_GUESTS_PRIORITY: Final = ("GUEST", "HANDSHAKE", "ADDRESS", "MAY REACH", "ENDPOINT")


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@click.option(
    "--check",
    is_flag=True,
    help="Test the tunnels, print any problems with their fixes, and exit with status 4 if there are any.",
)
@click.option("--watch", is_flag=True, help="Refresh every two seconds until you press Ctrl-C.")
@pass_daemon
def status(*, as_json: bool, check: bool, watch: bool, daemon: Daemon) -> None:
    """Problems and refused nodes are listed first, followed by subnet routes, peers, nodes that wait for
    approval and, for root, guests.

    STATE and RTT come from gossip. A node that has failed has no path, though a recent HANDSHAKE shows that its tunnel
    still works. In that column, `idle` means that the tunnel is ready but unused, and `never` that the peer has not
    answered. A narrow terminal drops columns.

    --check also tests idle tunnels, which can take half a minute if some nodes don't answer.

    Any user can run this. It takes root or the agent's group to see keys, endpoints, traffic and the details of most
    problems, and to use --check. Exits with status 3 if the daemon is not running.
    """
    if watch:
        if check or as_json:
            raise click.UsageError("--watch cannot be used with --check or --json; pass only one of them")
        if not sys.stdout.isatty():
            raise click.UsageError("--watch needs a terminal; run the command without it")
        _watch_status(daemon)
    elif check:
        _run_health_check(daemon, as_json=as_json)
    elif as_json:
        drop_root(daemon, RootCall.LIST_GUESTS)
        answer = to_json(read_status(daemon))
        guests = read_guest_list().guests
        if guests is not None:
            answer["guests"] = [guest.to_json() for guest in guests]
        show_text(json.dumps(answer, indent=2))
    else:
        show_text(_render_status(daemon))


def _render_status(daemon: Daemon) -> str:
    """Return the output of `wesher status`, laid out for the terminal."""
    settings_problems = read_settings_problems(daemon)
    drop_root(daemon, RootCall.LIST_GUESTS, RootCall.INSPECT_SETTINGS)  # --watch comes here again

    status = read_status(daemon)
    details = read_details(status, daemon)._replace(problems=settings_problems)
    if not isinstance(status, NodeStatus):  # the public view
        return render(status, partial(format_status, access_rules=details.access_rules, problems=details.problems))
    return render(status, partial(_format_full_status, details=details, guest_list=read_guest_list()))


def _is_advertised_here(accepted: ListedSubnet, status: NodeStatus | PublicStatus) -> bool:
    return any(route.subnet.overlaps(accepted.subnet) for route in status.routes)


def _format_waiting(status: NodeStatus, max_width: int | None) -> Iterator[Line]:
    """Yield the table of the nodes that wait for approval, and how to approve one.

    The fingerprints are left out on purpose: an owner who copied one from here, rather than from the node itself, might
    approve an impostor.
    """
    if not status.waiting:
        return

    rows = []
    for node in status.waiting:
        cells = (str(node.name), str(node.source), format_duration(node.since_s))
        rows.append((URGENCY["alive"], cells))
    yield from format_ranked_table(
        _WAITING_COLUMNS, by_priority=_WAITING_COLUMNS, ranked_rows=rows, max_width=max_width
    )

    hint = (
        "anyone with the cluster key can ask; to approve a node, get its fingerprint from `wesher join` or `wesher "
        "status` on that node, and run: wesher-owner approve NAME FINGERPRINT"
    )
    yield from wrap(hint, max_width)


def _format_full_status(
    status: NodeStatus, max_width: int | None, *, details: Details, guest_list: GuestList
) -> Iterator[Line]:
    """Yield the lines of `format_status`, followed by what the public view lacks: approvals, warnings about subnets,
    and this node's guests."""
    yield from format_status(
        status, max_width, access_rules=details.access_rules, admitted=details.admitted, problems=details.problems
    )
    if details.approval:
        yield from wrap(f"another owner can approve this node too, with: wesher-owner {details.approval}", max_width)
    yield from _format_waiting(status, max_width)
    for finding in details.subnets:
        if finding.severity is Severity.WARNING:
            yield from colour_lines(wrap(f"warning: {finding.text}", max_width), Colour.DOUBTFUL)
        else:
            yield from wrap(finding.text, max_width)

    if guest_list.guests:
        headings, *rows = tabulate_guests(guest_list.guests)
        ranked_rows = [(URGENCY["alive"], row) for row in rows]
        yield from format_ranked_table(headings, _GUESTS_PRIORITY, ranked_rows, max_width)
    if guest_list.problem:
        yield from _format_problem(f"problem: {adapt_commands(guest_list.problem)}", max_width)


def _run_health_check(daemon: Daemon, *, as_json: bool) -> None:
    """Print the findings of `status --check`, and exit with status 4 if any of them is a problem."""
    from wesher.admin.diagnosis.checkup import check_health  # noqa: PLC0415 - would slow down every other status

    checkup = check_health(daemon)
    problems = [finding.text for finding in checkup.problems]
    warnings = [finding.text for finding in checkup.warnings]
    if as_json:
        click.echo(json.dumps({"degraded": problems, "warnings": warnings}))
    else:
        for problem in problems:
            show_text(render(problem, _format_problem))
        for warning in warnings:
            warn(warning)
    if problems:
        sys.exit(ProblemFound.exit_status)


def _format_problem(text: str, max_width: int | None) -> Iterator[Line]:
    return colour_lines(wrap(text, max_width), Colour.WRONG)


def _watch_status(daemon: Daemon) -> None:
    """Redraw the status until Ctrl-C. If the first query fails, the error is raised; later errors are displayed."""
    text = _render_status(daemon)
    try:
        while True:
            click.clear()
            show_text(text)
            pause(REDRAW_INTERVAL_S)
            try:
                text = _render_status(daemon)
            except (DaemonNotRunning, ControlSocketError) as error:  # the daemon may be restarting
                text = str(error)
    except KeyboardInterrupt:
        pass


def format_status(
    status: NodeStatus | PublicStatus,
    max_width: int | None = None,
    *,
    access_rules: str = "",
    admitted: str = "",
    problems: Sequence[str] = (),
) -> Iterator[Line]:
    """Yield the lines of `wesher status`: this node, the mesh, problems, refused nodes, subnets and peers. `max_width`
    is the terminal's width, or None if there is no terminal. `access_rules` is the value of --allow, and
    `admitted` names the guests to which it opens a port. `problems` are those that the agent doesn't know of."""
    yield from fold(_describe_own_node(status), max_width)
    mesh = status.mesh
    total = mesh.alive + mesh.suspect + mesh.failed + mesh.left
    yield f"mesh of {total}: {mesh.alive} alive, {mesh.suspect} suspect, {mesh.failed} failed, {mesh.left} left"

    if access_rules:
        yield from _format_access_rules(access_rules, max_width)
    if admitted:
        yield from wrap(f"admitted guests: {admitted}", max_width)

    for problem in (*problems, *_list_problems(status)):
        yield from _format_problem(f"problem: {problem}", max_width)
    max_names = None if max_width is None else 8  # only a terminal gets shortened lists of refused nodes
    for text in _describe_refusals(status, max_names):
        yield from _format_problem(text, max_width)

    if status.routes:
        routes = [_make_route_row(route) for route in status.routes]
        yield from format_ranked_table(
            _ROUTES_COLUMNS, by_priority=_ROUTES_COLUMNS, ranked_rows=routes, max_width=max_width
        )
    if status.subnets:
        subnets = [_make_subnet_row(accepted, status) for accepted in status.subnets]
        yield from format_ranked_table(
            _SUBNETS_COLUMNS, by_priority=_SUBNETS_COLUMNS, ranked_rows=subnets, max_width=max_width
        )
    yield from _format_peers(status, max_width)


def _describe_own_node(status: NodeStatus | PublicStatus) -> list[str]:
    """Return the status's first line, in the parts between which it may be folded."""
    node = status.node
    parts = [f"{node.name}  {node.overlay_addr} on {node.interface}", f"({node.backend}, port {node.wireguard_port})"]
    if node.hidden:
        parts.append(" behind NAT or a firewall")
    elif isinstance(status, NodeStatus):
        parts.append(f" gossip {status.node.gossip_addr}")
    parts.append(f" up {format_duration(node.uptime_s)}")
    return parts


def _format_access_rules(access_rules: str, max_width: int | None) -> Iterator[Line]:
    text = "no port is open" if access_rules == NO_RULES else access_rules
    parts = re.split("(?<=,)", f"access rules: {text}")  # a line may end after any comma
    return fold(parts, max_width, separator="")


def _format_peers(status: NodeStatus | PublicStatus, max_width: int | None) -> Iterator[Line]:
    if isinstance(status, NodeStatus):
        rows = [(_rank_peer(peer, status), _make_peer_row(peer, status)) for peer in status.peers]
        return format_ranked_table(_STATUS_COLUMNS, _STATUS_PRIORITY, rows, max_width)
    rows = [(URGENCY[peer.state], _make_public_peer_row(peer)) for peer in status.peers]
    return format_ranked_table(_PUBLIC_STATUS_COLUMNS, _PUBLIC_STATUS_PRIORITY, rows, max_width)


def _list_problems(status: NodeStatus | PublicStatus) -> list[Diagnosis]:
    """Return the daemon's problems, and one more if any tunnels lack a recent handshake."""
    if not isinstance(status, NodeStatus):  # one line stands for all the problems that are withheld
        problem_by_fault = {problem.fault: problem for problem in status.problems}
        return list(problem_by_fault.values())

    problems = list(status.problems)
    if not find_admission_fault(status):
        stale_tunnels = list_stale_tunnels(status)
        if stale_tunnels:
            problems.append(Fault.NO_HANDSHAKE(names=abbreviate_list(stale_tunnels)))
    return problems


def _rank_peer(peer: ListedPeer, status: NodeStatus) -> int:
    """Return a peer's urgency. A live one is degraded if `status --check` would name it, or if its tunnel was tried and
    never completed a handshake."""
    has_problem = is_peer_degraded(peer) or _format_handshake(peer, status) == "never"
    if peer.state == "alive" and has_problem:
        return DEGRADED_URGENCY
    return URGENCY[peer.state]


def _describe_refusals(status: NodeStatus | PublicStatus, max_names: int | None) -> Iterator[str]:
    """Yield a line per reason for denying nodes a tunnel or a hosts entry."""
    names_by_reason: dict[tuple[str, str], list[Name]] = {}
    for refusal in status.refused:
        what = "tunnel to" if refusal.peer_reason else "hosts line for"
        reason = str(refusal.peer_reason or refusal.hosts_reason)
        names_by_reason.setdefault((what, reason), []).append(refusal.name)

    for (what, reason), names in names_by_reason.items():
        limit = max_names or len(names)
        yield f"no {what} {abbreviate_list(names, limit)}: {reason}"


def _make_route_row(route: ListedRoute) -> tuple[int, tuple[str, ...]]:
    """Return the urgency and the row of a subnet that this node advertises."""
    if route.health_check is None:
        return URGENCY["alive"], (str(route.subnet), "-", "-")
    if route.failing_for_s is None:
        return URGENCY["alive"], (str(route.subnet), str(route.health_check), "ok")
    result = f"failing for {format_duration(route.failing_for_s)}"
    return URGENCY["failed"], (str(route.subnet), str(route.health_check), result)


def _make_subnet_row(accepted: ListedSubnet, status: NodeStatus | PublicStatus) -> tuple[int, tuple[str, ...]]:
    """Return the urgency and the row of an accepted subnet."""
    subnet = str(accepted.subnet)
    if accepted.gateway is None:
        if _is_advertised_here(accepted, status):
            return URGENCY["alive"], (subnet, "this node", "-")
        absence = "-" if accepted.absent_gateway is None else f"{accepted.absent_gateway} (down)"
        return URGENCY["failed"], (subnet, "none", absence)

    states = {peer.name: peer.state for peer in status.peers}
    faults = _list_gateway_faults(accepted.gateway, states, is_unhealthy=accepted.unhealthy)
    gateway = _describe_gateway(accepted.gateway, faults)
    urgency = URGENCY["suspect"] if faults else URGENCY["alive"]

    other_gateways = []
    for other in accepted.others:
        other_faults = _list_gateway_faults(other.name, states, is_unhealthy=other.unhealthy)
        other_gateways.append(_describe_gateway(other.name, other_faults))
    return urgency, (subnet, gateway, abbreviate_list(other_gateways) or "-")


def _list_gateway_faults(name: Name, states: Mapping[Name, str], *, is_unhealthy: bool) -> list[str]:
    faults = []
    if is_unhealthy:
        faults.append("unhealthy")
    state = states.get(name, "alive")
    if state != "alive":
        faults.append(state)
    return faults


def _describe_gateway(name: Name, faults: list[str]) -> str:
    """Return a gateway's name, followed by any faults, as in `gw1 (unhealthy, suspect)`."""
    return f"{name} ({', '.join(faults)})" if faults else str(name)


def _make_peer_row(peer: ListedPeer, status: NodeStatus) -> tuple[str, ...]:
    return (
        str(peer.name),
        peer.state,
        str(peer.overlay_addr or "-"),
        summarize_path(peer) if peer.state in _LIVE else "-",
        _format_handshake(peer, status),
        format_size(peer.rx_bytes),
        format_size(peer.tx_bytes),
        _format_round_trip(peer.rtt_ms),
    )


def _make_public_peer_row(peer: PublicPeer) -> tuple[str, ...]:
    """Return a peer's row for a user who only gets the public view.

    That has no traffic counters, so an idle tunnel can't be told from one whose peer has never answered.
    """
    return (
        str(peer.name),
        peer.state,
        str(peer.overlay_addr or "-"),
        summarize_path(peer),
        format_age(peer.last_handshake_s),
        _format_round_trip(peer.rtt_ms),
    )


def _format_round_trip(rtt_ms: float | None) -> str:
    return "-" if rtt_ms is None else f"{rtt_ms:.1f} ms"


def _format_handshake(peer: ListedPeer, status: NodeStatus) -> str:
    """Return the age of the last handshake, or why there wasn't one:

    idle     nothing has been sent to this live peer
    never    the peer didn't answer
    -        there is no tunnel
    """
    if peer.last_handshake_s is not None:
        return format_age(peer.last_handshake_s)
    if peer.endpoint is None:
        return "-"
    is_unused = peer.state == "alive" and peer.tx_bytes == 0 and status.node.keepalive_s == 0
    return "idle" if is_unused else "never"
