"""The checks of the network: the sockets of gossip and of the metrics, the members to join, and the path to them. If a
check raises an error, `run_check` makes it a finding.

The checks of what the helper would make: WireGuard, its port, its interface and its addresses. If a
check raises an error, `run_check` makes it a finding.

The checks of networks behind members: those behind this node, and those that it accepts.

Whether this host forwards what members send to the networks behind it (`wesher gateway`).
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import MAX_ATTEMPT, Network, derive
from privhelper.policy import Pinned, matches_name
from wesher.check.start import START_FAILURES, CheckOutput, Component, Level, PlannedStart, ok, rate_failure, warning
from wesher.diagnosis.contacts import ContactResult, find_contact_fault
from wesher.diagnosis.firewall import suggest_commands
from wesher.diagnosis.probes import compute_overlay_mtu, compute_packet_size
from wesher.faults import Fault
from wesher.gateway.health import judge, read_plan_exits
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.settings import read_overlays
from wesher.gateway.system import has_rule_for, is_forwarding
from wesher.host.addresses import is_of_this_host
from wesher.host.users import Credentials
from wesher.launcher.preflight import Preflight, make_no_wireguard_error, predict_kernel_wireguard
from wesher.launcher.sockets import check_cluster_port, open_metrics_socket
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard import wireguard_go
from wesher.options import Route
from wesher.text import abbreviate_list, escape_name


def check_bind_address(start: PlannedStart) -> CheckOutput:
    """Report which address is bound, which one is announced, and why."""
    if isinstance(start.bind_address, START_FAILURES):
        raise start.bind_address
    (announced, why), report = start.advertised_addr, start.address_report
    assert announced is not None  # noqa: S101 - something is bound
    if report is not None and not report.is_reached:
        yield ok("members cannot open connections to this machine, so it takes part through its tunnels")
        return
    if report is None and start.is_running and not start.is_address_fixed:  # members may have sent it another address
        yield ok(f"{start.bind_address.bind} is bound; `sudo wesher status` begins with the announced address")
        return
    address = announced.ip
    if report is not None and not is_of_this_host(report.source):
        address, why = report.source, "members reach this machine there"
    yield ok(f"{start.bind_address.bind} is bound, {address} is announced ({why})")


def check_gossip_port(start: PlannedStart) -> CheckOutput:
    """Check that the gossip port is free."""
    if isinstance(start.bind_address, START_FAILURES):
        return
    check_cluster_port(start.bind_address.bind, start.config.cluster_port)
    yield ok(f"{start.config.cluster_port} is free, UDP and TCP")


def check_metrics(start: PlannedStart) -> CheckOutput:
    """Check that the address and port of --metrics can be bound. If not, a start only warns."""
    endpoint = start.options.metrics
    if endpoint is None:
        return
    try:
        open_metrics_socket(endpoint, start.pinned.overlay_net).close()
    except LaunchError as error:
        level, text = rate_failure(str(error), error, start)
        yield (Level.WARNING if level is Level.ERROR else level), text
    else:
        yield ok(f"{endpoint} is free")


def check_join(start: PlannedStart) -> CheckOutput:
    """Check that the members to join answer."""
    if not start.config.join:
        known = start.known_state.nodes
        members = "1 saved member" if len(known) == 1 else f"{len(known)} saved members"
        yield ok(f"no --join: this node {f'tries {members}' if known else 'waits until others join it'}")
        return
    gossip, tunnels = start.config.cluster_port, start.pinned.wireguard_port
    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        ports = contact.port or gossip, tunnels  # not from the result, because the user opens them
        yield from _describe_contact(
            escape_name(contact.host),
            result,
            ports,
            lambda: suggest_commands(gossip, tunnels, start.is_ipv6_advertised),
        )


def _describe_contact(
    name: str, result: ContactResult, ports: tuple[int, int], get_open_command: Callable[[], str]
) -> CheckOutput:
    best = result.best_result
    if result.failure:
        yield warning(f"{name}: {Fault[result.failure]()}")
    elif best is None:
        yield ok(f"{name} is this node itself, and is skipped")
    elif fault := find_contact_fault(name, best, ports, get_open_command):
        yield warning(f"{name}: {fault}")
    elif best.is_udp_answered is None:
        yield ok(f"{name} answers at {best.endpoint} by TCP; testing UDP needs the cluster key")
    else:
        return_path = ", and its own requests arrive here" if best.is_own_port_reached else ""
        yield ok(f"{name} answers at {best.endpoint} by TCP and UDP{return_path}")


def check_path_mtu(start: PlannedStart) -> CheckOutput:
    """Check that the largest packets of the tunnels arrive whole at the members to join."""
    mtu, narrow, reached = start.pinned.mtu, [], []
    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        best = result.best_result
        if best is not None and best.max_packet_bytes is not None:
            version = best.endpoint.ip.version
            reached.append(compute_packet_size(mtu, version))
            if best.max_packet_bytes < reached[-1]:
                narrow.append((compute_overlay_mtu(best.max_packet_bytes, version), escape_name(contact.host)))
    if narrow:
        fitting, name = min(narrow)
        yield warning(str(Fault.PATH_TOO_NARROW(name=name, old_mtu=mtu, mtu=fitting)))
    elif reached:
        yield ok(f"packets of {max(reached)} bytes arrive, the largest with --mtu {mtu}")


_KERNEL_WIREGUARD_UNKNOWN: Final = (
    "this check cannot see whether the kernel has WireGuard, because the kernel's modules are hidden here"
)


def check_backend(start: PlannedStart) -> CheckOutput:
    """Report which WireGuard would be used, the kernel's or wireguard-go."""
    if Component.HELPER in start.components:
        yield from _check_helper_backend(start)
        return
    kind = start.options.wireguard
    in_kernel = kind != "userspace" and predict_kernel_wireguard()
    if in_kernel:
        yield ok("the kernel's")
        return
    if in_kernel is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif kind == "kernel":
        raise make_no_wireguard_error(kind)
    if kind != "kernel":
        yield from _check_userspace(start)


def _check_helper_backend(start: PlannedStart) -> CheckOutput:
    with closing(Preflight(start.pinned)) as preflight:
        found = preflight.predict_helper_link_kind(start.options.wireguard)
    if found is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif found == "tun":
        yield ok(f"wireguard-go, which runs for interface {start.pinned.interface}")
    else:
        yield ok("the kernel's")


def _check_userspace(start: PlannedStart) -> CheckOutput:
    program = wireguard_go.find_program_without_loading_tun()
    if os.geteuid() != 0 and not start.is_root_assumed:
        wireguard_go.check_uapi_directory(Credentials(os.getuid(), os.getgid()))
    yield ok(f"wireguard-go {wireguard_go.read_version(program)}, in userspace")


def check_port(start: PlannedStart) -> CheckOutput:
    """Check that WireGuard's port is free."""
    with closing(Preflight(start.pinned)) as preflight:
        try:
            preflight.check_port()
        except LaunchError:
            if Component.HELPER in start.components and (preflight.is_helper_link() or _has_port(start.pinned)):
                yield ok(f"in use, probably by the helper of interface {start.pinned.interface}")
                return
            with suppress(LaunchError):  # the check of the interface reports this
                if start.is_running is False and _has_stale_link(start):
                    yield ok(f"{start.pinned.wireguard_port} is in use by the interface that will be replaced")
                    return
            raise
        else:
            yield ok(f"{start.pinned.wireguard_port} is free, UDP")


def _has_port(pinned: Pinned) -> bool:
    """Return whether the wireguard-go of the next helper has the port. It keeps the port of the last one."""
    try:
        with links.connect_uapi(pinned.interface) as uapi:
            return links.read_userspace_device(uapi, pinned)[0] == pinned.wireguard_port
    except OSError:
        return False


def check_interface(start: PlannedStart) -> CheckOutput:
    """Check that the interface name is free, or that an earlier run left the interface."""
    name = start.pinned.interface
    if Component.HELPER in start.components and (description := _describe_helper_link(start)):
        yield ok(description)
    elif start.is_running:
        yield ok(f"{name} is not checked, because wesher runs")
    elif not _has_stale_link(start):
        yield ok(f"{name} is free")
    elif start.is_running is None:
        yield warning(f"{name} belongs to wesher, which may be running; use sudo to be sure")
    else:
        yield ok(f"{name} is left from an earlier run, and will be replaced")


def _describe_helper_link(start: PlannedStart) -> str:
    """Return what a separate helper would do with an existing link. Empty if it would do the same as the launcher."""
    name = start.pinned.interface
    with closing(Preflight(start.pinned)) as preflight:
        if preflight.is_helper_link():
            return f"{name} belongs to a helper, and will be used again"
        try:
            is_userspace = preflight.predict_helper_link_kind(start.options.wireguard) == "tun"
        except LaunchError:
            return ""
    return f"{name} belongs to wireguard-go, and will be used" if is_userspace else ""


def _has_stale_link(start: PlannedStart) -> bool:
    """Return whether an earlier run left the link. Raises LaunchError if the link belongs to another program."""
    in_kernel = bool(start.options.wireguard != "userspace" and predict_kernel_wireguard())
    with closing(Preflight(start.pinned)) as preflight:
        return preflight.has_stale_link(in_kernel=in_kernel)


def check_overlay(start: PlannedStart) -> CheckOutput:
    """Report this node's overlay address, and conflicts between the overlay net and this host's networks."""
    pinned = start.pinned
    with closing(Preflight(pinned)) as preflight:
        overlap = preflight.check_overlay()
    claim = start.known_state.get_local_node(pinned.node_name)
    attempt = claim.attempt if claim is not None and claim.attempt <= MAX_ATTEMPT else 0
    address = pinned.address or derive(pinned.overlay_net, pinned.node_name.encode("ascii"), attempt)
    yield ok(f"{escape_name(pinned.node_name)} is {address} in {pinned.overlay_net}")
    if overlap is not None:
        yield warning(overlap)


_ANSWER_TIMEOUT_S: Final = 2.0  # seconds; a packet that is lost once is sent again after one


def check_routes(start: PlannedStart) -> CheckOutput:
    """Check whether the host that the node asks in each network behind it answers."""
    for route in start.config.routes:
        if route.address is None:
            yield ok(f"{route.network} is behind this node; no host there is asked")
        elif _is_answered(route):
            yield ok(f"{route.network} is behind this node; {route.address} answers")
        else:
            yield warning(
                f"{route.network}: no answer from {route.address}, so members would use another gateway; start that "
                "machine, or name another one in --routes"
            )


def check_accepted_networks(start: PlannedStart) -> CheckOutput:
    """Check whether this host will send packets for each accepted network to a gateway."""
    own = [route.network for route in start.config.routes]
    for accepted in start.pinned.accept_routes:
        network = accepted.network
        with closing(Preflight(start.pinned)) as preflight:
            local = preflight.find_local_networks(network)
        left_out = [name for name in accepted.gateways if not matches_name(start.pinned.peers, name)]
        if any(network.overlaps(one) for one in own):
            yield ok(f"{network} is not accepted from members, because this node leads there itself")
        elif local:
            yield warning(
                f"{network}: this host has its own way to {abbreviate_list(local)}, which it uses instead of a "
                "gateway; if that is another network, give one of the two other addresses"
            )
        elif left_out:
            yield warning(
                f"{network}: --accept-routes names {abbreviate_list(left_out)}, but --peers leaves them out; add them "
                "to --peers"
            )
        else:
            yield ok(f"{network} is accepted from {_describe_gateways(accepted.gateways)}")


def _describe_gateways(names: Sequence[str]) -> str:
    return abbreviate_list(names) if names else "each member that leads there"


def _is_answered(route: Route) -> bool:
    """Return whether the host answers. A refusal is an answer, too."""
    try:
        socket.create_connection((str(route.address), route.port), _ANSWER_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return True


def join(networks: Sequence[Network]) -> str:
    """Return the networks as a list with commas."""
    return ",".join(map(str, networks))


def check_forwarding(start: PlannedStart) -> CheckOutput:
    """Warn if members do not reach the networks of --routes. The service that forwards starts with the daemon, so
    without a running daemon there is nothing to check."""
    networks = [route.network for route in start.options.routes]
    if not networks or start.is_running is False:
        return
    interface = start.pinned.interface
    is_root = os.geteuid() == 0  # others may not read the rules
    missing = [one for one in networks if not is_forwarding(one.version) or (is_root and not has_rule_for(one))]
    if missing:
        configured = [one for overlay in read_overlays() if overlay.interface == interface for one in overlay.subnets]
        given = "" if {*missing} <= {*configured} else f" --interface {interface} --routes {join(networks)}"
        yield warning(f"the members' packets to {join(missing)} are not forwarded; run: sudo wesher gateway{given}")
        return
    if is_root:
        plan = Forwarding([Overlay(interface, start.pinned.overlay_net, networks)])
        _, warnings = judge(plan, read_plan_exits(plan))
        yield from map(warning, warnings)


def check_ports(start: PlannedStart) -> CheckOutput:
    """Name the ports that members use, and the commands for a firewall that drops their packets."""
    gossip, tunnels = start.config.cluster_port, start.pinned.wireguard_port
    yield ok(
        f"TCP {gossip}, UDP {gossip} and UDP {tunnels} must be open on at least one member; if this host's firewall "
        f"drops their packets, run: {suggest_commands(gossip, tunnels, start.is_ipv6_advertised)}"
    )
