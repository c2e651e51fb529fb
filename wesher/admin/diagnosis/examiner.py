"""Gather the facts about a tunnel, from the daemon and from tests on this host, for the rules in steps.py."""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from errno import ECONNREFUSED
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import End, InvitationData, Key, Tunnel, TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.carriers import find_udp_peer, list_tcp_peers
from wesher.admin.diagnosis.contacts import ContactResult, find_contact_fault, find_port_fault, probe_contacts_as_agent
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.host.firewall import explain_opening_ports, find_closed_firewall
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.probes import EndpointResult, ProbeSettings
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.diagnosis.status_faults import (
    StatusFault,
    find_admission_fault,
    find_broken_tunnels,
    find_faults,
    find_live_public_peer,
    list_expected_tunnels,
    list_unreached,
)
from wesher.admin.diagnosis.steps import LocalTests, TunnelFacts, examine, find_cause, is_ignoring
from wesher.common.config.options import Contact, parse_join
from wesher.common.config.ports import ALL_TRAFFIC, Ports
from wesher.common.findings import Finding, Severity, broken, ok, problem, problem_from
from wesher.common.host.addresses import find_source_address
from wesher.common.host.files import identify_file
from wesher.common.host.release import is_in_container
from wesher.common.host.users import Credentials
from wesher.common.output.messages import CommandError, UserError
from wesher.common.policy.grants import Grant, Target
from wesher.common.waiting import pause
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, abbreviate_list
from wesher.gateway.kernel_routes import read_out_interfaces
from wesher.launcher.firewall.trusted_links import find_untrusted_bridges
from wesher.launcher.wireguard.link import find_route_interface, find_rules_in_front

MAX_EXAMINED_PEERS: Final = 4
"""How many peers `wesher status --check` examines, all at once. More would be too slow for monitoring."""

HEALING_S: Final = 2.0
"""How long `wesher status --check` waits before it confirms a fault. Starts and restarts cause brief ones."""

_MAX_WITNESSES: Final = 3  # how many nodes behind NAT `_find_witness` tries

_DEFAULT_MTU: Final = 1420


class _Ports(NamedTuple):
    gossip: int
    wireguard: int


class TunnelExaminer:
    """Examines the tunnels of `daemon`. Pass its `status` if you have just fetched it."""

    def __init__(self, daemon: Daemon, status: NodeStatus | None = None) -> None:
        self._daemon = daemon
        self._status = complete_remedies(status or daemon.get(NodeStatus), daemon)
        self._proofs: Mapping[Name, Proof] = {}  # from `check_tunnels`, so that no tunnel is tested twice
        self.own_name = self._status.node.name
        self.unreached: tuple[Name, ...] | None = None  # None until `check_tunnels` has tested the tunnels

    def check_tunnels(self) -> list[Finding]:
        """Test the tunnels, and return a problem for each fault in the status and each broken tunnel, with the cause
        that `wesher why` would find."""
        if find_admission_fault(self._status):  # the other nodes ignore this one, so it has no tunnels to examine
            return [problem_from(fault) for fault in self._status.problems]
        if any(find_faults(self._status)):  # give brief faults time to pass
            pause(HEALING_S)
            self._refresh_status()

        findings = []
        tunnel_faults = list(self._find_diverting_rules())
        try:
            self._proofs = prove_tunnels(list_expected_tunnels(self._status).values(), self._daemon)
            if not all(proof.works for proof in self._proofs.values()):
                self._refresh_status()  # a peer may have failed in the meantime
                port = self._read_ports().wireguard
                tunnel_faults += find_broken_tunnels(self._status, self._proofs, port, self._explain_opening_ports())
            self.unreached = list_unreached(self._status, self._proofs)
        except CommandError as error:
            findings.append(problem(str(error)))

        faults = [*find_faults(self._status), *tunnel_faults]
        findings += self._explain_faults(faults, has_broken_tunnels=bool(tunnel_faults))

        # A tunnel that works, but runs over TCP, may be hiding a closed UDP port.
        working_names = {name for name, proof in self._proofs.items() if proof.works}
        tcp_peers = [peer for peer in list_tcp_peers(self._status) if peer.name in working_names]
        udp_fault = self._find_udp_fault(tcp_peers)
        if udp_fault:
            findings.append(replace(problem_from(udp_fault), subjects=tuple(peer.name for peer in tcp_peers)))
        return findings

    def _explain_faults(self, faults: Sequence[StatusFault], *, has_broken_tunnels: bool) -> list[Finding]:
        """Return a problem for each distinct fault.

        The tunnels to the first few nodes that the faults name are examined, so that their problems can give a cause. A
        fault is left out if the agent has only guessed it from missed pings, and our tests explain or disprove it.
        """
        distinct_names = dict.fromkeys(fault.examined for fault in faults if fault.examined is not None)
        names = list(distinct_names)[:MAX_EXAMINED_PEERS]
        with ThreadPoolExecutor(MAX_EXAMINED_PEERS) as pool:
            results = pool.map(self._examine_tunnel_or_skip, names)
            steps_by_name = dict(zip(names, results, strict=True))

        findings = []
        for fault in faults:
            steps: Mapping[str, Finding] = {}
            if fault.examined in steps_by_name:
                steps = steps_by_name[fault.examined]
            if _is_superseded_by_tests(fault.fault.fault, steps, has_broken_tunnels=has_broken_tunnels):
                continue

            finding = fault.explain(find_cause(steps))
            if finding not in findings:  # several of the agent's problems can follow from one failure
                findings.append(finding)
        return findings

    def find_closed_ports(self) -> Diagnosis | None:
        """Return the fault if other nodes take this one for public, but its own firewall keeps them out."""
        if self._status.node.hidden or not self._status.peers:
            return None
        return find_closed_firewall(*self._read_ports(), is_ipv6=self._is_ipv6())

    def find_firewall_behind_nat(self) -> Diagnosis | None:
        """Return the fault if this node is hidden, its own firewall is closed, and a public node can't connect to it.
        After a firewall is turned on, the others may go on using the address that this node had while it was public."""
        public_peer = find_live_public_peer(self._status)
        if not self._status.node.hidden or public_peer is None:
            return None
        fault = find_closed_firewall(*self._read_ports(), is_ipv6=self._is_ipv6())
        if not fault:
            return None

        report = self._ask_for_report(public_peer, about=self.own_name)
        if report is not None and report.is_tcp_open is False:
            return fault
        return None

    def _ask_for_report(self, reporter: Name, *, about: Name) -> Tunnel | None:
        """Return what the node `reporter` says about its tunnel to another node, or None if it says nothing."""
        _, reporting_end = self._daemon.post(TunnelEnds, {"name": reporter.raw, "other": about.raw}).ends
        return reporting_end.tunnel

    def list_mute_peers(self) -> list[Name]:
        """Return the peers for which `check_tunnels` has only seen WireGuard's counters move."""
        return [name for name, proof in self._proofs.items() if proof.is_mute]

    def _find_udp_fault(self, tcp_peers: Sequence[ListedPeer]) -> Diagnosis | None:
        """Return a fault if closed UDP ports may be the reason why the tunnels to `tcp_peers` run over TCP.

        Return None if nothing points to closed ports, or if this node's network blocks UDP, which is no fault. The
        docstring of carriers.py lists the cases.
        """
        ports = self._read_ports()
        # A tunnel to another peer that does run over UDP shows that the cause isn't at this node's end.
        udp_peer_by_tcp_peer = {}
        unexplained_peers = []
        for name, peer in {peer.name: peer for peer in tcp_peers}.items():
            udp_peer = find_udp_peer(self._status, peer)
            if udp_peer is None:
                unexplained_peers.append(name)
            else:
                udp_peer_by_tcp_peer[name] = udp_peer

        is_public = not self._status.node.hidden
        if is_public:
            names = abbreviate_list(unexplained_peers)
            if not names:  # every TCP tunnel is explained
                return None
            # There is no tunnel over UDP to prove this node's ports open, so they may be closed.
            return Fault.ONLY_TCP_ARRIVES(names=names, open_ports=self._explain_opening_ports())

        # This node is behind NAT. If its UDP reaches other peers, the TCP peers must have closed their ports.
        if udp_peer_by_tcp_peer:
            closed_peers = list(udp_peer_by_tcp_peer)
            return Fault.NEEDLESSLY_OVER_TCP(
                names=abbreviate_list(closed_peers),
                other=udp_peer_by_tcp_peer[closed_peers[0]],
                port=ports.gossip,
                wireguard_port=ports.wireguard,
            )

        if not tcp_peers:
            return None
        # If another node behind NAT reaches one of the TCP peers over UDP, it is this node's network that blocks UDP.
        if any(self._find_witness(peer.name) for peer in tcp_peers[:MAX_EXAMINED_PEERS]):
            return None

        # Nothing shows which side is to blame.
        names = abbreviate_list(unexplained_peers)
        return Fault.OVER_TCP(names=names, port=ports.gossip, wireguard_port=ports.wireguard)

    def _refresh_status(self) -> None:
        self._status = complete_remedies(self._daemon.get(NodeStatus), self._daemon)

    def _examine_tunnel_or_skip(self, name: Name) -> Mapping[str, Finding]:
        try:
            return self.examine_tunnel(self.own_name, name)
        except UserError:  # for example, ping is not installed
            return {}

    def find_peer(self, name: Name) -> ListedPeer | None:
        return next((peer for peer in self._status.peers if peer.name == name), None)

    def examine_tunnel(self, near: Name, far: Name, *, follows_relay: bool = True) -> dict[str, Finding]:
        """Query both ends, send test packets if `near` is this node, and return the steps of `wesher why`. This may
        take seconds. Raises CommandError if `near` is unknown or a test cannot run."""
        if fault := find_admission_fault(self._status):
            return {"member": broken(fault)}

        is_from_here = near == self.own_name
        peer = self.find_peer(far)
        tests = None
        if is_from_here and peer is not None and peer.gossip_addr is not None:
            tests = self._test_tunnel(peer)

        # Ask only after the tests, so that the far end can tell whether their packets arrived.
        near_end, far_end = self._daemon.post(TunnelEnds, {"name": far.raw, "other": near.raw}).ends
        near_end = replace(near_end, name=near)  # the names that we asked for, whatever the agent says
        far_end = replace(far_end, name=far)
        if not is_from_here:
            if near_end.addr is None and not is_ignoring(far_end):
                raise CommandError(f"this node does not know {near}; see: sudo wesher members")
            if near_end.failure and far != self.own_name and peer is None:
                raise CommandError(f"this node does not know {far}; see: sudo wesher members")
        elif peer is None and not is_ignoring(near_end):
            # `far` is not a peer, and the reason is not that this node discards its gossip. So probe it as a host.
            return {"member": broken(self._diagnose_non_member(far.raw))}

        facts = self._build_facts(near_end, far_end, tests)
        if tests is not None:
            facts = self._add_gossip_facts(facts, tests)
            if not tests.proof.works:
                facts = self._add_possible_causes(facts, follows_relay=follows_relay)
        return examine(facts)

    def _add_gossip_facts(self, facts: TunnelFacts, tests: LocalTests) -> TunnelFacts:
        """Return `facts` plus what this node can learn about a public far end outside the tunnel: why UDP fails if the
        tunnel works over TCP, and otherwise how its gossip port answers a probe."""
        peer = self.find_peer(facts.far.name)
        if peer is not None and not peer.is_hidden and peer.path_reason == "over_tcp" and tests.proof.works:
            tcp_peers = [peer] if peer.is_carried else []
            return replace(facts, is_over_tcp=True, udp_fault=self._find_udp_fault(tcp_peers))
        if facts.far.addr is not None and not facts.is_hidden(facts.far):
            return replace(facts, local=self._add_outer_probe(tests, facts.far.addr))
        return facts

    def _add_possible_causes(self, facts: TunnelFacts, *, follows_relay: bool) -> TunnelFacts:
        """Return `facts` plus the evidence on why this node's tunnel is broken: whether another node gets through,
        whether this host's firewall is closed, and whether the relay has a fault."""
        far = facts.far.name
        probe = None if facts.local is None else facts.local.outer
        if probe is not None and probe.has_cluster_key:
            facts = replace(facts, witness=self._find_witness(far))

        # This host's firewall isn't to blame while other nodes behind NAT get past it, as through a redirected port.
        do_others_get_in = any(
            peer.is_hidden and peer.name != far and peer.state == "alive" for peer in self._status.peers
        )
        if facts.is_hidden(facts.far) and not do_others_get_in:
            facts = replace(facts, firewall_fault=self.find_closed_ports())

        # The agent won't pick a relay whose tunnel is down, so guess the one that two nodes behind NAT could use.
        relay = facts.relay
        needs_relay = facts.is_hidden(facts.near) and facts.is_hidden(facts.far)
        is_relay_missing = any(reported.fault is Fault.NO_RELAY for reported in self._status.problems)
        if relay is None and needs_relay and not is_relay_missing:
            relay = find_live_public_peer(self._status)
        if follows_relay and relay is not None and relay != far:
            facts = replace(facts, relay_fault=self._find_relay_fault(relay, far))
        return facts

    def find_forbidding_rule(self, far: Name, port: int, behind: Address | None = None) -> Diagnosis | None:
        """Ask `far` whether its access rules keep this node from `port`, there or on a host `behind` it, and return the
        fault if they do. Port 0 stands for a ping to the host `behind` it."""
        question = {"name": far.raw}
        if behind is not None:
            question["destination"] = str(behind)
        _, far_end = self._daemon.post(TunnelEnds, question).ends
        report = far_end.tunnel
        if report is None or report.open_ports is None:
            return None
        if any(low <= port <= high for low, high in report.open_ports):
            return None

        if behind is None:
            target = f"port {port}"
        elif port:
            target = str(Endpoint(behind, port))
        else:
            target = str(behind)
        needed = Target(Ports.one(port) if port else ALL_TRAFFIC, None if behind is None else ip_network(behind))
        rule = shlex.quote(str(Grant((str(self.own_name),), needed)))
        return Fault.NOT_ALLOWED(name=far, other_name=self.own_name, target=target, rule=rule)

    def list_port_contacts(self) -> Sequence[Contact]:
        """Return the contacts in --join that name another port than the cluster port."""
        try:
            return self._daemon.get(InvitationData).port_contacts
        except UserError:
            return ()

    def examine_port_contact(self, contact: Contact) -> Finding:
        """Return the step that says whether wesher answers at the port of a contact from `list_port_contacts`."""
        name = Name(contact.host)
        probed = self._probe_contact(contact)
        cluster_port = self._read_ports().gossip
        if any(result.is_node for result in probed.endpoint_results):
            return ok(f"wesher responds on TCP port {contact.port} of {name}")

        fault = find_port_fault(name, probed, contact.port, cluster_port)
        return broken(fault or Fault.BOTH_PORTS_SILENT(name=name, other_port=contact.port, port=cluster_port))

    def _find_witness(self, public: Name) -> Name | None:
        """Return a node behind NAT that has a working tunnel over UDP to the node `public`, or None. Such a witness
        shows that the UDP port of `public` is open. Only a few nodes are tried, and failed ones last."""

        def is_reached(hidden: Name) -> bool:
            report = self._ask_for_report(public, about=hidden)
            if report is None:
                return False
            tunnel_works = report.is_tcp_open is True  # a connection to a node behind NAT goes through the tunnel
            return tunnel_works and not report.is_over_tcp

        candidates = [peer for peer in self._status.peers if peer.is_hidden and peer.state != "left"]
        candidates.sort(key=lambda peer: peer.state == "failed")
        names = [peer.name for peer in candidates[:_MAX_WITNESSES]]

        with ThreadPoolExecutor(_MAX_WITNESSES) as pool:
            for name, is_witness in zip(names, pool.map(is_reached, names), strict=True):
                if is_witness:
                    return name
        return None

    def _find_relay_fault(self, relay: Name, far: Name) -> Diagnosis | None:
        """Test the relayed path to `far`, and return its first fault or None. The legs to and from the relay are
        examined without following their own relays, because those could lead back here, and recurse forever."""
        for start, end in ((self.own_name, relay), (relay, far)):
            fault = find_cause(self.examine_tunnel(start, end, follows_relay=False))
            if fault is not None:
                return fault

        # Both legs are fine, but the relay's firewall may drop the UDP that comes out of its tunnels.
        relay_peer = self.find_peer(relay)
        if relay_peer is None or relay_peer.overlay_addr is None:
            return None
        inside_tunnel = Contact(str(relay_peer.overlay_addr), self._read_ports().gossip)
        probe = self._probe_contact(inside_tunnel).best_result
        if probe is not None and probe.is_udp_answered is False:
            return Fault.TUNNELLED_DROPPED(name=relay, interface=self._daemon.interface)
        return None

    def _test_tunnel(self, peer: ListedPeer) -> LocalTests:
        """Test the tunnel to a peer, its route and its name. This takes some seconds if the peer does not answer."""
        hosts_name = find_hosts_name(self._daemon, peer.name)
        address = peer.overlay_addr
        mtu = self._read_mtu()

        tunnel_ms = full_size_ms = route_source = None
        ping_ban = ""
        if address is None:
            proof = self._prove_tunnel(peer)
        else:
            with ThreadPoolExecutor(2) as pool:
                small_ping = pool.submit(measure_round_trip, address, None)
                full_size_ping = pool.submit(measure_round_trip, address, mtu)
                proof = self._prove_tunnel(peer)
                tunnel_ms = small_ping.result()
                full_size_ms = full_size_ping.result()
            route_source = find_source_address(address)
            if not can_ping(address):
                ping_ban = describe_ping_ban()

        fitting_mtu = None  # what the agent recommends, if it has found paths that are too narrow
        for reported in self._status.problems:
            if reported.fault is Fault.NO_WIDE_PATH:
                fitting_mtu = int(str(reported.values["number"]))

        # A container may not share the hosts file to which the helper writes.
        written_file = self._daemon.settings.find("hosts-file-id") if is_in_container() else None

        return LocalTests(
            route_source=route_source,
            proof=proof,
            ping_ban=ping_ban,
            tunnel_ms=tunnel_ms,
            full_size_ms=full_size_ms,
            mtu=mtu,
            fitting_mtu=fitting_mtu,
            hosts_name=hosts_name,
            named_addr=resolve(hosts_name.raw),
            has_other_hosts_file=written_file not in (None, identify_file("/etc/hosts")),
        )

    def _prove_tunnel(self, peer: ListedPeer) -> Proof:
        """Test whether the tunnel to `peer` works, unless `check_tunnels` has already done so."""
        if peer.name in self._proofs:
            return self._proofs[peer.name]
        return prove_tunnels([peer], self._daemon)[peer.name]

    def _add_outer_probe(self, tests: LocalTests, gossip: Endpoint) -> LocalTests:
        """Probe the peer's gossip port outside the tunnel, and return a copy of `tests` with the results."""
        probe = self._probe_contact(Contact(str(gossip.ip), gossip.port)).best_result
        if probe is not None and probe.has_tcp_failed:
            port_contacts = self.list_port_contacts()  # the peer may be reached through such a port instead
            if port_contacts:
                redirected = self._probe_contact(Contact(str(gossip.ip), port_contacts[0].port)).best_result
                if redirected is not None and redirected.is_node:
                    probe = redirected

        is_silent = probe is not None and probe.has_tcp_failed
        answers_echo = is_silent and measure_round_trip(gossip.ip) is not None
        return replace(tests, outer=probe, answers_echo=answers_echo)

    def _probe_contact(self, contact: Contact) -> ContactResult:
        """Probe `contact`. If this process is root, a child does the probing as the agent's user, which is assumed to
        be the owner of the control socket."""
        own_endpoint = self._status.node.gossip_addr
        settings = ProbeSettings(
            keys=(self._daemon.get(Key).cluster_key,),
            bind_addr=own_endpoint.ip,
            advertised_addr=own_endpoint.ip,
            gossip_port=own_endpoint.port,
            wireguard_port=self._status.node.wireguard_port,
            overlay_mtu=self._read_mtu(),
            interface=self._daemon.interface,
        )

        try:
            owner = os.lstat(self._daemon.socket_path)
            agent = Credentials(owner.st_uid, owner.st_gid)
        except OSError:  # the daemon has exited since
            agent = None
        return probe_contacts_as_agent(agent, [contact], settings)[0]

    def _read_mtu(self) -> int:
        """Return the MTU of the overlay interface, or the default one if it is unknown."""
        try:
            with open(f"/sys/class/net/{self._daemon.interface}/mtu", encoding="ascii") as file:
                return int(file.read())
        except (OSError, ValueError):
            return _DEFAULT_MTU

    def _build_facts(self, near: End, far: End, tests: LocalTests | None) -> TunnelFacts:
        """Combine the ends' reports and `tests` with the status and this host's routing rules, ports and firewall."""
        overlay_addrs = {peer.name: peer.overlay_addr for peer in self._status.peers}
        overlay_addrs[self.own_name] = self._status.node.overlay_addr
        ports = self._read_ports()
        diverting_rule = next(self._find_diverting_rules(), None)
        hosts_refusals = {refusal.name: refusal.hosts_reason for refusal in self._status.refused}  # only this node's

        facts = TunnelFacts(
            near=near,
            far=far,
            local=tests,
            near_addr=overlay_addrs.get(near.name),
            far_addr=overlay_addrs.get(far.name),
            far_since_s=None,
            relay=None,
            has_public_member=find_live_public_peer(self._status) is not None,
            hosts_refusal=hosts_refusals.get(far.name) if near.name == self.own_name else None,
            rule_in_front=None if diverting_rule is None else diverting_rule.fault,
            interface=self._daemon.interface,
            gossip_port=ports.gossip,
            wireguard_port=ports.wireguard,
            port_advice=self._explain_opening_ports(),
        )
        peer = self.find_peer(far.name)
        if peer is None:
            return facts

        # This node's status also fills in the far end's state and gossip address, if the reports lack them.
        return replace(
            facts,
            near=replace(near, state=near.state or peer.state),
            far=replace(far, addr=far.addr or peer.gossip_addr),
            far_since_s=peer.since_s,
            relay=peer.relay,
            path="" if tests is None else describe_path(peer),
            is_punched=peer.path_reason == "punched",
        )

    def _diagnose_non_member(self, host: str) -> Diagnosis:
        """Explain why `host` is not a member, probing it if it is the name or address of a host."""
        try:
            (contact,) = parse_join(host)
        except ValueError:
            return Fault.NO_SUCH_MACHINE(name=Name(host))
        probed = self._probe_contact(contact)
        best = probed.best_result
        if best is None:
            return Fault.NO_SUCH_MACHINE(name=Name(host))

        ports = self._read_ports()
        if not _has_any_node_answered(probed):
            fault = self._explain_missing_node(contact, probed, best, ports.gossip)
            if fault is not None:
                return fault

        # Diagnose the host as a node that this one is trying to reach.
        name = Name(contact.host)
        gossip_port = probed.choose_gossip_port(contact, ports.gossip)
        fault = find_contact_fault(name, best, (gossip_port, ports.wireguard), self._explain_opening_ports)
        if fault is None:  # the node is reachable, and simply hasn't joined
            return Fault.NO_MEMBER_HERE(name=name)

        has_other_port = bool(probed.cluster_port_results)  # these only exist if the contact names another port
        if fault.fault is Fault.UDP_CLOSED and has_other_port:
            # Ports other than the cluster port are meant for networks without UDP, so closed UDP is no fault here.
            return Fault.NO_MEMBER_HERE(name=name)
        return fault

    def _explain_missing_node(
        self, contact: Contact, probed: ContactResult, best: EndpointResult, cluster_port: int
    ) -> Diagnosis | None:
        """Return why no node has answered at `contact`, or None if none of these causes applies: the address is that of
        a container on this host, the port isn't the cluster port, or the host is in a subnet that nobody routes."""
        name = Name(contact.host)
        address = best.endpoint.ip
        if self._daemon.settings.find("allow"):  # access rules keep this host's containers out
            fault = find_untrusted_bridges(address.version).get(find_route_interface(address))
            if fault:
                return fault

        has_other_port = contact.port not in (0, cluster_port)  # it is 0 if the contact names no port
        if has_other_port:
            if contact not in self.list_port_contacts():  # probably the port of some other service
                return Fault.NO_NODE_AT_PORT(name=name, port=contact.port)
            if fault := find_port_fault(name, probed, contact.port, cluster_port):
                return fault

        is_host_silent = best.has_tcp_failed and best.tcp_errno != ECONNREFUSED
        if is_host_silent and _is_remote_private(best.endpoint.ip):
            return Fault.NO_SUBNET(name=name)
        return None

    def _find_diverting_rules(self) -> Iterator[StatusFault]:
        """Yield a fault for each routing rule that diverts mesh traffic from the tunnels."""
        interface = self._daemon.interface
        version = self._status.node.overlay_addr.version
        live_addresses = [peer.overlay_addr for peer in self._status.peers if peer.state == "alive"]
        addresses = [address for address in live_addresses if address is not None and address.version == version]
        for number in find_rules_in_front(interface, addresses):
            yield StatusFault(Fault.RULE_IN_FRONT(interface=interface, version=version, number=number))

    def _read_ports(self) -> _Ports:
        """Return the gossip and WireGuard ports. The user will open these, so prefer root's settings to the agent's."""
        node = self._status.node
        settings = self._daemon.settings
        return _Ports(
            gossip=settings.get("cluster-port", node.gossip_addr.port),
            wireguard=settings.get("wireguard-port", node.wireguard_port),
        )

    def _explain_opening_ports(self) -> str:
        return explain_opening_ports(*self._read_ports(), self._is_ipv6)

    def _is_ipv6(self) -> bool:
        return self._status.node.gossip_addr.ip.version == 6


def _has_any_node_answered(probed: ContactResult) -> bool:
    """Return whether a node has answered at the contact's port, even one with another cluster key."""
    for result in probed.endpoint_results:
        has_answered_over_tcp = result.has_cluster_key is not None
        if has_answered_over_tcp or result.is_udp_answered:
            return True
    return False


def _is_superseded_by_tests(fault: Fault, steps: Mapping[str, Finding], *, has_broken_tunnels: bool) -> bool:
    """Return whether `fault` is only the agent's inference, and the tests have explained or disproved it.

    The agent infers three faults from past suspicions and missed pings, so they say little about their cause and
    outlast it.
    """
    if fault is Fault.FEW_ANSWERS:
        return has_broken_tunnels
    if fault is Fault.TUNNELS_SILENT:  # either the broken tunnels have their own lines, or the tunnels work again
        return has_broken_tunnels or find_cause(steps) is None
    if fault is Fault.NOT_REACHED:
        return "return path" in steps and steps["return path"].severity is Severity.OK
    return False


def _is_remote_private(address: Address) -> bool:
    """Return whether this is a private address to which only a default route leads."""
    return address.is_private and not any(read_out_interfaces([ip_network(address)], ()).values())


def find_hosts_name(daemon: Daemon, node: Name) -> Name:
    """Return the name that the helper gives `node` in the hosts file, with any suffix."""
    suffix = daemon.settings.get_text("hosts-suffix")
    return Name(f"{node.raw}.{suffix}") if suffix and "." not in node.raw else node


def resolve(name: str) -> str | None:
    """Return the first address that `name` resolves to on this host, or None."""
    try:
        answers = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return None
    *_, socket_address = answers[0]
    return str(socket_address[0]).partition("%")[0]  # without an IPv6 zone
