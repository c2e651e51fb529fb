"""An address that has had a tunnel leads through a tunnel or nowhere, until time or the administrator unblocks it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from privhelper.bounds import MAIN_TABLE
from privhelper.netlink import FAMILY, attribute, nested, u32
from privhelper.rtnetlink import PROTOCOL_KERNEL, ROUTE, RTA_DST, RTA_METRICS, RTA_TABLE, RTAX_SSTHRESH, UNREACHABLE
from tests.unit.warden.helper_with_fakes import (
    DAY_S,
    OWN_ADDRESS,
    OWNED,
    PINNED,
    A,
    B,
    C,
    Helper,
    by_token,
    moved,
    peer,
    signed,
)
from wesher.warden import mesh
from wesher.warden.host_networks import instance_number, relevant_route
from wesher.warden.protocol import Op, Topic
from wesher.warden.rules import PeerVerdict, Surroundings

LAN = ip_network(f"{A.overlay_addr}/24", strict=False)

# --- peers' addresses ------------------------------------------------------------------------------------------------

ENDS: dict[str, Callable[[Helper], object]] = {
    "dropped": lambda helper: helper.drop(A),
    "forgotten": lambda helper: helper.drop(A, is_forgotten=True),
    "refused": lambda helper: helper.set(replace(A, name="other")),
    "moved": lambda helper: helper.set(moved(A)),
    "replaced": lambda helper: helper.set(replace(moved(A), public_key=B.public_key)),
    "a stranger's gateway": lambda helper: setattr(helper.link, "around", Surroundings(needed={A.overlay_addr})),
}


@pytest.mark.covers("T-70")
@pytest.mark.parametrize("end", ENDS)
def test_an_address_stays_blocked_for_three_days_after_its_tunnel_whatever_the_agent_does(end: str) -> None:
    helper = Helper(replace(PINNED, max_peers=3)).configured(A, C)
    helper.wait(10 * DAY_S)
    ENDS[end](helper)
    helper.check()
    for number in range(9):
        invented = peer(f"made-up-{number}", 10 + number)
        helper.configured(invented).drop(invented, is_forgotten=True)
    helper.wait(3 * DAY_S)
    assert A.overlay_addr in helper.link.blocked - helper.link.routes
    helper.wait(1.0)
    assert helper.link.blocked == helper.link.routes | {OWN_ADDRESS} >= {C.overlay_addr}
    helper.check()
    assert helper.rebooted().link.blocked.isdisjoint([A.overlay_addr])


@pytest.mark.covers("T-70")
def test_neither_bye_nor_a_stop_unblocks_anything() -> None:
    helper = Helper().configured(A, B)
    helper.drop(A)
    helper.send(Op.BYE)
    assert helper.link.blocked == {A.overlay_addr, B.overlay_addr, OWN_ADDRESS}
    helper.stop(is_service=False)
    assert helper.link.blocked == {A.overlay_addr, B.overlay_addr, OWN_ADDRESS}
    assert helper.rebooted().link.blocked == {A.overlay_addr, B.overlay_addr, OWN_ADDRESS}


@pytest.mark.covers("T-70")
@pytest.mark.parametrize("is_rebooted", [False, True])
def test_all_addresses_stay_blocked_after_a_kill(is_rebooted: bool) -> None:
    """The next agent's first peers come before gossip has found any node."""
    nodes = [peer(f"node-{number}", number, number) for number in range(7)]
    helper = Helper(replace(PINNED, max_peers=1))
    for node in nodes:
        helper.configured(node).drop(node)
    helper.rebooted() if is_rebooted else helper.start(helper.pinned)
    helper.configured().wait(3 * DAY_S)
    assert helper.link.blocked >= {node.overlay_addr for node in nodes}


@pytest.mark.parametrize("end", [lambda helper: helper.send(Op.BYE), Helper.check, Helper.restarted])
def test_an_address_is_recorded_even_if_the_agent_never_asks_for_the_names(end: Callable[[Helper], object]) -> None:
    helper = Helper().addressed()
    helper.set(A)
    end(helper)
    assert A.overlay_addr in helper.rebooted().link.blocked


def test_a_configured_network_takes_the_addresses_that_it_covers() -> None:
    helper = Helper().configured(A, B, C)
    helper.drop(B, C)
    helper.link.around = Surroundings((ip_network(A.overlay_addr), ip_network(B.overlay_addr)))
    helper.check()
    assert helper.has()
    assert helper.link.blocked == {C.overlay_addr, OWN_ADDRESS}


def test_a_route_that_could_not_be_removed_does_not_outlast_the_block() -> None:
    """It would lead the administrator's network into the interface, and no repair would find it any more."""
    helper = Helper().configured(A)
    helper.kernel.fail_in(1)
    with pytest.raises(OSError, match="the kernel says no"):
        helper.drop(A)
    helper.kernel.recover()
    helper.link.around = Surroundings((LAN,))
    helper.check()
    assert (helper.link.routes, helper.link.blocked) == (set(), {OWN_ADDRESS})


@pytest.mark.covers("T-08")
def test_at_the_limit_only_known_and_approved_nodes_get_a_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    assert mesh.MAX_BLOCKED == 65536
    monkeypatch.setattr(mesh, "MAX_BLOCKED", 3)
    helper = Helper(replace(OWNED, unsigned=("go",))).configured(by_token(A), by_token(B))
    helper.drop(A, B)
    assert helper.set(by_token(C)) is helper.set(peer("go", 9)) is PeerVerdict.TOO_MANY
    assert len(helper.link.blocked) == 3
    assert helper.configured(signed(C), by_token(A)).has(A, C)
    assert helper.set(peer("go", 9)) is PeerVerdict.TOO_MANY


# --- this node's address ---------------------------------------------------------------------------------------------


def test_the_own_address_is_blocked_before_it_is_assigned() -> None:
    assert Helper().addressed().pop_steps() == [("block", OWN_ADDRESS), ("assign", OWN_ADDRESS)]


@pytest.mark.parametrize("end", [lambda helper: helper.send(Op.BYE), lambda helper: helper.stop(is_service=True)])
def test_the_own_address_stays_blocked_without_the_link_and_after_a_reboot(end: Callable[[Helper], object]) -> None:
    helper = Helper().addressed()
    helper.wait(10 * DAY_S)
    end(helper)
    assert helper.link.blocked == {OWN_ADDRESS}
    assert helper.rebooted().link.blocked == {OWN_ADDRESS}


def test_an_inherited_own_address_stays_blocked_while_the_agent_keeps_silent() -> None:
    helper = Helper().addressed().restarted()
    helper.wait(10 * DAY_S)
    helper.send(Op.SET_ADDR, 1)
    helper.wait(3 * DAY_S)
    assert OWN_ADDRESS in helper.link.blocked


def test_the_time_of_an_inherited_peers_address_counts_from_the_end_of_its_tunnel() -> None:
    helper = Helper().configured(A).restarted()
    helper.wait(330.0)
    helper.wait(3 * DAY_S)
    assert (helper.has(), A.overlay_addr in helper.link.blocked) == (True, True)


def test_a_former_own_address_stays_blocked_for_three_days() -> None:
    helper = Helper().addressed()
    helper.wait(10 * DAY_S)
    current = ip_address(helper.send(Op.SET_ADDR, 1))
    helper.wait(3 * DAY_S)
    assert helper.link.blocked == {OWN_ADDRESS, current}
    helper.wait(1.0)
    assert helper.link.blocked == {current}


# --- networks that come from DHCP or a router ------------------------------------------------------------------------


def test_an_advertised_network_takes_no_address_that_has_had_a_tunnel() -> None:
    helper = Helper().configured(A, B)
    helper.drop(B)
    helper.link.around = Surroundings(lans=(LAN, ip_network(B.overlay_addr)), doubtful=(ip_network("10.0.0.0/9"),))
    helper.check()
    assert helper.configured(B).has(A, B)
    assert helper.send(Op.READ, Topic.LANS, 0).decode().split() == [str(LAN), f"{B.overlay_addr}/32", "10.0.0.0/9"]


@pytest.mark.covers("T-50")
def test_a_new_peer_gets_no_address_in_an_advertised_network() -> None:
    """Nodes choose their names, and so their addresses. One could take the address of a host nearby."""
    helper = Helper(surroundings=Surroundings(lans=(LAN,))).addressed()
    assert helper.set(A) is PeerVerdict.LOCAL_NETWORK
    assert A.overlay_addr not in helper.link.blocked


# --- the blocking route ----------------------------------------------------------------------------------------------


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
def test_each_instance_recognises_its_own_blocking_routes(address: str) -> None:
    """Other instances see that the route belongs to an instance. So it is no network of the host for them."""
    mark = mark_in(address, threshold=instance_number("wgoverlay"))
    assert instance_number("wgoverlay") == mark != instance_number("wgoverlay2")


def test_a_route_of_the_operator_is_no_blocking_route() -> None:
    """This also holds for an unreachable route with another metric."""
    assert 0 == mark_in("10.1.2.3")
    assert 0 == mark_in("10.1.2.3", threshold=0x12345678)


def test_a_new_address_is_recorded_while_an_inherited_peer_is_still_unconfirmed() -> None:
    helper = Helper().configured(A).restarted().addressed()
    helper.set(B)
    helper.check()
    assert B.overlay_addr in helper.rebooted().link.blocked
