"""The strategies of hypothesis for the tests of the helper."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network

from hypothesis import strategies as st

from privhelper.bounds import Network
from wesher.warden.options import Pinned
from wesher.warden.protocol import LEARNED, Peer

PRINTABLE = [chr(code) for code in range(0x21, 0x7F)]

keys = st.binary(min_size=32, max_size=32)
addresses = st.ip_addresses()
u16 = st.integers(0, 2**16 - 1)


def printable(longest: int) -> st.SearchStrategy[str]:
    """Return a strategy for texts that the protocol can carry. They have 1 to `longest` bytes."""
    return st.text(PRINTABLE, min_size=1, max_size=longest)


@st.composite
def networks(draw: st.DrawFn) -> Network:
    """Draw a network of IPv4 or IPv6 with any prefix length."""
    address = draw(addresses)
    return ip_network((address, draw(st.integers(0, address.max_prefixlen))), strict=False)


peers = st.builds(Peer, keys, addresses | st.just(LEARNED), addresses, printable(64), relay_port=u16, subnets=u16)
peers |= st.builds(Peer, keys, addresses, addresses, printable(64), nat_port=u16, is_name_deferred=st.booleans())


labels = st.from_regex(r"(?!-)[A-Za-z0-9-]{1,20}(?<!-)", fullmatch=True)
suffixes = st.just("") | st.lists(labels, min_size=1, max_size=3).map(".".join)


@st.composite
def overlay_nets(draw: st.DrawFn) -> Network:
    """Draw a network that `--overlay-net` accepts."""
    if draw(st.booleans()):
        return ip_network((draw(st.integers(0x0A000000, 0x0AFFFFFF)), draw(st.integers(8, 30))), strict=False)
    return ip_network((0xFD << 120 | draw(st.integers(0, 2**120 - 1)), draw(st.integers(8, 126))), strict=False)


_file_names = st.text(st.characters(codec="ascii", exclude_characters="\0/"), min_size=1, max_size=20)

_dynamic = st.builds(
    Pinned,
    node_name=printable(64),
    overlay_net=overlay_nets(),
    interface=st.text([c for c in PRINTABLE if c not in "/:%"], min_size=1, max_size=15).filter(
        lambda name: name not in (".", "..")
    ),
    wireguard_port=st.integers(1, 65535),
    mtu=st.integers(1280, 65535),
    max_peers=st.integers(1, 4000),
    keepalive=st.integers(0, 65535),
    etc_hosts=st.booleans(),
    hosts_file=st.lists(_file_names, min_size=1, max_size=4).map(lambda parts: "/" + "/".join(parts)),
    hosts_suffix=suffixes,
)


@st.composite
def _static(draw: st.DrawFn) -> Pinned:
    """Draw options with static addresses, and sometimes with a pinned address."""
    chosen = draw(_dynamic)
    inside = draw(st.none() | st.integers(1, chosen.overlay_net.num_addresses - 2))
    address = None if inside is None else chosen.overlay_net[inside]
    return replace(chosen, static_addresses=True, address=address)


pinned = _dynamic | _static()
