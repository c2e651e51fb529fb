"""The rules of `wesher why`: the chain of things that a tunnel between two nodes depends on.

Each rule turns the facts that examiner.py has gathered into one step of the chain. A rule never guesses: if its facts
are missing, the step is UNKNOWN. The first broken step is the one to fix, because it may well explain the later ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from privhelper.bounds import Address
from wesher.admin.control.command_answers import End
from wesher.admin.diagnosis.contacts import find_contact_fault
from wesher.admin.diagnosis.probes import EndpointResult, compute_overlay_mtu
from wesher.admin.diagnosis.proof import Proof
from wesher.admin.diagnosis.status_faults import MIN_MISSED_PINGS, SESSION_LIFETIME_S, classify_broken_tunnel
from wesher.common.findings import COLOURS, STEP_LABELS, Finding, Severity, broken, ok, unknown
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Line, Name, format_columns, format_duration

_SAFE_PACKET_BYTES: Final = 1360  # nearly every path on the internet carries packets of this size
_LOWEST_MTU: Final = 576


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalTests:
    """Results of tests from this host, which are only possible if it is one end of the tunnel.

    outer            how the far end's gossip port answers outside the tunnel; None if it can't be reached that way
    answers_echo     whether the far end answers ping outside the tunnel
    route_source     the source address that this host picks for the far overlay address; None without a route
    proof            whether the tunnel works
    ping_ban         why this process can't send pings, or empty if it can
    tunnel_ms        round-trip time of a ping through the tunnel; None without an answer
    full_size_ms     the same for a packet of `mtu` bytes
    fitting_mtu      the MTU that the agent recommends, if it has found narrow paths
    hosts_name       the far end's name in the hosts file
    named_addr       what that resolves to on this host
    has_other_hosts_file    whether that answer came from a container's own hosts file, and so means nothing
    """

    outer: EndpointResult | None = None
    answers_echo: bool = False
    route_source: Address | None
    proof: Proof
    ping_ban: str = ""
    tunnel_ms: float | None
    full_size_ms: float | None
    mtu: int
    fitting_mtu: int | None = None
    hosts_name: Name
    named_addr: str | None
    has_other_hosts_file: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TunnelFacts:
    """Everything known about the tunnel from `near` to `far`. `local` is None unless `near` is this node.

    near_addr, far_addr     the overlay addresses, if this node knows them
    far_since_s             time since the gossip state of `far` last changed
    relay                   the node that relays this node's packets to `far`
    path                    whether the tunnel is direct or relayed, and why; empty unless `near` is this node
    is_punched              whether it is direct through both ends' NATs
    is_over_tcp             whether this node has a working tunnel to the public `far` that depends on TCP
    udp_fault               the fault that TCP may be hiding; None if it is this host's network that blocks UDP
    relay_fault             the first fault on the relayed path
    witness                 a node behind NAT whose tunnel to `far` works while this node's does not
    firewall_fault          set if this host's firewall keeps `far`, which is behind NAT, from opening its tunnel
    has_public_member       whether this node knows a live public node
    hosts_refusal           why this host has no hosts entry for `far`
    rule_in_front           a routing rule that diverts packets from the tunnels
    interface               this node's overlay interface
    port_advice             how to open the gossip and WireGuard ports on this host
    """

    near: End
    far: End
    local: LocalTests | None
    near_addr: Address | None
    far_addr: Address | None
    far_since_s: float | None
    relay: Name | None
    path: str = ""
    is_punched: bool = False
    is_over_tcp: bool = False
    udp_fault: Diagnosis | None = None
    relay_fault: Diagnosis | None = None
    witness: Name | None = None
    firewall_fault: Diagnosis | None = None
    has_public_member: bool
    hosts_refusal: Diagnosis | None
    rule_in_front: Diagnosis | None
    interface: str
    gossip_port: int
    wireguard_port: int
    port_advice: str

    @property
    def far_state(self) -> str | None:
        """The gossip state in which the near end sees the far end. An End's `state` is always about the other end."""
        return self.near.state

    def is_hidden(self, end: End) -> bool:
        """Return whether this end is behind NAT, which it shows by advertising its overlay address for gossip."""
        overlay_addr = self.near_addr if end is self.near else self.far_addr
        return end.addr is not None and end.addr.ip == overlay_addr


def is_ignoring(end: End) -> bool:
    """Return whether this end discards the other's gossip because of its clock, or for lack of a valid approval."""
    if end.tunnel is None:
        return False
    by_owner = Fault.PEER_NOT_SIGNED, Fault.PEER_REVOKED, Fault.PEER_TOKEN_REVOKED, Fault.PEER_TOKEN_EXPIRED
    return end.tunnel.refusal.fault in (Fault.CLOCK, *by_owner)


# --- the steps


def _check_member(facts: TunnelFacts) -> Finding:
    """Check that the far end is a member of the mesh."""
    near = facts.near
    far = facts.far
    for here, there in ((near, far), (far, near)):
        if here.tunnel is not None and is_ignoring(here):  # it discards the other end's gossip
            return _make_refusal_step(here, there, here.tunnel.refusal)

    far_state = facts.far_state
    if far_state is None and near.failure:
        return unknown(f"{near.name} could not be asked: {near.failure}")
    if far_state is None:
        return broken(Fault.STRANGER(near=near.name, far=far.name))

    age = "" if facts.far_since_s is None else format_duration(facts.far_since_s)
    if far_state == "left":
        since = f" {age} ago" if age else ""
        return broken(Fault.LEFT(name=far.name, since=since))
    text = f"{far.name} is a member: {far_state}"
    if age:
        text += f" for {age}"
    return ok(text)


def _check_gossip(facts: TunnelFacts) -> Finding:
    """Check that the near end reaches the gossip port of the far end."""
    far = facts.far
    local = facts.local
    if facts.is_over_tcp:
        return _explain_tunnel_over_tcp(facts)
    if local is None or local.outer is None:  # this host hasn't probed the port, so rely on the near end's report
        return _check_reported_ports(facts.near, far, facts)

    probe = local.outer  # how the gossip port answered outside the tunnel
    is_silent = probe.has_tcp_failed and not probe.is_udp_answered
    unadvertised_source = _get_proven_source(facts, reporting=facts.near)
    if is_silent and unadvertised_source is not None:
        # The far end's packets come from another address than the silent one that it advertises, so it is behind NAT.
        return _make_undetected_nat_step(far, unadvertised_source)

    ports = facts.gossip_port, facts.wireguard_port
    fault = find_contact_fault(far.name, probe, ports, lambda: facts.port_advice, answers_echo=local.answers_echo)
    if fault is None or fault.fault is Fault.WIREGUARD_CLOSED:  # a closed WireGuard port is left to `_check_tunnel`
        return ok(f"{far.addr} responds over TCP and UDP")
    is_reached_by_another_node = bool(facts.witness)
    if fault.fault is Fault.UDP_CLOSED and is_reached_by_another_node:
        return broken(_blame_own_network(facts))
    return broken(fault)


def _explain_tunnel_over_tcp(facts: TunnelFacts) -> Finding:
    """Return the gossip step for a tunnel that runs over TCP. It isn't broken just because this network blocks UDP."""
    fault = facts.udp_fault
    if fault is None and facts.relay is not None:
        return ok("gossip goes through the tunnel")
    if fault is None:
        return ok(f"{facts.far.name} accepts UDP, but from this network it failed at the last attempt")
    if fault.fault is Fault.OVER_TCP:  # either end may be to blame
        return unknown(str(fault))
    return broken(fault)


def _blame_own_network(facts: TunnelFacts) -> Diagnosis:
    """Return the fault that UDP is blocked at this end: the witness got through, so the far end's port is open."""
    return Fault.UDP_BLOCKED(
        name=facts.far.name, other=facts.witness, port=facts.gossip_port, wireguard_port=facts.wireguard_port
    )


def _get_proven_source(facts: TunnelFacts, reporting: End) -> Address | None:
    """Return the source address of the other end's packets, if it differs from the advertised one.

    WireGuard learns it from every packet, but an attacker could hold packets back and replay them from anywhere once
    the node has failed. It therefore only counts if the two ends have just talked through the tunnel.
    """
    has_just_talked = facts.local is not None and bool(facts.local.proof.answer_ms)
    if not has_just_talked or reporting.tunnel is None:
        return None
    return reporting.tunnel.source_ip


def _make_undetected_nat_step(node: End, source: Address | None) -> Finding:
    """Return the step for a node that advertises one address, while its packets come from `source`."""
    advertised_ip = None if node.addr is None else node.addr.ip
    return broken(Fault.HIDDEN(name=node.name, ip=advertised_ip, source=source or "another address"))


def _check_return_path(facts: TunnelFacts) -> Finding:
    """Check that the far end reaches the gossip port of the near end."""
    near = facts.near
    far = facts.far
    if far.failure:
        reason = "it has failed" if facts.far_state == "failed" else far.failure
        return unknown(
            f"{far.name} could not be asked ({reason}); run this on that node: sudo wesher why {near.name.argument}"
        )
    if far.tunnel is None:
        return unknown(f"{far.name} runs the Go wesher, which does not report this")

    # The near end is behind NAT without knowing it if it advertises an address at which the far end can't connect,
    # while its packets come from another address.
    is_unreachable = far.tunnel.is_tcp_open is False
    has_unadvertised_source = far.tunnel.source_ip is not None
    if is_unreachable and has_unadvertised_source and not facts.is_hidden(near):
        return _make_undetected_nat_step(near, _get_proven_source(facts, reporting=far))
    return _check_reported_ports(far, near, facts)


def _check_reported_ports(asking: End, target: End, facts: TunnelFacts) -> Finding:
    """Return the step for the gossip port of `target`, as `asking` reports it."""
    report = asking.tunnel
    if report is None or report.is_tcp_open is None:
        return unknown(f"{asking.name} has not reported whether it reaches {target.name}")

    # A tunnel only moves to TCP after many pings were missed, so their count then says nothing new.
    is_over_tcp = facts.is_over_tcp or report.is_over_tcp
    closed_protocols = []
    if not report.is_tcp_open:
        closed_protocols.append("TCP")
    if report.missed_pings >= MIN_MISSED_PINGS and not is_over_tcp:
        closed_protocols.append("UDP")

    if closed_protocols:
        return _explain_closed_ports(asking, target, facts, closed_protocols)
    if is_over_tcp or facts.is_hidden(target):
        return ok(f"{asking.name} reaches {target.name} through the tunnel")
    return ok(f"{asking.name} reaches {target.name} over TCP and UDP")


def _explain_closed_ports(asking: End, target: End, facts: TunnelFacts, protocols: list[str]) -> Finding:
    """Return the step for the gossip port of `target`, given that `asking` can't reach it over these `protocols`."""
    if facts.is_hidden(target):
        hidden_step = _explain_hidden_target(asking, target, facts)
        if hidden_step is not None:
            return hidden_step

    is_near_this_node = facts.local is not None
    is_target_this_node = is_near_this_node and target is facts.near
    kind = Fault.CLOSED_HERE if is_target_this_node else Fault.CLOSED_THERE
    fault = kind(
        asking=asking.name,
        ports=" and ".join(protocols),
        port=facts.gossip_port,
        name=target.name,
        open_ports=facts.port_advice,
    )
    return broken(fault)


def _explain_hidden_target(asking: End, target: End, facts: TunnelFacts) -> Finding | None:
    """Return the step for a `target` behind NAT whose gossip port `asking` can't reach, or None if the only explanation
    left is that the port is closed."""
    local_tests = facts.local
    if local_tests is None or not local_tests.proof.works:  # the tunnel is untested or broken
        return unknown(f"{target.name} is behind NAT, so gossip only reaches it through the tunnel")

    # The tunnel works, so the cause lies on the target itself.
    is_target_seen_as_failed = asking.state == "failed"  # an end's `state` is how it sees the other end
    if is_target_seen_as_failed:
        # A node behind NAT starts the gossip itself, so it would look alive even with a closed port. If it looks
        # failed, its agent must be down.
        return broken(Fault.NOT_RUNNING(endpoint=target.addr, name=target.name))
    if target is facts.far and local_tests.proof.is_mute:
        # None of our tests through the tunnel was answered, so the target drops more than just this port.
        return broken(Fault.TUNNELLED_DROPPED(name=target.name, interface=facts.interface))
    return None


def _check_acceptance(facts: TunnelFacts) -> Finding:
    """Check that both nodes accept the tunnel."""
    for here, there in ((facts.near, facts.far), (facts.far, facts.near)):
        if here.tunnel is not None and here.tunnel.refusal:
            return _make_refusal_step(here, there, here.tunnel.refusal)

    if facts.near.tunnel is None or facts.far.tunnel is None:
        silent = facts.near if facts.near.tunnel is None else facts.far
        return unknown(f"{silent.name} has not reported whether it accepts the tunnel")
    return ok(f"both nodes accept the tunnel, with {facts.near_addr} and {facts.far_addr}")


def _make_refusal_step(here: End, there: End, reason: Diagnosis) -> Finding:
    return broken(reason, f"{here.name} has no tunnel to {there.name}: ")


def _check_route(facts: TunnelFacts) -> Finding:
    """Check that the kernel sends packets for the far end's overlay address into the tunnel."""
    if facts.local is None or facts.far_addr is None:
        return unknown(f"only {facts.near.name} itself can see its routes")
    if facts.rule_in_front is not None:
        return broken(facts.rule_in_front)

    source = facts.local.route_source
    if source == facts.near_addr:
        return ok(f"{facts.far_addr} is routed through {facts.interface}")
    path = f"packets leave from {source}" if source else "there is no route"
    return broken(Fault.OTHER_ROUTE(address=facts.far_addr, interface=facts.interface, path=path))


def _check_tunnel(facts: TunnelFacts) -> Finding:
    """Check that WireGuard carries packets in both directions."""
    near = facts.near
    far = facts.far
    local = facts.local

    if local is None:
        if facts.is_hidden(far) and not facts.is_hidden(near) and _lacks_recent_handshake(near):
            return broken(Fault.HIDDEN_SILENT(name=far.name, other=near.name))
        return unknown(f"to test the tunnel, run on {near.name}: sudo wesher ping {far.name.argument}")

    if local.proof.answer_ms is not None:
        return ok(f"{far.name} responded through the tunnel in {local.proof.answer_ms:.1f} ms")
    return _explain_silent_tunnel(facts, local)


def _explain_silent_tunnel(facts: TunnelFacts, local: LocalTests) -> Finding:
    """Return the step for a tunnel through which no test packet was answered, with the first cause that applies.

    The tunnel itself may still be fine: WireGuard's byte counters tell whether packets get through.
    """
    far = facts.far
    proof = local.proof

    is_far_its_own_relay = facts.relay == far.name
    if is_far_its_own_relay:
        return broken(Fault.TUNNEL_LOOPS(name=far.name))

    is_reached_by_another_node = bool(facts.witness)
    is_reached_by_us = bool(proof.arrives)
    if is_reached_by_another_node and not is_reached_by_us:
        return broken(_blame_own_network(facts))

    if not proof.works:
        nat_step = _blame_relay_or_nat(facts, proof)
        if nat_step is not None:
            return nat_step

    if facts.far_state == "failed":
        return unknown(f"no response through the tunnel because {far.name} has failed")
    if proof.works:  # packets travel in both directions, yet nothing answers them
        return _blame_far_firewall(facts, local)

    # The tunnel is broken, and neither NAT nor a failed node explains that.
    if local.outer is not None and local.outer.is_wireguard_port_closed:
        return broken(Fault.WIREGUARD_CLOSED(name=far.name, wireguard_port=facts.wireguard_port))
    fault = classify_broken_tunnel(proof)
    return broken(fault(names=far.name, port=facts.wireguard_port, open_ports=facts.port_advice))


def _blame_far_firewall(facts: TunnelFacts, local: LocalTests) -> Finding:
    """Return the step for a working tunnel whose far end seems to drop the packets that come out of it."""
    if local.ping_ban:  # we couldn't ping, so for all we know, only the gossip port is closed
        return unknown(f"packets are arriving at both ends, but only a ping could show more, and {local.ping_ban}")
    return broken(Fault.TUNNELLED_DROPPED(name=facts.far.name, interface=facts.interface))


def _lacks_recent_handshake(end: End) -> bool:
    """Return whether `end` has the tunnel but no recent handshake. Behind NAT, keepalives rule out mere idleness."""
    if end.tunnel is None:
        return False
    age_s = end.tunnel.last_handshake_s
    return age_s is None or age_s > SESSION_LIFETIME_S


def _blame_relay_or_nat(facts: TunnelFacts, proof: Proof) -> Finding | None:
    """Return a broken step with the relay's fault, or with the reason why an end behind NAT has not opened the tunnel.
    Return None if neither applies."""
    if facts.relay_fault is not None:
        relay = f"the relay {facts.relay}" if facts.relay else "any relay"
        return broken(facts.relay_fault, f"no response through {relay}: ")

    near = facts.near
    far = facts.far
    lacks_path = facts.relay is None and not facts.is_punched  # neither a relay, nor a direct path through both NATs
    are_both_hidden = facts.is_hidden(near) and facts.is_hidden(far)
    if are_both_hidden and lacks_path:
        fault = Fault.NO_RELAY if facts.has_public_member else Fault.NO_PUBLIC_MEMBER
        return broken(fault(names=far.name, other_name=near.name))

    if facts.is_hidden(far):  # the far end has to open the tunnel, and our own firewall may be keeping it out
        return broken(facts.firewall_fault or Fault.HIDDEN_SILENT(name=far.name, other=near.name))

    # The far end is public. If the near end is behind NAT, it has to open the tunnel, so its packets must get there.
    are_packets_blocked = not proof.arrives and facts.far_state != "failed"
    if facts.is_hidden(near) and are_packets_blocked:
        return broken(Fault.HIDDEN_BLOCKED(name=far.name, hidden=near.name, port=facts.wireguard_port))
    return None


def _check_packet_size(facts: TunnelFacts) -> Finding:
    """Check that the path carries the tunnel's largest packets."""
    local = facts.local
    if local is None:
        return unknown(f"only {facts.near.name} itself can test this")
    if local.ping_ban:
        return unknown(f"not tested because {local.ping_ban}")

    is_small_ping_answered = local.tunnel_ms is not None
    if not is_small_ping_answered:
        text = f"not tested because {facts.far.name} is not responding to ping"
        is_tunnel_test_answered = local.proof.answer_ms is not None  # that test also tries TCP
        if is_tunnel_test_answered:
            text += f"; its firewall may drop pings from {facts.interface}"
        return unknown(text)

    is_full_size_ping_answered = local.full_size_ms is not None
    if is_full_size_ping_answered:
        return ok("full-size packets get through too")
    return broken(Fault.LARGE_PACKETS_LOST(mtu=_suggest_mtu(facts.far, local)))


def _suggest_mtu(far: End, local: LocalTests) -> int:
    """Return an MTU to try, given that packets of the current one don't reach `far`."""
    if local.fitting_mtu:
        return local.fitting_mtu

    version = 4 if far.addr is None else far.addr.ip.version
    if local.outer is not None and local.outer.max_packet_bytes:
        measured_mtu = compute_overlay_mtu(local.outer.max_packet_bytes, version)
        if measured_mtu < local.mtu:
            return measured_mtu

    # The probe outside the tunnel only covers one direction, so it may find nothing wrong.
    safe_mtu = compute_overlay_mtu(_SAFE_PACKET_BYTES, version)
    return safe_mtu if safe_mtu < local.mtu else _LOWEST_MTU


def _check_name(facts: TunnelFacts) -> Finding:
    """Check that the far end's name resolves to its overlay address."""
    local = facts.local
    if facts.hosts_refusal:
        return broken(facts.hosts_refusal, f"the hosts file has no entry for {facts.far.name}: ")
    if local is None:
        return unknown(f"only {facts.near.name} itself can resolve the name")
    if local.has_other_hosts_file:
        return unknown("not tested because this container doesn't have the helper's hosts file mounted at /etc/hosts")

    if local.named_addr == str(facts.far_addr):
        return ok(f"{local.hosts_name} resolves to {facts.far_addr}")
    resolved = local.named_addr or "nothing"
    return unknown(f"{local.hosts_name} resolves to {resolved} here, not to its overlay address")


RULES: Final[Mapping[str, Callable[[TunnelFacts], Finding]]] = {
    "member": _check_member,
    "gossip": _check_gossip,
    "return path": _check_return_path,
    "peers": _check_acceptance,
    "route": _check_route,
    "tunnel": _check_tunnel,
    "packet size": _check_packet_size,
    "name": _check_name,
}
"""The steps in the order in which to fix them. The names also appear in the JSON output."""


def examine(facts: TunnelFacts) -> dict[str, Finding]:
    """Apply the rules in order. If the far end is not a member, the later steps would be meaningless, so stop there."""
    steps: dict[str, Finding] = {}
    for name, rule in RULES.items():
        steps[name] = rule(facts)
        if name == "member" and facts.far_state in (None, "left"):
            break
        if name == "tunnel" and facts.path and steps[name].severity is Severity.OK:
            steps["path"] = ok(facts.path)  # a relayed path is slower, but not broken
    return steps


def find_cause(steps: Mapping[str, Finding]) -> Diagnosis | None:
    """Return the fault of the first broken step, or None. If the user has asked about a port, and the tunnel works,
    a closed gossip port isn't what keeps them from it."""
    severities = {name: step.severity for name, step in steps.items()}
    is_port_at_fault = severities.get("tunnel") is Severity.OK and severities.get("connection") is Severity.PROBLEM

    for name, step in steps.items():
        if is_port_at_fault and name in ("gossip", "return path"):
            continue
        if step.fault is not None:
            return step.fault
    return None


def format_steps(steps: Mapping[str, Finding], max_width: int | None = None) -> Iterator[Line]:
    """Yield the table that `wesher why` prints."""
    width = max(map(len, STEP_LABELS.values()))
    rows = [(STEP_LABELS[step.severity].ljust(width), name, step.text) for name, step in steps.items()]
    colours = (COLOURS.get(step.severity) for step in steps.values())
    return format_columns(rows, colours, max_width)
