"""Root's aliases, and the names in `mesh`. test_against_a_model.py has them in random histories."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest

from privhelper.bounds import LOOPBACK
from tests.unit.warden.helper_with_fakes import DAY_S, OWN_ADDRESS, OWNED, PINNED, A, B, Helper, line, peer, signed
from wesher.common.config.names import parse_aliases
from wesher.warden.options import AcceptedSubnet
from wesher.warden.rules import HostsVerdict, PeerVerdict

OFFICE = ip_network("192.168.7.0/24")
NAS = ip_address("192.168.7.20")
NAMED = replace(PINNED, extra_suffix="mesh", aliases=parse_aliases(f"wiki=node-a,nas={NAS}"))
OWN = {"self.mesh": OWN_ADDRESS}
OF_A = dict.fromkeys(("node-a.mesh", "wiki", "wiki.mesh"), A.overlay_addr)


def test_a_node_keeps_its_own_line_and_gets_further_ones() -> None:
    helper = Helper(NAMED).configured(A, B)
    assert helper.lines == {line(A), line(B)}
    assert helper.hosts.further == OWN | OF_A | {"node-b.mesh": B.overlay_addr}


def test_with_a_suffix_an_alias_is_written_like_a_node() -> None:
    helper = Helper(replace(NAMED, extra_suffix="", hosts_suffix="lab")).configured(A)
    assert helper.hosts.further == {"wiki.lab": A.overlay_addr}
    helper.stop(is_service=False)
    assert helper.hosts.further == {}


@pytest.mark.parametrize("options", [{"accept_routes": (AcceptedSubnet(OFFICE),)}, {"advertised": (OFFICE,)}])
def test_a_host_only_has_its_name_where_its_subnet_is_routed(options: dict[str, object]) -> None:
    helper = Helper(replace(NAMED, **options)).configured()
    assert helper.hosts.further == OWN | {"nas": NAS, "nas.mesh": NAS}
    helper.stop(is_service=True)
    assert helper.hosts.further == {"nas": NAS, "nas.mesh": NAS}
    assert helper.restarted(NAMED).configured().hosts.further == OWN


def test_further_names_are_held_with_their_node_through_a_boot_and_go_with_it() -> None:
    helper = Helper(NAMED).configured(A)
    helper.drop(A)
    assert helper.rebooted().hosts.further == OF_A
    helper.addressed().wait(3 * DAY_S + 1)
    assert helper.hosts.further == OWN


def test_a_revocation_takes_them_away() -> None:
    helper = Helper(replace(NAMED, owners=OWNED.owners)).configured(signed(A))
    helper.revoke(A.public_key)
    assert helper.hosts.further == OWN


def test_the_alias_of_a_node_in_another_domain_is_held_too() -> None:
    foreign = peer("db.other.example")
    helper = Helper(replace(NAMED, aliases=parse_aliases("wiki=DB.other.example"))).configured(foreign)
    helper.drop(foreign)
    helper.wait(DAY_S)
    assert helper.hosts.further == OWN | dict.fromkeys(("wiki", "wiki.mesh"), foreign.overlay_addr)


@pytest.mark.parametrize("name", ["wiki", "NAS", "wiki.corp.example"])
def test_no_node_takes_an_alias_even_while_that_has_no_address(name: str) -> None:
    helper = Helper(replace(NAMED, node_name="self.corp.example")).configured(peer(name))
    assert (helper.lines, list(helper.hosts.further)) == (set(), ["self.mesh"])
    assert helper.read_names() == {name: HostsVerdict.TAKEN}


@pytest.mark.parametrize("name", ["node-b", "wiki"])
def test_a_node_that_takes_an_address_gets_none_of_its_names_even_before_the_next_write(name: str) -> None:
    helper = Helper(replace(NAMED, static_addresses=True)).configured(A)
    assert helper.set(replace(B, name=name, overlay_addr=A.overlay_addr)) is PeerVerdict.ACCEPTED
    assert helper.hosts.further == OWN


def test_the_shortest_of_several_names_gets_the_one_in_mesh() -> None:
    long, short = peer("db.corp.example", 1), peer("DB", 2)
    helper = Helper(replace(NAMED, node_name="self.corp.example")).configured(long)
    assert helper.hosts.further["db.mesh"] == long.overlay_addr
    assert helper.configured(short).hosts.further["db.mesh"] == short.overlay_addr


def test_the_operators_lines_win_name_by_name() -> None:
    helper = Helper(NAMED)
    helper.hosts.taken = frozenset({"node-a", "wiki.mesh"})
    helper.configured(A)
    assert (helper.lines, helper.hosts.further.keys()) == (set(), {"self.mesh", "node-a.mesh", "wiki"})


def test_this_nodes_own_alias_never_falls_through_to_the_dns() -> None:
    helper = Helper(replace(NAMED, aliases=parse_aliases("wiki=self"))).configured()
    assert helper.addressed().hosts.further["wiki"] == OWN_ADDRESS, "as after each start of an agent"
    helper.stop(is_service=True)
    assert helper.hosts.further == {"wiki": LOOPBACK, "wiki.mesh": LOOPBACK}


def test_further_names_in_a_replaced_file_do_not_cost_their_node_its_tunnel() -> None:
    helper = Helper(NAMED).configured(A)
    helper.hosts.replaced = True
    assert helper.set(A) is PeerVerdict.ACCEPTED
