"""Take steps of `wesher why` for `wesher-owner why`. The functions raise UserError or ValueError."""

from __future__ import annotations

from collections.abc import Mapping

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis import device, targets
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.host import passage
from wesher.admin.diagnosis.steps import find_cause
from wesher.admin.rpc.facts import read_own_settings
from wesher.admin.settings.planning import get_daemon
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.findings import STEP_STATES, Finding, broken
from wesher.common.host.root_calls import FOR_DEVICES, FOR_DIAGNOSIS
from wesher.common.policy.policy import Policy
from wesher.common.rpc.diagnosis import (
    ExamineDevice,
    ExamineFirewall,
    ExamineRoute,
    ExamineService,
    ExamineTunnel,
    ReportedStep,
    Steps,
)
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name


def examine_tunnel(unit: str, request: ExamineTunnel) -> Steps:
    """Examine the tunnel to another node and, if the request has a port, the connection to that port."""
    daemon = _get_daemon(unit)
    drop_root(daemon, *FOR_DIAGNOSIS)
    status = daemon.get(NodeStatus)
    if request.port:
        _, steps = targets.examine_target(daemon, status, f"{request.name.raw}:{request.port}")
        return _report(steps)

    steps = targets.examine_pair(TunnelExaminer(daemon, status), status.node.name, request.name)
    return _report({"tunnel": targets.summarize_tunnel(steps)})


def examine_route(unit: str, request: ExamineRoute) -> Steps:
    """Examine the route to an address in a subnet and, if the request has a port, the connection to that port. The
    answer also names the subnet's gateway, if there is one."""
    daemon = _get_daemon(unit)
    drop_root(daemon, *FOR_DIAGNOSIS)
    status = daemon.get(NodeStatus)
    examiner = TunnelExaminer(daemon, status)
    members = daemon.get(MemberList).members
    if request.port:
        steps = targets.examine_subnet_host(examiner, status, members, Endpoint(request.address, request.port))
    else:
        steps = targets.examine_subnet_route(examiner, status, members, request.address)
    if not steps:
        steps = {"subnet": broken(Fault.NO_SUBNET(name=request.address))}

    # Name the gateway. That is this node if it advertises the subnet, or else the node from which it accepts the
    # subnet.
    if any(request.address in route.subnet for route in status.routes):
        return _report(steps, status.node.name)
    for accepted in status.subnets:
        if request.address in accepted.subnet:
            return _report(steps, accepted.gateway)
    return _report(steps)


def examine_device(unit: str, request: ExamineDevice) -> Steps:
    daemon = _get_daemon(unit)
    drop_root(daemon, *FOR_DEVICES)
    status = daemon.get(NodeStatus)
    return _report({"device": device.examine_device(status, request.name, request.destination)})


def examine_firewall(unit: str, request: ExamineFirewall) -> Steps:
    """Examine what this host's firewall does with a connection. That takes root, so this doesn't ask the agent."""
    daemon = _get_daemon(unit)
    connection = passage.Connection(
        interface=GUESTS_INTERFACE if request.is_own_guest else daemon.interface,
        source=request.source,
        source_net=request.source_net,
        target=Endpoint(request.address, request.port),
    )
    settings = daemon.settings.recall_all()
    return _report(
        {"firewall": passage.examine_firewall(connection, settings.parse("overlay-net"), Policy.of(settings))}
    )


def examine_service(unit: str, request: ExamineService) -> Steps:
    daemon = _get_daemon(unit)
    drop_root(daemon, *FOR_DIAGNOSIS)
    node = daemon.get(NodeStatus).node
    return _report({"service": targets.examine_own_service(node.name, Endpoint(node.overlay_addr, request.port))})


def _get_daemon(unit: str) -> Daemon:
    return get_daemon(read_own_settings(unit))


def _report(steps: Mapping[str, Finding], gateway: Name | None = None) -> Steps:
    """Return the steps as an answer, in which only those whose fault is the cause have a fix."""
    cause = find_cause(steps)
    reported = []
    for name, step in steps.items():
        fix = ""
        if cause is not None and step.fault is cause:
            fix = cause.remedy
        reported.append(ReportedStep(name=name, state=STEP_STATES[step.severity], text=step.text, fix=fix))
    return Steps(steps=tuple(reported), gateway=gateway)
