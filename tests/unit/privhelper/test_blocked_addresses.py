"""Closed addresses: an address that had a tunnel leads through a tunnel or nowhere. The tests show when the helper
closes an address, and when it opens the address again."""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from privhelper.addressing import Address, derive
from privhelper.host_networks import instance_number, relevant_route
from privhelper.netlink import FAMILY, attribute, nested, u32
from privhelper.protocol import Op, Peer
from privhelper.rtnetlink import (
    MAIN_TABLE,
    PROTOCOL_KERNEL,
    ROUTE,
    RTA_DST,
    RTA_METRICS,
    RTA_TABLE,
    RTAX_SSTHRESH,
    UNREACHABLE,
)
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.lab.helper_protocol import (
    Bye,
    ByeReply,
    OperationFailure,
    Overlap,
    SetPeers,
    Status,
    StatusPart,
    Verdicts,
)
from tests.unit.privhelper.helper_with_fakes import NET, OK, PINNED, A, B, C, Helper, peer

LAN = ip_network(f"{A.overlay_addr}/24", strict=False)


def closed(helper: Helper) -> set[Address]:
    """Return the addresses that are closed in the kernel."""
    return set(helper.link.blocked_in_kernel)


# --- addresses stay closed ---------------------------------------------------------------------------------------


def test_an_address_is_closed_before_it_has_a_route() -> None:
    """If the kernel refuses the route, no packet leaves in clear."""
    helper = Helper().addressed()
    helper.kernel.forget()
    helper.send(SetPeers((A,)))
    steps = helper.pop_steps()
    assert steps.index(("close", A.overlay_addr)) < steps.index(("route", A.overlay_addr))


def test_the_address_of_a_member_that_has_gone_stays_closed() -> None:
    """Other programs may still send to it."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((B,)))
    assert helper.has((B,))
    assert closed(helper) == {A.overlay_addr, B.overlay_addr}


def test_a_member_that_moves_leaves_its_old_address_closed() -> None:
    """Other programs may still have connections to the old address."""
    helper = Helper().configured(A)
    moved = replace(A, overlay_addr=derive(NET, b"node-a", 1))
    helper.send(SetPeers((moved,)))
    assert closed(helper) == {A.overlay_addr, moved.overlay_addr}
    helper.send(SetPeers(()))
    assert closed(helper) == {A.overlay_addr, moved.overlay_addr}


def _lose_agent(helper: Helper) -> None:
    helper.tunnels.take_down()


def _lose_link(helper: Helper) -> None:
    helper.lose_link()


@pytest.mark.parametrize("happens", [_lose_agent, _lose_link])
def test_an_address_stays_closed_when_its_tunnel_is_lost(happens: Callable[[Helper], None]) -> None:
    """This happens if no agent comes back in time, or if another program deletes the link."""
    helper = Helper().configured(A, B)
    happens(helper)
    assert helper.link.routes == set()
    assert closed(helper) == {A.overlay_addr, B.overlay_addr}


def test_an_address_that_another_program_opens_is_closed_again() -> None:
    """For example, systemd-networkd deletes routes that it does not know."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((B,)))
    helper.link.blocked_in_kernel.clear()
    assert ["routes"] == helper.tunnels.check()
    assert closed(helper) == {A.overlay_addr, B.overlay_addr}
    assert [] == helper.tunnels.check()


# --- addresses are opened ----------------------------------------------------------------------------------------


@pytest.mark.guards("F-87")
@pytest.mark.parametrize("wanted", [(), (B,), (replace(A, public_key=B.public_key),), (replace(A, name="other"),)])
def test_no_set_of_peers_opens_an_address_that_had_a_tunnel(wanted: tuple[Peer, ...]) -> None:
    """An attacker who controls the agent can send any set, one after the other."""
    helper = Helper(replace(PINNED, max_peers=2)).configured(A)
    helper.device.received[A.public_key] = 1
    helper.send(SetPeers(wanted))
    for number in range(9):
        helper.send(SetPeers((peer(f"made-up-{number}", number), peer(f"invented-{number}", 99 + number))))
    assert A.overlay_addr in closed(helper)


def test_a_reset_does_not_make_a_used_address_look_unused() -> None:
    """It clears the peer's counters, so an attacker who controls the agent could then have the address opened."""
    helper = Helper(replace(PINNED, max_peers=2)).configured(A)
    helper.device.received[A.public_key] = 1
    helper.send(SetPeers((replace(A, is_reset=True),)))
    helper.device.received.clear()
    for number in range(9):
        helper.send(SetPeers((peer(f"made-up-{number}", 9 + number), peer(f"invented-{number}", 99 + number))))
    assert A.overlay_addr in closed(helper)


def test_an_address_opens_three_days_after_its_tunnel_has_ended() -> None:
    """The helper checks this by its own clock. An address with a tunnel stays closed behind it."""
    times = [100.0]
    helper = Helper().configured(A, B)
    helper.tunnels.clock = lambda: times[-1]
    helper.device.received |= {A.public_key: 1, B.public_key: 1}
    helper.send(SetPeers((B,)))
    three_days_s = 3 * 24 * 3600.0
    for seconds in (1.0, three_days_s):
        times.append(100.0 + seconds)
        assert [] == helper.tunnels.check()
        assert closed(helper) == {A.overlay_addr, B.overlay_addr}
    times.append(100.0 + three_days_s + 1)
    assert [] == helper.tunnels.check()
    assert closed(helper) == {B.overlay_addr}


@pytest.mark.guards("F-85")
@pytest.mark.parametrize("is_first", [True, False])
def test_bye_opens_no_address_but_the_administrator_does(is_first: bool) -> None:
    """An attacker who controls the agent can send BYE. The administrator stops the helper before or after it."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((B,)))
    if is_first:
        assert ByeReply() == helper.send(Bye())
        assert closed(helper) == {A.overlay_addr, B.overlay_addr}
    helper.pop_steps()
    helper.tunnels.take_down(unblock=True)
    assert closed(helper) == set()
    assert helper.is_down()
    assert is_first == ({"open"} == {step for step, _ in helper.pop_steps()})


def test_the_agent_gets_an_error_if_an_address_cannot_be_opened() -> None:
    """It can then try again."""
    helper = Helper().configured(A)
    helper.link.unblock = lambda _: (_ for _ in ()).throw(OSError(errno.EIO, "no"))  # type: ignore[method-assign]
    assert OperationFailure(Op.SET_PEERS, errno.EIO) == helper.send(SetPeers(()))


def test_a_configured_network_opens_the_addresses_that_it_covers() -> None:
    """The hosts in this network must be reachable. Other addresses stay closed."""
    helper = Helper().configured(A, B, C)
    helper.send(SetPeers((A,)))
    helper.link.around = Surroundings((ip_network(A.overlay_addr), ip_network(B.overlay_addr)))
    assert ["peers now refused"] == helper.tunnels.check()
    assert closed(helper) == {C.overlay_addr}


@pytest.mark.guards("T-08", "F-87")
def test_invented_members_neither_fill_the_routing_table_nor_open_an_address() -> None:
    """A hostile member can join under many names, one after the other. Nothing answers at their addresses."""
    limit = 3
    helper = Helper(replace(PINNED, max_peers=limit)).addressed()
    real = peer("real", 100)
    helper.send(SetPeers((real,)))
    helper.device.received[real.public_key] = 1
    for number in range(5 * limit):
        assert Verdicts((OK,)) == helper.send(SetPeers((peer(f"made-up-{number}", number),)))
        assert len(closed(helper)) <= 2 * limit
        assert real.overlay_addr in closed(helper)
    assert Verdicts((OK, OK)) == helper.send(SetPeers((peer("new", 101), real)))


@pytest.mark.guards("F-87")
def test_a_key_that_comes_back_proves_its_new_address_with_the_first_packet() -> None:
    """WireGuard counts from zero again, and the last reading is older."""
    helper = Helper(replace(PINNED, max_peers=1)).configured(A)
    helper.device.received[A.public_key] = 1000
    helper.send(SetPeers(()))
    moved = replace(A, overlay_addr=derive(NET, b"node-a", 1))
    helper.send(SetPeers((moved,)))
    helper.send(SetPeers((replace(moved, endpoint=B.endpoint),)))
    helper.device.received[A.public_key] = 1
    for number in range(5):
        helper.send(SetPeers((peer(f"made-up-{number}", number),)))
    assert moved.overlay_addr in closed(helper)


@pytest.mark.guards("F-87")
def test_a_key_that_comes_back_to_an_unproven_address_proves_it_with_the_first_packet() -> None:
    """The packets before its move do not count, and WireGuard has forgotten them since."""
    helper = Helper(replace(PINNED, max_peers=1)).configured(A)
    moved = replace(A, overlay_addr=derive(NET, b"node-a", 1))
    helper.device.received[A.public_key] = 1000
    for wanted in ((moved,), (), (moved,)):
        helper.send(SetPeers(wanted))
    helper.device.received[A.public_key] = 1
    for number in range(5):
        helper.send(SetPeers((peer(f"made-up-{number}", number),)))
    assert moved.overlay_addr in closed(helper)


@pytest.mark.guards("F-87")
def test_a_key_that_moves_proves_no_second_address() -> None:
    """Only packets since the move count. Otherwise one hostile member could use up all closed addresses. A member that
    moves needs no new handshake to send them."""
    helper = Helper(replace(PINNED, max_peers=1)).configured(A)
    helper.device.received[A.public_key] = 1
    moved = [replace(A, name=f"name-{n}", overlay_addr=derive(NET, f"name-{n}".encode(), 0)) for n in range(5)]
    for record in moved:
        helper.send(SetPeers((record,)))
    assert closed(helper) == {A.overlay_addr, moved[-2].overlay_addr, moved[-1].overlay_addr}
    helper.device.received[A.public_key] = 2
    for number in range(5):
        helper.send(SetPeers((peer(f"made-up-{number}", number),)))
    assert moved[-1].overlay_addr in closed(helper)
    assert moved[-2].overlay_addr not in closed(helper)


# --- addresses from an earlier run -------------------------------------------------------------------------------


def after_a_crash(*peers: Peer) -> Helper:
    """Return a helper that starts after another one with `peers` was killed."""
    killed = Helper().configured(*peers)
    helper = Helper()
    helper.link.blocked_in_kernel = killed.link.blocked_in_kernel
    helper.tunnels.check()  # the server begins with a check
    return helper


@pytest.mark.guards("F-87")
def test_addresses_that_a_crash_left_closed_stay_closed() -> None:
    """The new helper cannot know which of their tunnels had a handshake. So invented members open none of them."""
    helper = after_a_crash(A, B, C)
    assert helper.addressed().tunnels.check() == []
    helper.send(SetPeers((A,)))
    for number in range(5):
        helper.send(SetPeers((peer(f"made-up-{number}", number),)))
    assert closed(helper) >= {A.overlay_addr, B.overlay_addr, C.overlay_addr}


# --- networks that appear by themselves --------------------------------------------------------------------------


def test_a_network_that_appears_by_itself_takes_no_address_that_had_a_tunnel() -> None:
    """Peers and returning members keep their addresses. The status shows the network."""
    helper = Helper().configured(A, B)
    helper.send(SetPeers((A,)))
    helper.link.around = Surroundings(lans=(LAN, ip_network(B.overlay_addr), ip_network("10.0.0.0/30")))
    assert [] == helper.tunnels.check()
    assert Verdicts((OK, OK)) == helper.send(SetPeers((A, B)))
    assert helper.has((A, B))
    reading = helper.send(Status(0))
    assert isinstance(reading, StatusPart)
    assert [Overlap(LAN), Overlap(ip_network(B.overlay_addr))] == [r for r in reading.records if isinstance(r, Overlap)]


@pytest.mark.guards("T-50")
def test_a_new_peer_gets_no_address_of_a_network_that_appeared_by_itself() -> None:
    """Members choose their names, and so their addresses. One could take the address of a host nearby."""
    helper = Helper(surroundings=Surroundings(lans=(LAN,))).addressed()
    refused = (PeerVerdict.LOCAL_NETWORK, HostsVerdict.NO_PEER)
    assert Verdicts((refused, OK)) == helper.send(SetPeers((A, B)))
    helper.link.around = Surroundings()
    assert ["peers accepted again"] == helper.tunnels.check()


def test_no_peer_gets_an_address_that_this_host_needs() -> None:
    """The address may be that of a gateway, or may come from a stranger's DHCP server. It stays closed, so neither the
    member nor the stranger gets a packet."""
    helper = Helper().configured(A, B)
    helper.link.around = Surroundings(needed=frozenset((A.overlay_addr,)))
    assert ["peers now refused"] == helper.tunnels.check()
    assert helper.has((B,))
    assert closed(helper) == {A.overlay_addr, B.overlay_addr}


def test_the_status_shows_at_most_eight_networks() -> None:
    """A stranger can announce thousands. The widest ones come first."""
    helper = Helper().configured(A)
    wide = [ip_network(f"{A.overlay_addr}/{length}", strict=False) for length in range(9, 30)]
    helper.link.around = Surroundings(doubtful=tuple(wide))
    helper.tunnels.check()
    reading = helper.send(Status(0))
    assert isinstance(reading, StatusPart)
    assert [Overlap(network) for network in wide[:8]] == list(reading.records[1:])


# --- the route that closes an address ----------------------------------------------------------------------------


def mark_in(text: str, threshold: int | None = None) -> int:
    """Return the mark that the helper finds in a route to `text`. With `threshold`, the route has this metric."""
    address = ip_address(text)
    length = address.max_prefixlen
    route = ROUTE.pack(FAMILY[address.version], length, 0, 0, MAIN_TABLE, PROTOCOL_KERNEL, 0, UNREACHABLE, 0)
    route += attribute(RTA_TABLE, u32(MAIN_TABLE)) + attribute(RTA_DST, address.packed)
    if threshold is not None:
        route += nested(RTA_METRICS, attribute(RTAX_SSTHRESH, u32(threshold)))
    found = relevant_route(route, ip_network(f"{text}/8", strict=False))
    assert found is not None
    return found.instance


@pytest.mark.parametrize("address", ["10.1.2.3", "fd00::3"])
def test_each_instance_recognises_its_own_closing_routes(address: str) -> None:
    """Other instances see that the route belongs to an instance. So it is no network of the host for them."""
    mark = mark_in(address, threshold=instance_number("wgoverlay"))
    assert instance_number("wgoverlay") == mark != instance_number("wgoverlay2")


def test_a_route_of_the_operator_is_no_closing_route() -> None:
    """This also holds for an unreachable route with another metric."""
    assert 0 == mark_in("10.1.2.3")
    assert 0 == mark_in("10.1.2.3", threshold=0x12345678)
