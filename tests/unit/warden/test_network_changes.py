"""The kernel's notifications about changes of this host's network. Changes by other programs count, and those of the
helper do not. Each test has its own network."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_address

import pytest

from privhelper.netlink import Netlink, connect
from tests.lab.namespaces import Namespaces, inside
from tests.lab.until import until
from tests.unit.warden.helper_with_fakes import PINNED
from wesher.launcher.wireguard import link as links
from wesher.warden.host_networks import GROUPS, Host
from wesher.warden.routes import Routes

pytestmark = pytest.mark.root

SET_UP = "ip link set lo up; ip link add ours type bridge; ip link set ours up"


@pytest.fixture
def namespaces() -> Iterator[Namespaces]:
    """Yield a network with a link for the helper. This thread is in it."""
    made = Namespaces(SET_UP)
    try:
        with inside(made):
            yield made
    finally:
        made.close()


@pytest.fixture
def routing(namespaces: Namespaces) -> Iterator[Netlink]:
    """Yield the helper's netlink connection."""
    with closing(links.open_rtnetlink()) as opened:
        yield opened


@pytest.fixture
def index(routing: Netlink) -> int:
    """Return the index of the helper's link."""
    found = links.find_link(routing, "ours")
    assert found is not None
    return found.index


@pytest.fixture
def changes(routing: Netlink, index: int) -> Iterator[Host]:
    """Yield a reader for the notifications that come after the set-up. It asks through a socket of its own."""
    with closing(links.open_rtnetlink()) as own, closing(connect(socket.NETLINK_ROUTE, GROUPS)) as notifications:
        yield Host(own, notifications, routing.port, PINNED, index)


@pytest.fixture
def link(routing: Netlink, index: int, changes: Host) -> Routes:
    """Return the helper's link."""
    return Routes(routing, PINNED, index)


def has_notification(changes: Host, within: float = 0.0) -> bool:
    """Return whether there is a notification to read. Wait at most `within` seconds for it."""
    return bool(select.select([changes.notifications], [], [], within)[0])


@pytest.mark.parametrize(
    "command",
    [
        "address add 192.0.2.1/24 dev ours",
        "address add 2001:db8::1/64 dev ours nodad",
        "route add 198.51.100.0/24 dev ours",
        "route add 2001:db8:1::/48 dev ours",
        "route add 10.7.0.0/16 dev lo",
        "link set ours mtu 1400",
        "link set ours alias x",
        "link set ours down",
        "link del ours",
        "link add another type bridge",
    ],
)
def test_a_change_by_another_program_counts(namespaces: Namespaces, changes: Host, command: str) -> None:
    """This concerns links, addresses, and routes through the helper's link or into the overlay net."""
    assert not has_notification(changes)
    namespaces.ip(command)
    until(lambda: changes.count_changes() > 0, 5, "the change has counted")


def test_a_route_that_does_not_concern_the_overlay_does_not_count(namespaces: Namespaces, changes: Host) -> None:
    """A router may have hundreds of thousands of such routes, and they change all the time."""
    namespaces.ip("route add 192.0.2.0/24 dev lo", "route add 2001:db8::/32 dev lo", "route add 10.0.0.0/7 dev lo")
    until(lambda: has_notification(changes), 5, "the kernel has reported the routes")
    assert 0 == changes.count_changes()


def test_routes_of_the_helper_itself_do_not_count(changes: Host, link: Routes) -> None:
    """Otherwise each new peer would cause a check of this host's whole state."""
    for change in (link.block, link.add_tunnel, link.remove_tunnel, link.unblock):
        change(ip_address("10.1.1.1"))
        assert has_notification(changes, 5)
        assert 0 == changes.count_changes()


def test_a_foreign_change_counts_among_changes_of_the_helper(
    namespaces: Namespaces, changes: Host, link: Routes
) -> None:
    """Here another program adds a route between two changes of the helper."""
    link.add_tunnel(ip_address("10.1.1.1"))
    namespaces.ip("route add 10.1.1.2 dev ours")
    link.add_tunnel(ip_address("10.1.1.3"))
    assert 1 == changes.count_changes()
    link.remove_tunnel(ip_address("10.1.1.1"))
    assert 1 == changes.count_changes()


def test_lost_notifications_count_as_a_foreign_change(changes: Host, link: Routes) -> None:
    """The kernel drops notifications if the socket's buffer is full. Any change may be among them."""
    changes.notifications.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
    for number in range(50):
        link.add_tunnel(ip_address("10.1.1.1") + number)
    assert changes.count_changes() > 0
    while has_notification(changes):
        changes.count_changes()
    before = changes.count_changes()
    link.remove_tunnel(ip_address("10.1.1.1"))
    assert before == changes.count_changes()
