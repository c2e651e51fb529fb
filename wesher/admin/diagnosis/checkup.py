"""The findings of `wesher status --check`: test the tunnels, and inspect the host that they depend on."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.hidden_networks import review_overlaps
from wesher.admin.diagnosis.host.boot import find_blocking_failure
from wesher.admin.diagnosis.host.conntrack import find_full_table
from wesher.admin.diagnosis.host.disks import find_read_only_disk
from wesher.admin.diagnosis.host.egress import find_lost_egress_table
from wesher.admin.diagnosis.host.firewall import find_closed_guest_port
from wesher.admin.diagnosis.host.guard import find_gap_in_guard, find_unguarded_routes
from wesher.admin.diagnosis.host.ingress_rules import find_unforwarded_guests, read_configured_ingress
from wesher.admin.diagnosis.host.old_helper import find_implied_rules
from wesher.admin.diagnosis.host.settings_file import find_bad_settings_file
from wesher.admin.diagnosis.host.stale_mounts import find_stale_mounts, list_stale_containers
from wesher.admin.diagnosis.host.swarm import find_swarm_conflict, is_in_swarm
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.diagnosis.split_domains import check_split_dns, inspect_split_dns
from wesher.admin.guests.listing import read_guests_file
from wesher.common.findings import Finding, Severity, warning
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.reader import delegate
from wesher.common.host.root_calls import RootCall
from wesher.common.output.screen import progress
from wesher.common.policy.policy import Policy
from wesher.common.service.instance import Instance
from wesher.common.service.running_helper import find_helper_service
from wesher.common.wording.advice import adapt_commands, update_setup
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import (
    Name,
)
from wesher.gateway.guests import read_link
from wesher.launcher.name_removals import find_repeated_removals
from wesher.launcher.wireguard.overlaps import find_diverted_own_addresses, find_diverted_subnets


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
    """What only root can detect. None of it involves the agent."""

    problems: list[str]
    ingress: Ingress
    unforwarded_guests: list[str]
    is_in_swarm: bool
    stale_containers: list[str]


def check_health(daemon: Daemon) -> Checkup:
    """Run all the checks. This tests the tunnels, which may take seconds."""
    split_dns = inspect_split_dns(daemon)
    inspect_host = delegate(
        RootCall.INSPECT_HOST, _inspect_host, daemon
    )  # before the first query to the daemon, which drops root

    status = daemon.get(NodeStatus)
    if status.problems or status.refused:
        status = complete_remedies(status, daemon)
    examiner = TunnelExaminer(daemon, status)
    with progress("testing the tunnels"):
        problems = [str(fault) for fault in find_full_table()]
        problems += examiner.explain_status()

    # Closed ports come first, in place of the symptoms that have the same fix.
    closed_ports = examiner.find_closed_ports()
    if closed_ports and not any(closed_ports.cause in text for text in problems):
        problems = [str(closed_ports), *(text for text in problems if not text.endswith(closed_ports.remedy))]

    update_setup(service=find_helper_service(daemon.interface))  # for the fixes
    overlaps = review_overlaps(status, blamed={name for names in examiner.subjects.values() for name in names})
    problems = [*overlaps.causes, *problems]

    host = inspect_host()
    settings = daemon.settings.recall_all()
    has_owner = status.node.approved is not None  # with an owner, it is True or False
    firewall_findings = list(
        host.ingress.judge(Policy.of(settings), has_owner=has_owner, is_gateway=bool(status.routes))
    )
    firewall_problems = [finding.text for finding in firewall_findings if finding.severity is Severity.PROBLEM]
    problems += firewall_problems
    warnings = [finding.text for finding in firewall_findings if finding.severity is Severity.WARNING]
    warnings += host.unforwarded_guests
    warnings += overlaps.others

    # A "hidden" node accepts no connections from outside. If the cause isn't its own firewall, check that the cluster
    # port is open inside the tunnels, through which such a node gossips.
    hiding_firewall = examiner.find_firewall_behind_nat()
    if hiding_firewall:
        warnings.append(str(hiding_firewall))
    elif status.node.hidden:
        warnings += host.ingress.find_closed_gossip(settings.parse("cluster-port"))

    # A mute peer's tunnel works, but our test packets get no answer. If our firewall has a problem, it could be
    # dropping the answers. Otherwise, blame the peer's firewall.
    if not firewall_problems:
        for name in examiner.list_mute_peers():
            warnings.append(str(Fault.TUNNELLED_DROPPED(name=name, interface=daemon.interface)))

    # This problem is reported here, not by the agent. A mesh needs `--unsigned all` while it is getting its owner. If
    # the agent reported that, `wesher set` would see a new problem after making the change, and would undo it.
    if daemon.settings.find("unsigned") == "all":
        problems.append(str(Fault.ACCEPTS_UNSIGNED()))

    problems += host.problems
    problems += map(str, find_unguarded_routes(daemon.settings, [str(route.subnet) for route in status.routes]))
    if host.is_in_swarm:
        problems += map(str, find_swarm_conflict(status.node.gossip_addr.port))
    problems += map(str, find_stale_mounts(status, host.stale_containers))
    for finding in check_split_dns(split_dns, examiner, status):
        texts = problems if finding.severity is Severity.PROBLEM else warnings
        texts.append(finding.text)

    return Checkup(
        problems=[Finding(Severity.PROBLEM, text, subjects=examiner.subjects.get(text, ())) for text in problems],
        warnings=[warning(text) for text in warnings],
        is_firewalled=bool(closed_ports or firewall_problems or hiding_firewall),
        unreached=examiner.unreached,
    )


def _inspect_host(daemon: Daemon) -> _HostFacts:
    interface = daemon.interface
    service = find_helper_service(interface)
    update_setup(service=service)

    problems = [str(fault) for fault in find_read_only_disk(interface)]
    problems += map(str, find_bad_settings_file(interface))
    problems += _find_guest_problems(Instance(service.partition("@")[2]))
    for inspect in (
        find_diverted_own_addresses,
        find_diverted_subnets,
        find_blocking_failure,
        find_gap_in_guard,
        find_implied_rules,
        find_lost_egress_table,
        find_repeated_removals,
    ):
        problems += map(str, inspect(interface))

    settings = daemon.settings.recall_all()
    return _HostFacts(
        problems=problems,
        ingress=read_configured_ingress(settings),
        unforwarded_guests=find_unforwarded_guests(settings),
        is_in_swarm=is_in_swarm(),
        stale_containers=list_stale_containers(interface),
    )


def _find_guest_problems(instance: Instance) -> Iterator[str]:
    """Yield what is wrong with the record of retired guests, and with the guests' file, interface or port."""
    if os.access(instance.retired_guests_file, os.R_OK):
        from wesher.admin.guests.retired import read_guest_record  # noqa: PLC0415 - most meshes have no guests

        if damage := read_guest_record(instance).problem:
            yield damage

    if text := read_guests_file():
        from wesher.admin.guests.link import find_problems  # noqa: PLC0415

        yield from map(adapt_commands, find_problems(text))
        with suppress(ValueError):  # a damaged file is among those problems
            yield from map(adapt_commands, find_closed_guest_port(read_link(text).port))
