"""`Routes`, `Host` and what the launcher hands them, through the helper's commands and on a real TUN device.

The tests read the real state with `ip -json`. This program runs in the same network as the test's thread.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import subprocess
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from privhelper.bounds import LAST_STEP, SUBNET_TABLE, Address, Bounds, Network
from privhelper.netlink import MAX_DATAGRAM, Netlink, messages
from privhelper.protocol import PeerChange
from privhelper.routing import ALIAS, TUNNEL_METRIC, Routing
from privhelper.rtnetlink import DELETE_ROUTE, DELETE_RULE, NEW_ADDRESS, NEW_ROUTE, NEW_RULE
from privhelper.wireguard_go import UserspaceDevice
from tests.contract.machine import NamespaceMachine
from tests.contract.served_helper import make_bounds, make_commands, serve_in_thread
from tests.lab import until
from wesher.common.host.wireguard import Backend
from wesher.launcher.helper.inheritance import Inheritance, take_inheritance
from wesher.launcher.routing.blocking import block_at_boot, block_subnets
from wesher.launcher.routing.notifications import subscribe_to_changes
from wesher.launcher.routing.unblocking import remove_former_subnets, unblock_addresses
from wesher.launcher.wireguard import link as links
from wesher.launcher.wireguard.link_setup import IPRoute, configure_link, empty_link
from wesher.warden.dumps import HostLink
from wesher.warden.helper_client import RemoteRouting
from wesher.warden.host_networks import Host, instance_number, read_networks
from wesher.warden.host_networks import surroundings as surroundings_of
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.options import AcceptedSubnet, Pinned
from wesher.warden.resolvers import parse_resolv_conf
from wesher.warden.routes import Routes
from wesher.warden.rules import PeerVerdict, Surroundings, is_local_address

pytestmark = pytest.mark.root

NAME = "wgcontract"
LAN = ("link add lan type veth peer name far", "link set lan up", "link set far up")
"""The commands that add a local network with a carrier to this host."""
OPENED = ExitStack()
"""The links' sockets and helpers. The fixture `netlink` closes them."""
NET, NET6 = ip_network("10.0.0.0/8"), ip_network("fd00::/8")
OVERLAYS = {
    "ipv4": (NET, [ip_address(f"10.1.2.{i}") for i in range(1, 6)]),
    "ipv6": (NET6, [ip_address(f"fd00::{i}") for i in range(1, 6)]),
}


def ip(*arguments: str) -> Any:
    """Return the output of `ip -json` as data."""
    done = subprocess.run(["ip", "-json", *arguments], capture_output=True, text=True, check=True, timeout=10)
    return json.loads(done.stdout or "[]")


@pytest.fixture
def netlink(machine: NamespaceMachine) -> Iterator[Netlink]:
    """Yield the helper's netlink connection. It is opened in the network of the test."""
    with closing(links.open_rtnetlink()) as opened, OPENED:
        yield opened


@pytest.fixture
def index(machine: NamespaceMachine, netlink: Netlink) -> int:
    """Return the index of a TUN device that wireguard-go has made."""
    machine.start_wireguard(NAME)
    found = links.find_link(netlink, NAME)
    assert found is not None
    assert (links.TUN, "") == (found.kind, found.alias)
    return found.index


@pytest.fixture(params=OVERLAYS)
def overlay(request: pytest.FixtureRequest) -> tuple[Network, list[Address]]:
    """Return an overlay net, and some addresses in it."""
    return OVERLAYS[request.param]


@dataclass
class Link:
    """`Routes` and `Host` on one link, and the books that `Mesh` keeps for them, but without its rules."""

    pinned: Pinned
    routes: Routes
    host: Host
    blocked: set[Address] = field(default_factory=set)
    tunnelled: set[Address] = field(default_factory=set)

    def assign(self, address: Address) -> None:
        self._block(address)
        self.routes.assign(address)

    def route(self, wanted: Collection[Address]) -> None:
        for address in self.tunnelled.difference(wanted):
            self.routes.remove_tunnel(address)
        for address in wanted:
            self._block(address)
            self.routes.route_peer(address, is_relayed=False)
        self.tunnelled = set(wanted)

    def unblock(self, addresses: Collection[Address]) -> None:
        for address in addresses:
            self.routes.unblock(address)
            self.blocked.remove(address)

    def unblock_all(self) -> None:
        with closing(links.open_rtnetlink()) as routing:
            unblock_addresses(routing, self.pinned.interface)

    def delete(self) -> None:
        self.routes.delete_link(self.blocked)

    def check(self) -> list[str]:
        return self.routes.repair_link() + self.routes.repair(self.host.read_own_routes(), self.blocked, self.tunnelled)

    def _block(self, address: Address) -> None:
        if address not in self.blocked:
            self.routes.block(address)
            self.blocked.add(address)


class AnyOwnAddress(Bounds):
    """These tests choose the link's address, where a node derives it from its name."""

    def check_own_address(self, address: Address) -> None:
        pass


def inherit(netlink: Netlink, options: Pinned, index: int) -> Inheritance:
    with links.connect_uapi(NAME) as uapi:
        return take_inheritance(netlink, None, options, links.WireGuardLink(Backend.USERSPACE, index, b"", uapi=uapi))


def open_link(
    netlink: Netlink, options: Pinned, index: int, resolvers: Collection[Address] = (), *, keep: bool = False
) -> Link:
    """Start a warden and a helper, which gets `netlink`, with what the last ones have left."""
    notifications = OPENED.enter_context(subscribe_to_changes(netlink))
    left = inherit(netlink, options, index)

    bounds = AnyOwnAddress(*make_bounds(options))
    routing = Routing(
        netlink, instance_number(options.interface), options.overlay_net, index, options.mtu, keeps_link=keep
    )
    helper = OPENED.enter_context(serve_in_thread(make_commands(bounds, routing=routing)))

    reading = OPENED.enter_context(closing(links.open_rtnetlink()))
    host = Host(reading, notifications, netlink.port, options, index, resolvers)
    routes = Routes(reading, options, index, left.address, keeps_link=keep, routing=RemoteRouting(helper))
    return Link(options, routes, host, set(left.blocked))


def make_link(
    netlink: Netlink,
    index: int,
    net: Network,
    *resolvers: str,
    keep: bool = False,
    mtu: int = 1380,
    accepted: Collection[str] = (),
    inside: Collection[str] = (),
) -> Link:
    """Return the helper's link on an existing TUN device."""
    known = [ip_address(resolver) for resolver in resolvers]
    options = replace(pinned(NAME, net, mtu), accept_routes=tuple(AcceptedSubnet(ip_network(one)) for one in accepted))
    options = replace(options, inside=tuple(map(ip_network, inside)))
    return open_link(netlink, options, index, known, keep=keep)


def pinned(name: str, net: Network, mtu: int = 1380) -> Pinned:
    """Return the options that the administrator has fixed."""
    return Pinned("self", net, name, 51820, mtu, 1000, 0, True, "/etc/hosts", "")


@pytest.fixture
def link(netlink: Netlink, index: int, overlay: tuple[Network, list[Address]]) -> Link:
    """Return the helper's link. It is up."""
    made = make_link(netlink, index, overlay[0])
    with IPRoute() as routing:
        configure_link(routing, made.pinned)  # as the launcher does
    made.check()
    return made


def repair(link: Link, own: Address, peers: Collection[Address]) -> Sequence[str]:
    """Repair the link, as the helper does at each check. Return the names of what had changed."""
    found = link.check()
    link.assign(own)
    link.route(peers)
    return found


def addresses() -> set[str]:
    """Return the addresses of the link, of all families and scopes."""
    (found,) = ip("address", "show", "dev", NAME)
    return {f"{a['local']}/{a['prefixlen']}" for a in found["addr_info"]}


def routes() -> set[str]:
    """Return the destinations of the link's routes in the main table, without those that the kernel made."""
    rows = ip("-4", "route", "show", "dev", NAME) + ip("-6", "route", "show", "dev", NAME)
    return {row["dst"] for row in rows if row.get("protocol") != "kernel"}


def test_the_link_is_up_with_our_alias_and_mtu(link: Link, netlink: Netlink) -> None:
    """Other instances and later starts recognise the link by this."""
    (found,) = ip("link", "show", "dev", NAME)
    assert (ALIAS, 1380, True) == (found["ifalias"], found["mtu"], "UP" in found["flags"])
    assert HostLink(found["ifindex"], NAME, links.TUN, ALIAS, 1380, True) == links.find_link(netlink, NAME)


def test_the_link_gets_no_automatic_address(link: Link) -> None:
    """IPv6 is on and the link is up, but there is not even a link-local address."""
    assert not os.path.exists(f"/proc/sys/net/ipv6/conf/{NAME}") or set() == addresses()
    (found,) = ip("-details", "link", "show", "dev", NAME)
    assert "none" == found["inet6_addr_gen_mode"]


def test_the_link_has_only_the_address_that_was_set_last(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """The address is a /32 or a /128. Setting it again changes nothing."""
    first, second, *_ = overlay[1]
    for address in (first, first, second, first):
        link.assign(address)
        assert {f"{address}/{address.max_prefixlen}"} == addresses()


def test_a_new_address_leaves_the_routes_unchanged(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """The kernel removes all routes of a link with its last IPv4 address."""
    first, second, *peers = overlay[1]
    link.assign(first)
    link.route(peers)
    link.assign(second)
    assert {str(peer) for peer in peers} == routes()
    assert [] == link.check()


def test_the_address_can_be_used_at_once(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """There is no duplicate address detection, because no other host could answer on this link."""
    link.assign(overlay[1][0])
    (found,) = ip("address", "show", "dev", NAME)
    assert [False] == [a.get("tentative", False) for a in found["addr_info"]]
    assert [overlay[0].version == 6] == [a.get("nodad", False) for a in found["addr_info"]]


def test_an_address_that_another_program_has_removed_can_be_replaced(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """A missing old address is no error."""
    first, second, *_ = overlay[1]
    link.assign(first)
    machine.ip(f"address del {first}/{first.max_prefixlen} dev {NAME}")
    link.assign(second)
    assert {f"{second}/{second.max_prefixlen}"} == addresses()


@pytest.mark.covers("C-82")
def test_routes_are_exactly_the_wanted_ones(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """Routes are added, kept and removed. Setting the same routes again changes nothing."""
    own, *peers = overlay[1]
    link.assign(own)
    for wanted in (set(peers[:2]), set(peers[:2]), set(peers[1:]), set(), set(peers)):
        link.route(wanted)
        assert {str(address) for address in wanted} == routes()


def test_routes_are_host_routes_marked_static(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """In IPv4 the routes have link scope, because there is no gateway."""
    peer = overlay[1][1]
    link.route({peer})
    (row,) = [row for row in ip(f"-{peer.version}", "route", "show", "dev", NAME) if row["dst"] == str(peer)]
    assert "static" == row["protocol"]
    assert "gateway" not in row
    assert peer.version == 6 or row["scope"] == "link"


def test_a_route_that_another_program_has_removed_causes_no_error(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """The other routes are still removed."""
    peers = overlay[1][1:4]
    link.route(peers)
    machine.ip(f"route del {peers[0]} dev {NAME}")
    link.route([])
    assert set() == routes()


def test_a_peers_route_leads_into_the_tunnel(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """Packets for the peer have the address of this node as their source."""
    own, peer, *_ = overlay[1]
    link.assign(own)
    link.route({peer})
    (way,) = ip("route", "get", str(peer))
    assert (NAME, str(own)) == (way["dev"], way["prefsrc"])


def list_route_mtus(peer: Address) -> list[int | None]:
    """Return the MTU of each tunnel route to `peer`."""
    rows = ip(f"-{peer.version}", "route", "show", str(peer), "dev", NAME)
    return [row.get("metrics", [{}])[0].get("mtu") for row in rows]


def test_a_peers_route_has_a_smaller_mtu_while_it_is_relayed(
    link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink, index: int
) -> None:
    """The next helper takes the route as it finds it, even if --mtu has changed."""
    own, peer, *_ = overlay[1]
    link.assign(own)
    link.route({peer})
    smaller = {4: 1312, 6: 1296}[peer.version]
    for is_relayed in (True, True, False, False, True):
        link.routes.route_peer(peer, is_relayed=is_relayed)
        assert list_route_mtus(peer) == [smaller if is_relayed else None]
        assert link.check() == []
    successor = make_link(netlink, index, overlay[0], mtu=1380 + 16)
    successor.routes.route_peer(peer, is_relayed=True)
    assert list_route_mtus(peer) == [smaller + 16]
    successor.routes.remove_tunnel(peer)
    assert list_route_mtus(peer) == []


def test_a_change_of_path_keeps_the_peer_routed_and_foreign_routes_intact(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine, netlink: Netlink
) -> None:
    """The foreign route has our metric, and would take over if ours were gone for a moment."""
    own, peer, *_ = overlay[1]
    link.assign(own)
    link.route({peer})
    machine.ip(*LAN, f"route append {peer} dev lan metric {TUNNEL_METRIC[peer.version]}")
    change, taken = netlink.change, set()

    def change_and_look(*arguments: Any, **options: Any) -> None:
        change(*arguments, **options)
        taken.add(ip("route", "get", str(peer))[0]["dev"])

    with patch.object(netlink, "change", change_and_look):
        for is_relayed in (True, False):
            link.routes.route_peer(peer, is_relayed=is_relayed)
    assert taken == {NAME}
    machine.ip(f"route flush {peer} dev {NAME}", f"route del unreachable {peer}")  # now the foreign one is first
    link.routes.route_peer(peer, is_relayed=True)
    assert ip(f"-{peer.version}", "route", "show", str(peer), "dev", "lan")


def test_a_link_can_be_deleted_twice(link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink) -> None:
    """This also removes its address and its routes. The second time, there is nothing to do."""
    link.assign(overlay[1][0])
    link.route(overlay[1][1:])
    link.delete()
    assert links.find_link(netlink, NAME) is None
    link.delete()


def test_a_deleted_link_gets_no_address_and_no_route(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """The caller gets the error of the kernel, even if another link has the same name now."""
    link.assign(overlay[1][0])
    machine.ip(f"link del {NAME}", f"link add {NAME} type bridge", f"link set {NAME} up")
    with pytest.raises(TunnelsLost):
        link.check()
    for call in (lambda: link.assign(overlay[1][1]), lambda: link.route([overlay[1][2]])):
        with pytest.raises(OSError, match=r"\w") as raised:
            call()
        assert errno.ENODEV == raised.value.errno
    link.delete()
    (found,) = ip("link", "show", "dev", NAME)
    assert "ifalias" not in found
    assert 1500 == found["mtu"]


FOREIGN = {
    "alias": ["link set {name} alias other"],
    "MTU": ["link set {name} mtu 1300"],
    "link down": ["link set {name} down"],
    "address": ["address flush dev {name}"],
    "routes": ["route del {peer} dev {name}"],
}
"""The commands for each change, by the name that the repair returns for it."""


def everything() -> tuple[Any, set[str], set[str]]:
    """Return the settings of the link, its addresses, and its routes."""
    (found,) = ip("link", "show", "dev", NAME)
    return (found["ifalias"], found["mtu"], "UP" in found["flags"]), addresses(), routes()


@pytest.mark.parametrize("what", FOREIGN)
def test_a_foreign_change_is_repaired_and_reported(
    what: str, link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Other effects of the change are repaired, too. For example, a link that goes down loses its routes."""
    own, *peers = overlay[1]
    assert [] == repair(link, own, peers)
    before = everything()
    machine.ip(*(command.format(name=NAME, peer=peers[0]) for command in FOREIGN[what]))
    assert before != everything()
    assert what in repair(link, own, peers)
    assert before == everything()
    assert [] == repair(link, own, peers)


def test_addresses_and_routes_that_others_add_to_the_link_are_kept(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """An operator may need them."""
    own, peer, theirs, other, _ = overlay[1]
    link.assign(own)
    link.route([peer])
    machine.ip(f"address add {theirs}/{theirs.max_prefixlen} dev {NAME}", f"route add {other} dev {NAME}")
    before = everything()
    assert [] == repair(link, own, [peer])
    assert before == everything()


def test_a_link_of_the_administrator_is_emptied_at_the_start_and_at_the_end(
    netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """The start removes what an earlier run has left. The end removes what this run has added. The link itself
    stays."""
    own, peer, old, older, _ = overlay[1]
    machine.ip(
        f"link set {NAME} up",
        f"address add {old}/{old.max_prefixlen} dev {NAME}",
        f"route add {older} dev {NAME}",
    )
    with IPRoute() as routing:
        empty_link(routing, index)
    link = make_link(netlink, index, overlay[0], keep=True)
    assert (set(), set()) == (addresses(), routes())
    repair(link, own, [])
    link.route([peer])
    assert {f"{own}/{own.max_prefixlen}"} == addresses()
    link.delete()
    assert (set(), set()) == (addresses(), routes())
    left = links.find_link(netlink, NAME)
    assert left is not None
    assert not left.alias  # otherwise other instances would count this one as running


# --- the networks of the host ------------------------------------------------------------------------------------


def surroundings(netlink: Netlink, index: int, net: Network, *resolvers: str) -> Surroundings:
    """Return the networks and addresses that the helper finds on this host."""
    return make_link(netlink, index, net, *resolvers).host.surroundings()


def test_a_host_without_networks_has_only_its_loopback_addresses(netlink: Netlink, index: int) -> None:
    """No network concerns the overlay."""
    bare = Surroundings(addresses=frozenset(map(ip_address, ("127.0.0.1", "127.255.255.255", "::1"))))
    assert bare == surroundings(netlink, index, NET)
    assert bare == surroundings(netlink, index, NET6)


@pytest.mark.parametrize(
    ("net", "commands", "found", "not_found"),
    [
        (NET, ["address add 10.5.0.1/24 dev lan"], ["10.5.0.0/24", "10.5.0.1/32"], []),
        (NET, ["address add 192.168.7.1/24 dev lan"], [], ["192.168.7.0/24", "192.168.7.1/32"]),
        (NET, ["address add 10.5.0.1 peer 10.6.0.1 dev lan"], ["10.5.0.1/32", "10.6.0.1/32"], []),
        (NET, ["address add 10.5.0.1/7 dev lan"], ["10.5.0.1/32"], ["10.0.0.0/7"]),
        (NET, ["address add 10.5.0.1/8 dev lan"], ["10.0.0.0/8", "10.5.0.1/32"], []),
        (NET, ["route add 10.7.0.0/16 dev lan"], ["10.7.0.0/16"], []),
        (
            NET,
            ["address add 192.168.7.1/24 dev lan", "route add default via 192.168.7.2"],
            [],
            ["0.0.0.0/0", "192.168.7.2/32"],
        ),
        (
            NET,
            ["route add 10.9.0.1 dev lan scope link", "route add default via 10.9.0.1 dev lan"],
            ["10.9.0.1/32"],
            ["0.0.0.0/0"],
        ),
        (NET, ["route add default via 10.9.0.1 dev lan onlink"], ["10.9.0.1/32"], ["0.0.0.0/0"]),
        (
            NET,
            ["route add 10.7.0.0/16 nexthop via 10.9.0.1 dev lan onlink nexthop via 10.9.0.2 dev lan onlink"],
            ["10.7.0.0/16", "10.9.0.1/32", "10.9.0.2/32"],
            [],
        ),
        (NET, ["route add blackhole 10.7.0.0/16", "route add unreachable 10.0.0.0/8"], ["10.7.0.0/16"], ["10.0.0.0/8"]),
        (NET, ["route add 10.7.0.0/16 dev lan table 100"], [], ["10.7.0.0/16"]),
        (NET6, ["address add fd05::1/64 dev lan nodad"], ["fd05::/64", "fd05::1/128"], ["fe80::/64"]),
        (NET6, ["route add fd07::/32 dev lan"], ["fd07::/32"], []),
        (NET6, ["route add default via fd09::1 dev lan onlink"], ["fd09::1/128"], ["::/0"]),
        (
            NET6,
            ["route add fd07::/32 nexthop via fd09::1 dev lan onlink nexthop via fd09::2 dev lan onlink"],
            ["fd07::/32", "fd09::1/128", "fd09::2/128"],
            [],
        ),
        (NET6, ["address add 2001:db8::1/64 dev lan nodad"], [], ["2001:db8::/64", "2001:db8::1/128"]),
    ],
)
def test_networks_of_other_links_are_found_if_they_are_inside_the_overlay_net(
    netlink: Netlink,
    index: int,
    machine: NamespaceMachine,
    net: Network,
    commands: list[str],
    found: list[str],
    not_found: list[str],
) -> None:
    """The networks come from routes, gateways and addresses. A wider network is not found."""
    machine.ip(*LAN, *commands)
    networks = get_blocked_networks(surroundings(netlink, index, net))
    assert set(found) <= networks
    assert set() == networks & set(not_found)
    assert all(ip_network(network).subnet_of(net) for network in networks)  # type: ignore[arg-type]


def get_blocked_networks(around: Surroundings) -> set[str]:
    """Return the networks in which no new peer can have its address."""
    return {str(ip_network(network)) for network in (*around.networks, *around.lans, *around.needed)}


LEASE = "valid_lft 3600 preferred_lft 3600"
ROUTE = "route add 10.7.0.0/16 via 10.9.0.1 dev lan onlink"
HALVES = ("route add 10.0.0.0/9 dev lan proto dhcp", "route add 10.128.0.0/9 dev lan")


@pytest.mark.parametrize(
    ("net", "commands", "expected"),
    [
        (NET, ["address add 10.5.0.1/24 dev lan"], {"networks": "10.5.0.0/24 10.5.0.1/32"}),
        (NET, [f"address add 10.5.0.1/24 dev lan {LEASE}"], {"lans": "10.5.0.0/24", "needed": "10.5.0.1/32"}),
        (NET, [f"{ROUTE} proto static"], {"networks": "10.7.0.0/16 10.9.0.1/32"}),
        *(
            (NET, [f"{ROUTE} proto {proto}"], where)
            for proto in ("boot", "dhcp", "ra", "kernel", "bird")
            for where in ({"lans": "10.7.0.0/16", "needed": "10.9.0.1/32"},)
        ),
        (NET, ["route add blackhole 10.7.0.0/16 proto static"], {"networks": "10.7.0.0/16"}),
        (NET, ["route add 10.0.0.0/8 dev lan proto dhcp"], {"doubtful": "10.0.0.0/8"}),
        (
            NET,
            [*HALVES, "route add 10.7.0.0/16 dev lan"],
            {"doubtful": "10.0.0.0/9 10.128.0.0/9", "lans": "10.7.0.0/16"},
        ),
        (NET, ["route add 10.0.0.0/8 dev lan proto static"], {"networks": "10.0.0.0/8"}),
        (NET6, ["address add fd05::1/64 dev lan nodad"], {"networks": "fd05::/64 fd05::1/128"}),
        (NET6, [f"address add fd05::1/64 dev lan nodad {LEASE}"], {"lans": "fd05::/64", "needed": "fd05::1/128"}),
        (NET6, ["route add fd07::/32 dev lan proto ra"], {"lans": "fd07::/32"}),
    ],
)  # fmt: skip
def test_configured_networks_are_separate_from_those_that_appeared_by_themselves(
    netlink: Netlink, index: int, machine: NamespaceMachine, net: Network, commands: list[str], expected: dict[str, str]
) -> None:
    """DHCP clients and the kernel add addresses with a lifetime, and routes of every protocol except "static"."""
    machine.ip(*LAN, *commands)
    around = surroundings(netlink, index, net)
    for kind in ("networks", "lans", "doubtful", "needed"):
        found = {str(ip_network(network)) for network in getattr(around, kind)}
        assert found == set(expected.get(kind, "").split()), kind


def test_a_gateway_of_the_other_family_is_found(netlink: Netlink, index: int, machine: NamespaceMachine) -> None:
    """An IPv4 network can be behind an IPv6 router."""
    machine.ip(*LAN, "route add 10.7.0.0/16 via inet6 fd09::1 dev lan onlink")
    assert {"fd09::1/128"} == get_blocked_networks(surroundings(netlink, index, NET6))
    assert {"10.7.0.0/16"} == get_blocked_networks(surroundings(netlink, index, NET))


def test_the_addresses_of_all_links_are_found(netlink: Netlink, index: int, machine: NamespaceMachine) -> None:
    """No endpoint may be one of them. The net does not matter, and an address that an operator has added to the
    helper's link counts, too."""
    machine.ip(
        *LAN,
        "address add 192.168.7.1/24 dev lan",
        "address add 2001:db8::1/64 dev lan nodad",
        f"address add 192.168.9.1/24 dev {NAME}",
    )
    own = surroundings(netlink, index, NET).addresses
    assert {ip_address(a) for a in ("192.168.7.1", "2001:db8::1", "127.0.0.1", "192.168.9.1")} <= own


def list_refused(link: Link, *endpoints: str) -> dict[Address, PeerVerdict]:
    verdicts = {endpoint: link.host.judge_route(endpoint) for endpoint in map(ip_address, endpoints)}
    return {endpoint: verdict for endpoint, verdict in verdicts.items() if verdict is not PeerVerdict.ACCEPTED}


@pytest.mark.parametrize(
    ("commands", "inside", "out"),
    [
        ([], ["192.168.7.1", "192.168.7.127", "127.0.0.77"], ["192.168.7.126", "192.0.2.7", "2001:db8::7"]),
        (
            ["route add local 192.0.2.0/24 dev lo", "route add local 2001:db8::/64 dev lo"],
            ["192.0.2.77", "2001:db8::77"],
            ["192.0.3.77", "2001:db8:1::7"],
        ),
    ],
)
def test_an_endpoint_that_belongs_to_this_host_is_refused(
    link: Link, machine: NamespaceMachine, commands: list[str], inside: list[str], out: list[str]
) -> None:
    """The endpoint is an address of the host, a broadcast address, or in a range that is routed to the host itself."""
    machine.ip(*LAN, "address add 192.168.7.1/25 brd + dev lan", *commands)
    refused = list_refused(link, *inside, *out)
    assert dict.fromkeys(map(ip_address, inside), PeerVerdict.ENDPOINT_LOCAL) == refused


@pytest.mark.parametrize(
    ("commands", "tunnelled", "past"),
    [
        (["route add 192.0.2.0/24 dev {name}"], ["192.0.2.7"], ["198.51.100.7", "2001:db8::7"]),
        (["route add 2001:db8::/32 dev {name}"], ["2001:db8::7"], ["2001:db9::7", "192.0.2.7"]),
        (["route add default dev {name}"], ["192.0.2.7", "198.51.100.7"], ["192.168.7.7", "2001:db8::7"]),
        (["route add ::/0 dev {name}"], ["2001:db8::7"], ["192.0.2.7"]),
        (["route add 192.0.2.0/24 dev {name}", "route add 192.0.2.0/28 dev lan"], ["192.0.2.77"], ["192.0.2.7"]),
        (["route add 192.0.2.0/24 dev {name}", "route add unreachable 192.0.2.7"], ["192.0.2.8"], ["192.0.2.7"]),
        (["route add 192.0.2.0/24 dev lan", "route add default dev {name}"], ["198.51.100.7"], ["192.0.2.7"]),
        (["route add 192.0.2.0/24 dev {name} metric 9", "route add 192.0.2.0/24 dev lan"], [], ["192.0.2.7"]),
        (["route add 192.0.2.0/24 dev {name}", "route add 192.0.2.0/24 dev lan metric 9"], ["192.0.2.7"], []),
        (["route add 192.0.2.0/24 nexthop dev lan nexthop dev {name}"], ["192.0.2.7"], []),
        (["address add 192.0.2.1/24 dev {name}"], ["192.0.2.7"], ["192.0.3.7"]),
    ],
)
def test_an_endpoint_behind_the_helpers_own_link_is_refused(
    link: Link, machine: NamespaceMachine, commands: list[str], tunnelled: list[str], past: list[str]
) -> None:
    """Packets to this endpoint would go into the tunnel that carries them."""
    machine.ip(*LAN, "address add 192.168.7.1/24 dev lan", *(command.format(name=NAME) for command in commands))
    refused = list_refused(link, *tunnelled, *past)
    assert dict.fromkeys(map(ip_address, tunnelled), PeerVerdict.ENDPOINT_TUNNELLED) == refused


def test_only_other_programs_routes_count_as_changes(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Otherwise each new peer would make the helper read all routes again."""
    _, peer, theirs, *_ = overlay[1]
    before = link.host.count_changes()
    link.route([peer])
    link.route([])
    machine.ip("route add blackhole 192.0.2.0/24")
    assert before == link.host.count_changes()
    machine.ip(f"route add blackhole {theirs}")
    assert before < link.host.count_changes()


def test_the_kernel_keeps_only_the_helpers_own_route_changes_from_it(
    netlink: Netlink, link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    _, peer, theirs, other, *_ = overlay[1]
    with subscribe_to_changes(netlink) as changes:

        def read_kinds() -> set[int]:
            kinds = set()
            with suppress(BlockingIOError):
                while True:
                    kinds |= {one.kind for one in messages(changes.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT))}
            return kinds

        link.route([peer])
        link.route([])
        assert not read_kinds() & {NEW_ROUTE, DELETE_ROUTE}
        machine.ip(f"route add blackhole {theirs}", f"route del blackhole {theirs}")
        assert read_kinds() >= {NEW_ROUTE, DELETE_ROUTE}
        link.routes.assign(other)
        # For IPv6, the kernel sends this from a work queue, after the request has returned.
        until(lambda: NEW_ADDRESS in read_kinds(), 5, "the helper hears of its own address")


def test_resolvers_inside_the_overlay_net_are_found(netlink: Netlink, index: int) -> None:
    """A peer with the address of a resolver could answer for every name."""
    assert {"10.0.0.53/32"} == get_blocked_networks(surroundings(netlink, index, NET, "10.0.0.53", "192.0.2.53"))
    assert {"fd00::53/128"} == get_blocked_networks(surroundings(netlink, index, NET6, "fd00::53", "10.0.0.53"))


def test_an_address_that_another_running_instance_has_blocked_is_not_free(
    netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """Its name is held there. Routes without a link may be our own, from before the interface was renamed."""
    address = ip_address("10.1.1.2")
    machine.ip("link add wgother type bridge", f"link set wgother alias {ALIAS} up")
    link = make_link(netlink, index, NET)
    Routes(netlink, replace(link.pinned, interface="wgother")).block(address)
    assert is_local_address(link.host.surroundings(), address, is_blocked=False)
    assert not is_local_address(link.host.surroundings(), address, is_blocked=True)
    machine.ip("link del wgother")
    assert not is_local_address(link.host.surroundings(), address, is_blocked=False)


def test_only_single_addresses_count_on_the_links_of_other_instances(
    netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """Another instance may use the same overlay net. Its link has the same alias."""
    machine.ip(
        "link add wgother type bridge",
        f"link set wgother alias {ALIAS} up",
        "address add 10.1.1.1/32 dev wgother",
        "route add 10.1.1.2 dev wgother",
        "route add 10.1.1.3 nexthop dev wgother nexthop dev wgother",
    )
    link = make_link(netlink, index, NET)
    found = link.host.surroundings()
    assert () == found.networks
    assert {ip_address(f"10.1.1.{n}") for n in (1, 2, 3)} == found.used_by_other_instances
    machine.ip("link set wgother alias wesher2")
    assert {"10.1.1.1/32", "10.1.1.2/32", "10.1.1.3/32"} <= get_blocked_networks(link.host.surroundings())


@pytest.mark.covers("T-11")
@pytest.mark.parametrize("overlay", ["ipv4"], indirect=True)
def test_an_existing_route_is_never_replaced(
    link: Link, netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """The operator's route stays. Its address is found when the networks are read the next time."""
    machine.ip(*LAN, "route add blackhole 10.66.66.66", "route add 10.66.66.67 dev lan")
    before = ip("route")
    theirs = [ip_address("10.66.66.66"), ip_address("10.66.66.67")]
    link.route(theirs)
    assert all(route in ip("route") for route in before)
    assert {"10.66.66.66/32", "10.66.66.67/32"} <= get_blocked_networks(surroundings(netlink, index, NET))
    link.route([])
    link.unblock(theirs)
    assert before == ip("route")


# --- closed addresses --------------------------------------------------------------------------------------------


def get_outgoing_link(address: Address) -> str | None:
    """Return the link through which the kernel would send a packet to `address`, or None if it refuses the packet."""
    command = ["ip", "-json", "route", "get", str(address)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=10, check=False)
    return json.loads(done.stdout)[0]["dev"] if done.returncode == 0 else None


def nets_around(address: Address) -> tuple[str, str]:
    """Return a network of two addresses that contains `address`, and its host route."""
    return str(ip_network(f"{address}/{address.max_prefixlen - 1}", strict=False)), str(ip_network(address))


def test_an_address_without_its_tunnel_leads_nowhere(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """This holds when its route is removed, and when the link is deleted. It ends when the address is opened."""
    own, *peers, last = overlay[1]
    machine.ip(*LAN, f"route add {overlay[0]} dev lan")
    link.assign(own)
    link.route([*peers, last])
    assert {NAME} == set(map(get_outgoing_link, [*peers, last]))
    link.route(peers)
    assert (NAME, None) == (get_outgoing_link(peers[0]), get_outgoing_link(last))
    link.unblock([last])
    assert "lan" == get_outgoing_link(last)
    machine.ip(f"link del {NAME}")
    assert {None} == set(map(get_outgoing_link, peers))
    link.delete()
    link.unblock(peers)
    assert {"lan"} == set(map(get_outgoing_link, peers))


def test_the_nodes_own_address_leads_nowhere_once_it_is_gone(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Until then, its blocking route doesn't keep local programs from it."""
    first, second, *_ = overlay[1]
    machine.ip(*LAN, f"route add {overlay[0]} dev lan")
    for address in (first, second):
        link.assign(address)
        until(lambda own=address: get_outgoing_link(own) == "lo", 5, "the kernel has added its local route")
        assert [] == link.check()
    assert get_outgoing_link(first) is None
    link.delete()
    assert get_outgoing_link(second) is None


@pytest.mark.parametrize("metric", ["", "metric 3", "metric 100", "metric 1024"])
@pytest.mark.parametrize("proto", ["dhcp", "ra", "boot"])
def test_no_dhcp_client_can_take_the_address_of_a_peer(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine, metric: str, proto: str
) -> None:
    """Neither a small network nor a host route has priority over the tunnel. A closed address is also safe."""
    own, peer, gone, *_ = overlay[1]
    machine.ip(*LAN)
    link.assign(own)
    link.route([peer, gone])
    link.route([peer])
    for address in (peer, gone):
        for net in nets_around(address):
            command = f"ip route add {net} dev lan proto {proto} {metric}"
            subprocess.run(command.split(), capture_output=True, timeout=10, check=False)  # "File exists" is also right
    assert (NAME, None) == (get_outgoing_link(peer), get_outgoing_link(gone))


def test_a_foreign_route_in_front_of_the_helpers_routes_is_moved_behind_them(
    netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """ConnMan adds such a route to a nameserver, and a stranger chooses its address. A route of another instance stays
    in front."""
    link = make_link(netlink, index, NET)
    own, peer, gone, *_ = overlay = OVERLAYS["ipv4"][1]
    repair(link, own, [peer, gone])
    repair(link, own, [peer])
    machine.ip(*LAN, "link add wgother type bridge", "link set wgother alias wesher up")
    machine.ip(*(f"route prepend {address} dev lan" for address in (peer, gone)))
    assert {"lan"} == {get_outgoing_link(peer), get_outgoing_link(gone)}
    assert ["routes"] == repair(link, own, [peer])
    assert (NAME, None) == (get_outgoing_link(peer), get_outgoing_link(gone))
    machine.ip(f"route prepend {peer} dev wgother")
    assert [] == repair(link, own, [peer])
    assert "wgother" == get_outgoing_link(overlay[1])


def test_no_routing_table_of_another_vpn_takes_an_overlay_address(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Tailscale and wg-quick have such tables. The other VPN keeps the other addresses of the overlay net. After a
    stop, it has all of them again."""
    own, peer, gone, other, _ = overlay[1]
    family = f"-{own.version}"
    machine.ip(*LAN, f"route add {overlay[0]} dev lan table 52")
    ip(family, "rule", "add", "pref", "5270", "lookup", "52")
    repair(link, own, [peer, gone])
    repair(link, own, [peer])
    assert (NAME, None, "lan") == tuple(map(get_outgoing_link, (peer, gone, other)))
    ip(family, "rule", "del", "pref", "100")
    assert ["routing rule"] == repair(link, own, [peer])
    assert (NAME, None, "lan") == tuple(map(get_outgoing_link, (peer, gone, other)))
    for rule in (("lookup", "52"), ("pref", "50", "lookup", "52")):  # without a number, it comes before all others
        ip(family, "rule", "add", *rule)
        assert {"lan"} == set(map(get_outgoing_link, (peer, gone, other)))
        assert ["routing rule"] == repair(link, own, [peer])
        assert (NAME, None, "lan") == tuple(map(get_outgoing_link, (peer, gone, other)))
        assert [] == repair(link, own, [peer])
        ip(family, "rule", "del", *rule)
        assert ["routing rule"] == repair(link, own, [peer])
        assert [100 - LAST_STEP, 100] == [rule["priority"] for rule in ip(family, "rule")][1:3]
    link.delete()
    assert {None} == set(map(get_outgoing_link, (peer, gone)))
    link.unblock_all()
    assert {"lan"} == set(map(get_outgoing_link, (peer, gone, other)))


def test_each_instance_has_its_own_routing_rule(
    link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink, index: int
) -> None:
    """Otherwise the stop of one would remove the rule of the other."""
    other = open_link(netlink, pinned("wgother", overlay[0]), index)
    for instance in (link, link, other):
        instance.check()
    rules = [row for row in ip(f"-{overlay[0].version}", "rule") if row["priority"] == 100]
    assert 2 == len(rules)
    other.unblock_all()
    assert 1 == len([row for row in ip(f"-{overlay[0].version}", "rule") if row in rules])


@pytest.mark.parametrize("overlay", ["ipv4"], indirect=True)
def test_a_gateway_can_have_a_closed_address(link: Link, machine: NamespaceMachine) -> None:
    """The hosts behind the gateway must be reachable, even if a member had this address."""
    gateway = ip_address("10.5.0.7")
    link.route([gateway])
    link.route([])
    machine.ip(*LAN, "address add 10.5.0.1/24 dev lan", f"route add 192.0.2.0/24 via {gateway}")
    assert "lan" == get_outgoing_link(ip_address("192.0.2.1"))


def test_a_closed_address_that_another_program_opens_is_closed_again(
    link: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """If the address has a tunnel, the closing route is put behind the tunnel's route."""
    own, peer, gone, *_ = overlay[1]
    link.assign(own)
    link.route([peer, gone])
    link.route([peer])
    for address in (peer, gone):
        machine.ip(f"route del unreachable {address}")
    assert ["routes"] == repair(link, own, [peer])
    assert (NAME, None) == (get_outgoing_link(peer), get_outgoing_link(gone))
    assert [] == repair(link, own, [peer])
    machine.ip(f"link del {NAME}")
    assert get_outgoing_link(peer) is None


def test_a_new_start_takes_over_only_the_closed_addresses_of_its_own_instance(
    netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Another instance may use the same overlay net, and its members may have the same addresses."""
    mine, theirs, both, *_ = overlay[1]

    def instance(name: str) -> Link:
        started = open_link(netlink, pinned(name, overlay[0]), index)
        started.check()
        return started

    machine.ip(*LAN, f"route add {overlay[0]} dev lan", f"link set {NAME} up")
    killed, other = instance(NAME), instance("wgother")
    other.route([theirs, both])
    killed.route([mine])
    machine.ip(f"route flush dev {NAME}")
    with IPRoute() as routing:
        empty_link(routing, index)  # as the launcher does
    again = instance(NAME)
    assert [mine] == list(again.blocked)
    again.route([both])
    again.route([])
    again.unblock([mine, both])
    assert ("lan", None) == (get_outgoing_link(mine), get_outgoing_link(theirs))
    assert "routes" in other.check()
    other.route([theirs, both])
    assert get_outgoing_link(both) == NAME


def test_the_next_helper_takes_over_the_address_and_the_routes_of_the_last_one(
    link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink, index: int
) -> None:
    """It changes nothing at its start. Later it removes what is no longer wanted."""
    own, other, peer, gone, *_ = overlay[1]
    link.assign(own)
    link.route([peer, gone])
    before = addresses(), routes()

    later = open_link(netlink, link.pinned, index)
    later.tunnelled = {peer, gone}

    assert [] == later.check()
    assert before == (addresses(), routes())
    later.route([peer])
    assert (NAME, None) == (get_outgoing_link(peer), get_outgoing_link(gone))
    later.assign(other)
    assert {f"{other}/{other.max_prefixlen}"} == addresses()


def test_every_inherited_peer_is_listed_and_its_address_blocked(
    link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """Routes into a former overlay net are removed, and a gateway's subnet doesn't pass for its address."""
    net, (own, routed, unrouted, idle, _) = overlay
    former = ip_address("192.0.2.7")
    link.assign(own)
    link.route([idle])
    link.route([])
    machine.ip(*LAN, f"route add {net} dev lan")
    for address in (routed, former):
        Routes(netlink, link.pinned, index).add_tunnel(address)  # our helper would refuse the former one
    peers = {bytes([number]) * 32: address for number, address in enumerate((routed, unrouted, former), 1)}
    with links.connect_uapi(NAME) as uapi:
        for key, address in peers.items():
            peer = PeerChange(key, address, replaces_ips=True, subnets=(next(net.subnets(8)),))
            UserspaceDevice(uapi, link.pinned.wireguard_port, 0).change_peers([peer])

    left = inherit(netlink, link.pinned, index)

    assert left.address == own
    assert left.peers == {key: address if address in net else None for key, address in peers.items()}
    assert set(left.blocked) == {own, routed, unrouted, idle}
    assert routes() == {str(routed)}
    assert get_outgoing_link(routed) == NAME
    link.delete()
    assert {None} == set(map(get_outgoing_link, left.blocked))


def test_closed_addresses_do_not_count_as_networks_of_the_host(
    link: Link, overlay: tuple[Network, list[Address]], netlink: Netlink
) -> None:
    """Otherwise no member could come back. This holds for all instances."""
    link.route(overlay[1][1:])
    link.route([])
    assert set() == get_blocked_networks(link.host.surroundings())
    assert set() == get_blocked_networks(surroundings_of(read_networks(netlink, overlay[0]), overlay[0]))


def test_the_helpers_own_link_does_not_count(link: Link, overlay: tuple[Network, list[Address]]) -> None:
    """The link's address and routes are the overlay itself."""
    link.assign(overlay[1][0])
    link.route(overlay[1][1:])
    assert () == link.host.surroundings().networks


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", []),
        ("nameserver 10.0.0.53\nnameserver fd00::53\n", ["10.0.0.53", "fd00::53"]),
        ("nameserver fe80::1%eth0\n", ["fe80::1"]),
        ("search example.org\n# nameserver 10.0.0.1\n; nameserver 10.0.0.2\nnameserver\nnameserver x\n", []),
        ("  nameserver\t10.0.0.53  # ours\nnameservers 10.0.0.54\n", ["10.0.0.53"]),
    ],
)
def test_the_resolvers_are_read_from_resolv_conf(text: str, expected: list[str]) -> None:
    """Invalid lines are ignored."""
    assert [ip_address(address) for address in expected] == parse_resolv_conf(text)


# --- accepted networks -------------------------------------------------------------------------------------------

ACCEPTED = {
    4: ("192.168.7.0/24", "10.42.0.0/16", "10.9.9.9/32", "192.168.1.20/32"),
    6: ("2001:db8:7::/64", "fd42::/64", "fd09::9/128", "2001:db8:1::20/128"),
}
"""Networks and single addresses, outside of the overlay net and inside."""


def network_routes() -> set[tuple[str, str, int]]:
    """Return the routes to networks of this test: destination, the link's name or the type, and metric."""
    rows = ip("-4", "route", "show", "table", "all") + ip("-6", "route", "show", "table", "all")
    every = {text.removesuffix("/32").removesuffix("/128") for texts in ACCEPTED.values() for text in texts}
    return {(row["dst"], row.get("type", row.get("dev")), row.get("metric", 0)) for row in rows if row["dst"] in every}


def expected_routes(networks: Collection[str], *, with_link: bool = True) -> set[tuple[str, str, int]]:
    """Return what `network_routes` has for these accepted networks."""
    names = [text.removesuffix("/32").removesuffix("/128") for text in networks]
    closing_routes = {(name, "unreachable", 4242) for name in names}
    return closing_routes | {(name, NAME, 4241) for name in names if with_link}


@pytest.fixture
def accepting(netlink: Netlink, index: int, overlay: tuple[Network, list[Address]]) -> Link:
    """Return a link with accepted networks, as it is once the helper has given it an address."""
    made = make_link(netlink, index, overlay[0], accepted=ACCEPTED[overlay[0].version])
    with IPRoute() as routing:
        configure_link(routing, made.pinned)
    made.check()
    made.assign(overlay[1][0])
    return made


def test_an_accepted_network_leads_into_the_tunnels_or_nowhere(
    accepting: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Its two routes exist even without a peer. Any other program can remove the first one, and then no packet leaves
    in clear. The next check repairs it."""
    networks = ACCEPTED[overlay[0].version]
    own_address, peer, *_ = overlay[1]
    default_route = "0.0.0.0/0" if own_address.version == 4 else "::/0"
    machine.ip(*LAN, f"route add {default_route} dev lan")
    assert expected_routes(networks) == network_routes()
    assert [] == repair(accepting, own_address, [peer])
    hosts = [ip_network(text)[-1] for text in networks]

    def list_outgoing_links() -> set[str | None]:
        return {get_outgoing_link(host) for host in hosts}

    route_deletions = [f"route del {net} dev {NAME} table {SUBNET_TABLE}" for net in networks]
    for command in (f"address flush dev {NAME}", f"link set {NAME} down", *route_deletions):
        machine.ip(command)
        assert {None, NAME} >= list_outgoing_links()
        repair(accepting, own_address, [peer])
        assert expected_routes(networks) == network_routes()
        assert {NAME} == list_outgoing_links()
    assert [] == repair(accepting, own_address, [peer])

    accepting.delete()
    assert expected_routes(networks, with_link=False) == network_routes()
    assert {None} == list_outgoing_links()
    accepting.unblock_all()
    assert set() == network_routes()


@pytest.fixture
def inside(accepting: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]]) -> Link:
    """Return the link of the next helper, which is inside all of its accepted networks."""
    networks = ACCEPTED[overlay[0].version]
    made = make_link(netlink, index, overlay[0], accepted=networks, inside=networks)
    made.check()
    return made


def test_a_local_network_with_the_same_numbers_wins_on_a_host_that_is_inside(
    inside: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """This also holds for a slow link: NetworkManager gives 600 to wireless ones."""
    text = ACCEPTED[overlay[0].version][0]
    machine.ip(*LAN, f"route add {text} dev lan metric 600")
    inside.check()
    assert "lan" == get_outgoing_link(ip_network(text)[5])


@pytest.mark.parametrize("number", [0, 2], ids=["subnet", "single address"])
def test_an_accepted_network_is_reached_directly_only_while_the_host_is_attached_to_it(
    inside: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine, number: int
) -> None:
    """The host's own subnet is wider, so the accepted prefix would win."""
    networks = ACCEPTED[overlay[0].version]
    accepted = ip_network(networks[number])
    subnet, neighbour = accepted.supernet(4), accepted[-1]
    address = f"{subnet[-2]}/{subnet.prefixlen} dev lan"
    machine.ip(*LAN)
    for leave in (f"address del {address}", "link set lan down"):
        machine.ip(f"address add {address}")
        assert [] == inside.check()
        assert "lan" == get_outgoing_link(neighbour)
        machine.ip(leave)
        assert [] == inside.check()
        assert NAME == get_outgoing_link(neighbour)
        assert expected_routes(networks) == network_routes()
    machine.ip("link set lan up", f"address replace {address}")
    inside.check()
    inside.delete()
    inside.unblock_all()
    assert set() == network_routes()


def list_rules(version: int) -> list[str]:
    done = subprocess.run(["ip", f"-{version}", "rule"], capture_output=True, text=True, check=True, timeout=10)
    return done.stdout.splitlines()


@pytest.mark.parametrize("number", range(4))
def test_no_route_of_a_dhcp_server_takes_an_accepted_network(
    accepting: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine, number: int
) -> None:
    """Not even a host route inside the overlay net, which the rule for the nodes' addresses would follow."""
    host = ip_network(ACCEPTED[overlay[0].version][number])[-1]
    accepting.assign(overlay[1][0])
    machine.ip(*LAN, f"route add {host} dev lan proto dhcp metric 1")
    assert NAME == get_outgoing_link(host)
    accepting.delete()
    assert get_outgoing_link(host) is None


def test_a_host_may_be_inside_a_part_of_an_accepted_network(
    accepting: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    subnet = ip_network(ACCEPTED[overlay[0].version][0])
    first_half, second_half = subnet.subnets()
    later = make_link(netlink, index, overlay[0], accepted=[str(subnet)], inside=[str(first_half)])
    machine.ip(*LAN)
    for length in (subnet.prefixlen, subnet.prefixlen - 4):
        machine.ip("address flush dev lan", f"address add {subnet[9]}/{length} dev lan")
        repair(later, overlay[1][0], [])
        assert ("lan", NAME) == (get_outgoing_link(first_half[5]), get_outgoing_link(second_half[5]))


def test_the_rules_of_accepted_networks_are_changed_only_when_the_host_changes(
    accepting: Link, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """Each change of a rule causes another check, so the helper would never come to rest."""
    subnet = ip_network(ACCEPTED[overlay[0].version][0])
    repair(accepting, overlay[1][0], [])
    elsewhere = list_rules(subnet.version)

    machine.ip(*LAN, f"address add {subnet[9]}/{subnet.prefixlen - 4} dev lan")
    accepting.check()
    attached = list_rules(subnet.version)
    with patch.object(Netlink, "change", autospec=True, side_effect=Netlink.change) as change:
        accepting.check()
    assert not {call.args[1] for call in change.call_args_list} & {NEW_RULE, DELETE_RULE}

    machine.ip("link delete lan")
    accepting.check()
    assert len(attached) > len(elsewhere)
    assert sorted(elsewhere) == sorted(list_rules(subnet.version))


def test_answers_keep_their_route_when_the_host_is_no_longer_inside(
    inside: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """The previous helper was inside the network, or didn't ask. Answers to neighbours keep their route throughout."""
    networks = ACCEPTED[overlay[0].version]
    subnet = ip_network(networks[0])
    machine.ip(*LAN, f"address add {subnet[9]}/{subnet.prefixlen - 4} dev lan" + " nodad" * (subnet.version == 6))
    repair(inside, overlay[1][0], [])
    answer = ("route", "get", str(subnet[5]), "from", str(subnet[9]), "ipproto", "tcp", "sport", "22")
    original_change = Netlink.change

    def change_and_look(*arguments: Any, **options: Any) -> None:
        original_change(*arguments, **options)
        assert "lan" == ip(*answer)[0]["dev"]
        assert get_outgoing_link(subnet[5]) in allowed_links

    for allowed_links in (("lan", NAME), (NAME,)):  # noqa: B007 - `change_and_look` reads it
        later = make_link(netlink, index, overlay[0], accepted=networks[:1])
        unblock_addresses(netlink, NAME, kept=later.pinned)
        with patch.object(Netlink, "change", change_and_look):
            later.check()
        assert NAME == get_outgoing_link(subnet[5])
    assert "lan" not in {row.get("dev") for row in ip(f"-{subnet.version}", "route", "show", str(subnet))}


@pytest.mark.parametrize("is_inside", [False, True])
def test_an_accepted_network_is_blocked_at_boot_except_for_logins_and_dhcp(
    netlink: Netlink,
    overlay: tuple[Network, list[Address]],
    machine: NamespaceMachine,
    tmp_path: Path,
    *,
    is_inside: bool,
) -> None:
    subnet = ip_network(ACCEPTED[overlay[0].version][0])
    options = replace(pinned(NAME, overlay[0]), accept_routes=(AcceptedSubnet(subnet),))
    block_at_boot(replace(options, inside=(subnet,) if is_inside else ()), str(tmp_path), is_net_known=True)
    machine.ip(*LAN, f"address add {subnet[9]}/{subnet.prefixlen} dev lan" + " nodad" * (subnet.version == 6))

    assert ("lan" if is_inside else None) == get_outgoing_link(subnet[5])
    packets = [f"from {subnet[9]} ipproto tcp sport 22"]
    if subnet.version == 4:
        packets.append("ipproto udp sport 68 dport 67")
    for packet in packets:
        assert "lan" == ip("route", "get", str(subnet[5]), *packet.split())[0]["dev"]


def test_a_resolver_of_the_office_is_not_exempt_on_the_next_network(
    netlink: Netlink, index: int, machine: NamespaceMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The DHCP client replaces resolv.conf, so the helper asks for a restart to learn the new ones."""
    path = tmp_path / "resolv.conf"
    monkeypatch.setattr("wesher.warden.resolvers.RESOLV_CONF", str(path))
    machine.ip(*LAN, "address add 192.168.7.9/24 dev lan")
    link = make_link(netlink, index, NET, "192.168.7.20", accepted=["192.168.7.0/24"])
    path.write_text("nameserver 192.168.7.20\n")

    def find_exit(resolver: str) -> str:
        repair(link, ip_address("10.1.2.1"), [])
        return str(ip("route", "get", resolver, "ipproto", "udp", "dport", "53")[0]["dev"])

    with path.open() as file:
        link.host.resolv_conf = file.fileno()
        assert (find_exit("192.168.7.20"), find_exit("192.168.7.21")) == ("lan", NAME)
        path.unlink()
        path.write_text("nameserver 192.168.7.20\n")  # a renewal
        assert (find_exit("192.168.7.20"), find_exit("192.168.7.21")) == ("lan", NAME)
        assert not link.host.has_lost_resolvers

        machine.ip("address flush dev lan")
        link.check()
        machine.ip("address add 192.168.7.9/24 dev lan", "route add default via 192.168.7.1 proto dhcp")
        assert (find_exit("192.168.7.20"), find_exit("192.168.7.1")) == (NAME, "lan")
        assert link.host.has_lost_resolvers


def test_the_routes_of_release_1_0_leave_the_main_table_without_a_gap(
    link: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """That release had no rules for a subnet that the host is inside."""
    subnet = ip_network(ACCEPTED[overlay[0].version][0])
    mark = f"proto kernel ssthresh {instance_number(NAME)}"
    machine.ip(*LAN, f"route add {'0.0.0.0/0' if subnet.version == 4 else '::/0'} dev lan")
    machine.ip(
        f"route add {subnet} dev lan table 5789 metric 4240 {mark}",
        f"route add {subnet} dev {NAME} metric 4241",
        f"route add unreachable {subnet} metric 4242 {mark}",
    )
    later = make_link(netlink, index, overlay[0], accepted=[str(subnet)], inside=[str(subnet)])
    original_change = Netlink.change

    def change_and_look(*arguments: Any, **options: Any) -> None:
        original_change(*arguments, **options)
        assert get_outgoing_link(subnet[5]) in (NAME, None)

    with patch.object(Netlink, "change", change_and_look):
        block_subnets(netlink, later.pinned)
        unblock_addresses(netlink, NAME, kept=later.pinned)
        remove_former_subnets(netlink, later.pinned, index)
    rows = ip(f"-{subnet.version}", "route", "show", "table", "all", str(subnet))
    assert [row["table"] for row in rows] == [str(SUBNET_TABLE)]


def test_another_mesh_keeps_its_nodes_inside_an_accepted_network(
    accepting: Link, netlink: Netlink, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    other_net, rest = ip_network(ACCEPTED[overlay[0].version][0]).subnets()
    machine.start_wireguard("wgother")
    other_link = links.find_link(netlink, "wgother")
    assert other_link is not None
    other = open_link(netlink, pinned("wgother", other_net), other_link.index)
    repair(other, other_net[1], [other_net[2]])

    repair(accepting, overlay[1][0], [])
    assert ("wgother", NAME) == (get_outgoing_link(other_net[2]), get_outgoing_link(rest[2]))


def test_a_known_node_keeps_its_address_against_a_host_route_that_came_while_no_helper_ran(
    link: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    own_address, peer, *_ = overlay[1]
    repair(link, own_address, [peer])
    link.route([])
    machine.ip(*LAN, f"route prepend {peer} dev lan proto dhcp")

    later = make_link(netlink, index, overlay[0])
    later.check()
    assert get_outgoing_link(peer) is None
    assert not is_local_address(later.host.surroundings(), peer, is_blocked=peer in later.blocked)
    later.route([peer])
    assert NAME == get_outgoing_link(peer)


def test_an_infinite_lease_is_not_a_network_that_the_administrator_has_configured(
    netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """Or else it would take the addresses of known nodes. systemd-networkd and NetworkManager add such a route."""
    link = make_link(netlink, index, NET)
    machine.ip(*LAN, "address add 10.1.2.77/24 dev lan", "route add default via 10.1.2.254 proto dhcp src 10.1.2.77")
    assert not is_local_address(link.host.surroundings(), ip_address("10.1.2.3"), is_blocked=True)
    machine.ip("address add 10.1.3.77/24 dev lan")
    assert is_local_address(link.host.surroundings(), ip_address("10.1.3.3"), is_blocked=True)


def test_a_lease_without_any_sign_is_recognised_by_its_link(
    netlink: Netlink, index: int, machine: NamespaceMachine
) -> None:
    """udhcpc adds its lease as the administrator would. Next to a lease with a lifetime, the rest is configured."""
    link = make_link(netlink, index, NET)
    link.host.dhcp_links = ["lan"]
    machine.ip(*LAN, "address add 10.1.2.77/24 dev lan", "address add 10.1.3.77/24 dev far")
    assert not is_local_address(link.host.surroundings(), ip_address("10.1.2.3"), is_blocked=True)
    assert is_local_address(link.host.surroundings(), ip_address("10.1.3.3"), is_blocked=True)
    machine.ip("address add 192.168.1.77/24 dev lan valid_lft 600 preferred_lft 600")
    assert is_local_address(link.host.surroundings(), ip_address("10.1.2.3"), is_blocked=True)


def test_no_member_gets_an_address_in_an_accepted_network(
    accepting: Link, overlay: tuple[Network, list[Address]]
) -> None:
    """Otherwise the member would take this address from the network."""
    _, inside, single, _ = map(ip_network, ACCEPTED[overlay[0].version])
    around = accepting.host.surroundings()
    addresses = inside[7], single[0], overlay[1][1]
    assert [is_local_address(around, address, is_blocked=True) for address in addresses] == [True, True, False]


def test_an_accepted_address_that_had_a_tunnel_before_is_opened(
    netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], link: Link
) -> None:
    """A member had this address in an earlier run. The next run accepts it as a network of one address."""
    peer = overlay[1][1]
    link.route([peer])
    link.route([])
    later = make_link(netlink, index, overlay[0], accepted=[str(peer)], inside=[str(peer)])
    later.check()
    assert get_outgoing_link(peer) is None
    assert [peer] == list(later.blocked)
    later.assign(overlay[1][0])
    later.unblock([peer])  # the helper's check does this, because a configured network covers the address
    assert get_outgoing_link(peer) == NAME
    later.route([])
    assert [] == later.check()
    assert get_outgoing_link(peer) == NAME


def test_a_link_of_the_administrator_loses_its_routes_to_networks(
    netlink: Netlink, index: int, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """The kernel removes them only with the link, or with its last IPv4 address."""
    link = make_link(netlink, index, overlay[0], keep=True, accepted=ACCEPTED[overlay[0].version])
    repair(link, overlay[1][0], [])
    machine.ip(f"address add 192.0.2.1/32 dev {NAME}")
    link.delete()
    link.unblock_all()
    assert set() == network_routes()


def test_the_next_start_removes_only_networks_that_are_not_accepted_any_more(
    accepting: Link, netlink: Netlink, index: int, overlay: tuple[Network, list[Address]]
) -> None:
    """The others stay closed all the time, so no packet leaves in clear during a restart. The next start may get the
    link of the last one."""
    networks, peer = ACCEPTED[overlay[0].version], overlay[1][1]
    accepting.route([peer])
    for kept in (networks, networks[:2], networks[1:2], ()):
        later = make_link(netlink, index, overlay[0], accepted=kept)
        unblock_addresses(netlink, NAME, kept=later.pinned)
        remove_former_subnets(netlink, later.pinned, index)
        assert expected_routes(kept) == network_routes()
        assert [] == later.check()
        assert {str(peer)} <= routes()


def test_two_instances_can_accept_the_same_network(
    accepting: Link, netlink: Netlink, overlay: tuple[Network, list[Address]], machine: NamespaceMachine
) -> None:
    """One of them gets the packets. If it ends, the other one does."""
    machine.start_wireguard("wgother")
    other_link = links.find_link(netlink, "wgother")
    assert other_link is not None
    options = replace(accepting.pinned, interface="wgother")
    other = open_link(netlink, options, other_link.index)
    host = ip_network(ACCEPTED[overlay[0].version][0])[5]
    repair(accepting, overlay[1][0], [])
    repair(other, overlay[1][1], [])
    first = get_outgoing_link(host)
    for _ in range(3):
        assert [] == accepting.check() + other.check()
        assert first == get_outgoing_link(host)
    ended, running = (other, accepting) if first == "wgother" else (accepting, other)
    ended.delete()
    ended.unblock_all()
    running.check()
    assert get_outgoing_link(host) == running.pinned.interface
    running.delete()
    assert get_outgoing_link(host) is None
