"""The table of `wesher gateway`, as nft gets it."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network

from wesher.gateway.guests import Guest
from wesher.gateway.rules import Forwarding, Hook, Overlay, build_table

OVERLAY = IPv4Network("10.0.0.0/8")
OFFICE, CLUSTER = IPv4Network("192.168.7.0/24"), IPv4Network("10.42.0.0/16")


def test_the_table_of_a_gateway_with_two_meshes_and_two_guests() -> None:
    """The mesh `lab` has no network behind this host. The second guest may reach nothing. nft refuses a set with a
    network and a part of it."""
    phone = Guest("phone", "", IPv4Address("172.31.87.2"), (OVERLAY, CLUSTER, OFFICE))
    tablet = Guest("tablet", "", IPv4Address("172.31.87.3"), ())
    overlays = [Overlay("wgoverlay", OVERLAY, [OFFICE, CLUSTER]), Overlay("lab", IPv4Network("10.89.0.0/16"))]
    table = build_table(
        4, Forwarding(overlays, [phone, tablet], 51821), {"eth0", "lab", "wlan*"}, {OFFICE: ["eth0"], CLUSTER: []}
    )
    assert (
        table.format("_v1")
        == """\
table ip wesher {
  chain arriving_v1 {
    iifname "wesher-guests" meta mark set meta mark | 0x1000
    ct direction reply ct original ip saddr { 172.31.87.2, 172.31.87.3 } meta mark set meta mark | 0x1000
    iifname "wesher-guests" udp dport 51821 fib daddr type local drop
    iifname "wesher-guests" udp dport 51821 @th,64,32 { 0x1000000, 0x2000000, 0x3000000, 0x4000000 } drop
    iifname "wesher-guests" ct state invalid,related,untracked drop
    iifname "wesher-guests" ip hdrlength > 5 drop
    iifname != "wesher-guests" ip saddr { 172.31.87.2, 172.31.87.3 } fib saddr oifname "wesher-guests" drop
    iifname != "wgoverlay" ip saddr 10.0.0.0/8 fib saddr oifname "wgoverlay" drop
    iifname != "lab" ip saddr 10.89.0.0/16 fib saddr oifname "lab" drop
    ct direction reply accept
    iifname "wgoverlay" ip daddr != { 192.168.7.0/24, 10.42.0.0/16 } \
fib daddr type != { local, broadcast, multicast } drop
    iifname "wgoverlay" fib daddr oifname "wgoverlay" fib daddr type unicast drop
    iifname "lab" fib daddr type != { local, broadcast, multicast } drop
    iifname "wesher-guests" ip saddr . ip daddr != { 172.31.87.2 . 10.0.0.0/8, 172.31.87.2 . 192.168.7.0/24 } drop
    iifname "wesher-guests" fib daddr type != local fib daddr oifname != { "wgoverlay", "lab" } \
ip saddr . ip daddr != \
{ 172.31.87.2 . 10.42.0.0/16, 172.31.87.2 . 192.168.7.0/24, \
172.31.87.3 . 10.42.0.0/16, 172.31.87.3 . 192.168.7.0/24 } drop
  }
  chain crossing_v1 {
    tcp flags & (syn | rst) == syn iifname { "lab", "wesher-guests", "wgoverlay" } tcp option maxseg size set rt mtu
    tcp flags & (syn | rst) == syn oifname { "lab", "wesher-guests", "wgoverlay" } tcp option maxseg size set rt mtu
    ct direction reply accept
    ct status dnat accept
    iifname { "lab", "wesher-guests", "wgoverlay" } ip daddr 192.168.7.0/24 \
oifname != { "eth0", "lab", "wesher-guests", "wgoverlay" } drop
    iifname { "lab", "wesher-guests", "wgoverlay" } ip daddr 10.42.0.0/16 \
oifname != { "lab", "wesher-guests", "wgoverlay" } drop
    iifname { "eth0", "wlan\\*" } drop
  }
  chain leaving_v1 {
    iifname "wgoverlay" tcp sport 665-1023 tcp dport { 111, 635, 892, 2049, 20048 } \
ct original ip daddr { 192.168.7.0/24, 10.42.0.0/16 } masquerade
    iifname "wesher-guests" tcp sport 665-1023 tcp dport { 111, 635, 892, 2049, 20048 } masquerade
    iifname "wgoverlay" meta l4proto tcp \
ct original ip daddr { 192.168.7.0/24, 10.42.0.0/16 } masquerade to :61000-65535
    iifname "wesher-guests" meta l4proto tcp masquerade to :61000-65535
    iifname "wgoverlay" meta l4proto udp \
ct original ip daddr { 192.168.7.0/24, 10.42.0.0/16 } masquerade to :61000-65535
    iifname "wesher-guests" meta l4proto udp masquerade to :61000-65535
    iifname "wgoverlay" ct original ip daddr { 192.168.7.0/24, 10.42.0.0/16 } masquerade
    iifname "wesher-guests" masquerade
  }
}
"""
    )
    assert table.hooks == {
        "arriving": Hook("filter", "prerouting", -110),
        "crossing": Hook("filter", "forward", 0),
        "leaving": Hook("nat", "postrouting", 99),
    }


def test_each_ip_version_has_its_own_networks_and_guests() -> None:
    """Members send no IPv6 packets to an IPv4 network. Without a network of a version, there is nothing to forward."""
    laptop = Guest("laptop", "", IPv6Address("fd00::2"), (IPv6Network("fd00:1::/64"),))
    forwarding = Forwarding([Overlay("wgoverlay", IPv6Network("fd00:1::/64"), [OFFICE, ip_network("fd00:7::/64")])])
    assert "192.168.7.0/24" not in (table := build_table(6, forwarding, (), {ip_network("fd00:7::/64"): []}).text)
    assert "ct original ip6 daddr { fd00:7::/64 } masquerade" in table
    assert not forwarding.select(4).is_empty()
    assert Forwarding([Overlay("wgoverlay", OVERLAY)]).is_empty()
    assert Forwarding([], [laptop]).select(4).is_empty()
    assert "fd00::2 . fd00:1::/64" in build_table(6, Forwarding([], [laptop]), (), {}).text
