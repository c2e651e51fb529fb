"""The recorder's table in the real kernel, around the real table of access rules."""

from __future__ import annotations

import errno
import socket
from collections import Counter
from dataclasses import dataclass
from ipaddress import ip_address, ip_network

import pytest

from privhelper.netlink import connect
from tests.contract.test_access_table import GOSSIP_PORT, MAC, RULES, Bench, bench, carries
from tests.lab.namespaces import inside
from wesher.admin.connections.identities import Identities
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.common.connections.entries import Connection, Gap
from wesher.common.host.netfilter import NETLINK_NETFILTER
from wesher.common.policy.policy import Policy
from wesher.recorder.counters import MAX_FLOWS_PER_SOURCE, Counters, Scope, Stage
from wesher.recorder.reading import list_connections

__all__ = ["bench"]

pytestmark = pytest.mark.root

NAMES = ("web1", "admin1", "backup1", "other1")
TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
only_ipv4 = pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)


@dataclass
class Watch:
    bench: Bench
    scope: Scope
    owner: socket.socket
    counters: Counters

    @classmethod
    def start(cls, bench: Bench, **scope: object) -> Watch:
        bench.start_with(RULES, *NAMES)
        with inside(bench.host.inside):
            owner = bench.stack.enter_context(connect(NETLINK_NETFILTER))
        base = Scope("wg9", bench.pinned.overlay_net, GOSSIP_PORT, 51820)
        watch = cls(bench, base._replace(**scope), owner, Counters(owner, "wesher@lab"))
        assert watch.read() == []
        return watch

    def read(self) -> list[Connection | Gap]:
        nodes = {ip_address(self.bench.locate(name)): name for name in NAMES}
        identities = Identities(self.scope.net, Policy.parse(RULES), nodes)
        with inside(self.bench.host.inside):
            tallies = self.counters.read(self.scope)
            self.counters.discard()
        return list(list_connections(tallies, identities, identities))

    def summarize(self) -> dict[tuple[str, int, int, bool], int]:
        """Return the counts by source, protocol, port and verdict."""
        return {
            (str(entry.source or entry.address), entry.protocol, entry.port, entry.is_admitted): entry.count
            for entry in self.read()
        }


def send(bench: Bench, name: str, ports: range) -> None:
    with bench.open(bench.others, socket.SOCK_DGRAM, bench.locate(name)) as sender:
        for port in ports:
            sender.sendto(b"x", (bench.locate("db1"), port))


def test_the_record_has_the_verdicts_of_the_rules_which_are_the_same_with_it(bench: Bench) -> None:
    probes = [(name, port) for name in NAMES for port in (22, 5432)]
    bench.start_with(RULES, *NAMES)
    verdicts = {probe: bench.arrives(*probe) for probe in probes}
    assert Counter(verdicts.values()) == {True: 4, False: 4}

    watch = Watch.start(bench)
    assert {probe: bench.arrives(*probe) for probe in probes} == verdicts
    assert {probe: bench.is_answered(*probe) for probe in probes} == verdicts
    assert bench.is_answered("web1", 5432)

    expected = {(name, protocol, port, verdicts[name, port]): 1 for name, port in probes for protocol in (TCP, UDP)}
    assert watch.summarize() == expected | {("web1", TCP, 5432, True): 2}
    assert watch.read() == []


def test_own_traffic_pings_and_replies_are_not_recorded_and_leave_the_table_alone(bench: Bench) -> None:
    watch = Watch.start(bench)
    table = bench.nft("nft list ruleset | grep 'set active'")
    assert bench.arrives("other1", GOSSIP_PORT)
    assert bench.others.ping(bench.locate("db1"))
    client = bench.open(bench.host, socket.SOCK_STREAM)
    assert carries(client, bench.connect(client, bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1"))))
    assert (watch.read(), bench.nft("nft list ruleset | grep 'set active'")) == ([], table)


def test_a_connection_that_stays_open_is_seen_again_without_being_counted_again(bench: Bench) -> None:
    watch = Watch.start(bench)
    client = bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1"))
    server = bench.connect(client, bench.open(bench.host, socket.SOCK_STREAM, bench.locate("db1"), 5432))
    assert [(entry.count, entry.rule) for entry in watch.read()] == [(1, "web*:5432")]
    assert carries(client, server)
    assert watch.summarize() == {("web1", TCP, 5432, True): 0}


@only_ipv4
def test_a_repeated_syn_does_not_make_a_probe_look_like_a_connection_in_use(bench: Bench) -> None:
    watch = Watch.start(bench)
    bench.nft("nft 'add table ip mute; add chain ip mute out { type filter hook output priority 0; policy drop; }'")
    with bench.open(bench.others, socket.SOCK_STREAM, bench.locate("web1")) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_SYNCNT, 1)
        client.settimeout(None)
        assert client.connect_ex((bench.locate("db1"), 5432)) == errno.ETIMEDOUT
    with inside(bench.host.inside):
        tallies = watch.counters.read(watch.scope)
    assert [len(tallies[stage].counts) for stage in (Stage.ADMITTED, Stage.ACTIVE)] == [1, 0]


def test_other_protocols_are_recorded_without_a_port(bench: Bench) -> None:
    watch = Watch.start(bench)
    family = socket.AF_INET if watch.scope.net.version == 4 else socket.AF_INET6
    for name in ("backup1", "web1"):
        with inside(bench.others.inside), socket.socket(family, socket.SOCK_RAW, 253) as raw:
            raw.bind((bench.locate(name), 0))
            raw.sendto(name.encode(), (bench.locate("db1"), 0))
    assert watch.summarize() == {("backup1", 253, 0, True): 1, ("web1", 253, 0, False): 1}


@only_ipv4
def test_a_scan_only_uses_up_its_own_quota_and_hides_no_admitted_connection(bench: Bench) -> None:
    watch = Watch.start(bench)
    send(bench, "web1", range(10000, 10000 + 3 * MAX_FLOWS_PER_SOURCE))
    assert [bench.arrives("web1", 5432), bench.arrives("other1", 22)] == [True, False]

    entries = watch.read()
    connections = [entry for entry in entries if isinstance(entry, Connection)]
    sources = Counter((str(entry.source), entry.is_admitted) for entry in connections)
    assert sources.pop(("web1", False)) in (MAX_FLOWS_PER_SOURCE, MAX_FLOWS_PER_SOURCE + 1)
    assert sources == {("web1", True): 1, ("other1", False): 1}
    assert [(str(gap.source), gap.reason) for gap in entries if isinstance(gap, Gap)] == [("web1", "refusals")]


@only_ipv4
def test_too_many_admitted_flows_pass_and_leave_a_gap(bench: Bench) -> None:
    watch = Watch.start(bench)
    send(bench, "backup1", range(10000, 10000 + 2 * MAX_FLOWS_PER_SOURCE))
    assert bench.arrives("backup1", 22)
    entries = watch.read()
    assert [(str(gap.source), gap.reason) for gap in entries if isinstance(gap, Gap)] == [("backup1", "overflow")]
    assert all(entry.is_admitted for entry in entries if isinstance(entry, Connection))


def test_counts_survive_new_rules_a_flush_a_saved_ruleset_and_a_new_recorder(bench: Bench) -> None:
    watch = Watch.start(bench)
    assert [bench.arrives("web1", 5432), bench.is_answered("web1", 22)] == [True, False]
    bench.start_with("web*:5432+80", *NAMES)
    bench.nft("nft --json list ruleset >/dev/null; nft list ruleset >/run/saved; nft flush ruleset; nft -f /run/saved")
    assert bench.arrives("web1", 5432)

    watch.counters = Counters(watch.owner, "wesher@lab")
    assert watch.summarize() == {("web1", UDP, 5432, True): 2, ("web1", TCP, 22, False): 1}
    assert bench.nft("nft list tables").count("wesher-connections") == 1


@only_ipv4
def test_a_reading_that_was_not_discarded_is_returned_again(bench: Bench) -> None:
    watch = Watch.start(bench)
    assert bench.arrives("web1", 5432)
    with inside(bench.host.inside):
        assert len(watch.counters.read(watch.scope)[Stage.ADMITTED].counts) == 1
    assert watch.summarize() == {("web1", UDP, 5432, True): 1}


@only_ipv4
def test_where_a_guest_goes_through_the_exit_never_reaches_a_set_unless_it_is_a_node(bench: Bench) -> None:
    hub, guest, nas = "172.27.0.1", "172.27.0.2", "192.168.7.5"
    bench.host.inside.ip(
        f"link add {GUESTS_INTERFACE} address {MAC} type veth peer name phone address {MAC} "
        f"netns {bench.container.inside.pid}",
        f"address add {hub}/24 dev {GUESTS_INTERFACE}",
        f"link set {GUESTS_INTERFACE} arp off up",
        "route replace default dev docker9",
    )
    bench.container.inside.ip(
        f"address add {guest}/24 dev phone",
        "link set phone arp off up",
        "route replace default dev phone",
        f"route replace {bench.pinned.overlay_net} dev phone",
    )
    nodes = [ip_address("45.33.0.0") + number for number in range(4000)]
    subnets = [ip_network("192.168.7.0/24")]
    watch = Watch.start(bench, subnets=subnets, name_server=ip_address(hub), public_addresses=nodes)

    private = [("93.184.215.14", 443), ("192.168.1.1", 80), (hub, 53), (bench.locate("web1"), 443)]
    recorded = [(nas, 445), (bench.locate("db1"), GOSSIP_PORT), (hub, 22), (str(nodes[-1]), 5432)]
    with bench.open(bench.container, socket.SOCK_DGRAM, guest) as sender:
        for destination in (*private, *recorded) * 2:
            sender.sendto(b"x", destination)
    assert "93.184" not in bench.nft("nft list ruleset")
    assert {(str(entry.destination), entry.port) for entry in watch.read()} == set(recorded)
