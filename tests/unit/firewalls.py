"""What wesher reads on a host with ufw."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_network

from wesher.common.firewalls.foreign_rules import EVERY_PORT
from wesher.common.firewalls.ingress import Firewall, Ingress
from wesher.common.ranges import subtract_ranges


def make_ingress(open_tcp: Iterable[int] = (), open_udp: Iterable[int] = ()) -> Ingress:
    tcp, udp = (subtract_ranges(EVERY_PORT, ((port, port) for port in ports)) for ports in (open_tcp, open_udp))
    ufw = Firewall(manager="ufw", family="ip", table="filter", chain="INPUT", tcp=tcp, udp=udp)
    own_ports = (7946, 7946), (51820, 51820)
    return Ingress(interface="wgoverlay", net=ip_network("10.70.0.0/16"), own_ports=own_ports, firewalls=(ufw,))
