"""All checks, in the order of the output."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

from wesher.check import firewall, forwarding, gossip, hosts, networks, processes, state, wireguard
from wesher.check.finding import CheckOutput, Finding
from wesher.check.planned_start import Component, PlannedStart, plan_start
from wesher.check.severity import run_check
from wesher.faults import qualify_commands


class Check(NamedTuple):
    """The check of one thing that a start depends on. It runs only if one of `components` is started."""

    name: str
    components: Component
    run: Callable[[PlannedStart], CheckOutput]


CHECKS: Final = (
    Check("environment", Component.ANY, processes.check_environment),
    Check("privilege", Component.LAUNCHER | Component.HELPER, processes.check_privileges),
    Check("daemon", Component.LAUNCHER | Component.AGENT, processes.check_daemon),
    Check("users", Component.ANY, processes.check_users),
    Check("program", Component.ANY, processes.check_program),
    Check("sandbox", Component.ANY, processes.check_sandbox),
    Check("address", Component.LAUNCHER | Component.AGENT, gossip.check_bind_address),
    Check("gossip port", Component.LAUNCHER | Component.AGENT, gossip.check_gossip_port),
    Check("metrics", Component.LAUNCHER | Component.AGENT, gossip.check_metrics),
    Check("helper socket", Component.AGENT, processes.check_helper_socket),
    Check("wireguard", Component.LAUNCHER | Component.HELPER, wireguard.check_backend),
    Check("wireguard port", Component.LAUNCHER | Component.HELPER, wireguard.check_port),
    Check("interface", Component.LAUNCHER | Component.HELPER, wireguard.check_interface),
    Check("overlay", Component.LAUNCHER | Component.HELPER, wireguard.check_overlay),
    Check("networks", Component.LAUNCHER | Component.AGENT, networks.check_routes),
    Check("networks", Component.LAUNCHER | Component.HELPER, networks.check_accepted_networks),
    Check("hosts file", Component.LAUNCHER | Component.HELPER, hosts.check_hosts_file),
    Check("node key", Component.LAUNCHER | Component.HELPER, state.check_node_key),
    Check("state directory", Component.LAUNCHER | Component.AGENT, state.check_state_directory),
    Check("runtime directory", Component.LAUNCHER | Component.AGENT, state.check_runtime_directory),
    Check("state file", Component.LAUNCHER | Component.AGENT, state.check_state_file),
    Check("cluster key", Component.LAUNCHER | Component.AGENT, state.check_cluster_key),
    Check("ports", Component.ANY, firewall.check_ports),
    Check("forwarding", Component.LAUNCHER | Component.AGENT, forwarding.check_forwarding),
    Check("join", Component.LAUNCHER | Component.AGENT, gossip.check_join),
    Check("path mtu", Component.LAUNCHER | Component.AGENT, gossip.check_path_mtu),
)


def run_checks(
    values: Mapping[str, Any], explicit_names: Collection[str], command_line_names: Collection[str]
) -> list[Finding]:
    """Run the checks that this start needs, and return their findings. The arguments are those of `make_plan` in
    launcher/plan.py. Raises OptionConflict."""
    start = plan_start(values, explicit_names, command_line_names)
    rows = [row for row in CHECKS if row.components & start.components]
    return [
        Finding(level, row.name, qualify_commands(text)) for row in rows for level, text in run_check(row.run, start)
    ]
