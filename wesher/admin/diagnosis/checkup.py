"""The checks of `wesher status --check`, which test the tunnels and inspect the host that they depend on.

A check is a row of HEALTH_CHECKS, and a function that yields findings. Checks don't look at each other's findings.
Where one finding makes another superfluous, `drop_symptoms` says so.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.hidden_networks import review_overlaps
from wesher.admin.diagnosis.host.boot import find_blocking_failure
from wesher.admin.diagnosis.host.conntrack import find_full_table
from wesher.admin.diagnosis.host.disks import find_read_only_disk
from wesher.admin.diagnosis.host.egress import find_lost_egress_table
from wesher.admin.diagnosis.host.firewall import find_guest_port_fault
from wesher.admin.diagnosis.host.guard import find_gap_in_guard, find_unguarded_routes
from wesher.admin.diagnosis.host.ingress_rules import find_unforwarded_guests, read_configured_ingress
from wesher.admin.diagnosis.host.old_helper import find_implied_rules
from wesher.admin.diagnosis.host.settings_file import find_bad_settings_file
from wesher.admin.diagnosis.host.stale_mounts import find_stale_mounts, list_stale_containers
from wesher.admin.diagnosis.host.swarm import find_swarm_conflict, is_in_swarm
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.diagnosis.split_domains import check_split_dns, find_silent_resolver
from wesher.admin.guests.listing import read_guests_file
from wesher.common.findings import Finding, Severity, problem, problem_from, warning, warning_from
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.reader import delegate
from wesher.common.host.root_calls import FOR_DIAGNOSIS, RootCall
from wesher.common.output.screen import progress
from wesher.common.policy.policy import Policy
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_service
from wesher.common.wording.advice import adapt_commands, update_setup
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name
from wesher.gateway.guests import read_link
from wesher.launcher.names.removals import find_repeated_removals
from wesher.launcher.routing.overlaps import find_diverted_own_addresses, find_diverted_subnets

_SYMPTOMS_OF_CLOSED_PORTS: Final = (
    Fault.CLOSED_HERE,
    Fault.HIDDEN_ALL_SILENT,
    Fault.NOTHING_ARRIVES_HERE,
    Fault.NO_TUNNEL_ANSWER,
    Fault.ONLY_ANSWERS_ARRIVE,
    Fault.ONLY_TCP_ARRIVES,
)
"""Their fixes come down to opening this host's ports."""

_PEER_FAILURES: Final = (Fault.FAILED, Fault.FAILED_TOGETHER, Fault.HIDDEN_FAILED_TOGETHER, Fault.PUBLIC_FAILED)


class Checkup(NamedTuple):
    """What is wrong with a node.

    is_firewalled    whether the host's own firewall keeps other nodes out
    unreached        the live peers without a working tunnel, or None if none was tested
    """

    problems: list[Finding]
    warnings: list[Finding]
    is_firewalled: bool = False
    unreached: tuple[Name, ...] | None = None


class _HostFacts(NamedTuple):
    """What only root can detect: the findings of each RootCheck by its name, and what other checks need."""

    findings: Mapping[str, Sequence[Finding]]
    ingress: Ingress
    is_in_swarm: bool
    stale_containers: list[str]


class _Node(NamedTuple):
    """What a Check has to go by. The `examiner` has tested the tunnels, with the results in `tunnel_findings`."""

    daemon: Daemon
    status: NodeStatus
    examiner: TunnelExaminer
    tunnel_findings: Sequence[Finding]
    host: _HostFacts


class Check(NamedTuple):
    """A row of the table that runs without root, and can use what the agent has said."""

    name: str
    run: Callable[[_Node], Iterable[Finding]]


class RootCheck(NamedTuple):
    """A row of the table that needs root. It runs in root's process, so it must not query the agent."""

    name: str
    run: Callable[[Daemon], Iterable[Finding]]


def _check_overlaps(node: _Node) -> Iterator[Finding]:
    blamed = {name for finding in node.tunnel_findings for name in finding.subjects}
    overlaps = review_overlaps(node.status, blamed)
    yield from map(problem_from, overlaps.causes)
    yield from map(warning_from, overlaps.others)


def _check_ports(node: _Node) -> Iterator[Finding]:
    if fault := node.examiner.find_closed_ports():
        yield problem_from(fault)


def _check_ingress(node: _Node) -> Iterator[Finding]:
    policy = Policy.of(node.daemon.settings.recall_all())
    has_owner = node.status.node.approved is not None  # with an owner, it is True or False
    return node.host.ingress.judge(policy, has_owner=has_owner, is_gateway=bool(node.status.routes))


def _check_guest_forwarding(daemon: Daemon) -> Iterator[Finding]:
    return map(warning, find_unforwarded_guests(daemon.settings.recall_all()))


def _check_hidden_node(node: _Node) -> Iterator[Finding]:
    """A hidden node accepts no connections from outside. If the cause isn't its own firewall, check that the cluster
    port is open inside the tunnels, through which such a node gossips."""
    if fault := node.examiner.find_firewall_behind_nat():
        yield warning_from(fault)
    elif node.status.node.hidden:
        cluster_port = node.daemon.settings.recall_all().parse("cluster-port")
        yield from map(warning_from, node.host.ingress.find_closed_gossip(cluster_port))


def _check_mute_peers(node: _Node) -> Iterator[Finding]:
    """A mute peer's tunnel works, but our test packets get no answer, probably because of its firewall."""
    for name in node.examiner.list_mute_peers():
        yield warning_from(Fault.TUNNELLED_DROPPED(name=name, interface=node.daemon.interface))


def _check_unsigned(node: _Node) -> Iterator[Finding]:
    """The agent doesn't report this itself. A mesh needs `--unsigned all` while it is getting its owner, and `wesher
    set` would undo a change that gives the agent a new problem."""
    if node.daemon.settings.find("unsigned") == "all":
        yield problem_from(Fault.ACCEPTS_UNSIGNED())


def _check_guests(daemon: Daemon) -> Iterator[Finding]:
    """Yield what is wrong with the record of retired guests, and with the guests' file, interface or port."""
    instance = Instance(find_helper_service(daemon.interface).partition("@")[2])
    if os.access(instance.retired_guests_file, os.R_OK):
        from wesher.admin.guests.retired import read_guest_record  # noqa: PLC0415 - most meshes have no guests

        if damage := read_guest_record(instance).problem:
            yield problem(damage)

    if text := read_guests_file():
        from wesher.admin.guests.link import find_problems  # noqa: PLC0415

        for description in find_problems(text):
            yield problem(adapt_commands(description))
        with suppress(ValueError):  # a damaged file is among those problems
            if fault := find_guest_port_fault(read_link(text).port):
                yield problem_from(fault)


def _check_guarded_routes(node: _Node) -> Iterator[Finding]:
    advertised = [str(route.subnet) for route in node.status.routes]
    return map(problem_from, find_unguarded_routes(node.daemon.settings, advertised))


def _check_swarm(node: _Node) -> Iterator[Finding]:
    if node.host.is_in_swarm:
        yield from map(problem_from, find_swarm_conflict(node.status.node.gossip_addr.port))


def _check_hosts_mounts(node: _Node) -> Iterator[Finding]:
    return map(problem_from, find_stale_mounts(node.status, node.host.stale_containers))


def _check_resolver(node: _Node) -> Iterator[Finding]:
    if fault := find_silent_resolver(node.daemon, node.examiner, node.status):
        yield problem_from(fault)


def _as_problems(find_faults: Callable[[str], Iterable[Diagnosis]]) -> Callable[[Daemon], Iterable[Finding]]:
    """Return a check that reports whatever `find_faults` finds for the mesh's interface as a problem."""
    return lambda daemon: map(problem_from, find_faults(daemon.interface))


HEALTH_CHECKS: Final[Sequence[Check | RootCheck]] = (
    Check("overlaps", _check_overlaps),
    Check("ports", _check_ports),
    Check("connection tracking", lambda _: map(problem_from, find_full_table())),
    Check("tunnels", lambda node: node.tunnel_findings),
    Check("ingress", _check_ingress),
    RootCheck("guest forwarding", _check_guest_forwarding),
    Check("hidden node", _check_hidden_node),
    Check("mute peers", _check_mute_peers),
    Check("unsigned", _check_unsigned),
    RootCheck("disk", _as_problems(find_read_only_disk)),
    RootCheck("settings file", _as_problems(find_bad_settings_file)),
    RootCheck("guests", _check_guests),
    RootCheck("own addresses", _as_problems(find_diverted_own_addresses)),
    RootCheck("subnet routes", _as_problems(find_diverted_subnets)),
    RootCheck("blocking at boot", _as_problems(find_blocking_failure)),
    RootCheck("guard", _as_problems(find_gap_in_guard)),
    RootCheck("implied rules", _as_problems(find_implied_rules)),
    RootCheck("egress table", _as_problems(find_lost_egress_table)),
    RootCheck("removed names", _as_problems(find_repeated_removals)),
    Check("guarded routes", _check_guarded_routes),
    Check("swarm", _check_swarm),
    Check("hosts mounts", _check_hosts_mounts),
    RootCheck("split DNS", check_split_dns),
    Check("resolver", _check_resolver),
)
"""In the order of the output, which has the likeliest causes first."""


def check_health(daemon: Daemon) -> Checkup:
    """Drop root, and run all the checks. This tests the tunnels, which may take seconds."""
    # Root's checks run in its own process, after the fork. They read keys, which mustn't linger in the reader's memory.
    inspect_host = delegate(RootCall.INSPECT_HOST, _inspect_host, daemon)
    drop_root(daemon, RootCall.INSPECT_HOST, *FOR_DIAGNOSIS)

    status = daemon.get(NodeStatus)
    if status.problems or status.refused:
        status = complete_remedies(status, daemon)
    examiner = TunnelExaminer(daemon, status)
    with progress("testing the tunnels"):
        tunnel_findings = examiner.check_tunnels()

    update_setup(service=find_helper_service(daemon.interface))  # for the fixes
    node = _Node(daemon, status, examiner, tunnel_findings, inspect_host())
    findings = []
    for check in HEALTH_CHECKS:
        results = node.host.findings[check.name] if isinstance(check, RootCheck) else check.run(node)
        findings += [replace(finding, check=check.name) for finding in results]

    reported = drop_symptoms(findings)
    return Checkup(
        problems=[finding for finding in reported if finding.severity is Severity.PROBLEM],
        warnings=[finding for finding in reported if finding.severity is Severity.WARNING],
        is_firewalled=any(finding.is_of(Fault.FIREWALL_CLOSED) or _closes_tunnels(finding) for finding in findings),
        unreached=examiner.unreached,
    )


def _inspect_host(daemon: Daemon) -> _HostFacts:
    update_setup(service=find_helper_service(daemon.interface))
    return _HostFacts(
        findings={check.name: list(check.run(daemon)) for check in HEALTH_CHECKS if isinstance(check, RootCheck)},
        ingress=read_configured_ingress(daemon.settings.recall_all()),
        is_in_swarm=is_in_swarm(),
        stale_containers=list_stale_containers(daemon.interface),
    )


def drop_symptoms(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings without those that another one explains."""
    superfluous: list[Finding] = []

    # Closed ports replace their symptoms, unless a finding about a tunnel already gives them as its cause.
    problems = [finding for finding in findings if finding.severity is Severity.PROBLEM]
    closed_ports = [finding for finding in problems if finding.is_of(Fault.FIREWALL_CLOSED)]
    if any(finding.is_caused_by(Fault.FIREWALL_CLOSED) for finding in problems):
        superfluous += closed_ports
    elif closed_ports:
        superfluous += filter(_is_symptom_of_closed_ports, problems)

    # If this host's firewall drops the answers to our test packets, the peers' firewalls aren't to blame.
    if any(map(_closes_tunnels, findings)):
        superfluous += [finding for finding in findings if finding.is_of(Fault.TUNNELLED_DROPPED)]

    return [finding for finding in findings if finding not in superfluous]


def _is_symptom_of_closed_ports(finding: Finding) -> bool:
    if finding.is_of(*_PEER_FAILURES):  # the peer may really be gone
        return False
    if finding.cause is not None:
        return finding.is_caused_by(*_SYMPTOMS_OF_CLOSED_PORTS)
    return finding.is_of(*_SYMPTOMS_OF_CLOSED_PORTS)


def _closes_tunnels(finding: Finding) -> bool:
    """Return whether the problem is that this host's firewall lets nothing in from the tunnels, or no answer out."""
    return finding.severity is Severity.PROBLEM and finding.is_of(Fault.INGRESS_CLOSED, Fault.OUTPUT_CLOSED)
