"""The list of all checks, in the order in which `wesher check` prints them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from wesher.admin.readiness import machine, network
from wesher.admin.readiness.start import CheckOutput, Component, PlannedStart, plan_start, run_check
from wesher.common.config.start_options import StartOptions
from wesher.common.findings import Finding
from wesher.common.service.systemd import Service
from wesher.common.wording.advice import adapt_commands


class Check(NamedTuple):
    """A row of the table. It runs only if one of `components` would be started."""

    name: str
    components: Component
    run: Callable[[PlannedStart], CheckOutput]


CHECKS: Final = (
    Check("environment", Component.ANY, machine.check_environment),
    Check("privilege", Component.LAUNCHER | Component.HELPER, machine.check_privileges),
    Check("daemon", Component.LAUNCHER | Component.AGENT, machine.check_daemon),
    Check("users", Component.ANY, machine.check_users),
    Check("program", Component.ANY, machine.check_installation),
    Check("sandbox", Component.ANY, machine.check_sandbox),
    Check("address", Component.LAUNCHER | Component.AGENT, network.check_bind_address),
    Check("gossip port", Component.LAUNCHER | Component.AGENT, network.check_gossip_port),
    Check("metrics", Component.LAUNCHER | Component.AGENT, network.check_metrics),
    Check("helper socket", Component.AGENT, machine.check_helper_socket),
    Check("wireguard", Component.LAUNCHER | Component.HELPER, network.check_backend),
    Check("wireguard port", Component.LAUNCHER | Component.HELPER, network.check_wireguard_port),
    Check("interface", Component.LAUNCHER | Component.HELPER, network.check_interface),
    Check("overlay", Component.LAUNCHER | Component.HELPER, network.check_overlay),
    Check("subnets", Component.LAUNCHER | Component.AGENT, network.check_routes),
    Check("subnets", Component.LAUNCHER | Component.HELPER, network.check_accepted_subnets),
    Check("access rules", Component.LAUNCHER | Component.HELPER, network.check_access_rules),
    Check("hosts file", Component.LAUNCHER | Component.HELPER, machine.check_hosts_file),
    Check("node key", Component.LAUNCHER | Component.HELPER, machine.check_node_key),
    Check("state directory", Component.LAUNCHER | Component.AGENT, machine.check_state_directory),
    Check("runtime directory", Component.LAUNCHER | Component.AGENT, machine.check_runtime_directory),
    Check("state file", Component.LAUNCHER | Component.AGENT, machine.check_state_file),
    Check("cluster key", Component.LAUNCHER | Component.AGENT, machine.check_cluster_key),
    Check("ports", Component.ANY, network.list_required_ports),
    Check("firewall", Component.ANY, network.check_ingress),
    Check("forwarding", Component.LAUNCHER | Component.AGENT, network.check_forwarding),
    Check("join", Component.LAUNCHER | Component.AGENT, network.check_join),
    Check("path mtu", Component.LAUNCHER | Component.AGENT, network.check_path_mtu),
)


def run_checks(options: StartOptions, service: Service | None = None) -> list[Finding]:
    """Run the checks that apply to this start, and return their findings. Raises OptionConflict if the options
    contradict each other."""
    start = replace(plan_start(options), service=service)
    findings = []
    for check in CHECKS:
        if not check.components & start.components:
            continue
        for finding in run_check(check.run, start):
            findings.append(replace(finding, check=check.name, text=adapt_commands(finding.text)))
    if service is not None:
        findings += [replace(finding, check="unit") for finding in machine.check_service(service, options.hosts_file)]
    return findings
