"""Read which ports this host's other firewalls close to the tunnels, for access/ingress.py. The interface needn't
exist."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from privhelper.addressing import Network
from privhelper.sandbox import NET_ADMIN
from wesher.common.access.ingress import Firewall, Ingress, Manager, Severity
from wesher.common.access.rules import ALL_PORTS, Ports, subtract_ports
from wesher.common.config.options import GUESTS_FILE, parse_overlay_net
from wesher.common.config.start_options import StartOptions
from wesher.common.host.files import read_text
from wesher.common.host.users import has_capability
from wesher.common.service.instance import Settings
from wesher.common.service.running_helper import ConfiguredSettings
from wesher.gateway.foreign_rules import Packet, Rule, find_dropped_ports, find_translated_ports, is_matched
from wesher.gateway.foreign_tables import BaseChain, ListingError, read_base_chains
from wesher.gateway.guests import read_port


def judge_planned_ingress(options: StartOptions) -> list[tuple[Severity, str]]:
    """Return the findings for a node that would start with these options."""
    ingress = read_ingress(options.interface, options.overlay_net, (options.cluster_port, options.wireguard_port))
    return [*ingress.judge(options.allow, has_owner=bool(options.owner), is_gateway=bool(options.routes))]


def read_configured_ingress(settings: Settings | ConfiguredSettings, net: Network | None = None) -> Ingress:
    """Like `read_ingress`, for a node with these settings, or for one that is about to get the overlay `net`. Raises
    ValueError if they are invalid."""
    ports = [int(settings.get_text(name)) for name in ("cluster-port", "wireguard-port")]
    return read_ingress(
        settings.get_text("interface"), net or parse_overlay_net(settings.get_text("overlay-net")), ports
    )


def read_ingress(interface: str, net: Network, own_ports: Iterable[int]) -> Ingress:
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
        translating = read_base_chains(net.version, ["prerouting"]) if dropping else []
    except (OSError, ListingError):
        return replace(ingress, is_readable=False)
    tcp, udp = (_exclude_translated(one, translating) for one in (tcp, udp))
    return replace(
        ingress,
        own_ports=tuple((port, port) for port in (*own_ports, read_port(read_text(GUESTS_FILE)))),
        firewalls=tuple(_describe_firewall(one, tcp, udp) for one in dropping),
        drops_replies=any(one.hook == "output" and _find_dropped(one, reply) for one in bases),
    )


def _find_dropped(base: BaseChain, packet: Packet) -> Ports:
    return find_dropped_ports(base.chains, base.name, base.policy, packet)


def _exclude_translated(packet: Packet, bases: Iterable[BaseChain]) -> Packet:
    """Connections to a container's published port never pass the input chains."""
    translated = (ports for one in bases for ports in find_translated_ports(one.chains, one.name, packet))
    return packet._replace(ports=subtract_ports(packet.ports, translated))


def _describe_firewall(base: BaseChain, tcp: Packet, udp: Packet) -> Firewall:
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
