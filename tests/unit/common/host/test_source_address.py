"""Questions to the kernel about the addresses of this host."""

from __future__ import annotations

import errno
from ipaddress import IPv4Address, ip_address

import pytest

from wesher.common.host import addresses as sources
from wesher.common.host.addresses import find_source_address, is_of_this_host


@pytest.mark.parametrize(
    ("text", "expected"), [("127.0.0.1", True), ("::1", True), ("192.0.2.77", False), ("2001:db8::77", False)]
)
def test_the_kernel_knows_the_addresses_of_this_host(text, expected):
    """The question sends no packet, so it needs no listener."""
    assert is_of_this_host(ip_address(text)) is expected


def test_the_kernel_knows_the_source_address_of_packets():
    """The result is None if there is no route."""
    assert find_source_address(ip_address("127.0.0.9")) == IPv4Address("127.0.0.1")
    assert find_source_address(ip_address("::1")) == ip_address("::1")
    assert find_source_address(ip_address("255.255.255.255")) is None


def test_a_kernel_without_ipv6_has_no_ipv6_address(monkeypatch):
    """With ipv6.disable=1, the kernel makes no IPv6 socket. But names can still have IPv6 addresses."""

    def no_socket(*_: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")

    monkeypatch.setattr(sources.socket, "socket", no_socket)
    assert find_source_address(ip_address("fd00::1")) is None
    assert is_of_this_host(ip_address("fd00::1")) is False
