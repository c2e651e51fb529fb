"""The networks behind a node in its metadata. Any member can send any bytes."""

from __future__ import annotations

from ipaddress import IPv4Network, IPv6Network, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.metadata.advertised_subnets import (
    MAX_ADVERTISED_SUBNETS,
    AdvertisedSubnet,
    decode_subnets,
    encode_subnets,
)


def draw_networks(version: int) -> st.SearchStrategy[tuple[AdvertisedSubnet, ...]]:
    """Draw as many networks as a node can announce."""
    kind = {4: IPv4Network, 6: IPv6Network}[version]
    network = st.builds(
        lambda address, length: kind((address, length), strict=False),
        st.ip_addresses(v=version),
        st.integers(0, {4: 32, 6: 128}[version]),
    )
    one = st.builds(AdvertisedSubnet, network, st.booleans())
    return st.lists(one, min_size=1, max_size=MAX_ADVERTISED_SUBNETS).map(tuple)


def test_the_bytes_are_those_of_the_specification() -> None:
    networks = [
        AdvertisedSubnet(ip_network("10.42.0.0/16")),
        AdvertisedSubnet(ip_network("192.168.7.128/25"), is_silent=True),
    ]
    assert encode_subnets(networks) == bytes.fromhex("02  10 0a2a  19 c0a80780")


@pytest.mark.full
@pytest.mark.parametrize("version", [4, 6])
@given(data=st.data())
def test_a_cut_anywhere_leaves_the_networks_before_it(data: st.DataObject, version: int) -> None:
    networks = data.draw(draw_networks(version))
    encoded = encode_subnets(networks)
    ends = [len(encode_subnets(networks[: number + 1])) for number in range(len(networks))]
    for length in range(len(encoded) + 1):
        complete = sum(end <= length for end in ends)
        assert decode_subnets(encoded[:length], version) == networks[:complete]


@pytest.mark.parametrize(
    "second",
    [
        pytest.param("21 c0a80701 00", id="33 bits in IPv4"),
        pytest.param("ff", id="255 bits"),
        pytest.param("17 c0a807", id="a bit of the host"),
        pytest.param("04 0a", id="a bit of the host in the first byte"),
    ],
)
def test_reading_ends_at_an_invalid_network(second: str) -> None:
    first = AdvertisedSubnet(ip_network("10.0.0.0/8"), is_silent=True)
    assert decode_subnets(bytes.fromhex("01 08 0a" + second), 4) == (first,)


def test_a_node_cannot_announce_more_networks_than_there_are_bits() -> None:
    assert MAX_ADVERTISED_SUBNETS == len(decode_subnets(bytes(100), 4)) == 8
