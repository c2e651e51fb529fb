"""Checks on the network: gossip's sockets, the nodes to join, WireGuard, the overlay net and subnet routes."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

from privhelper.addressing import MAX_ATTEMPT, Network
from privhelper.options import Pinned
from privhelper.rules import matches_name, own_address
from privhelper.sandbox import NET_ADMIN
from wesher.admin.diagnosis.contacts import ContactResult, find_contact_fault, find_port_fault
from wesher.admin.diagnosis.host.conntrack import find_small_table
from wesher.admin.diagnosis.host.firewall import explain_opening_ports, find_closed_firewall
from wesher.admin.diagnosis.host.ingress_rules import judge_planned_ingress
from wesher.admin.diagnosis.host.saved_ruleset import find_saved_access_rules
from wesher.admin.diagnosis.probes import compute_overlay_mtu, compute_packet_size
from wesher.admin.readiness.start import (
    START_FAILURES,
    CheckOutput,
    Component,
    Level,
    PlannedStart,
    ok,
    rate_bind_failure,
    warning,
)
from wesher.common.access.ingress import Severity
from wesher.common.config.options import NOBODY, Route, describe_value
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.users import Credentials, has_capability
from wesher.common.service.systemd import can_run_services
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import abbreviate_list, escape_name
from wesher.gateway.exits import find_local_overlaps
from wesher.gateway.health import judge, read_plan_exits
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.settings import read_overlays
from wesher.gateway.system import has_rule_for, is_forwarding
from wesher.launcher.preflight import Preflight
from wesher.launcher.sockets import check_cluster_port, open_metrics_socket
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard import wireguard_go
from wesher.launcher.wireguard.access_table import choose_table_flags
from wesher.launcher.wireguard.backend import make_no_wireguard_error, predict_kernel_wireguard
from wesher.launcher.wireguard.trusted_links import find_untrusted_bridges

_KERNEL_WIREGUARD_UNKNOWN: Final = "cannot tell whether the kernel has WireGuard, because its modules are hidden here"

_HEALTH_CHECK_TIMEOUT_S: Final = 2.0  # long enough for one retransmission


def check_bind_address(start: PlannedStart) -> CheckOutput:
    """Report which address is bound, which one is advertised, and why. Raises one of START_FAILURES."""
    if isinstance(start.bind_address, START_FAILURES):
        raise start.bind_address
    (advertised, why), report = start.advertised_addr, start.address_report
    assert advertised is not None  # noqa: S101 - something is bound
    if report is not None and not report.is_reached:
        yield ok("this node is behind NAT or a firewall, so it gossips through its tunnels")
        return
    if report is None and start.is_running and not start.is_address_fixed:  # it may have learned another address
        yield ok(f"{start.bind_address.bind} is bound; `sudo wesher status` shows the advertised address")
        return
    address = advertised.ip
    if report is not None and not is_of_this_host(report.source):
        address, why = report.source, "other nodes reach this node at that address"
    yield ok(f"{start.bind_address.bind} is bound, {address} is advertised ({why})")


def check_gossip_port(start: PlannedStart) -> CheckOutput:
    if isinstance(start.bind_address, START_FAILURES):
        return
    try:
        check_cluster_port(start.bind_address.bind, start.config.cluster_port)
    except LaunchError as error:
        yield rate_bind_failure(error, start)
    else:
        yield ok(f"{start.config.cluster_port} is free, UDP and TCP")


def check_metrics(start: PlannedStart) -> CheckOutput:
    """Check that the address and port of --metrics can be bound. A start only warns if they can't."""
    endpoint = start.options.metrics
    if endpoint is None:
        return
    try:
        open_metrics_socket(endpoint, start.pinned.overlay_net).close()
    except LaunchError as error:
        level, text = rate_bind_failure(error, start)
        yield (Level.WARNING if level is Level.ERROR else level), text
    else:
        yield ok(f"{endpoint} is free")


def check_join(start: PlannedStart) -> CheckOutput:
    """Probe the nodes in --join, and report whether they answer. Without --join, count the saved nodes."""
    if not start.config.join:
        known = start.known_state.nodes
        saved = "1 saved node" if len(known) == 1 else f"{len(known)} saved nodes"
        yield ok(f"no --join: this node {f'tries {saved}' if known else 'waits for others to join it'}")
        return
    gossip, tunnels = start.config.cluster_port, start.pinned.wireguard_port
    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        if fault := find_port_fault(escape_name(contact.host), result, contact.port, gossip):
            yield warning(str(fault))
            continue
        # The numbers don't come from the untrusted result, because the user will open these ports.
        ports = gossip if result.cluster_port_results else contact.port or gossip, tunnels
        yield from _report_contact(
            escape_name(contact.host),
            result,
            ports,
            lambda: explain_opening_ports(gossip, tunnels, start.is_ipv6_advertised),
        )


def _report_contact(
    name: str, result: ContactResult, ports: tuple[int, int], get_open_command: Callable[[], str]
) -> CheckOutput:
    best = result.best_result
    if result.failure:
        yield warning(f"{name}: {Fault[result.failure]()}")
    elif best is None:
        yield ok(f"{name} is this node itself, and is skipped")
    elif fault := find_contact_fault(name, best, ports, get_open_command):
        is_hidden = best.is_own_ip_reached is False  # and the contact is no Go node, which wouldn't have said so
        is_replaced = fault.fault is Fault.UDP_CLOSED and is_hidden
        yield warning(f"{name}: {Fault.ONLY_TCP(**fault.values) if is_replaced else fault}")
    elif best.is_udp_answered is None:
        yield ok(f"{name} responds at {best.endpoint} over TCP; testing UDP needs the cluster key")
    else:
        return_path = ", and can reach this node in return" if best.is_own_port_reached else ""
        udp = f"at port {ports[0]} over UDP" if result.cluster_port_results else "UDP"
        yield ok(f"{name} responds at {best.endpoint} over TCP and {udp}{return_path}")


def check_path_mtu(start: PlannedStart) -> CheckOutput:
    """Check that the largest tunnel packets reach the nodes in --join in one piece."""
    mtu, narrow, reached = start.pinned.mtu, [], []
    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        best = result.best_result
        if best is not None and best.max_packet_bytes is not None:
            version = best.endpoint.ip.version
            needed_bytes = compute_packet_size(mtu, version)
            if best.max_packet_bytes < needed_bytes:
                narrow.append((compute_overlay_mtu(best.max_packet_bytes, version), escape_name(contact.host)))
            elif best.is_udp_answered:  # otherwise the size is only what this host's route allows
                reached.append(needed_bytes)
    if narrow:
        fitting, name = min(narrow)
        yield warning(str(Fault.PATH_TOO_NARROW(name=name, old_mtu=mtu, mtu=fitting)))
    elif reached:
        yield ok(f"packets of {max(reached)} bytes arrive, the largest with --mtu {mtu}")


def check_backend(start: PlannedStart) -> CheckOutput:
    """Report which WireGuard would be used, the kernel's or wireguard-go. Raises LaunchError if there is none."""
    if Component.HELPER in start.components and not _will_provide_wireguard(start):
        yield from _check_helper_backend(start)
        return
    kind = start.options.wireguard
    in_kernel = kind != "userspace" and predict_kernel_wireguard()
    if in_kernel:
        yield ok("in the kernel")
        return
    if in_kernel is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif kind == "kernel":
        raise make_no_wireguard_error(kind)
    if kind != "kernel":
        yield from _check_wireguard_go(start)


def _will_provide_wireguard(start: PlannedStart) -> bool:
    """Return whether a service's start will bring up wireguard-go, should the helper need it."""
    with closing(links.open_rtnetlink()) as routing:
        return start.service is not None and links.find_link(routing, start.pinned.interface) is None


def _check_helper_backend(start: PlannedStart) -> CheckOutput:
    with closing(Preflight(start.pinned)) as preflight:
        found = preflight.predict_helper_link_kind(start.options.wireguard)
    if found is None:
        yield warning(_KERNEL_WIREGUARD_UNKNOWN)
    elif found == links.TUN:
        yield from _rate_wireguard_go(start, f"wireguard-go, already running on interface {start.pinned.interface}")
    else:
        yield ok("in the kernel")


def _check_wireguard_go(start: PlannedStart) -> CheckOutput:
    program = wireguard_go.find_program_without_loading_tun()
    if os.geteuid() != 0 and not start.is_root_assumed:
        wireguard_go.check_uapi_directory(Credentials(os.getuid(), os.getgid()))
    yield from _rate_wireguard_go(start, f"wireguard-go {wireguard_go.read_version(program)}, in userspace")


def _rate_wireguard_go(start: PlannedStart, description: str) -> CheckOutput:
    is_faulty = wireguard_go.is_faulty(start.pinned.interface)
    yield warning(str(Fault.FAULTY_WIREGUARD_GO())) if is_faulty else ok(description)


def check_wireguard_port(start: PlannedStart) -> CheckOutput:
    with closing(Preflight(start.pinned)) as preflight:
        try:
            preflight.check_port()
        except LaunchError:
            if Component.HELPER in start.components and (
                preflight.is_helper_link() or _is_port_held_by_wireguard_go(start.pinned)
            ):
                yield ok(f"in use, probably by the helper of interface {start.pinned.interface}")
                return
            with suppress(LaunchError):  # the check of the interface reports this
                if start.is_running is False and _has_stale_link(start):
                    yield ok(f"{start.pinned.wireguard_port} is in use by the interface that will be replaced")
                    return
            raise
        else:
            yield ok(f"{start.pinned.wireguard_port} is free, UDP")


def _is_port_held_by_wireguard_go(pinned: Pinned) -> bool:
    """Ask the separate wireguard-go, if there is one. It keeps the port from one helper to the next."""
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
        yield ok(f"{name} is not checked, because wesher is running")
    elif not _has_stale_link(start):
        yield ok(f"{name} is free")
    elif start.is_running is None:
        yield warning(f"{name} belongs to wesher, which may be running; use sudo to be sure")
    else:
        yield ok(f"{name} is left over from an earlier run, and will be replaced")


def _describe_helper_link(start: PlannedStart) -> str:
    """Return what a separate helper would do with an existing link, or "" if it would do the same as the launcher."""
    name = start.pinned.interface
    with closing(Preflight(start.pinned)) as preflight:
        if preflight.is_helper_link():
            return f"{name} belongs to a helper, and will be reused"
        try:
            is_userspace = preflight.predict_helper_link_kind(start.options.wireguard) == links.TUN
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
    address = own_address(pinned, attempt)
    yield ok(f"{escape_name(pinned.node_name)} is {address} in {pinned.overlay_net}")
    if overlap is not None:
        yield warning(overlap)


def check_routes(start: PlannedStart) -> CheckOutput:
    """Run the health check of each subnet in --routes."""
    for route in start.config.routes:
        if route.address is None:
            yield ok(f"{route.network} is advertised without a health check")
        elif _passes_health_check(route):
            yield ok(f"{route.network} is advertised; {route.address} passes the health check")
        else:
            yield warning(
                f"{route.network}: no response from {route.address}, so other nodes would use another gateway; start "
                "that host, or list a different one in --routes"
            )


def check_accepted_subnets(start: PlannedStart) -> CheckOutput:
    """Check that this host will route each accepted subnet to a gateway."""
    own = [route.network for route in start.config.routes]
    for accepted in start.pinned.accept_routes:
        network = accepted.network
        with closing(Preflight(start.pinned)) as preflight:
            local = preflight.find_local_networks(network)
        if any(network.overlaps(one) for one in own):
            yield ok(f"{network} is not accepted from other nodes, because this node advertises it itself")
        elif local:
            yield warning(
                f"{network}: this host has its own route to {abbreviate_list(local)}, which it uses instead of a "
                "gateway; if that is a different network, renumber one of the two"
            )
        elif overlaps := find_local_overlaps([network]):  # a wider network
            yield warning(str(overlaps[0]))
        else:
            yield ok(f"{network} is accepted from {_describe_gateways(accepted.gateways)}")


def check_access_rules(start: PlannedStart) -> CheckOutput:
    """Check that the kernel can keep the rules of --allow, and that each of them names a known node or guest."""
    for fault in find_saved_access_rules(start.pinned.interface):
        yield warning(str(fault))
    if not start.pinned.allow:
        return
    if has_capability(NET_ADMIN):
        choose_table_flags(has_store=start.options.has_separate_helper and can_run_services())
    for fault in (*find_untrusted_bridges(start.pinned.overlay_net.version).values(), *find_small_table()):
        yield warning(str(fault))
    names = dict.fromkeys([start.pinned.node_name, *start.known_names])
    guests = [one.name for one in start.options.guests]
    for rule in (one for one in start.pinned.allow if one != NOBODY):
        text = describe_value((rule,))
        if named := [escape_name(name) for name in (*names, *guests) if matches_name(rule.names, name)]:
            yield ok(f"{text} applies to {abbreviate_list(named)}")
        elif len(names) > 1:
            yield warning(f"{text} matches no known node")
        else:
            yield ok(f"{text} is not checked, because this node knows no others yet")


def _describe_gateways(names: Sequence[str]) -> str:
    return abbreviate_list(names) if names else "any node that advertises it"


def _passes_health_check(route: Route) -> bool:
    """Try a TCP connection to the route's health check. A refusal passes, since it shows that the host is up."""
    try:
        socket.create_connection((str(route.address), route.port), _HEALTH_CHECK_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return True
    except OSError:
        return False
    return True


def _format_subnets(networks: Sequence[Network]) -> str:
    return ",".join(map(str, networks))


def check_forwarding(start: PlannedStart) -> CheckOutput:
    """Warn if other nodes can't reach the subnets of --routes. Forwarding is set up along with the daemon, so there is
    nothing to check while that is stopped."""
    networks = [route.network for route in start.options.routes]
    if not networks or start.is_running is False:
        return
    interface = start.pinned.interface
    is_root = os.geteuid() == 0  # others may not read the rules
    missing = [one for one in networks if not is_forwarding(one.version) or (is_root and not has_rule_for(one))]
    if missing:
        configured = [one for overlay in read_overlays() if overlay.interface == interface for one in overlay.subnets]
        given = "" if {*missing} <= {*configured} else f" --interface {interface} --routes {_format_subnets(networks)}"
        yield warning(
            f"packets from the mesh to {_format_subnets(missing)} are not forwarded; run: sudo wesher gateway{given}"
        )
        return
    if is_root:
        plan = Forwarding([Overlay(interface, start.pinned.overlay_net, networks)])
        _, warnings = judge(plan, read_plan_exits(plan))
        yield from map(warning, warnings)


def check_ingress(start: PlannedStart) -> CheckOutput:
    """Report what other firewalls would do with the connections that come out of the tunnels."""
    for severity, text in judge_planned_ingress(start.options):
        yield ok(text) if severity is Severity.NOTE else warning(text)


def list_required_ports(start: PlannedStart) -> CheckOutput:
    """List the ports that must be open, and how to open them. A node that waits for others to join it has nobody to
    probe them, so its firewall's rules are read instead."""
    gossip, tunnels = start.config.cluster_port, start.pinned.wireguard_port
    if not start.config.join and (fault := find_closed_firewall(gossip, tunnels, is_ipv6=start.is_ipv6_advertised())):
        yield warning(str(fault))
        return
    advice = explain_opening_ports(gossip, tunnels, start.is_ipv6_advertised)
    yield ok(f"at least one node needs open ports; for this one, {advice}")
