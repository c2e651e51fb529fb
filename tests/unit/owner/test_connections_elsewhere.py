"""`connections` denies nothing that is in another record than the destination's, or in one that is gone."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import TIMED_OUT, FakeHost, make_key
from tests.unit.owner.views.report.reading import parse, read
from wesher.common.admission.encoding import encode_key
from wesher.common.connections.entries import (
    DAY_S,
    Connection,
    Gap,
    RuleUse,
    RuleUses,
    Sighting,
    Surroundings,
)
from wesher.common.wording.text import Name

NOW = int(time.time())
OFFICE = "192.168.7.0/24"
DENIAL = "No such connection was made"


def see(host: FakeHost, *sightings: Sighting, since: int = 0) -> None:
    """Have the host's recorder remember these surroundings."""
    host.surroundings = Surroundings(since=since, sightings=sightings)
    host.routed_since = ((ip_network("172.16.0.0/12"), 0),)


def sight(kind: str, network: object, name: str = "", last: int | None = None) -> Sighting:
    return Sighting(kind=kind, name=Name(name) if name else None, network=ip_network(str(network)), last=last)


def admit(source: str, destination: str, port: int) -> Connection:
    fields: dict[str, Any] = {"first": NOW - 60, "last": NOW, "count": 1, "kind": "node", "protocol": 6}
    return Connection(**fields, source=Name(source), destination=ip_address(destination), port=port, is_admitted=True)


def ask(desk: Desk, options: str) -> tuple[list[tuple[str, str]], set[tuple[str, str]]]:
    """Return the node and the destination of each connection, and the node and the reason of each gap that matters."""
    answer = json.loads(desk.run(f"connections --json {options}").out)
    gaps = {(gap["node"], gap["reason"]) for gap in answer["gaps"] if gap["reason"] != "unrouted"}
    assert (DENIAL in desk.run(f"connections {options}").out) == (not answer["connections"] and not gaps)
    return [(entry["node"], entry["destination"]) for entry in answer["connections"]], gaps


@pytest.fixture
def hosts(desk: Desk) -> list[FakeHost]:
    hosts = desk.own("db1", "gw1", "web1")
    desk.append('["*"]\nallow = ["gw1:22"]')
    desk.succeed("apply")
    for host in hosts:
        see(host)
    see(hosts[0], sight("address", "192.168.7.30"), sight("address", "45.33.2.2"))
    return hosts


def add_exit_guest(desk: Desk, db1: FakeHost) -> None:
    db1.public_addresses = (ip_address("45.33.2.2"),)
    desk.append('["db*"]\nallow = ["bob-*:5432", "bob-*:6379"]')
    desk.succeed(f"guest add bob-mac --via gw1 --exit --endpoint 192.0.2.1 --public-key {encode_key(make_key())}")
    desk.succeed("apply --yes")


# --- Gateways


def test_a_connection_through_a_gateway_is_found_even_if_that_is_none_any_more(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    hosts[1].record = [admit("web1", "192.168.7.30", 80), admit("web1", "192.168.7.20", 631)]
    assert ask(desk, "--to db1:80") == ([("gw1", "192.168.7.30")], set())
    assert ask(desk, "--to db1:631") == ([], set())


@pytest.mark.parametrize(("last", "count"), [(NOW - 30, 1), (NOW - 3600, 0)], ids=["after", "before"])
def test_a_former_address_counts_for_as_long_as_the_node_had_it(
    desk: Desk, hosts: list[FakeHost], last: int, count: int
) -> None:
    see(hosts[0], sight("address", "192.168.7.31", last=last))
    hosts[1].record = [admit("web1", "192.168.7.31", 80)]
    assert ask(desk, "--to db1") == ([("gw1", "192.168.7.31")] * count, set())


def test_only_the_gaps_of_a_gateway_to_the_node_count(desk: Desk, hosts: list[FakeHost]) -> None:
    _, gw1, web1 = hosts
    gw1.record = web1.record = [Gap(first=NOW - 60, last=NOW, reason="interrupted")]
    see(gw1, sight("subnet", OFFICE, last=NOW))
    see(web1, sight("subnet", "192.168.8.0/24"))
    assert ask(desk, "--to db1") == ([], {("gw1", "interrupted")})


def test_a_gateway_that_cannot_be_asked_is_a_gap_and_any_other_node_is_not(desk: Desk, hosts: list[FakeHost]) -> None:
    _, gw1, web1 = hosts
    desk.append(f'["gw*"]\nroutes = ["{OFFICE}"]\n["web*"]\naccept-routes = ["{OFFICE}"]')
    web1.faults[""] = lambda: TIMED_OUT
    assert (ask(desk, "--to db1"), desk.run("connections --to db1").status) == (([], set()), 0)
    gw1.faults[""] = lambda: TIMED_OUT
    assert (ask(desk, "--to db1"), desk.run("connections --to db1").status) == (([], {("gw1", "unreachable")}), 1)


def test_a_node_whose_earlier_addresses_are_unknown_is_a_gap_if_there_is_a_gateway(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    see(hosts[0], sight("address", "192.168.8.30"), since=NOW - 3600)
    assert ask(desk, "--to db1") == ([], set())
    desk.append(f'["gw*"]\nroutes = ["{OFFICE}"]')
    assert (ask(desk, "--to db1"), ask(desk, "--to db1 --since 30m")) == (([], {("db1", "detour")}), ([], set()))

    hosts[0].surroundings = None  # version 1.0.0
    assert ask(desk, "--to db1 --since 30m") == ([], {("db1", "detour")})


def test_a_host_behind_a_gateway_is_not_denied_by_its_address(desk: Desk, hosts: list[FakeHost]) -> None:
    assert ask(desk, "--from 192.168.7.5") == ([], {("*", "masquerade")})
    assert ask(desk, f"--from {hosts[2].address}") == ([], set())


# --- Hubs


def test_a_connection_through_an_exit_is_found_at_the_hub(desk: Desk, hosts: list[FakeHost]) -> None:
    db1, gw1, _ = hosts
    add_exit_guest(desk, db1)
    see(db1)  # as behind a cloud's NAT, so that only the hub knows the address
    db1.public_addresses = ()
    gw1.record = [admit("bob-mac", "45.33.2.2", 5432)]
    assert ask(desk, "--from bob-mac --to db1:5432") == ([("gw1", "45.33.2.2")], set())
    assert ask(desk, "--from bob-mac --to db1:22") == ([], set())


def test_the_exit_of_a_hub_with_version_1_0_0_is_a_gap(desk: Desk, hosts: list[FakeHost]) -> None:
    db1, gw1, _ = hosts
    add_exit_guest(desk, db1)
    gw1.surroundings = None
    for options in ("--to db1", "--to 93.184.215.14", "--from bob-mac"):
        assert ask(desk, options) == ([], {("gw1", "exit")})
    assert ask(desk, "--from web1 --to db1") == ask(desk, f"--to {db1.address}") == ([], set())


def test_a_hubs_exit_says_nothing_about_connections_to_the_hub(desk: Desk, hosts: list[FakeHost]) -> None:
    hosts[1].record = [Gap(first=NOW - 60, last=NOW, reason="exit")]
    assert ask(desk, "--to gw1") == ([], set())


def test_a_former_guest_that_was_added_by_hand_is_not_denied(desk: Desk, hosts: list[FakeHost]) -> None:
    see(hosts[1], sight("guest", "172.31.87.2", "bob-tablet", last=NOW - 60))
    assert ask(desk, "--from 'bob-*' --to db1") == ([], {("gw1", "masquerade")})
    assert ask(desk, "--from web1 --to db1") == ([], set())


def test_a_rule_that_is_used_through_an_exit_is_not_called_unused(desk: Desk, hosts: list[FakeHost]) -> None:
    db1, gw1, _ = hosts
    add_exit_guest(desk, db1)
    db1.rule_uses = RuleUses(now=NOW, uses=tuple(RuleUse(rule=f"bob-*:{port}", idle_since=0) for port in (5432, 6379)))

    def summarize() -> list[str]:
        return read(parse(desk.succeed("report").out), "section[@id='usage']/header/span")

    assert summarize() == ["2 rules unused for 30 days."]
    gw1.record = [admit("bob-mac", "45.33.2.2", 5432)]
    assert summarize() == ["1 rule unused for 30 days."]
    gw1.record = [Gap(first=NOW - DAY_S, last=NOW - DAY_S, reason="interrupted")]
    assert not any("unused for" in text and text[0].isdigit() for text in summarize())


# --- Former nodes


def test_a_removed_node_is_a_gap_for_the_questions_that_it_could_have_answered(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    db1, gw1, web1 = hosts
    address = web1.address
    desk.succeed("revoke --yes web1")
    see(gw1, sight("node", address, "web1", last=NOW - 3600), sight("node", db1.address, "db1"))

    for options in ("--from gw1", "--to '*'", f"--to {address}", "--to 192.168.7.20"):
        assert ask(desk, options) == ([], {("web1", "former")})
    for options in ("--to db1", f"--to {db1.address}"):
        assert ask(desk, options) == ([], set())


def test_a_former_node_that_may_have_been_a_gateway_concerns_every_destination(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    see(hosts[1], sight("node", "10.70.9.9", "office", last=NOW - 3600))
    assert ask(desk, "--to db1") == ([], {("office", "former")})


def test_a_renamed_node_keeps_its_record(desk: Desk, hosts: list[FakeHost]) -> None:
    see(hosts[1], sight("node", hosts[2].address, "db9", last=NOW - 3600))
    assert ask(desk, "") == ask(desk, "--to db1") == ([], set())
    assert ask(desk, "--to 'db*'") == ([], {("db9", "former")})


def test_a_time_that_no_witness_remembers_is_a_gap_once_any_node_has_been_revoked(
    desk: Desk, hosts: list[FakeHost]
) -> None:
    for host in hosts:
        see(host, since=NOW - 3600)
    assert ask(desk, "") == ([], set())
    desk.succeed("revoke --yes web1")
    assert (ask(desk, ""), ask(desk, "--since 30m")) == (([], {("*", "forgotten")}), ([], set()))


def test_a_node_whose_clock_is_a_little_slow_is_asked_about_a_longer_period(desk: Desk, hosts: list[FakeHost]) -> None:
    db1 = hosts[0]
    db1.clock_lag_s = 50
    now = int(time.time())
    db1.record = [replace(admit("gw1", str(db1.address), 22), first=now - 50, last=now - 50)]
    since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now - 10))
    assert ask(desk, f"--to db1 --since {since}") == ([("db1", str(db1.address))], set())
