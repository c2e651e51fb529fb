"""Folding the matrix never changes what it says."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.common.policy.oracle import is_open_to
from tests.unit.owner.fake_agent import report_rules
from tests.unit.owner.views.report.company import NET, OFFICE, make_fleet
from wesher.owner.fleet.members import Silence, Verdict
from wesher.owner.views.report.devices import Mesh
from wesher.owner.views.report.matrix import Matrix
from wesher.warden.rules import matches_name

FLEET = make_fleet(5)
ADDRESSES = [one.address for one in FLEET.facts["hub1"].guests]

rules = st.builds(
    "{}{}{}".format,
    st.sampled_from(["*", "anna", "anna*", "WEB1+db*", "hub1", "phone-*"]),
    st.sampled_from(["", "", ":192.168.7.0/25", ":192.168.7.128/25", ":192.168.7.20", ":192.168.0.0/16"]),
    st.sampled_from(["", ":22", ":22+443", ":400-500", ":1-65535"]),
)
settings = st.tuples(
    st.just(["none"]) | st.lists(rules, max_size=4), st.lists(st.sampled_from(["anna-mac", "phone-1"]), unique=True)
)
reaches = st.sampled_from([(NET, OFFICE), (NET,), (ip_network(NET[2]), ip_network(OFFICE[200]))])


def list_targets(mesh: Mesh, matrix: Matrix) -> list[tuple]:
    """Return a node, an address and its row in the matrix: for each node's own address, and for four in the office."""
    targets = [(node, node.address, row) for node, row in matrix.row_of.items()]
    for address in (OFFICE[1], OFFICE[20], OFFICE[129], OFFICE[200]):
        rows = [row for row in matrix.rows if row.subnet and address in row.subnet]
        narrowest = max(rows, key=lambda row: row.subnet.prefixlen)
        targets.append((mesh.nodes["office1"], address, narrowest))
    return targets


@given(st.tuples(*[settings] * 5), st.tuples(reaches, reaches), st.booleans())
def test_every_cell_agrees_with_the_rules_and_the_routes(drawn: tuple, reach: tuple, is_from_file: bool) -> None:
    """A node may know an address by another guest's name, as it does if it has missed a change."""
    facts = {}
    known = {}
    for (name, original), (allow, names) in zip(FLEET.facts.items(), drawn, strict=True):
        known[name] = dict(zip(ADDRESSES, names, strict=False))
        admitted = ",".join(f"{guest}={address}" for address, guest in known[name].items())
        guests = [replace(guest, reach=reach[n], is_from_file=is_from_file) for n, guest in enumerate(original.guests)]
        running = replace(original.running, allow=",".join(allow), guests=admitted)
        facts[name] = replace(original, guests=guests, running=running)
    mesh = Mesh(replace(FLEET, facts=facts))
    matrix = Matrix(mesh)

    targets = list_targets(mesh, matrix)
    assert len(targets) == 9
    for (node, address, row), source, port in product(targets, mesh.devices, (0, 22, 23, 443, 500)):
        rules = facts[node.name].settings_in_force.allow
        name = source.name
        if source.served and source.server is not node and rules:
            name = known[node.name].get(source.address) if is_from_file else "hub1"
        if source.served:
            is_routed = any(address in net for net in source.served.reach)
        else:
            is_routed = address not in OFFICE or name in ("anna", "hub1", "office1")
        host = address if row.subnet else None
        is_open = not rules or any(
            name and matches_name(rule.names, name) and is_open_to(rule, host, port) for rule in rules
        )
        is_shown = any(
            low <= port <= high for low, high in matrix.get_ports(row, matrix.column_of[source]).select("tcp")
        )
        assert is_shown == (is_routed and is_open)


def test_the_guests_network_is_no_destination() -> None:
    assert all(one.subnet.subnet_of(OFFICE) for one in Matrix(Mesh(FLEET)).rows if one.subnet)


def test_the_rights_of_guests_are_unknown_if_their_node_does_not_answer() -> None:
    facts = {name: one for name, one in FLEET.facts.items() if name != "hub1"}
    matrix = Matrix(mesh := Mesh(replace(FLEET, facts=facts, health={})))
    assert {matrix.get_ports(row, matrix.column_of[one]) for row in matrix.rows for one in mesh.guests} == {None}


def test_the_files_rules_are_only_shown_for_the_members_that_confirm_them() -> None:
    fleet = make_fleet(30)
    differing, silent, wide, *matching = fleet.members
    routes = {"WESHER_ACCEPT_ROUTES": "172.27.80.0/22"}
    findings = [
        replace(differing, verdict=Verdict.DIFFERING, drift=["allow"]),
        replace(silent, verdict=Verdict.UNKNOWN, silence=Silence.OFFLINE),
        replace(wide, verdict=Verdict.WIDE_OPEN, drift=["allow"], reported=report_rules(wide.name, routes)),
        *matching,
    ]
    matrix = Matrix(mesh := Mesh(replace(fleet, members=findings)))
    assert [one.name for one in matrix.nodes_with_unknown_rules] == ["web3", differing.name, silent.name]
    assert [all(matrix.row_of[mesh.nodes[one.name]].cells) for one in (wide, matching[0])] == [True, False]
