"""Another node's guests in the table of --allow, in the real kernel."""

from __future__ import annotations

import socket
from dataclasses import replace
from ipaddress import IPv4Network

import pytest

from privhelper.access import commit
from privhelper.netlink import Netlink, connect
from tests.contract.test_access_table import GOSSIP_PORT, Bench, bench, carries
from tests.lab.namespaces import inside
from wesher.common.config.guests import MAX_GUESTS, GuestAddress, parse_guests
from wesher.common.config.options import MAX_ACCESS_RULES
from wesher.common.host import nftables as nft
from wesher.common.wire.limits import MAX_ACCEPTED_ROUTES
from wesher.launcher.firewall import access_table
from wesher.launcher.firewall.access_names import name_table
from wesher.warden.options import AcceptedSubnet

__all__ = ["bench"]

pytestmark = [pytest.mark.root, pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)]

NET, ANNA, BOB = IPv4Network("172.27.0.0/24"), "172.27.0.2", "172.27.0.3"
USUAL_WMEM_MAX_BYTES = 212992


def admit(bench: Bench, guests: str = f"anna={ANNA}") -> None:
    bench.pinned = replace(bench.pinned, accept_routes=(AcceptedSubnet(NET, ("other1",)),))
    bench.guests = parse_guests(guests)
    bench.others.inside.ip(*(f"address replace {one} dev cable" for one in (ANNA, BOB)))
    bench.host.inside.ip(f"route replace {NET} dev wg9")


def test_a_guest_reaches_its_own_ports_and_not_those_that_are_open_to_every_node(bench: Bench) -> None:
    admit(bench)
    bench.start_with("anna+bob+web1:22,a*:80,web1:443", "web1", "other1")
    for source, allowed in {ANNA: {22, 80}, BOB: set(), "other1": {GOSSIP_PORT, 51820}}.items():
        assert {port for port in (22, 80, 443, GOSSIP_PORT, 51820) if bench.arrives(source, port)} == allowed, source


def test_guests_come_and_go_without_a_change_to_the_sets_of_nodes(bench: Bench) -> None:
    bench.start_with("web1:22", "web1")
    before = bench.list_access_table()
    admit(bench, f"anna={ANNA},bob={BOB}")
    bench.start("anna+web1+bob:22,anna:80")
    assert all(bench.arrives(source, 22) for source in ("web1", ANNA, BOB))
    bench.guests, bench.pinned = (), replace(bench.pinned, accept_routes=())
    bench.start("web1:22")
    assert bench.list_access_table() == before


def test_a_guest_that_is_dropped_loses_its_open_connections_even_if_a_rule_still_matches(bench: Bench) -> None:
    admit(bench, f"anna={ANNA},bob={BOB}")
    bench.start("*:22")
    client = bench.open(bench.others, socket.SOCK_STREAM, BOB)
    server = bench.connect(client, bench.open(bench.host, socket.SOCK_STREAM, bench.locate("db1"), 22))
    assert carries(client, server)
    admit(bench)
    bench.start("*:22")
    assert (carries(client, server), bench.arrives(ANNA, 22)) == (False, True)


@pytest.mark.covers("T-95")
def test_a_tunnel_does_not_admit_the_guests_that_this_node_serves(bench: Bench) -> None:
    admit(bench)
    bench.pinned = replace(bench.pinned, accept_routes=())
    bench.start("anna")
    assert not bench.arrives(ANNA, 22)


@pytest.mark.covers("T-95")
@pytest.mark.parametrize("interface", ["eth1", "docker0"])
def test_nobody_outside_the_tunnels_can_use_the_address_of_a_guest(bench: Bench, interface: str) -> None:
    bench.attach_stranger(interface)
    admit(bench)
    bench.host.run("sysctl", "-q", "net.ipv4.conf.all.rp_filter=0", f"net.ipv4.conf.{interface}.rp_filter=0")
    bench.add_address(bench.container, ANNA, "lo")
    targets = ("172.17.0.1", bench.locate("db1"))
    assert all(bench.arrives_from_outside(target, ANNA) for target in targets)
    bench.start("anna")
    assert not any(bench.arrives_from_outside(target, ANNA) for target in targets)


def test_a_saved_ruleset_with_guests_loads_and_brings_none_of_them_back(bench: Bench) -> None:
    admit(bench, f"anna={ANNA},bob={BOB}")
    bench.start("anna+bob:22+80-89")
    bench.nft("(echo flush ruleset; nft list ruleset) >/run/saved")
    admit(bench)
    bench.start("anna:22")
    bench.nft("nft -f /run/saved")
    assert [bench.arrives(source, 22) for source in (ANNA, BOB)] == [True, False]


def make_guests(count: int, nets: list[IPv4Network]) -> tuple[GuestAddress, ...]:
    """Return guests that are spread over the networks. One for each rule is named `x*`, and the rest `g*`."""
    guests = []
    for number in range(count):
        prefix = "x" if number < MAX_ACCESS_RULES else "g"
        net = nets[number % len(nets)]
        guests.append(GuestAddress(f"{prefix}{number}", net[2 + number // len(nets)]))
    return tuple(guests)


def test_the_largest_table_with_guests_replaces_another(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """No two rules can share their ports or their guests, and each has nearly all of the guests."""
    monkeypatch.setattr(access_table, "_SEND_BUFFER_BYTES", USUAL_WMEM_MAX_BYTES)
    admit(bench)
    nets = [IPv4Network(f"172.27.{number}.0/24") for number in range(MAX_ACCEPTED_ROUTES)]
    bench.pinned = replace(bench.pinned, accept_routes=tuple(map(AcceptedSubnet, nets)))

    for first, guest_count in ((10000, MAX_GUESTS - 1), (20050, MAX_GUESTS)):
        bench.guests = make_guests(guest_count, nets)
        rules = []
        for number in range(MAX_ACCESS_RULES):
            starts = (first + 100 * number + 10 * index for index in range(9))
            ports = "+".join(f"{start}-{start + 5}" for start in starts)
            rules.append(f"g*+x{number}+node{first + number}:{bench.locate('db1')}:{ports}")
        bench.start(",".join(rules))
        assert [bench.arrives(ANNA, first + offset) for offset in (75, 76, 100)] == [True, False, False]
        last = first + 100 * (MAX_ACCESS_RULES - 1)
        bench.others.inside.ip(f"address replace {bench.guests[-16].address} dev cable")
        bench.host.inside.ip(f"route replace {bench.guests[-16].address} dev wg9")
        assert [bench.arrives(str(bench.guests[-16].address), last + offset) for offset in (85, 86)] == [True, False]
        assert bench.list_access_table().count("chain rules_") == 64, "those of the earlier table are gone"


@pytest.mark.parametrize("backwards", [False, True])
def test_release_1_0_0_can_take_over_the_table_of_as_many_rules_as_it_allows(bench: Bench, backwards: bool) -> None:
    """In one transaction, it adopts the table, adds and empties its own chains, and deletes the rest in any order."""
    admit(bench)
    bench.start(",".join(f"anna+web1:{port}" for port in range(1, 17)))
    table = name_table(bench.pinned.interface)
    known = {
        "from_tunnels": (nft.Hook.PREROUTING, -160),
        "to_tunnels": (nft.Hook.POSTROUTING, -160),
        "forged_sources": (nft.Hook.PREROUTING, -450),
        "from_outside": (nft.Hook.PREROUTING, -160),
        "to_overlay_address": (None, 0),
    }

    with inside(bench.host.inside):
        flags = access_table.choose_table_flags(has_store=True)
        if nft.TableFlag.PERSIST in flags:  # then the table can also outlive its socket, as after a failed start
            bench.owner.close()
            bench.owner = bench.stack.enter_context(connect(nft.NETLINK_NETFILTER))

        changes = [nft.add_table(table, flags)]
        for name, (hook, priority) in known.items():
            changes += [nft.add_chain(table, name, hook, priority), nft.flush_chain(table, name)]
        unknown = sorted(nft.read_chain_names(table) - known.keys(), reverse=backwards)
        changes += [nft.delete_chain(table, name) for name in unknown]
        commit(Netlink(bench.owner), changes)
        assert nft.read_chain_names(table) == known.keys()
