"""The check whether the overlay net fits this host. A conflict prevents the start, causes a warning, or does not
matter."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from tests.lab.owner import NET
from tests.unit.real_helper import PINNED
from wesher.launcher.routing.overlay_check import OverlayConflict, check_overlay
from wesher.warden.addressing import derive, is_edge
from wesher.warden.options import Pinned
from wesher.warden.rules import Surroundings, possible_addresses

OWN = derive(NET, b"self", 0)
WIDE = ip_network((OWN, 9), strict=False)
NET6 = ip_network("fd00::/8")
OWN6 = derive(NET6, b"self", 0)
ALL = [f"{derive(NET, b'self', attempt)}/32" for attempt in range(16)]
ALL6 = [f"{derive(NET6, b'self', attempt)}/128" for attempt in range(16)]
HALVES = ["10.0.0.0/9", "10.128.0.0/9"]


def check_networks(pinned: Pinned, networks: Iterable[str], *, missing_ipv6: str | None = None) -> str | None:
    """Return the warning for a host on which the administrator has configured `networks`."""
    return check_overlay(pinned, Surroundings(tuple(map(ip_network, networks))), ipv6_remedy=missing_ipv6)


@pytest.mark.parametrize(
    ("net", "networks", "missing_ipv6", "expected"),
    [
        (NET, ["10.0.0.0/8"], None, "the overlay net 10.0.0.0/8 is also a network of this host; choose a different"),
        (NET, ["10.0.0.0/8", "10.1.0.0/16", f"{OWN}/32"], None, "is also a network of this host"),
        (NET, ALL, None, f"overlay address {OWN} of self lies in this host's network {OWN}/32; choose a different"),
        (NET, [*ALL, str(WIDE)], None, f"in this host's network {WIDE};"),
        (NET, HALVES, None, "lies in this host's network"),
        (NET6, [], "sysctl x=0", "needs IPv6, which is disabled on its interface; enable it (sysctl x=0), or"),
        (NET6, ["fd00::/8"], None, "is also a network of this host"),
        (NET6, ALL6, None, f"overlay address {OWN6} of self"),
    ],
)  # fmt: skip
def test_a_conflict_that_prevents_the_overlay_is_an_error(
    net: object, networks: list[str], missing_ipv6: str | None, expected: str
) -> None:
    """The error is one line with the reason and the remedy. It names the widest network."""
    with pytest.raises(OverlayConflict) as raised:
        check_networks(replace(PINNED, overlay_net=net), networks, missing_ipv6=missing_ipv6)  # type: ignore[arg-type]
    assert expected in str(raised.value)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("networks", "expected"),
    [
        (["10.0.0.0/24"], "10.0.0.0/8: 10.0.0.0/24; nodes"),
        (["10.2.0.0/24", "10.1.0.0/16", "10.1.0.0/16"], "10.1.0.0/16, 10.2.0.0/24; nodes"),
        ([f"10.0.{i}.0/24" for i in range(9)], "10.0.7.0/24 …; nodes"),
    ],
)
def test_smaller_networks_inside_the_overlay_net_are_one_warning(networks: list[str], expected: str) -> None:
    """The original runs on such hosts, too. A long list is shortened."""
    warning = check_networks(PINNED, networks)
    assert warning is not None
    assert expected in warning
    assert "\n" not in warning


@pytest.mark.parametrize("last", range(16))
def test_one_free_address_is_enough_for_a_start(last: int) -> None:
    """The agent will find it. If the first address is not free, the warning says so."""
    warning = check_networks(PINNED, [net for net in ALL if net != ALL[last]])
    assert warning is not None
    assert warning.endswith(f"refused, and this node cannot use its first address, {OWN}" if last else "are refused")


def test_the_first_and_the_last_address_of_a_net_are_never_free() -> None:
    """This net has four addresses, and the other two are in use."""
    small = replace(PINNED, overlay_net=ip_network("10.0.0.0/30"), node_name="node2")
    assert {str(derive(small.overlay_net, b"node2", attempt))[-1] for attempt in range(16)} == set("0123")
    own = derive(small.overlay_net, b"node2", 0)
    assert not is_edge(small.overlay_net, own)
    assert check_networks(small, [str(own)]) is not None
    with pytest.raises(OverlayConflict):
        check_networks(small, ["10.0.0.1", "10.0.0.2"])


@pytest.mark.parametrize("address", ["10.9.8.7", "10.9.8.8"])
def test_if_an_address_is_given_only_this_one_is_checked(address: str) -> None:
    """The address of the node's name does not matter then."""
    given = replace(PINNED, static_addresses=True, address=ip_address(address))
    assert check_networks(given, [f"{OWN}/32"]) is not None
    with pytest.raises(
        OverlayConflict, match=f"overlay address {address} of self lies in .*; choose a different --address$"
    ):
        check_networks(given, [f"{address}/32"])


def test_a_host_without_networks_in_the_overlay_net_has_no_warning() -> None:
    assert check_networks(PINNED, [], missing_ipv6="sysctl") is None
    assert check_networks(replace(PINNED, overlay_net=NET6), []) is None


@pytest.mark.parametrize("networks", [["10.0.0.0/8"], HALVES])
def test_a_network_that_appeared_by_itself_prevents_no_start(networks: list[str]) -> None:
    """An attacker nearby may have announced it. So it may be as wide as the overlay net."""
    warning = check_overlay(PINNED, Surroundings(doubtful=tuple(map(ip_network, networks))), ipv6_remedy=None)
    assert warning is not None
    assert f"fill much of the overlay net 10.0.0.0/8: {', '.join(networks)}; packets to nodes" in warning


@pytest.mark.parametrize("covered", [1, 15, 16])
def test_a_node_avoids_networks_that_appeared_by_themselves_if_possible(covered: int) -> None:
    """An attacker may announce all sixteen addresses of the node. This must not prevent the start."""
    surroundings = Surroundings(lans=tuple(map(ip_network, ALL[:covered])))
    possible = {str(ip_network(address)) for address in possible_addresses(PINNED, surroundings)}
    assert possible == set(ALL[covered:] or ALL)
    assert check_overlay(PINNED, surroundings, ipv6_remedy=None) is not None


def test_a_node_never_takes_an_address_that_its_host_needs() -> None:
    """For example, a gateway may have it. If the host needs all sixteen addresses, the start fails."""
    needed = [ip_address(net.partition("/")[0]) for net in ALL]
    assert len(possible_addresses(PINNED, Surroundings(needed=frozenset(needed[:1])))) == 15
    with pytest.raises(OverlayConflict, match=f"lies in this host's network {OWN}/32"):
        check_overlay(PINNED, Surroundings(needed=frozenset(needed)), ipv6_remedy=None)
