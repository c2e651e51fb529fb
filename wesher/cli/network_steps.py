"""The steps of `wesher why ADDRESS`, if the address lies in a network behind a member. A member's own port gets only
the last one.

    network       this node accepts the network, or leads there itself
    gateway       a member leads there
    tunnel        the tunnel to this member works
    behind it     the gateway gets an answer from its network
    route         the kernel sends packets for the address into the tunnels. A local network comes first
    connection    the address answers

The agent reports the first, the second and the fourth. The command tests the others.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Iterable, Mapping

from wesher.agent.source_addr import find_source_address
from wesher.cli.answers import ListedMember, ListedNetwork, ListedRoute, NodeStatus
from wesher.cli.echo import measure_round_trip
from wesher.cli.tunnel_examiner import TunnelExaminer
from wesher.cli.tunnel_steps import Step, StepState, broken, find_cause, good, unknown
from wesher.faults import Fault
from wesher.options import DISCARD_PORT
from wesher.swim.io import Endpoint
from wesher.text import Name, abbreviate_list

_ANSWER_TIMEOUT_S = 3.0


def examine_target(
    daemon: TunnelExaminer, status: NodeStatus, members: Iterable[ListedMember], target: Endpoint
) -> dict[str, Step]:
    """Return the steps to `target`, whose port is 0 if the user has named none. They are empty if no member leads to a
    network with this address."""
    for route in status.routes:
        if target.ip in route.network:
            return _examine_own_network(status, route, target)
    for network in status.networks:
        if target.ip in network.network:
            return _examine_accepted_network(daemon, status, network, target)
    for member in members:
        for found in member.networks:
            if target.ip in found:
                return {"network": broken(Fault.NETWORK_NOT_ACCEPTED(name=member.name, address=found))}
    return {}


def examine_service(member: Name, service: Endpoint) -> Step:
    """Return the step for a TCP port at a member's overlay address."""
    values = {"name": member, "address": service.ip, "port": service.port}
    try:
        socket.create_connection((str(service.ip), service.port), _ANSWER_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return broken(Fault.SERVICE_REFUSES(**values))
    except OSError as error:
        return broken(Fault.SERVICE_SILENT(**values, error=os.strerror(error.errno or errno.ETIMEDOUT)))
    return good(f"{service} accepts connections")


def _examine_own_network(status: NodeStatus, route: ListedRoute, target: Endpoint) -> dict[str, Step]:
    steps = {"network": good(f"{route.network} is behind this node")}
    for problem in status.problems:
        if problem.fault.name.startswith("GATEWAY_") and problem.values["address"] == str(route.network):
            steps["gateway"] = broken(problem)
    if route.silent_since_s is not None:
        steps["behind it"] = broken(Fault.NETWORK_SILENT(address=route.network, asked_address=route.asked))
    elif route.asked is not None:
        steps["behind it"] = good(f"{route.asked} answers there")
    silence = Fault.HOST_SILENT(endpoint=target.ip, error=os.strerror(errno.ETIMEDOUT), name=target.ip)
    answer = _describe_answer(target)
    return steps | {"connection": broken(silence) if answer is None else good(answer)}


def _examine_accepted_network(
    daemon: TunnelExaminer, status: NodeStatus, network: ListedNetwork, target: Endpoint
) -> dict[str, Step]:
    steps, gateway = {"network": good(f"this node accepts {network.network}")}, network.gateway
    if gateway is None:
        problems = (one for one in status.problems if one.values.get("address") == str(network.network))
        problem = next(problems, None)
        return steps | {"gateway": unknown("no member leads there yet") if problem is None else broken(problem)}
    failed = {peer.name for peer in status.peers if peer.state == "failed"}
    others = abbreviate_list([other.name for other in network.others if not other.silent and other.name not in failed])
    steps["gateway"] = good(f"{gateway} leads there" + (f", and {others} could" if others else ""))
    steps["tunnel"] = _summarize_tunnel(daemon.examine_tunnel(daemon.own_name, gateway))
    steps["behind it"] = good(f"{gateway} reports no fault there")
    if gateway in failed:
        steps["behind it"] = unknown(f"{gateway} has failed, so it reports nothing")
    elif network.silent:
        steps["behind it"] = broken(Fault.NETWORK_SILENT_THERE(address=network.network, name=gateway))
    answer, source = _describe_answer(target), find_source_address(target.ip)
    if source == status.node.overlay_addr:
        steps["route"] = good(f"{target.ip} leads to {status.node.interface}")
    elif answer is not None:
        steps["route"] = good(f"this host reaches {target.ip} from {source}, without a tunnel")
    else:
        way = f"leaves from {source}" if source else "nowhere"
        steps["route"] = broken(Fault.OTHER_ROUTE(address=target.ip, interface=status.node.interface, way=way))
    silence = Fault.NETWORK_HOST_SILENT(address=target.ip, name=gateway)
    return steps | {"connection": broken(silence) if answer is None else good(answer)}


def _summarize_tunnel(steps: Mapping[str, Step]) -> Step:
    """Return the step that decides whether packets of all sizes reach the gateway."""
    tunnel, size = steps.get("tunnel"), steps.get("packet size")
    if tunnel is None or size is None or tunnel.state is not StepState.GOOD:
        cause = find_cause(steps)
        return tunnel or unknown("not tested") if cause is None else broken(cause)
    return size if size.state is StepState.BROKEN else tunnel


def _describe_answer(target: Endpoint) -> str | None:
    """Return how the target answers, or None if it does not. A machine that refuses a connection answers, too."""
    if target.port == 0 and (round_trip := measure_round_trip(target.ip)) is not None:
        return f"{target.ip} answers after {round_trip:.1f} ms"
    begin = time.monotonic()
    try:
        socket.create_connection((str(target.ip), target.port or DISCARD_PORT), _ANSWER_TIMEOUT_S).close()
    except ConnectionRefusedError:
        return f"{target.ip} answers, but refuses port {target.port}" if target.port else f"{target.ip} answers"
    except OSError:
        return None
    return f"{target.ip} answers at port {target.port} after {(time.monotonic() - begin) * 1000:.1f} ms"
