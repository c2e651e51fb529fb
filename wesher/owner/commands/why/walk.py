"""Follow a connection from node to node, and collect the steps in the order in which to fix them.

The *entrance* is the first node on the path: the source itself or, for a guest, the hub that serves it. The *far end*
is the last: the destination, or the gateway of its subnet.

A node that we can log in to simply tries the connection, and if that fails, the far end is asked why. Nobody can try it
in a guest's name, so each node then tests its own part:

    guest        the hub serves it, and its access has not expired
    device       its packets reach the hub
    serving      the hub forwards the guests' network
    tunnel       from the hub to the destination; for a subnet, the steps to its gateway
    rules        the access rules of the destination, or of the gateway
    reach        only for a subnet: the hub lets the guest into it
    firewall     other programs' rules, on the hub and at the far end
    return path  the far end routes its replies to the hub
    service      a program accepts connections there

A broken step doesn't end the walk, so that you can check a device's rights while it is switched off.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_network
from socket import IPPROTO_TCP
from typing import Final

from privhelper.bounds import Address
from wesher.common.connections.entries import RECENT_S, Excerpt, SearchRecord
from wesher.common.connections.wording import format_time
from wesher.common.findings import Finding, Severity, broken, ok, unknown
from wesher.common.host import clock
from wesher.common.mesh_file.guests import GuestEntry, Tunnel
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.policy import Policy
from wesher.common.rpc.diagnosis import (
    ExamineDevice,
    ExamineFirewall,
    ExamineRoute,
    ExamineService,
    ExamineTunnel,
    Steps,
)
from wesher.common.rpc.protocol import Facts, Member, Running
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name, shorten
from wesher.owner.commands.why import file_steps
from wesher.owner.commands.why.question import Question, find_advertised_subnet, list_nodes
from wesher.owner.fleet import census
from wesher.owner.local.project import list_logins
from wesher.owner.remote.session import Session
from wesher.owner.remote.ssh import TEST_TIMEOUT_S, Host
from wesher.owner.survey.inquiry import check_members

_MAX_REPORTED_STEPS: Final = 16
_MAX_TEXT_CHARS: Final = 1000
_PATH_ONLY: Final = 0  # in place of a port: test the path, but try no connection

_VERDICT_STEPS: Final = ("gateway", "health check")
"""The steps that pass on a gateway's verdict on its subnet. Their fix may only say where to look for the cause."""


def _as_step(node: Name, step: str, finding: Finding) -> Finding:
    """Return the finding with the name of its `step`, and the `node` that it is about."""
    return replace(finding, check=step, subjects=(node,))


@dataclass(frozen=True, slots=True)
class Leg:
    """The findings about a part of the path, and the node at its far end, if that is known."""

    findings: Sequence[Finding]
    end: Name | None = None


def is_connected(findings: Sequence[Finding]) -> bool:
    """Return whether the source itself has made the connection."""
    return any(finding.check == "connection" and finding.severity is Severity.OK for finding in findings)


@dataclass(eq=False)
class Witnesses:
    """The nodes that `why` has logged in to so far, with their `facts`, and the means to ask them more.

    If one fails, the session sets it aside, and its steps count as unknown.
    """

    session: Session
    file: MeshFile
    facts: dict[str, Facts] = field(default_factory=dict)

    def meet(self, names: Sequence[str]) -> None:
        """Log in to these nodes, and add their facts to `facts`. Skip any that has no login, or that we have tried
        already."""
        logins = list_logins(self.file.inventory)
        new = {name: logins[name] for name in names if name in logins and name not in self.session.hosts}
        self.session.log_in(new)
        self.facts |= self.session.survey(new)

    def get_running(self, name: Name) -> Running | None:
        """Return the state of a node's running wesher, or None if it is stopped, or the node hasn't answered or been
        asked."""
        facts = self.facts.get(name.raw)
        return None if facts is None else facts.running

    def get_policy(self, name: Name) -> Policy:
        """Return the policy in force on a node that has answered, with the subnets that it advertises at present."""
        facts = self.facts[name.raw]
        policy = Policy.of(facts.settings_in_force)
        if facts.running is None:
            return policy
        return replace(policy, subnets=tuple(route.subnet for route in facts.running.routes))

    def ask_for_routes(self, member: Member) -> Policy | None:
        """Return the subnets and accepted routes of a member that we can't log in to, by having a running node ask it.

        Return None if it doesn't answer the first time.
        """
        nodes = census.list_running(self.facts)
        # `waived` has the patterns of the members whose answers aren't waited for, and here that is everyone.
        [state] = check_members(self.session, self.file, nodes, [member], waived=["*"])
        return state.routes

    def list_nodes(self) -> dict[str, Member]:
        return list_nodes(self.file.inventory, self.facts)

    def ask(self, name: Name, step: str, request: object) -> Leg:
        """Have the running node `name` carry out the tests in a `request`, and return the steps that it reports.

        Their number and length are limited, since the node may be hostile. If it doesn't answer, the result is one
        unknown step with the name `step`.
        """

        def take_steps(host: Host) -> Steps:
            return host.ask(request, Steps, TEST_TIMEOUT_S)

        answers = self.session.each(f"testing the step {step}", take_steps, [name.raw])
        answer = answers.get(name.raw)
        if answer is None or not answer.steps:
            return Leg([_as_step(name, step, unknown(f"{name} could not be asked"))])

        findings = []
        for reported in answer.steps[:_MAX_REPORTED_STEPS]:
            text = shorten(reported.text, _MAX_TEXT_CHARS)
            fix = shorten(reported.fix, _MAX_TEXT_CHARS) if reported.state == "broken" else ""
            findings.append(
                Finding(reported.severity, text, check=reported.name, subjects=(name,), fix=fix, is_quoted=True)
            )
        return Leg(findings, answer.gateway)

    def explain_silence(self, name: Name) -> Finding:
        """Return the step that says why a node can't run any tests: it is down, it hasn't answered, or we have no
        login."""
        member = self.list_nodes().get(name.raw.lower())
        is_stopped = name.raw in self.facts  # it has answered, so the reason is that wesher isn't running
        is_lost = member is not None and member.state in ("failed", "left")
        if is_stopped or is_lost:
            step = broken(Fault.NODE_DOWN(name=name))
        elif name.raw in self.session.hosts:
            step = unknown(f"{name} could not be asked")
        else:
            step = unknown(f"this computer has no login for {name}; to test its part, run `sudo wesher why` there")
        return _as_step(name, "node", step)


@dataclass(frozen=True, slots=True)
class Walk:
    """Tests each step of the connection in the `question`, by asking the nodes on its path (the `witnesses`)."""

    witnesses: Witnesses
    question: Question

    def run(self) -> list[Finding]:
        """Return all steps of the connection, which can take a minute or two."""
        question = self.question
        findings = []
        if question.alias is not None:
            entrance = question.entrance.name
            facts = self.witnesses.facts.get(entrance.raw)
            step = file_steps.examine_alias(self.witnesses.file, question, question.alias, facts)
            findings.append(_as_step(entrance, "alias", step))

        if question.guest is None or question.tunnel is None:
            return [*findings, *self._walk_from_node()]
        return [*findings, *self._walk_from_guest(question.guest, question.tunnel)]

    def _walk_from_node(self) -> Iterator[Finding]:
        """Yield the steps of a connection from a node.

        The source tries to connect. If that fails, or we can't ask the source, the far end is examined too.
        """
        source = self.question.entrance.name
        if self.witnesses.get_running(source) is None:
            # The source can't test anything. Check the routes that it reports, and have the far end test the tunnel.
            yield self.witnesses.explain_silence(source)
            if far := self._guess_far_end():
                address = self.question.subnet_host
                if address is not None and far != source:
                    yield _as_step(source, "subnet", self._examine_reported_route(address))
                yield from self._walk_far_end(far, tests_tunnel=True)
            return

        leg = self._cross_mesh(self.question.port)
        # Stop here if the connection works, or if there is no other node at the far end to examine.
        if is_connected(leg.findings) or leg.end is None or leg.end == source:
            yield from leg.findings
            return

        # The far end knows why the connection fails, so its steps come before the failed attempt.
        attempts = []
        for finding in leg.findings:
            if finding.check == "connection":
                attempts.append(finding)
            else:
                yield finding
        yield from self._walk_far_end(leg.end)
        yield from attempts

    def _walk_from_guest(self, guest: GuestEntry, tunnel: Tunnel) -> Iterator[Finding]:
        """Yield the steps at the hub (the node that serves the guest), across the mesh, and at the far end."""
        question = self.question
        hub = question.entrance.name
        admission = file_steps.examine_admission(question.source, guest, tunnel, self.witnesses.facts)
        yield _as_step(hub, "guest", admission)

        if self.witnesses.get_running(hub) is None:
            # The hub can't test anything, but the far end may still be able to.
            yield self.witnesses.explain_silence(hub)
            far = self._guess_far_end()
            if far is not None and far != hub:
                yield from self._walk_far_end(far)
            return

        if admission.severity is Severity.OK:  # the hub serves this guest, and its access hasn't expired
            yield from self._examine_way_to_hub(tunnel)

        # The hub only tests the path. If it also tried to connect, its own access rights would apply, not the guest's.
        leg = self._cross_mesh(port=_PATH_ONLY)
        yield from leg.findings
        if leg.end is not None:  # we know which node is at the far end
            yield from self._walk_far_end(leg.end)

    def _examine_way_to_hub(self, tunnel: Tunnel) -> Iterator[Finding]:
        """Have the hub test whether the guest's packets reach it, and whether it forwards the guests' network."""
        question = self.question
        hub = question.entrance.name
        # With `destination`, the hub can point out that the device is in that network already, and needs no tunnel.
        request = ExamineDevice(name=question.source, destination=question.subnet_host)
        yield from self.witnesses.ask(hub, "device", request).findings

        # The guests' network is a subnet behind the hub, so it is tested like any subnet route.
        route_to_guest = self.witnesses.ask(hub, "serving", ExamineRoute(address=tunnel.address))
        yield _summarize(route_to_guest, "serving", f"{hub} forwards the guests' network")

    def _cross_mesh(self, port: int) -> Leg:
        """Have the first node on the path, which must be running, test its way to the destination.

        It also tries to connect to `port`, unless that is `_PATH_ONLY`.
        """
        destination = self.question.destination
        if isinstance(destination, Member):
            return self._examine_tunnel(destination.name, port)
        return self._examine_route(destination, port)

    def _examine_tunnel(self, far: Name, port: int) -> Leg:
        """Have the first node on the path test its tunnel to the node `far`."""
        near = self.question.entrance.name
        if far == near:  # a guest connects to its own hub, which takes no tunnel between nodes
            return Leg([], end=far)
        leg = self.witnesses.ask(near, "tunnel", ExamineTunnel(name=far, port=port))
        return Leg(leg.findings, end=far)

    def _examine_route(self, address: Address, port: int) -> Leg:
        """Have the first node on the path test its route to an address in a subnet.

        If its settings accept no such route, there is nothing to test, so return one broken step with the fix.
        """
        near = self.question.entrance.name
        is_running = self.witnesses.get_running(near) is not None
        if is_running and self.witnesses.get_policy(near).find_route(address) is None:
            # We are logged in to this node, so the fix can be `apply`, rather than a command to run there.
            return Leg([_as_step(near, "subnet", self._explain_missing_route(address, has_login=True))])

        return self.witnesses.ask(near, "subnet", ExamineRoute(address=address, port=port))

    def _examine_reported_route(self, address: Address) -> Finding:
        """Return the step that says whether the source, which we can't log in to, has a route to `address` through a
        gateway that advertises it."""
        source = self.question.entrance
        routes = self.witnesses.ask_for_routes(source)
        if routes is None:
            return unknown(f"only {source.name} knows whether it has a route to {address}")

        nodes = self.witnesses.list_nodes().values()
        gateways = [node.name for node in nodes if find_advertised_subnet([node], address)]
        for gateway in gateways:
            if routes.may_route(ip_network(address), gateway.raw):
                return ok(f"{source.name} accepts a route to {address} through {gateway}")
        return self._explain_missing_route(address, has_login=False)

    def _explain_missing_route(self, address: Address, *, has_login: bool) -> Finding:
        """Return the broken step for a first node without a route to `address`. `has_login` decides whether the fix
        goes through the mesh file, or is a command to run on that node."""
        nodes = self.witnesses.list_nodes().values()
        name = self.question.entrance.name
        return file_steps.explain_missing_route(self.witnesses.file, name, address, nodes, has_login=has_login)

    def _guess_far_end(self) -> Name | None:
        """Return the last node on the path, for when the first can't tell us which gateway it uses.

        Of several gateways, prefer a live one. Return None if no node advertises the destination's subnet.
        """
        destination = self.question.destination
        if isinstance(destination, Member):
            return destination.name
        nodes = self.witnesses.list_nodes().values()
        gateways = [node for node in nodes if find_advertised_subnet([node], destination)]
        for gateway in gateways:
            if gateway.is_live:
                return gateway.name
        return gateways[0].name if gateways else None

    def _walk_far_end(self, far: Name, *, tests_tunnel: bool = False) -> Iterator[Finding]:
        """Yield the steps at the node `far`, which is the destination, or the gateway of its subnet.

        With `tests_tunnel`, that node also tests the tunnel, because the source can't be asked to.
        """
        question = self.question
        witnesses = self.witnesses
        witnesses.meet([far.raw])
        is_running = witnesses.get_running(far) is not None
        if not is_running:
            yield witnesses.explain_silence(far)
        elif tests_tunnel and far != question.source:
            yield from witnesses.ask(far, "tunnel", ExamineTunnel(name=question.source)).findings

        rules = file_steps.examine_rules(witnesses.file, question, far, witnesses.facts.get(far.raw))
        if is_running:
            rules = self._mention_refusal(far, rules)
        yield _as_step(far, "rules", rules)
        if question.tunnel is not None:
            yield from self._examine_forwarding(question.tunnel, far)
        if is_running:
            yield from self._examine_running_far_end(far, is_allowed=rules.severity is Severity.OK)

    def _mention_refusal(self, far: Name, rules: Finding) -> Finding:
        """Return the step about the `rules` of the node `far`, with the last time that it has refused this connection,
        if that was lately."""
        question = self.question
        search = SearchRecord(
            since=int(clock.wall()) - RECENT_S,
            sources=(question.source,),
            addresses=(question.source_address,) if question.source_address else (),
            destination=question.address,
            port=question.port,
            protocol=IPPROTO_TCP,
        )
        answers, _ = self.witnesses.session.try_each(lambda host: host.ask(search, Excerpt), [far.raw])
        refusal = answers.get(far.raw, Excerpt()).find_last_refusal()
        if refusal is None:
            return rules
        return replace(rules, text=f"{rules.text}; {far} last refused that at {format_time(refusal.last)}")

    def _examine_running_far_end(self, far: Name, *, is_allowed: bool) -> Iterator[Finding]:
        """Yield the last steps, which the node `far` has to test itself.

        `is_allowed` says whether its access rules allow the connection. If they don't, it has no replies to route.
        """
        tunnel = self.question.tunnel
        if tunnel is not None and is_allowed:
            hub = self.question.entrance.name
            if far != hub:
                yield self._examine_return_path(tunnel, far)
        yield from self._examine_firewall(far)
        yield from self._examine_service(far)

    def _examine_service(self, far: Name) -> Sequence[Finding]:
        """Have the last node test whether a program accepts connections, on that node itself or in its subnet."""
        question = self.question
        if question.subnet_host is None:
            return self.witnesses.ask(far, "service", ExamineService(port=question.port)).findings
        # A gateway can't see the programs of a host in its subnet, so it tries to connect.
        leg = self.witnesses.ask(far, "service", ExamineRoute(address=question.subnet_host, port=question.port))
        return [_summarize(leg, "service", f"{question.target} accepts a connection from {far}")]

    def _examine_forwarding(self, tunnel: Tunnel, far: Name) -> Iterator[Finding]:
        """Yield the steps by which the hub (the node that serves the guest) passes the guest's packets on to `far`."""
        hub = self.question.entrance.name
        if self.witnesses.get_running(hub) is None:  # an earlier step has already reported that
            return

        # If the destination is in a subnet to which the hub has a route, the hub must let this guest into it.
        guest_on_hub = file_steps.find_served(tunnel, self.witnesses.facts[hub.raw])
        address = self.question.subnet_host
        if guest_on_hub is not None and address is not None:
            subnet = self.witnesses.get_policy(hub).find_route(address)
            if subnet is not None:
                step = file_steps.examine_reach(self.witnesses.file, self.question, guest_on_hub, subnet, address)
                yield _as_step(hub, "reach", step)

        if far != hub:  # if the hub is itself the far end, its firewall is examined later
            yield from self._examine_firewall(hub)

    def _examine_return_path(self, tunnel: Tunnel, far: Name) -> Finding:
        """Return the step that says whether the node `far` routes its replies to the guest through the hub."""
        hub = self.question.entrance.name
        leg = self.witnesses.ask(far, "return path", ExamineRoute(address=tunnel.address))
        if leg.end not in (None, hub):
            fault = Fault.NOT_APPLIED(difference=f"{far} sends its replies to {leg.end} instead of {hub}")
            return _as_step(far, "return path", broken(fault))
        return _summarize(leg, "return path", f"{far} routes its replies through {hub}")

    def _examine_firewall(self, name: Name) -> Sequence[Finding]:
        """Have a node on the path check whether other programs' firewall rules block the connection."""
        question = self.question
        running = self.witnesses.get_running(name)
        if running is None or question.source_address is None or question.address is None:
            return [_as_step(name, "firewall", unknown("not tested because the address of one end is unknown"))]

        # If a firewall is in the way, the suggested fix opens it to the source's whole network.
        tunnel = question.tunnel
        source_net = running.net
        if tunnel is not None:
            source_net = self.witnesses.file.inventory.guest_nets[tunnel.via].net
        request = ExamineFirewall(
            source=question.source_address,
            source_net=source_net,
            is_own_guest=tunnel is not None and name == question.entrance.name,  # it arrives on the guests' interface
            address=question.address,
            port=question.port,
        )
        return self.witnesses.ask(name, "firewall", request).findings


def find_culprit(findings: Sequence[Finding]) -> Finding | None:
    """Return the broken step to fix first, or None if none is broken.

    A step with a fix is preferred, because a node gives no fix for one that doesn't affect the connection. A
    gateway's verdict comes last among those, because a later step, such as its firewall, has the cause itself.
    """
    broken_steps = [finding for finding in findings if finding.severity is Severity.PROBLEM]
    return min(broken_steps, key=lambda step: (not step.fix, step.check in _VERDICT_STEPS), default=None)


def _summarize(leg: Leg, step: str, good_text: str) -> Finding:
    """Condense the findings of a leg into one, with the name `step`.

    That is the broken one to fix first, or else the first that is unknown. If all are good, it has the text
    `good_text`.
    """
    culprit = find_culprit(leg.findings)
    if culprit is not None:
        return replace(culprit, check=step)
    for finding in leg.findings:
        if finding.severity is Severity.UNKNOWN:
            return replace(finding, check=step)
    return replace(leg.findings[0], check=step, text=good_text)
