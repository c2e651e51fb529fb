"""Checks on the network: gossip's sockets, the nodes to join, WireGuard, the overlay net and subnet routes."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

from privhelper.bounds import Network
from privhelper.sandbox import NET_ADMIN
from wesher.admin.diagnosis.contacts import ContactResult, find_contact_fault, find_port_fault
from wesher.admin.diagnosis.host.conntrack import find_small_table
from wesher.admin.diagnosis.host.firewall import explain_opening_ports, find_closed_firewall
from wesher.admin.diagnosis.host.ingress_rules import judge_planned_ingress
from wesher.admin.diagnosis.probes import compute_overlay_mtu, compute_packet_size
from wesher.admin.readiness.start import (
    START_FAILURES,
    CheckOutput,
    Component,
    PlannedStart,
    rate_bind_failure,
)
from wesher.common.config.options import Route
from wesher.common.findings import Finding, Severity, ok, warning
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.users import Credentials, has_capability
from wesher.common.policy.grants import FromGuest, FromNode, Source
from wesher.common.policy.policy import Policy
from wesher.common.service.systemd import can_run_services
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import abbreviate_list, escape_name
from wesher.gateway.health import judge, read_plan_out_interfaces
from wesher.gateway.rules import Forwarding, Overlay
from wesher.gateway.settings import read_overlays
from wesher.gateway.system import has_rule_for, is_forwarding
from wesher.launcher.firewall.access_table import choose_table_flags
from wesher.launcher.firewall.trusted_links import find_untrusted_bridges
from wesher.launcher.preflight import Preflight
from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps
from wesher.launcher.sockets import check_cluster_port, open_metrics_socket
from wesher.launcher.spawn import LaunchError
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard import wireguard_go
from wesher.launcher.wireguard.backend import make_no_wireguard_error, predict_kernel_wireguard
from wesher.warden.addressing import MAX_ATTEMPT
from wesher.warden.options import Pinned
from wesher.warden.rules import own_address

_KERNEL_WIREGUARD_UNKNOWN: Final = "cannot tell whether the kernel has WireGuard, because its modules are hidden here"

_HEALTH_CHECK_TIMEOUT_S: Final = 2.0  # long enough for one retransmission


def check_bind_address(start: PlannedStart) -> CheckOutput:
    """Report which address is bound, which one is advertised, and why. Raises one of START_FAILURES if there is no
    address to bind."""
    if isinstance(start.bind_address, START_FAILURES):
        raise start.bind_address
    bound = start.bind_address.bind
    advertised, why = start.advertised_addr
    report = start.address_report  # how a node in --join sees this one, or None if none has said
    assert advertised is not None  # noqa: S101 - something is bound

    # A running daemon may have learned an address that this check can't predict.
    is_address_uncertain = report is None and start.is_running and not start.is_address_fixed
    if is_address_uncertain:
        yield ok(f"{bound} is bound; `sudo wesher status` shows the advertised address")
    elif report is not None and not report.is_reached:  # the other node has failed to connect back
        yield ok("this node is behind NAT or a firewall, so it gossips through its tunnels")
    elif report is not None and not is_of_this_host(report.source):  # the other node sees a NAT's address
        yield ok(f"{bound} is bound, {report.source} is advertised (other nodes reach this node at that address)")
    else:
        yield ok(f"{bound} is bound, {advertised.ip} is advertised ({why})")


def check_gossip_port(start: PlannedStart) -> CheckOutput:
    """Check that the cluster port can be bound."""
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
        finding = rate_bind_failure(error, start)
        yield warning(finding.text) if finding.severity is Severity.PROBLEM else finding


def check_join(start: PlannedStart) -> CheckOutput:
    """Probe the nodes in --join, and report whether they answer. Without --join, count the saved nodes."""
    if not start.config.join:
        count = len(start.known_state.nodes)
        if count:
            yield ok(f"no --join: this node tries {count} saved {'node' if count == 1 else 'nodes'}")
        else:
            yield ok("no --join: this node waits for others to join it")
        return

    cluster_port = start.config.cluster_port
    wireguard_port = start.pinned.wireguard_port

    def get_port_advice() -> str:
        return explain_opening_ports(cluster_port, wireguard_port, start.is_ipv6_advertised)

    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        name = escape_name(contact.host)
        port_fault = find_port_fault(name, result, contact.port, cluster_port)
        if port_fault:
            yield warning(str(port_fault))
        else:
            gossip_port = result.choose_gossip_port(contact, cluster_port)
            yield _rate_contact(name, result, gossip_port, wireguard_port, get_port_advice)


def _rate_contact(
    name: str, result: ContactResult, gossip_port: int, wireguard_port: int, get_port_advice: Callable[[], str]
) -> Finding:
    """Return the finding for one contact in --join, given the `result` of probing its addresses."""
    best = result.best_result  # for the address that answered, or else for the last one tried
    if result.failure:  # no address could be tried
        failure = Fault[result.failure]()
        return warning(f"{name}: {failure}")
    if best is None:  # all the addresses were skipped, because they are this node's
        return ok(f"{name} is this node itself, and is skipped")

    diagnosis = find_contact_fault(name, best, (gossip_port, wireguard_port), get_port_advice)
    if diagnosis:
        # The contact has tried to connect back to us, and failed. (A Go wesher doesn't try, which gives None.)
        are_we_behind_nat = best.is_own_ip_reached is False
        if diagnosis.fault is Fault.UDP_CLOSED and are_we_behind_nat:
            # A node behind NAT or a firewall can fall back on TCP.
            return warning(f"{name}: {Fault.ONLY_TCP(**diagnosis.values)}")
        return warning(f"{name}: {diagnosis}")

    is_udp_tested = best.is_udp_answered is not None
    if not is_udp_tested:
        return ok(f"{name} responds at {best.endpoint} over TCP; testing UDP needs the cluster key")

    if result.cluster_port_results:  # the port in --join didn't answer over UDP, so the cluster port was tried
        text = f"{name} responds at {best.endpoint} over TCP and at port {gossip_port} over UDP"
    else:
        text = f"{name} responds at {best.endpoint} over TCP and UDP"
    if best.is_own_port_reached:
        text += ", and can reach this node in return"
    return ok(text)


def check_path_mtu(start: PlannedStart) -> CheckOutput:
    """Check that the largest tunnel packets reach the nodes in --join in one piece."""
    mtu = start.pinned.mtu
    narrow_paths = []  # for each, the MTU that would fit and the contact's name
    confirmed_sizes = []
    for contact, result in zip(start.config.join, start.contact_results, strict=True):
        best = result.best_result
        if best is None or best.max_packet_bytes is None:
            continue

        version = best.endpoint.ip.version
        needed_bytes = compute_packet_size(mtu, version)
        if best.max_packet_bytes < needed_bytes:
            fitting_mtu = compute_overlay_mtu(best.max_packet_bytes, version)
            narrow_paths.append((fitting_mtu, escape_name(contact.host)))
        elif best.is_udp_answered:  # otherwise the size is only what this host's route allows
            confirmed_sizes.append(needed_bytes)

    if narrow_paths:
        lowest_mtu, name = min(narrow_paths)
        yield warning(str(Fault.PATH_TOO_NARROW(name=name, old_mtu=mtu, mtu=lowest_mtu)))
    elif confirmed_sizes:
        yield ok(f"packets of {max(confirmed_sizes)} bytes arrive, the largest with --mtu {mtu}")


def check_backend(start: PlannedStart) -> CheckOutput:
    """Report which WireGuard would be used, the kernel's or wireguard-go. Raises LaunchError if there is none."""
    kind = start.options.wireguard

    # A separate helper can't start wireguard-go itself. If systemd won't either, only a running one can be used.
    if Component.HELPER in start.components:
        with closing(links.open_rtnetlink()) as routing:
            can_service_start_it = (
                start.service is not None and links.find_link(routing, start.pinned.interface) is None
            )
        if not can_service_start_it:
            with closing(Preflight(start.pinned)) as preflight:
                link_kind = preflight.predict_helper_link_kind(kind)
            if link_kind is None:
                yield warning(_KERNEL_WIREGUARD_UNKNOWN)
            elif link_kind == links.TUN:
                yield _rate_wireguard_go(start, f"wireguard-go, already running on interface {start.pinned.interface}")
            else:
                yield ok("in the kernel")
            return

    if kind != "userspace":
        is_in_kernel = predict_kernel_wireguard()  # None if there is no way to tell
        if is_in_kernel:
            yield ok("in the kernel")
            return
        if is_in_kernel is None:
            yield warning(_KERNEL_WIREGUARD_UNKNOWN)
        if kind == "kernel":  # there is no fallback
            if is_in_kernel is False:
                raise make_no_wireguard_error(kind)
            return

    program = wireguard_go.find_program_without_loading_tun()
    if os.geteuid() != 0 and not start.is_root_assumed:
        wireguard_go.check_uapi_directory(Credentials(os.getuid(), os.getgid()))
    yield _rate_wireguard_go(start, f"wireguard-go {wireguard_go.read_version(program)}, in userspace")


def _rate_wireguard_go(start: PlannedStart, description: str) -> Finding:
    if wireguard_go.is_faulty(start.pinned.interface):
        return warning(str(Fault.FAULTY_WIREGUARD_GO()))
    return ok(description)


def check_wireguard_port(start: PlannedStart) -> CheckOutput:
    """Check that the WireGuard port is free, or only in use by wesher itself. Raises LaunchError otherwise."""
    with closing(Preflight(start.pinned)) as preflight:
        try:
            preflight.check_port()
        except LaunchError:
            description = _describe_own_use_of_port(start, preflight)
            if not description:
                raise
            yield ok(description)
        else:
            yield ok(f"{start.pinned.wireguard_port} is free, UDP")


def _describe_own_use_of_port(start: PlannedStart, preflight: Preflight) -> str:
    """Return which part of wesher has the WireGuard port without being in the way of a start, or "" if none has."""
    has_helper = Component.HELPER in start.components
    if has_helper and (preflight.is_helper_link() or _is_port_held_by_wireguard_go(start.pinned)):
        return f"in use, probably by the helper of interface {start.pinned.interface}"

    with suppress(LaunchError):  # the check of the interface reports this
        if start.is_running is False and _has_wesher_link(start):
            return f"{start.pinned.wireguard_port} is in use by the interface that will be replaced"
    return ""


def _is_port_held_by_wireguard_go(pinned: Pinned) -> bool:
    """Return whether a separate wireguard-go has the WireGuard port, which it keeps from one helper to the next."""
    try:
        with links.connect_uapi(pinned.interface) as uapi:
            return links.read_userspace_device(uapi, pinned)[0] == pinned.wireguard_port
    except OSError:
        return False


def check_interface(start: PlannedStart) -> CheckOutput:
    """Check that the interface name is free or belongs to wesher. Raises LaunchError if another program has it."""
    name = start.pinned.interface
    if Component.HELPER in start.components:
        reusable_link = _describe_reusable_link(start)
        if reusable_link:
            yield ok(reusable_link)
            return

    if start.is_running:
        yield ok(f"{name} is not checked, because wesher is running")
        return

    is_link_ours = _has_wesher_link(start)  # this raises the LaunchError if the link is another program's
    may_be_running = start.is_running is None  # this user can't tell
    if not is_link_ours:
        yield ok(f"{name} is free")
    elif may_be_running:
        yield warning(f"{name} belongs to wesher, which may be running; use sudo to be sure")
    else:
        yield ok(f"{name} is left over from an earlier run, and will be replaced")


def _describe_reusable_link(start: PlannedStart) -> str:
    """Describe the existing link that a separate helper would use, or return "" if there is no such link."""
    name = start.pinned.interface
    with closing(Preflight(start.pinned)) as preflight:
        if preflight.is_helper_link():
            return f"{name} belongs to a helper, and will be reused"
        try:
            is_userspace = preflight.predict_helper_link_kind(start.options.wireguard) == links.TUN
        except LaunchError:
            return ""
    return f"{name} belongs to wireguard-go, and will be used" if is_userspace else ""


def _has_wesher_link(start: PlannedStart) -> bool:
    """Return whether the link exists, and wesher made it. Raises LaunchError if the link belongs to another program."""
    in_kernel = bool(start.options.wireguard != "userspace" and predict_kernel_wireguard())
    with closing(Preflight(start.pinned)) as preflight:
        return preflight.has_stale_link(in_kernel=in_kernel)


def check_overlay(start: PlannedStart) -> CheckOutput:
    """Report this node's overlay address, and conflicts between the overlay net and this host's networks."""
    pinned = start.pinned
    with closing(Preflight(pinned)) as preflight:
        overlap = preflight.check_overlay()

    # A series of addresses is derived from the node's name, and `attempt` is an index into that series. Use the one
    # that the state file records for this node, or else the first.
    attempt = 0
    claim = start.known_state.get_local_node(pinned.node_name)
    if claim is not None and claim.attempt <= MAX_ATTEMPT:
        attempt = claim.attempt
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
    for accepted in start.pinned.accept_routes:
        network = accepted.network
        if any(network.overlaps(route.network) for route in start.config.routes):
            yield ok(f"{network} is not accepted from other nodes, because this node advertises it itself")
        elif network in start.pinned.inside_parts:
            yield ok(f"{network} is reached directly while this host is attached to it, because of --inside")
        elif overlaps := find_overlaps(SubnetSettings([network], start.pinned.inside)):
            yield warning(str(overlaps[0]))
        else:
            gateways = abbreviate_list(accepted.gateways) or "any node that advertises it"
            yield ok(f"{network} is accepted from {gateways}")


def check_access_rules(start: PlannedStart) -> CheckOutput:
    """Check that the kernel can keep the rules of --allow, and that each of them names a known node or guest."""
    if not start.pinned.allow:
        return

    if has_capability(NET_ADMIN):
        # Only called for its error, in case the kernel can't keep the table.
        choose_table_flags(has_store=start.options.has_separate_helper and can_run_services())
    bridge_faults = find_untrusted_bridges(start.pinned.overlay_net.version).values()
    for fault in (*bridge_faults, *find_small_table()):
        yield warning(str(fault))

    node_names = dict.fromkeys([start.pinned.node_name, *start.known_names])
    policy = Policy.of_options(start.options)
    sources: list[Source] = [*map(FromNode, node_names), *map(FromGuest, sorted(policy.guest_names))]
    for grant, admitted in policy.group_by_grant(sources):
        if admitted:
            yield ok(f"{grant} applies to {abbreviate_list([escape_name(source.name) for source in admitted])}")
        elif len(node_names) > 1:
            yield warning(f"{grant} matches no known node")
        else:
            yield ok(f"{grant} is not checked, because this node knows no others yet")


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
    is_known_to_be_stopped = start.is_running is False
    if not networks or is_known_to_be_stopped:
        return
    interface = start.pinned.interface
    can_read_rules = os.geteuid() == 0

    unforwarded = []
    for network in networks:
        if not is_forwarding(network.version) or (can_read_rules and not has_rule_for(network)):
            unforwarded.append(network)

    if unforwarded:
        subnets_by_default: set[Network] = set()  # what the command sets up without options
        for overlay in read_overlays():
            if overlay.interface == interface:
                subnets_by_default.update(overlay.subnets)
        command = "sudo wesher gateway"
        if not subnets_by_default.issuperset(unforwarded):
            command += f" --interface {interface} --routes {_format_subnets(networks)}"
        yield warning(f"packets from the mesh to {_format_subnets(unforwarded)} are not forwarded; run: {command}")
    elif can_read_rules:  # links, sysctls and other programs' firewalls may still be in the way
        plan = Forwarding([Overlay(interface, start.pinned.overlay_net, networks)])
        _, warnings = judge(plan, read_plan_out_interfaces(plan))
        yield from map(warning, warnings)


def check_ingress(start: PlannedStart) -> CheckOutput:
    """Report what other firewalls would do with the connections that come out of the tunnels."""
    for finding in judge_planned_ingress(start.options):
        yield ok(finding.text) if finding.severity is Severity.NOTE else warning(finding.text)


def list_required_ports(start: PlannedStart) -> CheckOutput:
    """List the ports that must be open, and how to open them. A node that waits for others to join it has nobody to
    probe them, so its firewall's rules are read instead."""
    cluster_port = start.config.cluster_port
    wireguard_port = start.pinned.wireguard_port
    if not start.config.join:
        fault = find_closed_firewall(cluster_port, wireguard_port, is_ipv6=start.is_ipv6_advertised())
        if fault:
            yield warning(str(fault))
            return

    advice = explain_opening_ports(cluster_port, wireguard_port, start.is_ipv6_advertised)
    yield ok(f"at least one node needs open ports; for this one, {advice}")
