"""The address that gossip binds, and the one that it announces before a member is known. Each kind of host is
tested."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface

import pytest

from wesher.common.address.bind import BindAddress, NoAddress, encode_address, select_bind_address
from wesher.common.host.addresses import InterfaceAddress, InterfaceKind

PRIVATE, PUBLIC, GLOBAL6 = "192.168.1.10", "203.0.114.5", "2a01:4f8::5"
MAPPED = bytes(10) + b"\xff\xff"
ANY4, ANY6 = IPv4Address("0.0.0.0"), IPv6Address("::")


def host(*lines: str) -> list[InterfaceAddress]:
    """Return the addresses of a host with a loopback interface and these `lines`. A line has the interface, the address
    with its prefix, and the kind of the interface if it is not a network."""
    found = []
    for line in ("lo 127.0.0.1/8 unusable", "lo ::1/128 unusable", *lines):
        interface, address, *words = line.split()
        ip = ip_interface(address)
        kind = next((kind for kind in InterfaceKind if kind.name.lower() in words), InterfaceKind.NETWORK)
        found.append(InterfaceAddress(interface, ip.ip, ip.network.prefixlen, kind, "temporary" in words))
    return found


def choose(found, *, addr=None, iface=None, default_sources=()) -> tuple[str, bytes]:
    """Return the bound address as text, and the announced one as bytes."""
    choice = select_bind_address(
        None if addr is None else ip_address(addr), iface, found, [ip_address(way) for way in default_sources]
    )
    assert isinstance(choice, BindAddress)
    return str(choice.bind), choice.advertised


LAN = "eth0 192.168.1.10/24"
DOCKER = "docker0 172.17.0.1/16 guests"
HOSTS = {  # name: addresses, source addresses of the default routes, announced address
    "server": (["eth0 203.0.114.5/24", DOCKER], [PUBLIC], PUBLIC),
    "office": ([DOCKER, LAN], [PRIVATE], PRIVATE),
    "home with global IPv6": ([f"eth0 {GLOBAL6}/64", LAN], [PRIVATE, GLOBAL6], PRIVATE),
    "no default route": ([DOCKER, LAN], [], PRIVATE),
    "default route for IPv6 only": (["eth1 10.1.1.1/24", f"eth0 {GLOBAL6}/64", LAN], [GLOBAL6], PRIVATE),
    "IPv6 only": (["eth0 fd00::5/64", f"eth0 {GLOBAL6}/64"], [GLOBAL6], GLOBAL6),
    "privacy addresses": (["eth0 2a01:4f8::abcd/64 temporary", f"eth0 {GLOBAL6}/64"], [GLOBAL6], GLOBAL6),
    "service address on lo": (["lo 203.0.114.5/32 unusable", LAN], [PRIVATE], PRIVATE),
    "service address on lo, no route": (["lo 203.0.114.5/32 unusable", LAN], [], PRIVATE),
    "floating service address": (["eth0 203.0.114.5/32", LAN], [PRIVATE], PRIVATE),
    "floating service address, no route": (["eth0 203.0.114.5/32", LAN], [], PRIVATE),
    "source address on lo": (["lo 10.0.0.1/32 unusable", LAN], ["10.0.0.1"], PRIVATE),
    "several private networks": (["eth1 10.1.1.1/24", LAN, "eth2 10.2.1.1/24"], [PRIVATE], PRIVATE),
    "full-tunnel VPN": (["tun0 10.8.0.6/24 point_to_point", DOCKER, LAN], ["10.8.0.6"], PRIVATE),
    "VPN with a public IPv6 address": (
        ["wg0 172.16.0.2/32 point_to_point", "wg0 2606:4700:110:8a36::1/128 point_to_point", LAN],
        ["172.16.0.2", "2606:4700:110:8a36::1"],
        PRIVATE,
    ),
    "VPN with a public IPv4 address": ([f"wg0 {PUBLIC}/32 point_to_point", LAN], [PUBLIC], PUBLIC),
    "VPN only": (["tun0 10.8.0.6/24 point_to_point"], [], "10.8.0.6"),
    "modem": ([f"ppp0 {PUBLIC}/32 point_to_point", "eth1 192.168.8.1/24"], [PUBLIC], PUBLIC),
    "Kubernetes node": (["cni0 10.244.0.1/24 guests", "flannel.1 10.244.0.0/32", LAN], [], PRIVATE),
    "router in a virtual machine": (
        ["virbr1 192.168.100.2/24 guests", DOCKER],
        ["192.168.100.2"],
        "192.168.100.2",
    ),
    "private and public": ([LAN, f"eth1 {PUBLIC}/24"], [], PUBLIC),
    "two machines with a cable": (["eth0 169.254.7.7/16", "eth0 fe80::1/64", DOCKER], [], "169.254.7.7"),
    "service processor on a cable": (["usb0 169.254.0.2/16", LAN], [], PRIVATE),
    "only an address that ends soon": (["eth0 2a01:4f8::abcd/64 temporary"], [], "2a01:4f8::abcd"),
}


@pytest.mark.covers("C-67")
@pytest.mark.parametrize("name", HOSTS)
@pytest.mark.parametrize("step", [1, -1])
def test_gossip_binds_all_addresses_and_announces_one_that_others_can_reach(name, step):
    """The order in which the kernel lists the interfaces does not matter."""
    lines, default_sources, announced = HOSTS[name]
    assert choose(host(*lines)[::step], default_sources=default_sources) == (
        "0.0.0.0",
        encode_address(ip_address(announced)),
    )


@pytest.mark.parametrize(
    "found",
    [
        host(),
        host("eth0 fe80::1/64"),
        host(DOCKER),
        host("lo 203.0.114.5/32 unusable"),
        host("eth0 192.168.1.10/24 unusable"),
        [],
    ],
    ids=["loopback only", "link-local IPv6", "docker", "lo", "down", "no interface"],
)
@pytest.mark.parametrize("addr", [None, ANY4, ANY6])
def test_a_host_without_a_usable_address_is_an_error(found, addr):
    """The message names the options that help."""
    with pytest.raises(NoAddress, match=r"set --bind-addr or --bind-iface"):
        select_bind_address(addr, None, found)


@pytest.mark.covers("C-68")
@pytest.mark.parametrize("addr", [PRIVATE, PUBLIC, "127.0.0.1", "2001:db8::1", "fd00::1"])
def test_a_given_address_is_bound_and_announced_unchanged(addr):
    """It has four bytes for IPv4 and sixteen for IPv6. The other addresses of the host do not matter."""
    assert choose(host("eth0 10.0.0.1/24"), addr=addr) == (addr, ip_address(addr).packed)


@pytest.mark.covers("C-36")
@pytest.mark.parametrize(
    ("iface", "addr"),
    [
        ("eth0", PRIVATE),
        ("eth1", PUBLIC),
        ("lo", "127.0.0.1"),
        ("eth2", "fd00::5"),
        ("docker0", "172.17.0.1"),
        ("eth3", GLOBAL6),
    ],
)
def test_a_given_interface_means_its_first_address(iface, addr):
    """Link-local IPv6 addresses are skipped, because they mean nothing on other hosts. Weak addresses come last."""
    found = host(LAN, "eth1 fe80::1/64", f"eth1 {PUBLIC}/24", "eth2 169.254.3.3/16", "eth2 fd00::5/64", DOCKER)
    found += host("eth3 2a01:4f8::abcd/64 temporary", f"eth3 {GLOBAL6}/64")
    assert choose(found, iface=iface) == (addr, ip_address(addr).packed)


@pytest.mark.parametrize("found", [host(), host("eth1 10.0.0.1/24"), host("eth0 fe80::1/64")])
def test_a_given_interface_without_an_address_is_an_error(found):
    """The interface does not exist, or has only a link-local IPv6 address. The message names it."""
    with pytest.raises(NoAddress, match="interface eth0 does not exist or has no address; choose another --bind-iface"):
        select_bind_address(None, "eth0", found)


@pytest.mark.covers("C-68")
@pytest.mark.parametrize(
    ("addr", "encoded"),
    [
        (PRIVATE, MAPPED + b"\xc0\xa8\x01\x0a"),
        ("100.64.7.7", MAPPED + b"\x64\x40\x07\x07"),  # carrier-grade NAT: not private for Python
        (PUBLIC, b"\xcb\x00\x72\x05"),
        ("fd00::2", ip_address("fd00::2").packed),
        (GLOBAL6, ip_address(GLOBAL6).packed),
    ],
)
def test_an_address_is_encoded_as_by_the_original(addr, encoded):
    """Members compare the bytes. So a node that takes over a name must announce the same bytes as the Go wesher
    before."""
    assert encode_address(ip_address(addr)) == encoded


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_with_a_wildcard_as_bind_address_a_private_address_is_announced(wildcard):
    """The original prefers the private address, too, even if the host has a public one."""
    found = host(f"eth0 {PUBLIC}/24", f"eth1 {PRIVATE}/24")
    assert choose(found, addr=wildcard, default_sources=[PUBLIC]) == (wildcard, MAPPED + ip_address(PRIVATE).packed)


def test_the_result_has_the_public_address_that_the_original_would_bind():
    """With --ip-as-name, this address is the name of the node."""
    assert select_bind_address(None, None, host(f"eth0 {PUBLIC}/24")).public == ip_address(PUBLIC)
    assert select_bind_address(None, None, host(LAN)).public is None
    assert select_bind_address(ANY4, None, host(f"eth0 {PUBLIC}/24")).public is None
