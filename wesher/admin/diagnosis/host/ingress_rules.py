"""Read which ports this host's other firewalls close to the tunnels, for access/ingress.py. The interface needn't
exist."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from privhelper.addressing import Network
from privhelper.sandbox import NET_ADMIN
from wesher.common.access.ingress import Firewall, Ingress, Manager, Severity
from wesher.common.access.policy import parse_rules, restrict_to_subnet
from wesher.common.access.rules import ALL_PORTS, Ports, Rules, intersect_ports, subtract_ports
from wesher.common.config.guests import GUESTS_INTERFACE, GuestAddress, list_admitted, parse_guests, select_guest_nets
from wesher.common.config.options import GUESTS_FILE, parse_accepted_routes, parse_overlay_net
from wesher.common.config.start_options import StartOptions
from wesher.common.host.files import read_text
from wesher.common.host.users import has_capability
from wesher.common.service.instance import Settings
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.gateway.blockers import Flow, find_blockers
from wesher.gateway.exits import read_exits
from wesher.gateway.foreign_rules import Packet, Rule, find_dropped_ports, find_translated_ports, is_matched
from wesher.gateway.foreign_tables import BaseChain, ListingError, read_base_chains
from wesher.gateway.guests import read_port
from wesher.gateway.state import read_plan


def judge_planned_ingress(options: StartOptions) -> list[tuple[Severity, str]]:
    """Return the findings for a node that would start with these options."""
    guests = _list_guest_ports([one.network for one in options.accept_routes], options.allow, options.guests)
    ingress = read_ingress(
        options.interface, options.overlay_net, (options.cluster_port, options.wireguard_port), guests
    )
    return [*ingress.judge(options.allow, has_owner=bool(options.owner), is_gateway=bool(options.routes))]


def read_configured_ingress(settings: Settings | ConfiguredSettings, net: Network | None = None) -> Ingress:
    """Like `read_ingress`, for a node with these settings, or for one that is about to get the overlay `net`. Raises
    ValueError if they are invalid."""
    ports = [int(settings.get_text(name)) for name in ("cluster-port", "wireguard-port")]
    guest_ports = {}
    if (guests := settings.get_text("guests")) and (accepted := settings.get_text("accept-routes")):
        subnets = [one.network for one in parse_accepted_routes(accepted)]
        guest_ports = _list_guest_ports(subnets, parse_rules(settings.get_text("allow")), parse_guests(guests))
    return read_ingress(
        settings.get_text("interface"), net or parse_overlay_net(settings.get_text("overlay-net")), ports, guest_ports
    )


def find_unforwarded_guests(settings: ConfiguredSettings) -> list[str]:
    """Return a warning for each firewall that keeps other nodes' guests from a subnet that the rules open to them. The
    watcher only tries the nodes' addresses, because this is no reason to take a gateway out of service."""
    with suppress(OSError, ValueError, ListingError):  # other checks report those
        if (guests := parse_guests(settings.get_text("guests"))) and (plan := read_plan()):
            interface, rules = settings.get_text("interface"), parse_rules(settings.get_text("allow"))
            accepted = [one.network for one in parse_accepted_routes(settings.get_text("accept-routes"))]
            subnets = [subnet for one in plan.overlays if one.interface == interface for subnet in one.subnets]
            flows = [
                Flow(interface, source, subnet, frozenset(one.interface for one in exits))
                for subnet, exits in read_exits(subnets, [interface, GUESTS_INTERFACE]).items()
                if exits and (own := restrict_to_subnet(rules, subnet))
                for source in select_guest_nets(accepted, list_admitted(own, guests))
            ]
            return [f"guests cannot reach {one.flows[0].destination}: {one.warning}" for one in find_blockers(flows)]
    return []


def _list_guest_ports(subnets: Iterable[Network], rules: Rules, guests: Sequence[GuestAddress]) -> dict[Network, Ports]:
    """Return the ports of this host that the rules open to any guest, by the guests' network."""
    found = {}
    for subnet in subnets:
        if inside := [one for one in guests if one.address in subnet]:
            own = (rule for rule in rules if rule.destination is None and list_admitted([rule], inside))
            found[subnet] = tuple(ports for rule in own for ports in rule.ports or ALL_PORTS) if rules else ALL_PORTS
    return found


def read_ingress(
    interface: str, net: Network, own_ports: Iterable[int], guest_ports: Mapping[Network, Ports] = {}
) -> Ingress:
    """Without root and CAP_NET_ADMIN, as in the agent's container, no firewall is found."""
    ingress = Ingress(interface=interface, net=net, own_ports=())
    if os.geteuid() != 0 or not has_capability(NET_ADMIN):
        return ingress
    tcp = Packet(frozenset([interface]), frozenset(), net, net, "new", "tcp", ALL_PORTS)
    udp = tcp._replace(protocol="udp")
    reply = Packet(frozenset(), frozenset([interface]), net, net, "established")
    try:
        bases = read_base_chains(net.version, ["input", "output"])
        dropping = [one for one in bases if one.hook == "input" and _find_dropped(one, tcp)]
        translating = read_base_chains(net.version, ["prerouting"]) if dropping or guest_ports else []
    except (OSError, ListingError):
        return replace(ingress, is_readable=False)
    tcp, udp = (_exclude_translated(one, translating) for one in (tcp, udp))
    return replace(
        ingress,
        own_ports=tuple((port, port) for port in (*own_ports, read_port(read_text(GUESTS_FILE)))),
        firewalls=tuple(describe_firewall(one, tcp, udp) for one in dropping),
        against_guests=tuple(_find_against_guests(bases, tcp, guest_ports)),
        drops_replies=any(one.hook == "output" and _find_dropped(one, reply) for one in bases),
    )


def _find_against_guests(
    bases: Iterable[BaseChain], tcp: Packet, wanted: Mapping[Network, Ports]
) -> Iterator[Firewall]:
    """A firewall that was opened for the overlay net, and not for the interface, still drops the guests."""
    for base in (one for one in bases if one.hook == "input"):
        for source, ports in wanted.items():
            open_to_nodes = subtract_ports(tcp.ports, _find_dropped(base, tcp))
            packet = tcp._replace(source=source, ports=intersect_ports(ports, open_to_nodes))
            if _find_dropped(base, packet):
                yield replace(describe_firewall(base, packet, packet._replace(protocol="udp")), source=source)


def _find_dropped(base: BaseChain, packet: Packet) -> Ports:
    return find_dropped_ports(base.chains, base.name, base.policy, packet)


def _exclude_translated(packet: Packet, bases: Iterable[BaseChain]) -> Packet:
    """Connections to a container's published port never pass the input chains."""
    translated = (ports for one in bases for ports in find_translated_ports(one.chains, one.name, packet))
    return packet._replace(ports=subtract_ports(packet.ports, translated))


def describe_firewall(base: BaseChain, tcp: Packet, udp: Packet) -> Firewall:
    """Return which program manages the chain, and at which ports it certainly drops these packets."""
    manager, zone = _choose_manager(base, tcp), _find_zone(base, tcp)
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


def _choose_manager(base: BaseChain, packet: Packet) -> Manager:
    """ufw's commands are tried on a copy of the rules, since an earlier `deny` or another rule may defeat them."""
    if zone := _find_zone(base, packet):
        return "firewalld-source" if "saddr" in zone.conditions else "firewalld"
    if chain := next((one for one in ("ufw-user-input", "ufw6-user-input") if one in base.chains), None):
        rules, accept = base.chains[chain], Rule("", "accept")
        attempts: dict[Manager, list[Rule]] = {"ufw": [*rules, accept], "ufw-prepend": [accept, *rules]}
        for manager, changed in attempts.items():
            if not _find_dropped(base._replace(chains={**base.chains, chain: changed}), packet):
                return manager
    return "iptables" if base.program and base.name == "INPUT" else "nft"


def _find_zone(base: BaseChain, packet: Packet) -> Rule | None:
    """Return the rule with which firewalld sends such packets to a zone, or None if this isn't its table."""
    for chain in ("filter_INPUT_ZONES", "filter_INPUT_POLICIES"):  # the second since firewalld 2.0
        for rule in base.chains.get(chain, ()):
            if re.match("filter_IN_(?!policy_)", rule.target) and is_matched(rule, packet):
                return rule
    return None


def _make_word(name: str) -> str:
    """Return a placeholder for a name that only a program could have given, and that isn't safe to paste."""
    return name if re.fullmatch(r"[\w./-]{1,64}", name, re.ASCII) else "NAME"
