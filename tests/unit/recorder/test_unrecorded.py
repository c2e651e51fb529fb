"""A search names what the recorder leaves out on purpose, and says what else there was around the node."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from tests.unit.recorder.host import CI, DB1, FIRST_DAY, PHONE, Host
from wesher.admin.connections import search
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.common.connections.entries import DAY_S
from wesher.common.wording.text import Name
from wesher.gateway import roster, state, upkeep
from wesher.gateway.guests import Guest
from wesher.gateway.roster import Roster
from wesher.gateway.rules import Forwarding
from wesher.recorder import surroundings
from wesher.recorder.counters import Flow, Stage

GUESTS = ((Name("bob-phone"), PHONE),)
WEBSITE, PUBLIC = ip_address("93.184.215.14"), ip_address("45.33.2.2")


def visit(host: Host) -> None:
    host.tunnels = {"key": GuestTunnel("192.0.2.7:4000", 1, f"{PHONE}/32", received_bytes=int(host.now))}
    host.wait()


def list_sightings(host: Host, since: float = FIRST_DAY) -> set[tuple[str, str, bool]]:
    """Return the kind of each, its name or else its network, and whether it lasts."""
    sightings = host.search(since=since, with_nodes=True).surroundings.sightings
    return {(seen.kind, str(seen.name or seen.network), seen.last is None) for seen in sightings}


@pytest.mark.parametrize(
    ("question", "reasons"),
    [
        ({}, ["exit"]),
        ({"port": 443}, ["exit"]),
        ({"destination": WEBSITE}, ["exit"]),
        ({"destination": DB1}, []),
        ({"sources": (Name("web1"),)}, []),
        ({"destination": DB1, "port": 53}, ["exempt"]),
        ({"destination": DB1, "port": 7946}, ["exempt"]),
        ({"destination": DB1, "port": 51820, "protocol": 6}, []),
    ],
)
def test_what_is_left_out_is_a_gap_for_the_questions_that_it_concerns(
    host: Host, question: dict[str, object], reasons: list[str]
) -> None:
    host.roster = Roster(guests=GUESTS)
    visit(host)
    host.roster = Roster()
    assert host.list_reasons(**question) == reasons


def test_a_guest_without_an_exit_or_without_a_visit_leaves_no_gap(host: Host) -> None:
    host.roster = Roster(guests=GUESTS, confined=(PHONE,))
    visit(host)
    host.roster = Roster(guests=GUESTS)
    assert host.list_reasons() == []


def test_a_nodes_public_address_is_only_vouched_for_since_the_hub_has_known_it(host: Host) -> None:
    host.roster = Roster(guests=GUESTS)
    visit(host)
    host.roster = Roster(guests=GUESTS, public_addresses=(PUBLIC,))
    for _ in range(3):
        visit(host)
    assert host.list_reasons(destination=PUBLIC) == ["exit"]
    assert host.list_reasons(destination=PUBLIC, since=host.now - 10) == []
    assert host.list_reasons(destinations=(PUBLIC, WEBSITE), since=host.now - 10) == ["exit"]


def test_the_exit_is_no_use_of_the_hubs_own_rules(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "list_clients", list)
    monkeypatch.setattr(search, "list_tracked_clients", list)
    host.roster = Roster(guests=GUESTS, public_addresses=(PUBLIC,))
    host.wait()
    host.kernel.get_tally(Stage.ADMITTED).counts[Flow(PHONE, PUBLIC, 6, 443)] = 1
    visit(host)
    assert [(entry.destination, entry.rule) for entry in host.search().connections] == [(PUBLIC, "")]
    assert {(use.last_used, use.idle_since) for use in search.list_rule_uses("wesher").uses} == {(None, FIRST_DAY)}


def test_the_roster_says_who_can_leave_the_private_networks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(state, "write", lambda _, text: (tmp_path / "roster").write_text(text))
    monkeypatch.setattr(roster, "ROSTER_FILE", str(tmp_path / "roster"))
    lan, public = ip_network("192.168.7.0/24"), ip_network(WEBSITE)
    guests = [
        Guest("plain", "", PHONE, (public,), is_from_file=True),
        Guest("exit", "", PHONE + 1, (), has_exit=True, is_from_file=True),
        Guest("lan", "", PHONE + 2, (lan,)),
        Guest("public", "", PHONE + 3, (lan, public)),
    ]
    upkeep.write_roster(Forwarding(guests=guests))
    written = roster.read_roster()
    assert (written.confined, written.added_by_hand) == ((PHONE, PHONE + 2), (PHONE + 2, PHONE + 3))


def test_the_network_of_a_first_guest_is_a_gap_across_the_restart_that_it_causes(host: Host) -> None:
    assert host.recorder is not None
    host.recorder.stop(takes_reading=False)
    host.recorder = None
    host.roster = Roster(guests=GUESTS, lans=(ip_network("192.168.7.0/24"),), added_by_hand=(PHONE,))
    host.wait()
    host.start_recorder()
    host.wait()
    host.stop_recorder()
    host.wait()
    host.start_recorder()
    assert [(gap.reason, gap.last - FIRST_DAY) for gap in host.search().gaps] == [("reach", 10)]


def test_a_network_that_a_new_guest_reaches_is_a_gap_until_it_is_counted(host: Host) -> None:
    host.roster = Roster(guests=GUESTS, lans=(ip_network("192.168.7.0/24"),))
    host.wait()
    host.wait()
    assert (host.list_reasons(), host.list_reasons(since=host.now)) == (["reach"], [])


def test_former_nodes_addresses_and_subnets_are_remembered_through_a_power_cut(host: Host) -> None:
    host.addresses = [ip_address("192.168.7.30"), ip_address("127.0.0.1"), DB1]
    host.settings["routes"] = "192.168.7.0/24"
    host.shut_down()
    host.boot()
    host.wait(DAY_S)
    del host.names[CI], host.settings["routes"]
    host.addresses = []
    host.wait()
    host.cut_power()
    host.boot()

    lasting = {("node", "web1", True), ("node", "web2", True)}
    ended = {("node", "ci", False), ("address", "192.168.7.30/32", False), ("subnet", "192.168.7.0/24", False)}
    assert list_sightings(host) == lasting | ended
    host.wait()
    assert list_sightings(host, since=host.now) == lasting
    assert {seen.kind for seen in host.search().surroundings.sightings} == {"address", "subnet"}


def test_a_change_of_the_surroundings_does_not_write_the_repeats_early(host: Host) -> None:
    for number in range(20):
        host.names[CI] = f"ci{number}"
        host.connect()
        host.wait()
    (day,) = host.directory.glob("*.log")
    assert len(day.read_text().splitlines()) == 2


def test_what_no_longer_fits_is_no_longer_vouched_for(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(surroundings, "MAX_ENDED_SIGHTINGS", 2)
    for number in range(3):
        host.names[CI] = f"ci{number}"
        host.wait()
    assert host.search().surroundings.since == FIRST_DAY + 10
    assert {name for _, name, is_lasting in list_sightings(host) if not is_lasting} == {"ci0", "ci1"}
