"""Work out what the argument of `wesher why` refers to, and examine the path to it.

A node gets the steps of its tunnel (steps.py), followed by "connection" if a port is given. A host in a subnet gets:

    subnet        this node accepts the subnet route, or is a gateway for it, and it hides no local host
    gateway       some node advertises the subnet
    tunnel        the tunnel to that gateway works
    health check  the gateway's health check passes
    route         the kernel routes the address into the tunnels, unless this host is inside the subnet
    connection    the host answers

If it is, and reaches the address directly, the steps about the gateway are left out.

The agent reports on the first, second and fourth. The others are tested here.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.admin.control.answers import ListedRoute, ListedSubnet, NodeStatus
from wesher.admin.control.command_answers import ListedMember, MemberList, StatusAfterTraversal
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.examiner import TunnelExaminer, resolve
from wesher.admin.diagnosis.host.listeners import list_listeners
from wesher.admin.diagnosis.steps import find_cause
from wesher.common.config.options import DISCARD_PORT, Contact, parse_join
from wesher.common.findings import Finding, Severity, broken, ok, unknown
from wesher.common.output.messages import CommandError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, abbreviate_list
from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps, find_users_route, is_direct_allowed
from wesher.launcher.sandbox.egress import is_confined

_ANSWER_TIMEOUT_S: Final = 3.0

_CONFINED: Final = "not tested because this command runs as the agent's user, who may not connect to other services"

_LOCALHOST: Final = ip_address("127.0.0.1")

_WILDCARDS: Final = {4: IPv4Address(0), 6: IPv6Address(0)}  # 0.0.0.0 and ::, by IP version

_HOPELESS: Final = ("blocked", "disabled", "over_tcp")
"""The reasons for a relayed path that another attempt at NAT traversal would not change."""


def examine_target(daemon: Daemon, status: NodeStatus, target: str) -> tuple[Name, dict[str, Finding]]:
    """Test the path from this node to `target`, and return the target's name and the steps.

    The target may be a node, a host in a subnet or any other host, with or without a port. Raises CommandError if the
    target is this node, if its port is invalid, or if a test cannot run.
    """
    examiner = TunnelExaminer(daemon, status)
    members = daemon.get(MemberList).members
    members_by_name = {member.name.raw: member for member in members}
    if target in members_by_name:  # a node's name is taken whole, even if it seems to end in a port
        host, port = target, 0  # 0 means that no port is given
    else:
        host, port = split_port(target)

    member = members_by_name.get(host)
    subnet_steps = {}
    if member is None:  # `host` is not a node's name, but its address may be a node's, lie in a subnet, or both
        address = resolve(host)
        if address is not None:
            endpoint = Endpoint(ip_address(address), port)
            member = _find_member(members, endpoint)
            subnet_steps = examine_subnet_host(examiner, status, members, endpoint)

    name = Name(target) if member is None else member.name
    is_in_known_subnet = bool(subnet_steps)
    is_this_node = name == examiner.own_name
    # If another node's address also lies in a subnet, the path to the subnet is what counts.
    if is_in_known_subnet and not is_this_node:
        return name, subnet_steps
    if member is None:
        return name, _examine_non_member(examiner, name)
    return name, _examine_member(examiner, member, Contact(host, port), daemon.interface)


def _examine_non_member(examiner: TunnelExaminer, name: Name) -> dict[str, Finding]:
    """Return the steps to a host that is neither a member nor in a known subnet."""
    steps = examine_pair(examiner, examiner.own_name, name)
    cause = find_cause(steps)
    if cause is not None and cause.fault is Fault.NOT_RUNNING:
        return {"member": broken(Fault.NO_NODE_THERE(name=name, endpoint=cause.values["endpoint"]))}
    return steps


def _examine_member(
    examiner: TunnelExaminer, member: ListedMember, target: Contact, interface: str
) -> dict[str, Finding]:
    """Return the steps of the tunnel to `member`, followed by "connection" if the user's `target` has a port."""
    if _is_vanished_token_node(examiner, member):
        return {"member": broken(Fault.INSTANCE_GONE(name=member.name))}

    steps = examine_pair(examiner, examiner.own_name, member.name)
    if not target.port:
        return steps

    if target in examiner.list_port_contacts():  # --join names this port, so wesher itself should answer there
        steps["connection"] = examiner.examine_port_contact(target)
    elif member.overlay_addr is not None and "tunnel" in steps:  # the steps may have stopped before the tunnel
        service = Endpoint(member.overlay_addr, target.port)
        steps["connection"] = _examine_service(examiner, member.name, service, interface)
    return steps


def _is_vanished_token_node(examiner: TunnelExaminer, member: ListedMember) -> bool:
    """Return whether `member` joined with a token, has since failed, and has dropped out of this node's peers."""
    has_joined_with_token = member.token is not None
    if not has_joined_with_token or member.state != "failed":
        return False
    if not member.approved:  # a node whose token has expired is listed as failed too, although it may still be running
        return False
    return examiner.find_peer(member.name) is None


def _examine_service(examiner: TunnelExaminer, member: Name, service: Endpoint, interface: str) -> Finding:
    """Return the step for a TCP port of a node. If the port is silent, ask whether the node's access rules close it."""
    step = _examine_tcp_port(member, service, interface)
    is_silent = step.fault is not None and step.fault.fault is Fault.SERVICE_SILENT
    if is_silent:
        forbidden = examiner.find_forbidding_rule(member, service.port)
        if forbidden:
            return broken(forbidden)
    return step


def examine_pair(examiner: TunnelExaminer, near: Name, far: Name) -> dict[str, Finding]:
    """Return the steps of the tunnel between two nodes that the user has named. Raises CommandError if they are the
    same node, if one is unknown, or if a test cannot run."""
    if near == far:
        raise CommandError(f"{far} has no tunnel to itself; specify another node")
    return examiner.examine_tunnel(near, far)


def split_port(target: str) -> tuple[str, int]:
    """Split HOST[:PORT]. A missing port is 0. Raises CommandError if the port is invalid."""
    try:
        (contact,) = parse_join(target)
    except ValueError:
        if target.count(":") == 1:
            raise CommandError("write NODE:PORT with a port number from 1 to 65535, such as db1:5432") from None
        return target, 0
    return contact


def _find_member(members: Sequence[ListedMember], target: Endpoint) -> ListedMember | None:
    """Return the member that has this address, inside the overlay or outside. If several share it, the port decides."""
    for member in members:
        if member.gossip_addr == target:
            return member

    for member in members:
        has_gossip_ip = member.gossip_addr is not None and member.gossip_addr.ip == target.ip
        if has_gossip_ip or member.overlay_addr == target.ip:
            return member
    return None


def examine_subnet_host(
    examiner: TunnelExaminer, status: NodeStatus, members: Iterable[ListedMember], target: Endpoint
) -> dict[str, Finding]:
    """Return the steps to `target`, whose port may be 0. There are none if it isn't in a known subnet."""
    for route in status.routes:
        if target.ip in route.subnet:
            return _examine_own_subnet(status, route, target)
    for accepted in status.subnets:
        if target.ip in accepted.subnet:
            if steps := _examine_direct_route(status, accepted, target.ip):
                return steps | {"connection": _examine_neighbour(target)}
            steps = _examine_accepted_subnet(examiner, status, members, accepted, target)
            return _name_overlap(steps, str(status.node.interface), target.ip)
    for member in members:
        for advertised in member.subnets:
            if target.ip in advertised:
                # Only a name that an owner has signed can keep other nodes from offering themselves as the gateway.
                fault = Fault.GATEWAY_NOT_ACCEPTED if member.approved else Fault.NETWORK_NOT_ACCEPTED
                return {"subnet": broken(fault(name=member.name, address=advertised))}
    return {}


def examine_subnet_route(
    examiner: TunnelExaminer, status: NodeStatus, members: Iterable[ListedMember], address: Address
) -> dict[str, Finding]:
    """Return the steps to `address` without sending it anything. There are none unless this node routes its subnet."""
    for route in status.routes:
        if address in route.subnet:
            return examine_own_route(status, route)
    for accepted in status.subnets:
        if address in accepted.subnet:
            if direct_steps := _examine_direct_route(status, accepted, address):
                return direct_steps
            steps = examine_gateway(examiner, status, members, accepted)
            if accepted.gateway is not None:
                steps["route"] = examine_route(status, address)
            return steps
    return {}


def examine_own_service(name: Name, service: Endpoint) -> Finding:
    """Return the step that says whether a program on this node, `name`, accepts connections at the overlay endpoint
    `service`, and if not, where it listens instead."""
    if is_confined(os.geteuid()):
        return unknown(_CONFINED)
    # Connect before looking for a listening socket, because a container's published port may have none on the host.
    if _accepts_connections(service):
        return ok(f"{service} accepts connections")

    addresses = list_listeners("tcp", service.port)
    wildcard = _WILDCARDS[service.ip.version]
    if service.ip in addresses or wildcard in addresses:
        return unknown(f"a program listens on {service}, but does not accept a connection from {name} itself")

    if addresses:
        return _explain_listening_elsewhere(name, service, addresses)
    if _accepts_connections(Endpoint(_LOCALHOST, service.port)):  # for example, a port published on localhost only
        return _explain_listening_elsewhere(name, service, [_LOCALHOST])

    if list_listeners("udp", service.port):
        return unknown(f"port {service.port} is only in use for UDP, which this command cannot test")
    return broken(Fault.SERVICE_ABSENT(name=name, port=service.port))


def _explain_listening_elsewhere(name: Name, service: Endpoint, addresses: Sequence[Address]) -> Finding:
    """Return the step for a program on this node, `name`, that listens at `addresses` instead of at `service`."""
    places = abbreviate_list(addresses)
    if all(address.is_loopback for address in addresses):
        places = f"localhost ({places})"
    return broken(Fault.SERVICE_ELSEWHERE(name=name, port=service.port, addresses=places, address=service.ip))


def _accepts_connections(service: Endpoint) -> bool:
    try:
        socket.create_connection((str(service.ip), service.port), _ANSWER_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def _examine_tcp_port(member: Name, service: Endpoint, interface: str) -> Finding:
    """Connect to a TCP port at a node's overlay address, and return the result as a step."""
    if is_confined(os.geteuid()):
        return unknown(_CONFINED)

    values = {"name": member, "address": service.ip, "port": service.port, "interface": interface}
    try:
        socket.create_connection((str(service.ip), service.port), _ANSWER_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return broken(Fault.SERVICE_REFUSES(**values))
    except OSError as error:
        reason = os.strerror(error.errno or errno.ETIMEDOUT)
        return broken(Fault.SERVICE_SILENT(**values, error=reason))
    return ok(f"{service} accepts connections")


def examine_own_route(status: NodeStatus, route: ListedRoute) -> dict[str, Finding]:
    """Return the steps for a subnet that this node advertises itself."""
    steps = {"subnet": ok(f"this node is a gateway for {route.subnet}")}
    for problem in status.problems:
        if problem.fault.name.startswith("GATEWAY_") and problem.values["address"] == str(route.subnet):
            steps["gateway"] = broken(problem)

    if route.failing_for_s is not None:
        steps["health check"] = broken(Fault.NETWORK_SILENT(address=route.subnet, asked_address=route.health_check))
    elif route.health_check is not None:
        steps["health check"] = ok(f"{route.health_check} passes the health check")
    return steps


def _examine_own_subnet(status: NodeStatus, route: ListedRoute, target: Endpoint) -> dict[str, Finding]:
    """Return the steps to a host in a subnet for which this node is a gateway."""
    return examine_own_route(status, route) | {"connection": _examine_neighbour(target)}


def _examine_neighbour(target: Endpoint) -> Finding:
    """Return the step "connection" for a host that this one reaches without a tunnel."""
    answer = _probe_host(target)
    if answer is not None:
        return answer
    silence = Fault.HOST_SILENT(endpoint=target.ip, error=os.strerror(errno.ETIMEDOUT), name=target.ip)
    return _judge_silence(target, silence)


def _examine_direct_route(status: NodeStatus, accepted: ListedSubnet, address: Address) -> dict[str, Finding]:
    """Return the steps to `address` if this host may reach it without a tunnel and does so, and otherwise none."""
    if not is_direct_allowed(str(status.node.interface), address):
        return {}
    out_interface = find_users_route(address)
    if out_interface in ("", str(status.node.interface)):
        return {}
    return {
        "subnet": ok(f"this node accepts {accepted.subnet}, but is on the same network as {address}"),
        "route": ok(f"this host reaches {address} through {out_interface}, without a tunnel"),
    }


def _examine_accepted_subnet(
    examiner: TunnelExaminer,
    status: NodeStatus,
    members: Iterable[ListedMember],
    accepted: ListedSubnet,
    target: Endpoint,
) -> dict[str, Finding]:
    """Return the steps to a host in a subnet that this node accepts from a gateway."""
    steps = examine_gateway(examiner, status, members, accepted)
    gateway = accepted.gateway
    if gateway is None:
        return steps

    answer = _probe_host(target)
    steps["route"] = examine_route(status, target.ip)
    if answer is not None:
        steps["connection"] = answer
        return steps

    forbidden = examiner.find_forbidding_rule(gateway, target.port, target.ip)
    if forbidden:
        steps["connection"] = broken(forbidden)
    else:
        steps["connection"] = _judge_silence(target, Fault.NETWORK_HOST_SILENT(address=target.ip, name=gateway))
    return steps


def _name_overlap(steps: dict[str, Finding], interface: str, address: Address) -> dict[str, Finding]:
    """Return the `steps` to `address`, which lead through the tunnel. If a local network has that address too, the user
    may well mean the host there, so that comes before any fault of the gateway or the server."""
    overlaps = find_overlaps(SubnetSettings.of_helper(interface), address)
    if not overlaps or ("route" in steps and steps["route"].fault is not None):
        return steps
    if find_cause(steps) is None:
        return steps | {"subnet": ok(str(overlaps[0]))}
    return steps | {"subnet": broken(overlaps[0])}


def examine_gateway(
    examiner: TunnelExaminer, status: NodeStatus, members: Iterable[ListedMember], accepted: ListedSubnet
) -> dict[str, Finding]:
    """Return the steps that all hosts in an accepted subnet have in common."""
    steps = {"subnet": ok(f"this node accepts {accepted.subnet}")}
    gateway = accepted.gateway
    if gateway is None:
        steps["gateway"] = _explain_missing_gateway(status, members, accepted)
        return steps

    failed_names = {peer.name for peer in status.peers if peer.state == "failed"}
    spares = [spare.name for spare in accepted.others if not spare.unhealthy and spare.name not in failed_names]
    standby = abbreviate_list(spares)
    if standby:
        steps["gateway"] = ok(f"routed through {gateway}, with {standby} on standby")
    else:
        steps["gateway"] = ok(f"routed through {gateway}")

    steps["tunnel"] = summarize_tunnel(examiner.examine_tunnel(examiner.own_name, gateway))

    if gateway in failed_names:
        steps["health check"] = unknown(f"{gateway} has failed, so it reports nothing")
    elif accepted.unhealthy:
        steps["health check"] = broken(Fault.NETWORK_SILENT_THERE(address=accepted.subnet, name=gateway))
    else:
        steps["health check"] = ok(f"{gateway} reports the subnet as healthy")
    return steps


def _explain_missing_gateway(status: NodeStatus, members: Iterable[ListedMember], accepted: ListedSubnet) -> Finding:
    """Return the step "gateway" for an accepted subnet that has none."""
    for problem in status.problems:
        if problem.values.get("address") == str(accepted.subnet):
            return broken(problem)

    for member in members:
        if member.state in ("alive", "suspect") and accepted.subnet in member.subnets:
            return unknown("no gateway for it yet")
    return broken(accepted.explain_absence())  # which a newly started agent doesn't report yet


def examine_route(status: NodeStatus, address: Address) -> Finding:
    """Return the step that says whether the kernel routes `address` into the tunnels."""
    out_interface = find_users_route(address)
    if out_interface == str(status.node.interface):
        return ok(f"{address} is routed through {out_interface}")
    path = f"packets leave through {out_interface}" if out_interface else "there is no route"
    return broken(Fault.OTHER_ROUTE(address=address, interface=status.node.interface, path=path))


def summarize_tunnel(steps: Mapping[str, Finding]) -> Finding:
    """Return the step that decides whether packets of all sizes reach the far end."""
    tunnel_step = steps.get("tunnel")
    size_step = steps.get("packet size")
    if tunnel_step is not None and size_step is not None and tunnel_step.severity is Severity.OK:
        return size_step if size_step.severity is Severity.PROBLEM else tunnel_step

    cause = find_cause(steps)
    if cause is not None:
        return broken(cause)
    return tunnel_step or unknown("not tested")


def _judge_silence(target: Endpoint, fault: Diagnosis) -> Finding:
    """Return the step for a host that `_probe_host` got no answer from: broken with `fault`, or unknown if this user
    wasn't allowed to test it. Testing a port takes a connection. Without a port it takes a ping, because many hosts
    answer nothing else."""
    is_connecting_banned = is_confined(os.geteuid())
    if target.port:
        return unknown(_CONFINED) if is_connecting_banned else broken(fault)

    if can_ping(target.ip):
        return broken(fault)
    if is_connecting_banned:
        return unknown(_CONFINED)
    return unknown(f"not tested because {describe_ping_ban()}; add a TCP port to the address to test that instead")


def _probe_host(target: Endpoint) -> Finding | None:
    """Connect to the target, and return the step "connection", or None if it stays silent. If the user has named no
    port, ping the host first, and fall back on connecting to DISCARD_PORT."""
    is_host_only = target.port == 0
    if is_host_only:
        round_trip_ms = measure_round_trip(target.ip)
        if round_trip_ms is not None:
            return ok(f"{target.ip} responded in {round_trip_ms:.1f} ms")

    began = time.monotonic()
    try:
        socket.create_connection((str(target.ip), target.port or DISCARD_PORT), _ANSWER_TIMEOUT_S).close()
    except ConnectionRefusedError:
        if is_host_only:  # even a refusal shows that the host is up
            return ok(f"{target.ip} responded")
        return broken(Fault.SERVICE_REFUSES(name=Name(str(target.ip)), address=target.ip, port=target.port))
    except OSError:
        return None
    elapsed_ms = (time.monotonic() - began) * 1000
    if is_host_only:
        return ok(f"{target.ip} responded in {elapsed_ms:.1f} ms")
    return ok(f"{target.ip} responded on port {target.port} in {elapsed_ms:.1f} ms")


def try_direct_path(daemon: Daemon, status: NodeStatus, name: Name) -> NodeStatus:
    """Have the agent attempt NAT traversal to a relayed peer, as traffic would, and return the status afterwards."""
    peer = next((peer for peer in status.peers if peer.name == name), None)
    if peer is None or peer.state != "alive" or peer.path != "relayed" or peer.path_reason in _HOPELESS:
        return status
    return daemon.post(StatusAfterTraversal, {"name": name.raw})
