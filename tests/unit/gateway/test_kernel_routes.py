"""The interfaces that a subnet is on."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from wesher.gateway.kernel_routes import KernelRoute, OutInterface, choose_out_interfaces


@pytest.mark.parametrize(
    ("subnet", "routes", "expected"),
    [
        ("192.168.7.0/24", "0.0.0.0/0=wan 192.168.0.0/16=vpn 192.168.7.0/24=lan", "lan"),
        ("192.168.7.0/24", "192.168.7.0/24=lan 192.168.7.0/24=wifi 192.168.8.0/24=other", "lan wifi"),
        ("192.168.7.20/32", "0.0.0.0/0=wan 192.168.7.0/24=lan", "lan"),
        ("192.168.7.0/24", "0.0.0.0/0=wan 0.0.0.0/1=vpn 128.0.0.0/1=vpn", ""),
        ("2001:db8:7::/64", "::/0=wan 2000::/3=vpn 192.168.7.0/24=lan", ""),
        ("172.31.0.0/16", "0.0.0.0/0=vpc 172.31.16.0/20=vpc", "vpc"),
        ("10.42.0.0/16", "10.42.0.0/24=cni0 10.42.1.0/24=flannel.1", "cni0 flannel.1"),
    ],
)
def test_a_subnet_is_where_its_routes_lead_except_default_routes(subnet: str, routes: str, expected: str) -> None:
    table = [
        KernelRoute(ip_network(net), OutInterface(name)) for net, name in (one.split("=") for one in routes.split())
    ]
    assert choose_out_interfaces(ip_network(subnet), table) == set(map(OutInterface, expected.split()))
