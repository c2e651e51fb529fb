"""Gather the facts about a tunnel, from the daemon and from tests on this host, for the rules in steps.py."""

from __future__ import annotations

import os
import shlex
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from errno import ECONNREFUSED
from ipaddress import ip_network
from itertools import compress
from typing import Final

from privhelper.addressing import Address
from privhelper.options import AccessRule
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import End, InvitationData, Key, TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.carriers import find_udp_peer, list_carried
from wesher.admin.diagnosis.contacts import ContactResult, find_contact_fault, find_port_fault, probe_contacts_as_agent
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.health import (
    StatusFault,
    find_admission_fault,
    find_broken_tunnels,
    find_faults,
    list_expected_tunnels,
    list_unreached,
)
from wesher.admin.diagnosis.host.firewall import explain_opening_ports, find_closed_firewall
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.probes import ProbeSettings
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.diagnosis.steps import LocalTests, TunnelFacts, examine, find_cause, is_ignoring
from wesher.common.config.options import Contact, describe_value, parse_join
from wesher.common.host.addresses import find_source_address
from wesher.common.host.files import identify_file
from wesher.common.host.release import is_in_container
from wesher.common.host.users import Credentials
from wesher.common.output.messages import CommandError, UserError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.steps import Step, StepState, broken, good
from wesher.common.wording.text import Name, abbreviate_list
from wesher.gateway.exits import read_exits
from wesher.launcher.wireguard.link import find_route_interface, find_rules_in_front
from wesher.launcher.wireguard.trusted_links import find_untrusted_bridges

MAX_EXAMINED_PEERS: Final = 4
"""How many peers `wesher status --check` examines, all at once. More would be too slow for monitoring."""

HEALING_S: Final = 2.0
"""How long `wesher status --check` waits before it confirms a fault. Starts and restarts cause brief ones."""

_MAX_WITNESSES: Final = 3  # nodes behind NAT to ask a public one about

_DEFAULT_MTU: Final = 1420


class TunnelExaminer:
    """Examines the tunnels of `daemon`. Pass its `status` if you have just fetched it."""

    def __init__(self, daemon: Daemon, status: NodeStatus | None = None) -> None:
        self._daemon = daemon
        self._status = complete_remedies(status or daemon.get(NodeStatus), daemon)
        self._proofs: Mapping[Name, Proof] = {}  # from `explain_status`, so that no tunnel is tested twice
        self.own_name = self._status.node.name
        self.subjects: dict[str, tuple[Name, ...]] = {}  # the peers that each line of `explain_status` is about
        self.unreached: tuple[Name, ...] | None = None  # None until that has tested the tunnels

    def explain_status(self) -> list[str]:
        """Test the tunnels, and return the lines of `status --check`: one per fault in the status and per broken
        tunnel, with the cause that `wesher why` would find. A fault makes this wait and refresh the status."""
        if find_admission_fault(self._status):  # without tunnels, there is nothing to examine
            return [str(problem) for problem in self._status.problems]
        if any(find_faults(self._status)):
            time.sleep(HEALING_S)
            self._refresh_status()
        errors, found = [], [*self._find_diverting_rules()]
        try:
            self._proofs = proofs = prove_tunnels(list_expected_tunnels(self._status).values(), self._daemon)
            if not all(proof.works for proof in proofs.values()):
                self._refresh_status()  # a peer may have failed in the meantime
                found += find_broken_tunnels(self._status, proofs, self._read_ports()[1], self._explain_opening_ports())
            self.unreached = list_unreached(self._status, proofs)
        except CommandError as error:
            errors = [str(error)]
        faults = [*find_faults(self._status), *found]
        names = [*dict.fromkeys(fault.examined for fault in faults if fault.examined is not None)][:MAX_EXAMINED_PEERS]
        with ThreadPoolExecutor(MAX_EXAMINED_PEERS) as pool:
            steps: dict[Name | None, Mapping[str, Step]] = dict(
                zip(names, pool.map(self._examine_tunnel_or_skip, names), strict=True)
            )
        explained = [(fault, steps.get(fault.examined, {})) for fault in faults]
        self.subjects = {
            fault.explain(find_cause(chain)): fault.peers
            for fault, chain in explained
            if not _is_superseded_by_tests(fault.fault.fault, chain, has_broken_tunnels=bool(found))
        }
        carried = [peer for peer in list_carried(self._status) if self._proofs.get(peer.name, Proof()).works]
        if udp_fault := self._find_udp_fault(carried):
            self.subjects[str(udp_fault)] = tuple(peer.name for peer in carried)
        return [*errors, *self.subjects]

    def find_closed_ports(self) -> Diagnosis | None:
        """Return the fault if other nodes take this one for public, but its own firewall keeps them out."""
        if self._status.node.hidden or not self._status.peers:
            return None
        return find_closed_firewall(*self._read_ports(), is_ipv6=self._is_ipv6())

    def find_firewall_behind_nat(self) -> Diagnosis | None:
        """Return the fault if this node is hidden, its own firewall is closed, and a public node can't connect to it.
        After a firewall is turned on, the others may go on using the address that this node had while it was public."""
        public = next((one.name for one in self._status.peers if one.state == "alive" and not one.is_hidden), None)
        if not self._status.node.hidden or public is None:
            return None
        if not (fault := find_closed_firewall(*self._read_ports(), is_ipv6=self._is_ipv6())):
            return None
        report = self._daemon.post(TunnelEnds, {"name": public.raw, "other": self.own_name.raw}).ends[1].tunnel
        return fault if report is not None and report.is_tcp_open is False else None

    def list_mute_peers(self) -> list[Name]:
        """Return the peers for which `explain_status` has only seen WireGuard's counters move."""
        return [name for name, proof in self._proofs.items() if proof.is_mute]

    def _find_udp_fault(self, carried: Sequence[ListedPeer]) -> Diagnosis | None:
        """Return the fault that these tunnels over TCP may be hiding, by the table in carriers.py."""
        port, wireguard_port = self._read_ports()
        others = {peer.name: find_udp_peer(self._status, peer) for peer in carried}
        if not self._status.node.hidden:
            names = abbreviate_list([name for name, other in others.items() if other is None])
            return Fault.ONLY_TCP_ARRIVES(names=names, open_ports=self._explain_opening_ports()) if names else None
        if closed := {name: other for name, other in others.items() if other is not None}:
            names, other = abbreviate_list([*closed]), next(iter(closed.values()))
            return Fault.NEEDLESSLY_OVER_TCP(names=names, other=other, port=port, wireguard_port=wireguard_port)
        # One open port is enough to show that it is this network which blocks UDP.
        if not carried or any(self._find_witness(peer.name) for peer in carried[:MAX_EXAMINED_PEERS]):
            return None
        return Fault.OVER_TCP(names=abbreviate_list([*others]), port=port, wireguard_port=wireguard_port)

    def _refresh_status(self) -> None:
        self._status = complete_remedies(self._daemon.get(NodeStatus), self._daemon)

    def _examine_tunnel_or_skip(self, name: Name) -> Mapping[str, Step]:
        try:
            return self.examine_tunnel(self.own_name, name)
        except UserError:  # for example, ping is not installed
            return {}

    def find_peer(self, name: Name) -> ListedPeer | None:
        return next((peer for peer in self._status.peers if peer.name == name), None)

    def examine_tunnel(self, near: Name, far: Name, *, follows_relay: bool = True) -> dict[str, Step]:
        """Query both ends, send test packets if `near` is this node, and return the steps of `wesher why`. This may
        take seconds. Raises CommandError if `near` is unknown or a test cannot run."""
        if fault := find_admission_fault(self._status):
            return {"member": broken(fault)}
        is_own, peer, tests = near == self.own_name, self.find_peer(far), None
        if is_own and peer is not None and peer.gossip_addr is not None:
            tests = self._test_tunnel(peer)
        # Ask only after the tests, so that the far end can tell whether their packets arrived.
        ends = self._daemon.post(TunnelEnds, {"name": far.raw, "other": near.raw}).ends
        ends = replace(ends[0], name=near), replace(ends[1], name=far)
        if not is_own and ends[0].addr is None and not is_ignoring(ends[1]):
            raise CommandError(f"this node does not know {near}; see: sudo wesher members")
        if not is_own and ends[0].failure and peer is None and far != self.own_name:
            raise CommandError(f"this node does not know {far}; see: sudo wesher members")
        if is_own and peer is None and not is_ignoring(ends[0]):
            fault = self._diagnose_non_member(far.raw)
            return {"member": broken(fault)}
        facts = self._build_facts(ends, tests)
        if tests and tests.proof.works and peer and peer.path_reason == "over_tcp" and not peer.is_hidden:
            facts = replace(facts, is_over_tcp=True, udp_fault=self._find_udp_fault([peer] if peer.is_carried else []))
        elif tests is not None and facts.far.addr is not None and not facts.is_hidden(facts.far):
            facts = replace(facts, local=self._add_outer_probe(tests, facts.far.addr))
        local = facts.local
        if local is not None and not local.proof.works and local.outer is not None and local.outer.has_cluster_key:
            facts = replace(facts, witness=self._find_witness(far))
        if local is not None and not local.proof.works and facts.is_hidden(facts.far):
            facts = replace(facts, firewall_fault=self._find_firewall_fault(far))
        relay = facts.relay or self._guess_relay(facts)
        if tests is not None and not tests.proof.works and follows_relay and relay and relay != far:
            facts = replace(facts, relay_fault=self._find_relay_fault(relay, far))
        return examine(facts)

    def find_forbidding_rule(self, far: Name, port: int, behind: Address | None = None) -> Diagnosis | None:
        """Ask `far` whether its access rules keep this node from `port`, there or on a host `behind` it. Port 0 stands
        for a ping that it would have to forward."""
        question = {"name": far.raw} if behind is None else {"name": far.raw, "destination": str(behind)}
        report = self._daemon.post(TunnelEnds, question).ends[1].tunnel
        if report is None or report.open_ports is None or any(low <= port <= high for low, high in report.open_ports):
            return None
        destination = None if behind is None else ip_network(behind)
        rule = AccessRule(str(self.own_name), ((port, port),) if port else (), destination)
        target = f"port {port}" if behind is None else str(Endpoint(behind, port) if port else behind)
        text = shlex.quote(describe_value((rule,)))
        return Fault.NOT_ALLOWED(name=far, other_name=self.own_name, target=target, rule=text)

    def list_port_contacts(self) -> Sequence[Contact]:
        """Return the contacts in --join that name another port than the cluster port."""
        try:
            return self._daemon.get(InvitationData).port_contacts
        except UserError:
            return ()

    def examine_port_contact(self, contact: Contact) -> Step:
        """Return the step that says whether wesher answers at the port of one of those contacts."""
        name, found, cluster_port = Name(contact.host), self._probe_contact(contact), self._read_ports()[0]
        if any(result.is_node for result in found.endpoint_results):
            return good(f"wesher responds on TCP port {contact.port} of {name}")
        fault = find_port_fault(name, found, contact.port, cluster_port)
        return broken(fault or Fault.BOTH_PORTS_SILENT(name=name, other_port=contact.port, port=cluster_port))

    def _find_firewall_fault(self, hidden: Name) -> Diagnosis | None:
        """The firewall isn't blamed while other nodes behind NAT get past it, as they may through a redirected port."""
        others = (peer for peer in self._status.peers if peer.is_hidden and peer.name != hidden)
        return None if any(peer.state == "alive" for peer in others) else self.find_closed_ports()

    def _guess_relay(self, facts: TunnelFacts) -> Name | None:
        """Return a public node that two nodes behind NAT could use. The agent won't pick one whose tunnel is down."""
        is_missing = any(problem.fault is Fault.NO_RELAY for problem in self._status.problems)
        if is_missing or not (facts.is_hidden(facts.near) and facts.is_hidden(facts.far)):
            return None
        return next((peer.name for peer in self._status.peers if peer.state == "alive" and not peer.is_hidden), None)

    def _find_witness(self, public: Name) -> Name | None:
        """Ask `public` about a few nodes behind NAT, and return one that it reaches over UDP, so its port is open."""

        def is_reached(hidden: Name) -> bool:
            report = self._daemon.post(TunnelEnds, {"name": public.raw, "other": hidden.raw}).ends[1].tunnel
            return report is not None and report.is_tcp_open is True and not report.is_over_tcp

        hidden = [peer for peer in self._status.peers if peer.is_hidden and peer.state != "left"]
        names = [peer.name for peer in sorted(hidden, key=lambda peer: peer.state == "failed")[:_MAX_WITNESSES]]
        with ThreadPoolExecutor(_MAX_WITNESSES) as pool:
            return next(compress(names, pool.map(is_reached, names)), None)

    def _find_relay_fault(self, relay: Name, far: Name) -> Diagnosis | None:
        """Test the relayed path to `far`, and return its first fault or None. The two legs are examined without their
        own relays, because endpoints can form a cycle."""
        for ends in ((self.own_name, relay), (relay, far)):
            if (fault := find_cause(self.examine_tunnel(*ends, follows_relay=False))) is not None:
                return fault
        found = self.find_peer(relay)
        if found is None or found.overlay_addr is None:
            return None
        tunnelled = self._probe_contact(Contact(str(found.overlay_addr), self._read_ports()[0])).best_result
        is_dropped = tunnelled is not None and tunnelled.is_udp_answered is False
        return Fault.TUNNELLED_DROPPED(name=relay, interface=self._daemon.interface) if is_dropped else None

    def _test_tunnel(self, peer: ListedPeer) -> LocalTests:
        """Test the tunnel to a peer, its route and its name. This takes some seconds if the peer does not answer."""
        hosts_name = find_hosts_name(self._daemon, peer.name)
        overlay, mtu = peer.overlay_addr, self._read_mtu()
        narrow = [problem for problem in self._status.problems if problem.fault is Fault.NO_WIDE_PATH]
        with ThreadPoolExecutor(2) as pool:
            through = [pool.submit(measure_round_trip, overlay, size) for size in (None, mtu)] if overlay else []
            proofs = self._proofs if peer.name in self._proofs else prove_tunnels([peer], self._daemon)
            tunnel_ms, full_size_ms = [answer.result() for answer in through] or (None, None)
            return LocalTests(
                route_source=find_source_address(overlay) if overlay else None,
                proof=proofs[peer.name],
                ping_ban=describe_ping_ban() if overlay and not can_ping(overlay) else "",
                tunnel_ms=tunnel_ms,
                full_size_ms=full_size_ms,
                mtu=mtu,
                fitting_mtu=next((int(str(problem.values["number"])) for problem in narrow), None),
                hosts_name=hosts_name,
                named_addr=resolve(hosts_name.raw),
                has_other_hosts_file=self._has_other_hosts_file(),
            )

    def _has_other_hosts_file(self) -> bool:
        """Return whether this is a container that doesn't share the hosts file to which the helper writes."""
        written = self._daemon.settings.find("hosts-file-id") if is_in_container() else None
        return written not in (None, identify_file("/etc/hosts"))

    def _add_outer_probe(self, tests: LocalTests, gossip: Endpoint) -> LocalTests:
        """Probe the peer's gossip port outside the tunnel, and return a copy of `tests` with the results."""
        outer = self._probe_contact(Contact(str(gossip.ip), gossip.port)).best_result
        if outer is not None and outer.tcp_errno and (contacts := self.list_port_contacts()):
            redirected = self._probe_contact(Contact(str(gossip.ip), contacts[0].port)).best_result
            outer = redirected if redirected is not None and redirected.is_node else outer
        is_silent = outer is not None and outer.tcp_errno != 0
        return replace(tests, outer=outer, answers_echo=is_silent and measure_round_trip(gossip.ip) is not None)

    def _probe_contact(self, contact: Contact) -> ContactResult:
        """Probe `contact`. Root leaves that to the agent's user, taken to be the owner of the control socket."""
        own = self._status.node.gossip_addr
        settings = ProbeSettings(
            keys=(self._daemon.get(Key).cluster_key,),
            bind_addr=own.ip,
            advertised_addr=own.ip,
            gossip_port=own.port,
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

    def _build_facts(self, ends: tuple[End, End], tests: LocalTests | None) -> TunnelFacts:
        """Combine the ends' reports and `tests` with the status and this host's routing rules, ports and firewall."""
        near, far = ends
        overlay = {peer.name: peer.overlay_addr for peer in self._status.peers}
        overlay[self.own_name] = self._status.node.overlay_addr
        peer = self.find_peer(far.name)
        refused = self._status.refused if near.name == self.own_name else ()  # these are about our own hosts file
        hosts_refusals = (one.hosts_reason for one in refused if one.name == far.name)
        gossip_port, wireguard_port = self._read_ports()
        return TunnelFacts(
            near=near if near.state or peer is None else replace(near, state=peer.state),
            far=far if far.addr or peer is None else replace(far, addr=peer.gossip_addr),
            local=tests,
            near_addr=overlay.get(near.name),
            far_addr=overlay.get(far.name),
            far_since_s=None if peer is None else peer.since_s,
            relay=None if peer is None else peer.relay,
            path="" if peer is None or tests is None else describe_path(peer),
            is_punched=peer is not None and peer.path_reason == "punched",
            has_public_member=any(one.state == "alive" and not one.is_hidden for one in self._status.peers),
            hosts_refusal=next(hosts_refusals, None),
            rule_in_front=next((finding.fault for finding in self._find_diverting_rules()), None),
            interface=self._daemon.interface,
            gossip_port=gossip_port,
            wireguard_port=wireguard_port,
            port_advice=self._explain_opening_ports(),
        )

    def _diagnose_non_member(self, host: str) -> Diagnosis:
        """Explain why `host` is not a member, probing it if it is the name or address of a host."""
        name = Name(host)
        try:
            (contact,) = parse_join(host)
        except ValueError:
            return Fault.NO_SUCH_MACHINE(name=name)
        result = self._probe_contact(contact)
        found = result.best_result
        if found is None:
            return Fault.NO_SUCH_MACHINE(name=name)
        gossip_port, wireguard_port = self._read_ports()
        name = Name(contact.host)
        is_node = any(one.has_cluster_key is not None or one.is_udp_answered for one in result.endpoint_results)
        if not is_node and (fault := self._find_bridge_fault(found.endpoint.ip)):
            return fault
        if contact.port not in (0, gossip_port) and not is_node:
            if contact not in self.list_port_contacts():  # probably the port of some other service
                return Fault.NO_NODE_AT_PORT(name=name, port=contact.port)
            if fault := find_port_fault(name, result, contact.port, gossip_port):
                return fault
        if found.tcp_errno not in (0, ECONNREFUSED) and not is_node and _is_remote_private(found.endpoint.ip):
            return Fault.NO_SUBNET(name=name)
        ports = gossip_port if result.cluster_port_results else contact.port or gossip_port, wireguard_port
        fault = find_contact_fault(name, found, ports, self._explain_opening_ports)
        if fault is None or (fault.fault is Fault.UDP_CLOSED and result.cluster_port_results):
            return Fault.NO_MEMBER_HERE(name=name)  # such a port exists for networks without UDP
        return fault

    def _find_bridge_fault(self, address: Address) -> Diagnosis | None:
        """Return the fault if `address` is one of this host's containers, and the access rules keep it out."""
        if not self._daemon.settings.find("allow"):
            return None
        return find_untrusted_bridges(address.version).get(find_route_interface(address))

    def _find_diverting_rules(self) -> Iterator[StatusFault]:
        """Yield a fault for each routing rule that diverts mesh traffic from the tunnels."""
        version = self._status.node.overlay_addr.version
        members = [peer.overlay_addr for peer in self._status.peers if peer.overlay_addr and peer.state == "alive"]
        for number in find_rules_in_front(self._daemon.interface, [ip for ip in members if ip.version == version]):
            yield StatusFault(Fault.RULE_IN_FRONT(interface=self._daemon.interface, version=version, number=number))

    def _read_ports(self) -> tuple[int, int]:
        """Return the gossip and WireGuard ports. The user will open these, so prefer root's settings to the agent's."""
        node, configured = self._status.node, self._daemon.settings
        return (
            configured.get("cluster-port", node.gossip_addr.port),
            configured.get("wireguard-port", node.wireguard_port),
        )

    def _explain_opening_ports(self) -> str:
        return explain_opening_ports(*self._read_ports(), self._is_ipv6)

    def _is_ipv6(self) -> bool:
        return self._status.node.gossip_addr.ip.version == 6


def _is_superseded_by_tests(fault: Fault, steps: Mapping[str, Step], *, has_broken_tunnels: bool) -> bool:
    """The agent infers three faults from past suspicions and missed pings, so they say little about their cause and
    outlast it. Return whether `fault` is one of them, and the tests have explained or disproved it."""
    if fault is Fault.FEW_ANSWERS:
        return has_broken_tunnels
    if fault is Fault.TUNNELS_SILENT:  # either the broken tunnels have their own lines, or the tunnels work again
        return has_broken_tunnels or find_cause(steps) is None
    return fault is Fault.NOT_REACHED and "return path" in steps and steps["return path"].state is StepState.GOOD


def _is_remote_private(address: Address) -> bool:
    """Return whether this is a private address to which only a default route leads."""
    return address.is_private and not any(read_exits([ip_network(address)], ()).values())


def find_hosts_name(daemon: Daemon, node: Name) -> Name:
    """Return the name that the helper gives `node` in the hosts file, with any suffix."""
    suffix = daemon.settings.get_text("hosts-suffix")
    return Name(f"{node.raw}.{suffix}") if suffix and "." not in node.raw else node


def resolve(name: str) -> str | None:
    """Return the first address that `name` resolves to on this host, or None."""
    try:
        return str(socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)[0][4][0]).partition("%")[0]
    except (OSError, UnicodeError):
        return None
