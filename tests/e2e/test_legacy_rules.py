"""The rules that iptables-legacy has put into the kernel, as wesher reads them back."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_network

import pytest

from tests.lab import Lab
from tests.lab.namespaces import inside
from wesher.common.firewalls.foreign_rules import Packet, is_dropped
from wesher.gateway.foreign_tables import read_legacy_tables
from wesher.gateway.legacy_rules import parse_legacy

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it needs no mesh")]

NETS = {4: ("172.31.87.2", "172.31.87.1", "172.31.0.0/16"), 6: ("fc57::2", "fc57::1", "fc57::/64")}

MAY_ACCEPT_A_QUERY = {
    "-p tcp --dport 653 -j ACCEPT": False,
    "-p udp -m multiport --dports 53,51821 -j ACCEPT": False,
    "-p udp -m multiport --dports 53,600:700 -j ACCEPT": True,
    "-p udp -m multiport ! --dports 53,653 -j ACCEPT": False,
    "-p udp ! --dport 653 -j ACCEPT": False,
    "-p udp --dport 600:700 -j ACCEPT": True,
    "! -p tcp -j DROP; -j ACCEPT": False,
    "-i wesher -j ACCEPT": False,
    "-i wesher+ -j ACCEPT": True,
    "! -i wesher-guests -j ACCEPT": False,
    "-s {net} -d {net} -j ACCEPT": True,
    "! -s {net} -j ACCEPT": False,
    "! -d {net} -j ACCEPT": False,
    "-m conntrack --ctstate DNAT -j ACCEPT": True,
    "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT": False,
    "-m conntrack ! --ctstate NEW -j ACCEPT": False,
    "-m state --state INVALID -j ACCEPT": False,
    "-m mark --mark 7 -j ACCEPT": True,
    "-j accepts": True,
    "-j empty; -j ACCEPT": True,
    "-g empty; -j ACCEPT": False,
    "-j RETURN; -j ACCEPT": False,
    "-p udp; -j ACCEPT": True,
    "-m state --state NEW -m comment --comment why -j REJECT; -j ACCEPT": False,
    "-p udp --sport 5 -j DROP; -j ACCEPT": True,
}
"""Whether a guest's DNS query may get through an INPUT chain with these rules, whose policy is DROP."""


@pytest.mark.parametrize(("version", "program"), [(4, "iptables-legacy"), (6, "ip6tables-legacy")])
def test_a_query_is_dropped_unless_a_rule_may_accept_it(
    make_lab: Callable[[int], Lab], version: int, program: str
) -> None:
    node, (guest, server, net) = make_lab(1).nodes[0], NETS[version]
    source, destination = ip_network(guest), ip_network(server)
    query = Packet(frozenset(["wesher-guests"]), frozenset(), source, destination, "new", "udp", ((653, 653),), True)
    node.run("sh", "-ec", f"{program} -N empty; {program} -N accepts; {program} -A accepts -j ACCEPT")
    node.run(program, "-P", "INPUT", "DROP")
    found = {}
    for rules in MAY_ACCEPT_A_QUERY:
        commands = ["-F INPUT", *(f"-A INPUT {rule}" for rule in rules.format(net=net).split("; "))]
        node.run("sh", "-ec", "; ".join(f"{program} {command}" for command in commands))
        with inside(node.inside):
            chains = parse_legacy(read_legacy_tables(version)["filter"])
        found[rules] = not is_dropped(chains, "INPUT", chains["INPUT"][-1].action, query)
    assert found == MAY_ACCEPT_A_QUERY


def test_a_table_has_not_changed_just_because_packets_have_passed_it(make_lab: Callable[[int], Lab]) -> None:
    node = make_lab(1).nodes[0]
    node.run("iptables-legacy", "-A", "INPUT", "-p", "icmp", "-j", "ACCEPT")
    with inside(node.inside):
        before = read_legacy_tables(4)
    assert node.ping("127.0.0.1")
    with inside(node.inside):
        assert read_legacy_tables(4) == before != {}
