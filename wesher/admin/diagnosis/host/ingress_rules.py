"""Read which ports this host's other firewalls close to the tunnels, so that firewalls/ingress.py can judge them. Only
the rules are read, so the overlay interface needn't exist."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from privhelper.bounds import Network
from privhelper.sandbox import NET_ADMIN
from wesher.common.config.guests import GUESTS_INTERFACE, select_guest_nets
from wesher.common.config.options import GUESTS_FILE
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions
from wesher.common.findings import Finding
from wesher.common.firewalls.foreign_rules import (
    EVERY_PORT,
    BaseChain,
    Packet,
    Rule,
    find_dropped_ports,
    find_translated_ports,
    is_matched,
)
from wesher.common.firewalls.ingress import Firewall, Ingress, Opener
from wesher.common.firewalls.managers import Manager, recognize, recognize_editor
from wesher.common.host.files import read_text
from wesher.common.host.users import has_capability
from wesher.common.policy.grants import FromGuest
from wesher.common.policy.policy import Policy
from wesher.common.ranges import Ranges, intersect_ranges, subtract_ranges
from wesher.gateway.blockers import Flow, find_blockers
from wesher.gateway.foreign_tables import ListingError, read_base_chains
from wesher.gateway.guests import read_port
from wesher.gateway.kernel_routes import read_out_interfaces
from wesher.gateway.state import read_plan


def judge_planned_ingress(options: StartOptions) -> list[Finding]:
    """Return the findings for a node that would start with these options."""
    policy = Policy.of_options(options)
    own_ports = (options.cluster_port, options.wireguard_port)
    ingress = read_ingress(options.interface, options.overlay_net, own_ports, _list_guest_ports(policy))
    return list(ingress.judge(policy, has_owner=bool(options.owner), is_gateway=bool(options.routes)))


def read_configured_ingress(settings: Settings, net: Network | None = None) -> Ingress:
    """Like `read_ingress`, for a node with these settings, or for one that is about to get the overlay `net`. Raises
    ValueError if its ports or its net are invalid."""
    own_ports = [settings.parse("cluster-port"), settings.parse("wireguard-port")]
    guest_ports = _list_guest_ports(Policy.of(settings))
    return read_ingress(settings.get_text("interface"), net or settings.parse("overlay-net"), own_ports, guest_ports)


def _list_guest_ports(policy: Policy) -> dict[Network, Ranges]:
    """Return the TCP ports of this host that are open to any guest of another node, by the guests' network."""
    ports_by_net = {}
    for net in select_guest_nets([route.network for route in policy.accepted], policy.guests):
        open_ports: set[tuple[int, int]] = set()
        for guest in policy.guests:
            if guest.address in net:
                open_ports.update(policy.find_open_ports(FromGuest(guest.name)).select("tcp"))
        ports_by_net[net] = intersect_ranges(open_ports, EVERY_PORT)
    return ports_by_net


def find_unforwarded_guests(settings: Settings) -> list[str]:
    """Return a warning for each firewall that keeps other nodes' guests from a subnet that the rules open to them. The
    gateway's watcher only tries the nodes' addresses, because this is no reason to take a gateway out of service."""
    try:
        blockers = find_blockers(_list_guest_flows(Policy.of(settings), settings.get_text("interface")))
        return [f"guests cannot reach {blocker.flows[0].destination}: {blocker.warning}" for blocker in blockers]
    except (OSError, ValueError, ListingError):  # other checks report those
        return []


def _list_guest_flows(policy: Policy, interface: str) -> list[Flow]:
    """Return the flows that the access rules allow from the guests' networks to the subnets behind this gateway."""
    forwarding = read_plan() if policy.guests else None  # what `wesher gateway` was last asked to forward
    if not forwarding:
        return []
    subnets: list[Network] = []
    for overlay in forwarding.overlays:
        if overlay.interface == interface:
            subnets += overlay.subnets

    flows = []
    accepted_nets = [route.network for route in policy.accepted]
    for subnet, out_interfaces in read_out_interfaces(subnets, [interface, GUESTS_INTERFACE]).items():
        if not out_interfaces:  # no interface leads to the subnet
            continue
        link_names = frozenset(link.name for link in out_interfaces)
        guest_nets = select_guest_nets(accepted_nets, policy.restrict_to(subnet).select_admitted(policy.guests))
        flows += [Flow(interface, guest_net, subnet, link_names) for guest_net in guest_nets]
    return flows


def read_ingress(
    interface: str, net: Network, own_ports: Iterable[int], guest_ports: Mapping[Network, Ranges] = {}
) -> Ingress:
    """Return what this host's other firewalls do with the packets that arrive on `interface` from the overlay `net`.

    `own_ports` are those of wesher itself, and `guest_ports` those that should be open to each network of guests.
    Without root and CAP_NET_ADMIN, as in the agent's container, no firewall is found.
    """
    ingress = Ingress(interface=interface, net=net, own_ports=())  # has no findings yet; they are added at the end
    if os.geteuid() != 0 or not has_capability(NET_ADMIN):
        return ingress

    # Try sample packets against the rules.
    tcp = _make_new_connection_packet(interface, net)
    udp = tcp._replace(protocol="udp")
    reply = _make_reply_packet(interface, net)

    prerouting_chains = []
    try:
        chains = read_base_chains(net.version, ["input", "output"])
        tcp_dropping_chains = [chain for chain in chains if chain.hook == "input" and _find_dropped(chain, tcp)]
        may_report_closed_ports = bool(tcp_dropping_chains or guest_ports)
        if may_report_closed_ports:  # only then does it matter which ports are redirected
            prerouting_chains = read_base_chains(net.version, ["prerouting"])
    except (OSError, ListingError):
        return replace(ingress, is_readable=False)

    # Leave out the ports that a prerouting chain redirects, as to a container: those never pass the input chains.
    input_tcp = _exclude_translated(tcp, prerouting_chains)
    input_udp = _exclude_translated(udp, prerouting_chains)

    guest_link_port = read_port(read_text(GUESTS_FILE))
    own_port_ranges = tuple((port, port) for port in [*own_ports, guest_link_port])

    firewalls = tuple(describe_firewall(chain, input_tcp, input_udp) for chain in tcp_dropping_chains)
    against_guests = tuple(_find_against_guests(chains, input_tcp, guest_ports))
    drops_replies = any(chain.hook == "output" and _find_dropped(chain, reply) for chain in chains)

    return replace(
        ingress,
        own_ports=own_port_ranges,
        firewalls=firewalls,
        against_guests=against_guests,
        drops_replies=drops_replies,
    )


def _make_new_connection_packet(interface: str, net: Network) -> Packet:
    """Return a sample of a new TCP connection over `interface`, from any node in `net` to any port of this host."""
    return Packet(
        arrives_by=frozenset([interface]),
        leaves_by=frozenset(),
        source=net,
        destination=net,
        state="new",
        protocol="tcp",
        ports=EVERY_PORT,
    )


def _make_reply_packet(interface: str, net: Network) -> Packet:
    """Return a sample of this host's replies over `interface` to any node in `net`."""
    tunnel = frozenset([interface])
    return Packet(arrives_by=frozenset(), leaves_by=tunnel, source=net, destination=net, state="established")


def _find_against_guests(
    bases: Iterable[BaseChain], tcp: Packet, guest_ports: Mapping[Network, Ranges]
) -> Iterator[Firewall]:
    """Yield each firewall that closes some of the `guest_ports` to the guests but not to the nodes. That happens if it
    was opened for the overlay net, and not for the interface. `tcp` stands for the nodes' packets."""
    for base in bases:
        if base.hook != "input":
            continue
        for guest_net, ports in guest_ports.items():
            open_to_nodes = subtract_ranges(tcp.ports, _find_dropped(base, tcp))
            guest_tcp = tcp._replace(source=guest_net, ports=intersect_ranges(ports, open_to_nodes))
            if _find_dropped(base, guest_tcp):
                firewall = describe_firewall(base, guest_tcp, guest_tcp._replace(protocol="udp"))
                yield replace(firewall, source=guest_net)


def _find_dropped(base: BaseChain, packet: Packet) -> Ranges:
    return find_dropped_ports(base.chains, base.name, base.policy, packet)


def _exclude_translated(packet: Packet, prerouting_chains: Iterable[BaseChain]) -> Packet:
    """Return `packet` without the ports whose destination these chains translate. Such connections, as to a container's
    published port, never pass the input chains."""
    translated: list[tuple[int, int]] = []
    for base in prerouting_chains:
        translated += find_translated_ports(base.chains, base.name, packet)
    return packet._replace(ports=subtract_ranges(packet.ports, translated))


def describe_firewall(base: BaseChain, tcp: Packet, udp: Packet) -> Firewall:
    """Return which program manages the chain, and at which ports it certainly drops these packets."""
    manager = _choose_opener(base, tcp)
    zone = _find_zone(base, tcp)
    family: Any = base.program if manager == "iptables" else base.family
    return Firewall(
        manager=manager,
        family=family,
        table=_make_word(base.table),
        chain=_make_word(base.name),
        zone=_make_word(zone.target.removeprefix("filter_IN_")) if zone else None,
        tcp=_find_dropped(base, tcp),
        udp=_find_dropped(base, udp),
    )


def _choose_opener(base: BaseChain, packet: Packet) -> Opener:
    """Return the program, and the form of its command, with which the user can make the chain accept `packet`."""
    manager = recognize(base)
    zone = _find_zone(base, packet)
    if manager is Manager.FIREWALLD and zone is not None:
        return "firewalld-source" if "saddr" in zone.conditions else "firewalld"

    # Try ufw's two commands on a copy of the rules, since an earlier `deny` or another rule may defeat them.
    ufw_chain = "ufw6-user-input" if "ufw6-user-input" in base.chains else "ufw-user-input"
    if manager is Manager.UFW and ufw_chain in base.chains:
        rules = base.chains[ufw_chain]
        accept = Rule("", "accept")
        attempts: dict[Opener, list[Rule]] = {"ufw": [*rules, accept], "ufw-prepend": [accept, *rules]}
        for opener, changed_rules in attempts.items():
            if not _find_dropped(base._replace(chains={**base.chains, ufw_chain: changed_rules}), packet):
                return opener

    return "iptables" if recognize_editor(base) is Manager.IPTABLES else "nft"


def _find_zone(base: BaseChain, packet: Packet) -> Rule | None:
    """Return the rule with which firewalld sends such packets to a zone, or None if this isn't its table."""
    for chain in ("filter_INPUT_ZONES", "filter_INPUT_POLICIES"):  # the second since firewalld 2.0
        for rule in base.chains.get(chain, ()):
            if re.match("filter_IN_(?!policy_)", rule.target) and is_matched(rule, packet):
                return rule
    return None


def _make_word(name: str) -> str:
    """Return `name` if it is safe to paste into a shell, or else a placeholder. Only a program would choose an unsafe
    one."""
    return name if re.fullmatch(r"[\w./-]{1,64}", name, re.ASCII) else "NAME"
