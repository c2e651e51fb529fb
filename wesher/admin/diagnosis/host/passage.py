"""The step "firewall": what other programs' rules on this host do with one device's connections to one port.

Nobody can send a test packet in a guest's name, so this reads the rules, which takes root. A rule that we can't
predict makes the step unknown, and never good.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import Address, Network
from privhelper.sandbox import NET_ADMIN
from wesher.admin.diagnosis.host.ingress_rules import describe_firewall
from wesher.common.findings import Finding, broken, ok, unknown
from wesher.common.firewalls.foreign_rules import BaseChain, Packet, find_translated_ports, is_dropped, may_be_dropped
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.users import has_capability
from wesher.common.policy.policy import Policy
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.blockers import Flow, find_blockers
from wesher.gateway.foreign_tables import ListingError, read_base_chains
from wesher.launcher.wireguard.link import find_route_interface

_IS_FOR_THIS_HOST: Final = "fib daddr type local"


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A TCP connection that arrives on `interface`. A fix opens the firewall to all of `source_net`."""

    interface: str
    source: Address
    source_net: Network
    target: Endpoint

    def make_first_packet(self, out_interfaces: frozenset[str] = frozenset()) -> Packet:
        """Return the packet that opens the connection. If it is forwarded, it leaves by `out_interfaces`."""
        return Packet(
            arrives_by=frozenset([self.interface]),
            leaves_by=out_interfaces,
            source=ip_network(self.source),
            destination=ip_network(self.target.ip),
            state="new",
            protocol="tcp",
            ports=((self.target.port, self.target.port),),
        )

    def make_reply(self, out_interfaces: frozenset[str] = frozenset()) -> Packet:
        """Return the reply to `make_first_packet(out_interfaces)`."""
        return Packet(
            arrives_by=out_interfaces,
            leaves_by=frozenset([self.interface]),
            source=ip_network(self.target.ip),
            destination=ip_network(self.source),
            state="established",
        )


def examine_firewall(connection: Connection, overlay_net: Network, policy: Policy) -> Finding:
    """Return the step for a connection to this host, or through it. The fix depends on this node's `policy`."""
    if os.geteuid() != 0 or not has_capability(NET_ADMIN):
        return unknown("the host's firewall cannot be read from a container")
    try:
        if is_of_this_host(connection.target.ip):
            return _examine_input(connection, overlay_net, policy)
        return _examine_forwarding(connection)
    except (OSError, ListingError):
        return unknown("cannot read the firewall; check that this works: sudo nft list ruleset")


def _examine_input(connection: Connection, overlay_net: Network, policy: Policy) -> Finding:
    """Return the step for a connection to this host itself."""
    packet = connection.make_first_packet()
    port = connection.target.port
    bases = read_base_chains(connection.source.version, ["prerouting", "input", "output"])
    prerouting_chains = [base for base in bases if base.hook == "prerouting"]
    input_chains = [base for base in bases if base.hook == "input"]
    output_chains = [base for base in bases if base.hook == "output"]

    if any(find_translated_ports(base.chains, base.name, packet) for base in prerouting_chains):
        return unknown(f"port {port} may be redirected, as to a container, so its rules cannot be predicted")

    for base in input_chains:
        if is_dropped(base.chains, base.name, base.policy, packet):
            return broken(_explain_input_drop(base, connection, overlay_net, policy))

    # No rule is certain to drop the packet. But a rule whose effect we can't predict may still drop the packet in an
    # input chain, or the reply in an output chain.
    reply = connection.make_reply()
    packet_passages = [(_assume_local_destination(base), packet) for base in input_chains]
    reply_passages = [(base, reply) for base in output_chains]
    good_text = f"no firewall closes port {port} to {connection.source}"
    return _check_possible_drops(packet_passages + reply_passages, good_text)


def _explain_input_drop(base: BaseChain, connection: Connection, overlay_net: Network, policy: Policy) -> Diagnosis:
    """Return the fault that the input chain `base` drops `connection`, with advice on how to open the firewall."""
    packet = connection.make_first_packet()
    port = connection.target.port
    firewall = describe_firewall(base, tcp=packet, udp=packet._replace(protocol="udp"))

    # This Ingress only serves to word the fix, which doesn't depend on wesher's own ports.
    ingress = Ingress(interface=connection.interface, net=overlay_net, own_ports=())
    fix = ingress.explain_opening(replace(firewall, source=connection.source_net), policy, port)
    return Fault.CONNECTION_DROPPED(firewall=firewall.name, address=connection.source, port=port, open_ingress=fix)


def _examine_forwarding(connection: Connection) -> Finding:
    """Return the step for a connection that this host forwards to another."""
    address = connection.target.ip
    out_interface = find_route_interface(address)
    if not out_interface:
        return unknown(f"not tested because there is no route to {address}")

    out_interfaces = frozenset([out_interface])
    flow = Flow(connection.interface, connection.source_net, ip_network(address), out_interfaces)
    blocker = next(find_blockers([flow]), None)
    if blocker is not None:
        return broken(Fault.FORWARDING_DROPPED(address=address, open_ingress=blocker.warning))

    packet = connection.make_first_packet(out_interfaces)
    reply = connection.make_reply(out_interfaces)
    passages = []  # each chain, paired with each packet that passes through it
    for base in read_base_chains(address.version, ["forward"]):
        passages += [(base, packet), (base, reply)]
    return _check_possible_drops(passages, f"no firewall keeps {connection.source} from {connection.target}")


def _check_possible_drops(passages: list[tuple[BaseChain, Packet]], good_text: str) -> Finding:
    """Return a good step, unless one of the `passages`, each a chain and a packet that passes it, may end in a drop."""
    for base, packet in passages:
        if may_be_dropped(base.chains, base.name, base.policy, packet):
            return unknown(f"a rule in the table {base.family} {base.table} may drop the connection")
    return ok(good_text)


def _assume_local_destination(base: BaseChain) -> BaseChain:
    """Return the chain without a condition that always holds for our packet. ufw drops whatever fails it."""
    chains = {}
    for name, rules in base.chains.items():
        chains[name] = [rule._replace(conditions=rule.conditions.replace(_IS_FOR_THIS_HOST, "")) for rule in rules]
    return base._replace(chains=chains)
