"""The command `wesher status`. Problems come first, followed by the nodes that have one."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import click

from wesher.admin.control.answers import ListedPeer, ListedRoute, ListedSubnet, NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.control.daemon import Daemon
from wesher.admin.control.public_answers import PublicPeer, PublicStatus
from wesher.admin.diagnosis.health import find_admission_fault, is_peer_degraded, list_stale_tunnels
from wesher.admin.diagnosis.paths import summarize_path
from wesher.cli.options import pass_daemon
from wesher.cli.terminal import render, show_text
from wesher.cli.troubleshooting.tables import DEGRADED_URGENCY, URGENCY, format_age, format_ranked_table
from wesher.common.config.guests import list_admitted, parse_guests
from wesher.common.config.options import GUESTS_FILE, NO_RULES, parse_access_rules
from wesher.common.findings import Severity
from wesher.common.host.reader import delegate
from wesher.common.output.messages import ProblemFound, UserError, warn
from wesher.common.output.screen import progress
from wesher.common.parsing.bounded_json import to_json
from wesher.common.wording.advice import adapt_commands, update_setup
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

if TYPE_CHECKING:
    from wesher.admin.diagnosis.examiner import TunnelExaminer
    from wesher.common.firewalls.ingress import Ingress

REDRAW_INTERVAL_S: Final = 2.0  # for `status --watch`

_LIVE: Final = ("alive", "suspect")

_Status = TypeVar("_Status", NodeStatus, PublicStatus)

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
        show_text(json.dumps(to_json(_read_status(daemon)) | _describe_guests(), indent=2))
    else:
        show_text(_render_status(_read_status(daemon), daemon))


def read_guests_file() -> str:
    """Return the text of the guests' file, or "" if there is none or this isn't root. The agent knows no guests."""
    with suppress(OSError), open(GUESTS_FILE, encoding="utf-8", errors="replace") as file:
        return file.read()
    return ""


@delegate
def _describe_guests() -> dict[str, list[dict[str, Any]]]:
    """Return the guests' part of `status --json`, which is empty if their file is missing, unreadable or damaged."""
    text = read_guests_file()
    if not text:
        return {}

    from wesher.cli.setup.guest import describe_guests  # noqa: PLC0415 - most nodes have no guests
    from wesher.gateway.guests import read_guests  # noqa: PLC0415

    with suppress(UserError, ValueError):  # `status --check` reports it
        return {"guests": describe_guests(read_guests(text))}
    return {}


def list_served_guests() -> list[dict[str, Any]]:
    """Return this node's guests as `wesher guest list --json` has them, or none if they can't be read."""
    return list(_describe_guests().get("guests", ()))


def _render_status(status: NodeStatus | PublicStatus, daemon: Daemon) -> str:
    """Return the output of `wesher status`, laid out for the terminal."""
    # The access rules come from the helper, which enforces them. Only a mesh with an owner can have any.
    access_rules = ""
    has_owner = status.node.approved is not None
    if has_owner:
        access_rules = daemon.settings.find("allow") or ""
    if not isinstance(status, NodeStatus):  # the public view
        return render(status, partial(format_status, access_rules=access_rules))

    approval = _describe_approval(status, daemon)
    admitted = _describe_admitted_guests(access_rules, daemon)
    formatter = partial(_format_full_status, access_rules=access_rules, admitted=admitted, approval=approval)
    return render(status, formatter)


def _describe_admitted_guests(access_rules: str, daemon: Daemon) -> str:
    """Return the names of the mesh file's guests to which `access_rules` open a port, as an abbreviated list."""
    rules = parse_access_rules(access_rules) if access_rules else ()
    guests = parse_guests(daemon.settings.find("guests") or "")
    return abbreviate_list([guest.name for guest in list_admitted(rules, guests)])


def _describe_approval(status: NodeStatus, daemon: Daemon) -> str:
    """Return the arguments of wesher-owner with which a second owner can approve this node, or "" if none applies.

    With a second approval, the node stays in the mesh even if the owner who first approved it is removed.
    """
    if not status.node.approved:
        return ""
    owners = daemon.settings.find("owner") or ""
    has_several_owners = "," in owners
    if not has_several_owners:
        return ""
    is_signed_by_token = bool(daemon.settings.find("address-range"))  # the setting holds the token's range
    if is_signed_by_token:
        return ""

    from wesher.admin.diagnosis.remedies import explain_approval  # noqa: PLC0415 - most meshes have at most one owner

    return str(explain_approval(status, daemon).values.get("approval", ""))


def _format_subnet_notes(status: NodeStatus, max_width: int | None) -> Iterator[Line]:
    """Yield a note for each accepted subnet that this host is inside, and a warning for each other one that overlaps a
    local network. That is no problem, because the subnet works as it would anywhere else."""
    if not status.subnets:
        return
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415 - most nodes accept no subnet
    from wesher.launcher.wireguard.overlaps import SubnetSettings, find_overlaps  # noqa: PLC0415 - most nodes accept no subnet

    update_setup(service=find_helper_service(str(status.node.interface)))  # for the fix
    subnets = SubnetSettings.of_helper(str(status.node.interface))
    for part in subnets.inside_parts:
        note = f"this host is inside {part}, and reaches it directly and unencrypted whenever it is attached to it"
        yield from wrap(note, max_width)
    for overlap in find_overlaps(subnets):
        yield from colour_lines(wrap(f"warning: {overlap}", max_width), Colour.DOUBTFUL)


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
    status: NodeStatus, max_width: int | None, *, access_rules: str, admitted: str, approval: str
) -> Iterator[Line]:
    """Yield the lines of `format_status`, followed by what the public view lacks: approvals, warnings about subnets,
    and this node's guests.

    `approval` holds the arguments of wesher-owner with which a second owner can approve this node, if there are any.
    """
    yield from format_status(status, max_width, access_rules=access_rules, admitted=admitted)
    if approval:
        yield from wrap(f"another owner can approve this node too, with: wesher-owner {approval}", max_width)
    yield from _format_waiting(status, max_width)
    yield from _format_subnet_notes(status, max_width)

    table, problem = _tabulate_guests()
    if table:
        headings, *rows = table
        ranked_rows = [(URGENCY["alive"], row) for row in rows]
        yield from format_ranked_table(headings, _GUESTS_PRIORITY, ranked_rows, max_width)
    if problem:
        yield from _format_problem(f"problem: {adapt_commands(problem)}", max_width)


@delegate
def _tabulate_guests() -> tuple[list[tuple[str, ...]], str]:
    """Return the guests' table with its headings, and what is wrong with their link. Either may be empty."""
    text = read_guests_file()
    if "[peer]" not in text.lower():
        return [], ""

    from wesher.admin.guests import link as guest_link  # noqa: PLC0415
    from wesher.cli.setup.guest import tabulate_guests  # noqa: PLC0415 - most nodes have no guests
    from wesher.gateway.guests import read_guests  # noqa: PLC0415

    try:
        table = tabulate_guests(read_guests(text))
        problem = "" if guest_link.is_up() else guest_link.describe_link_down()
    except (UserError, ValueError) as error:
        return [], str(error)
    return table, problem


def _read_status(daemon: Daemon) -> NodeStatus | PublicStatus:
    """Return as much of the daemon's status as this user may see, with fixes that suit this host."""
    answer = daemon.get_or_public_view(NodeStatus)
    if isinstance(answer, NodeStatus):
        return _drop_stale_paths(_complete_status(answer, daemon))
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415 - would slow down root's status

    update_setup(service=find_helper_service(daemon.interface))
    return _drop_stale_paths(answer.status)


def _drop_stale_paths(status: _Status) -> _Status:
    """Return `status` without the paths to nodes that have failed or left. WireGuard still has their last endpoints,
    which `wesher why` tests, but nothing says that packets get there."""
    peers = []
    for peer in status.peers:
        if peer.state in _LIVE:
            peers.append(peer)
        else:
            peers.append(replace(peer, path=None, path_reason=None, relay=None))
    return replace(status, peers=tuple(peers))


def _complete_status(status: NodeStatus, daemon: Daemon) -> NodeStatus:
    """Return `status`, passed through `complete_remedies` if it has any problems or refusals."""
    if not status.problems and not status.refused:
        return status
    from wesher.admin.diagnosis.remedies import complete_remedies  # noqa: PLC0415 - a healthy node doesn't need it

    return complete_remedies(status, daemon)


def _find_host_problems(interface: str) -> list[str]:
    """Return the findings of `status --check` that come from root's files, and don't involve the agent."""
    from wesher.admin.diagnosis.host.boot import find_blocking_failure  # noqa: PLC0415 - would slow down every other status
    from wesher.admin.diagnosis.host.disks import find_read_only_disk  # noqa: PLC0415
    from wesher.admin.diagnosis.host.egress import find_lost_egress_table  # noqa: PLC0415
    from wesher.admin.diagnosis.host.guard import find_gap_in_guard  # noqa: PLC0415
    from wesher.admin.diagnosis.host.saved_ruleset import find_saved_access_rules  # noqa: PLC0415
    from wesher.admin.diagnosis.host.settings_file import find_bad_settings_file  # noqa: PLC0415
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415
    from wesher.launcher.name_removals import find_repeated_removals  # noqa: PLC0415
    from wesher.launcher.wireguard.overlaps import find_diverted_subnets  # noqa: PLC0415

    service = find_helper_service(interface)
    update_setup(service=service)

    problems = [str(fault) for fault in find_read_only_disk(interface)]
    problems += map(str, find_bad_settings_file(interface))
    problems += _find_damaged_retirements(service)
    problems += _find_guest_problems()
    problems += map(str, find_diverted_subnets(interface))
    for find_faults in (
        find_saved_access_rules,
        find_blocking_failure,
        find_gap_in_guard,
        find_lost_egress_table,
        find_repeated_removals,
    ):
        problems += map(str, find_faults(interface))
    return problems


def _find_guest_problems() -> list[str]:
    """Return what is wrong with the guests' file, their interface or their port, if this node has any guests."""
    text = read_guests_file()
    if not text:
        return []

    from wesher.admin.diagnosis.host.firewall import find_closed_guest_port  # noqa: PLC0415 - most nodes have no guests
    from wesher.admin.guests.link import find_problems  # noqa: PLC0415
    from wesher.gateway.guests import read_link  # noqa: PLC0415

    problems = [adapt_commands(problem) for problem in find_problems(text)]
    with suppress(ValueError):  # a damaged file is among those problems
        problems += map(adapt_commands, find_closed_guest_port(read_link(text).port))
    return problems


def _find_damaged_retirements(service: str) -> list[str]:
    """Return the problem with the service's record of retired guests, if it is readable and has one."""
    from wesher.common.service.instance import Instance  # noqa: PLC0415 - would slow down every other status

    instance = Instance(service.partition("@")[2])
    if not os.access(instance.retired_guests_file, os.R_OK):
        return []
    from wesher.admin.guests.retired import read_guest_record  # noqa: PLC0415 - most meshes have no guests

    problem = read_guest_record(instance).problem
    return [problem] if problem else []


class HealthReport(NamedTuple):
    """The fields of `Health` in common/rpc/protocol.py, which is too slow to import for every status."""

    problems: list[str]
    warnings: list[str]
    is_firewalled: bool
    subjects: tuple[tuple[Name, ...], ...]
    broken: tuple[Name, ...] | None


def check_health(daemon: Daemon) -> HealthReport:
    """Return the findings of `status --check`. This tests the tunnels, which may take seconds."""
    from wesher.admin.diagnosis.examiner import TunnelExaminer  # noqa: PLC0415 - would slow down every other status
    from wesher.admin.diagnosis.host.conntrack import find_full_table  # noqa: PLC0415
    from wesher.admin.diagnosis.host.guard import find_unguarded_routes  # noqa: PLC0415
    from wesher.admin.diagnosis.host.ingress_rules import find_unforwarded_guests, read_configured_ingress  # noqa: PLC0415
    from wesher.admin.diagnosis.host.stale_mounts import find_stale_mounts, list_stale_containers  # noqa: PLC0415
    from wesher.admin.diagnosis.host.swarm import find_swarm_conflict, is_in_swarm  # noqa: PLC0415
    from wesher.common.service.running_helper import find_helper_service  # noqa: PLC0415

    # These checks need root, so they must be delegated before the first query to the daemon drops it.
    find_host_problems = delegate(_find_host_problems, daemon.interface)
    list_containers = delegate(list_stale_containers, daemon.interface)
    has_swarm = delegate(is_in_swarm)
    find_unforwarded = delegate(find_unforwarded_guests, daemon.settings)
    read_ingress = delegate(read_configured_ingress, daemon.settings)

    status = _complete_status(daemon.get(NodeStatus), daemon)
    examiner = TunnelExaminer(daemon, status)
    with progress("testing the tunnels"):
        problems = [str(fault) for fault in find_full_table()]
        problems += examiner.explain_status()

    closed_ports = examiner.find_closed_ports()
    if closed_ports:
        problems = _replace_symptoms(problems, closed_ports)
    firewall = _check_firewall(daemon, status, examiner, read_ingress, find_unforwarded)
    problems += firewall.problems

    # This problem is reported here, not by the agent. A mesh needs `--unsigned all` while it is getting its owner. If
    # the agent reported that, `wesher set` would see a new problem after making the change, and would undo it.
    if daemon.settings.find("unsigned") == "all":
        update_setup(service=find_helper_service(daemon.interface))
        problems.append(str(Fault.ACCEPTS_UNSIGNED()))

    problems += find_host_problems()
    problems += map(str, find_unguarded_routes(daemon.settings, [str(route.subnet) for route in status.routes]))
    if has_swarm():
        problems += map(str, find_swarm_conflict(status.node.gossip_addr.port))
    problems += map(str, find_stale_mounts(status, list_containers()))

    return HealthReport(
        problems=problems,
        warnings=firewall.warnings,
        is_firewalled=bool(closed_ports) or firewall.keeps_nodes_out,
        subjects=tuple(examiner.subjects.get(problem, ()) for problem in problems),
        broken=examiner.unreached,
    )


def _replace_symptoms(problems: list[str], fault: Diagnosis) -> list[str]:
    """Return `problems` with `fault` first, and without those that have the same fix. If one of them already names the
    fault's cause, return them unchanged."""
    if any(fault.cause in problem for problem in problems):
        return problems
    unrelated = [problem for problem in problems if not problem.endswith(fault.remedy)]
    return [str(fault), *unrelated]


class _FirewallReport(NamedTuple):
    problems: list[str]
    warnings: list[str]
    keeps_nodes_out: bool


def _check_firewall(
    daemon: Daemon,
    status: NodeStatus,
    examiner: TunnelExaminer,
    read_ingress: Callable[[], Ingress],
    find_unforwarded: Callable[[], list[str]],
) -> _FirewallReport:
    """Return what this host's firewall does to the mesh's traffic, and which peers seem to drop ours. The `examiner`
    must have tested the tunnels."""
    access_rules = daemon.settings.get_text("allow")
    rules = parse_access_rules(access_rules) if access_rules else ()
    ingress = read_ingress()

    problems = []
    warnings = []
    has_owner = status.node.approved is not None  # with an owner, it is True or False
    for finding in ingress.judge(rules, has_owner=has_owner, is_gateway=bool(status.routes)):
        if finding.severity is Severity.PROBLEM:
            problems.append(finding.text)
        elif finding.severity is Severity.WARNING:
            warnings.append(finding.text)
    warnings += find_unforwarded()

    # A "hidden" node accepts no connections from outside. If the cause isn't its own firewall, check that the cluster
    # port is open inside the tunnels, through which such a node gossips.
    hiding_firewall = examiner.find_firewall_behind_nat()
    if hiding_firewall:
        warnings.append(str(hiding_firewall))
    elif status.node.hidden:
        cluster_port = int(daemon.settings.get_text("cluster-port"))
        warnings += ingress.find_closed_gossip(cluster_port)

    # A mute peer's tunnel works, but our test packets get no answer. If our firewall has a problem, it could be
    # dropping the answers. Otherwise, blame the peer's firewall.
    if not problems:
        for name in examiner.list_mute_peers():
            warnings.append(str(Fault.TUNNELLED_DROPPED(name=name, interface=daemon.interface)))
    return _FirewallReport(problems, warnings, keeps_nodes_out=bool(problems or hiding_firewall))


def _run_health_check(daemon: Daemon, *, as_json: bool) -> None:
    """Print the findings of `status --check`, and exit with status 4 if any of them is a problem."""
    findings, warnings, *_ = check_health(daemon)
    if as_json:
        click.echo(json.dumps({"degraded": findings, "warnings": warnings}))
    else:
        for finding in findings:
            show_text(render(finding, _format_problem))
        for warning in warnings:
            warn(warning)
    if findings:
        sys.exit(ProblemFound.exit_status)


def _format_problem(text: str, max_width: int | None) -> Iterator[Line]:
    return colour_lines(wrap(text, max_width), Colour.WRONG)


def _watch_status(daemon: Daemon) -> None:
    """Redraw the status until Ctrl-C. If the first query fails, the error is raised; later errors are displayed."""
    text = _render_status(_read_status(daemon), daemon)
    try:
        while True:
            click.clear()
            show_text(text)
            time.sleep(REDRAW_INTERVAL_S)
            try:
                text = _render_status(_read_status(daemon), daemon)
            except (DaemonNotRunning, ControlSocketError) as error:  # the daemon may be restarting
                text = str(error)
    except KeyboardInterrupt:
        pass


def format_status(
    status: NodeStatus | PublicStatus, max_width: int | None = None, *, access_rules: str = "", admitted: str = ""
) -> Iterator[Line]:
    """Yield the lines of `wesher status`: this node, the mesh, problems, refused nodes, subnets and peers. `max_width`
    is the terminal's width, or None if there is no terminal. `access_rules` is the value of --allow, and
    `admitted` names the guests to which it opens a port."""
    yield from fold(_describe_own_node(status), max_width)
    mesh = status.mesh
    total = mesh.alive + mesh.suspect + mesh.failed + mesh.left
    yield f"mesh of {total}: {mesh.alive} alive, {mesh.suspect} suspect, {mesh.failed} failed, {mesh.left} left"

    if access_rules:
        yield from _format_access_rules(access_rules, max_width)
    if admitted:
        yield from wrap(f"admitted guests: {admitted}", max_width)

    for problem in _list_problems(status):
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
