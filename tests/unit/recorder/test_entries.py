"""What a reading becomes, and what a question selects."""

from __future__ import annotations

import json
from ipaddress import ip_address

import pytest
from click.testing import CliRunner

from tests.unit.recorder.host import CI, DB1, FIRST_DAY, NET, PHONE, WEB1, WEB2, Host
from wesher.admin.connections import search
from wesher.admin.guests.tunnels import GuestTunnel
from wesher.admin.settings.clients import Client
from wesher.cli.troubleshooting.connections import connections
from wesher.common.connections.entries import DAY_S
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name
from wesher.gateway.roster import Roster
from wesher.recorder.counters import Flow, Stage


def test_an_entry_has_the_name_the_rule_both_times_and_the_count(host: Host) -> None:
    for _ in range(3):
        host.connect(times=2)
        host.wait()
    host.wait()
    (entry,) = host.search().connections
    assert (entry.source, entry.kind, entry.destination, entry.rule) == (Name("web1"), "node", DB1, "web*:5432")
    assert entry.span == (FIRST_DAY, FIRST_DAY + 30, 6)


def test_a_name_and_a_rule_are_those_of_the_time(host: Host) -> None:
    host.connect()
    del host.names[WEB1]
    host.settings["allow"] = "ci:22"
    host.wait()
    host.names[WEB1] = "ci2"
    host.connect(is_admitted=False)
    entries = host.search().connections
    assert [(str(entry.source), entry.rule) for entry in entries] == [("web1", "web*:5432"), ("ci2", "")]


def test_both_addresses_of_a_guest_with_two_hubs_have_its_name(host: Host) -> None:
    host.settings["guests"] = f"bob-phone={PHONE},bob-phone={PHONE + 1024}"
    host.connect(PHONE, 443)
    host.connect(PHONE + 1024, 443)
    entries = host.search(sources=(Name("bob-phone"),)).connections
    assert [(entry.source, entry.kind, entry.rule) for entry in entries] == [
        (Name("bob-phone"), "guest", "bob-phone:443")
    ] * 2
    assert search.describe_address("wesher", PHONE + 1024) == "bob-phone (guest)"


def test_an_address_that_changes_hands_within_a_reading_counts_for_everybody(host: Host) -> None:
    host.connect()
    host.names[WEB1] = "web7"
    assert host.summarize(sources=(Name("web7"),)) == {(str(WEB1), 5432, True, 1)}


def test_so_does_a_guest_that_has_come_and_gone_within_a_reading(host: Host) -> None:
    host.connect(PHONE, 443)
    host.connect(PHONE + 1, 443, is_admitted=False)
    assert host.summarize(sources=(Name("bob-phone"),)) == {(str(PHONE), 443, True, 1)}


def test_a_rule_that_has_come_and_gone_within_a_reading_loses_no_count(host: Host) -> None:
    host.connect(CI, 22)
    host.connect(CI, 22, is_admitted=False, times=2)
    assert host.summarize() == {("ci", 22, True, 1), ("ci", 22, False, 2)}


def test_a_packet_that_only_the_first_chain_has_counted_is_not_a_refusal(host: Host) -> None:
    host.connect(times=100)
    host.kernel.get_tally(Stage.ATTEMPTED).counts[Flow(WEB1, DB1, 6, 5432)] += 1
    host.settings["allow"] += ",ci:22"
    assert host.summarize() == {("web1", 5432, True, 100)}


@pytest.mark.parametrize(
    ("question", "ports"),
    [
        ({"sources": (Name("web*"),)}, {22, 5432}),
        ({"sources": (), "addresses": (CI,)}, {80}),
        ({"sources": ()}, set()),
        ({"port": 22, "protocol": 6}, {22}),
        ({"port": 22, "protocol": 17}, set()),
        ({"destination": WEB1}, set()),
    ],
)
def test_every_question_gets_its_entries_and_the_gaps_that_concern_all(
    host: Host, question: dict[str, object], ports: set[int]
) -> None:
    host.connect()
    host.connect(WEB2, 22, is_admitted=False)
    host.connect(CI, 80, is_admitted=False)
    assert {port for _, port, _, _ in host.summarize(**question)} == ports
    assert host.list_reasons(since=FIRST_DAY - 1, **question) == ["start"]


def test_a_hub_records_each_visit_with_its_public_address(host: Host) -> None:
    host.roster = Roster(guests=((Name("bob-phone"), PHONE),))
    tunnel = GuestTunnel("[2001:db8::7%eth0]:4000", last_handshake_s=1, allowed_ips=f"{PHONE}/32", received_bytes=0)
    for received_bytes, pause_s in ((1, 10), (2, 10), (2, 600), (3, 10)):
        host.tunnels = {"key": tunnel._replace(received_bytes=received_bytes)}
        host.wait(pause_s)
    visits = [(visit.first - FIRST_DAY, visit.last - FIRST_DAY, visit.endpoint) for visit in host.search().visits]
    assert visits == [(0, 20, ip_address("2001:db8::7")), (620, 630, ip_address("2001:db8::7"))]


@pytest.mark.parametrize("name", ["a\nb", "\x1b[2Jx", '1 2 3 Gap {"a":1}', "\u202eb", "$(id)", "a\udcffb"])
def test_a_hostile_name_stays_text(host: Host, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    host.names[CI] = name
    host.wait()
    host.connect(CI, 22, is_admitted=False)
    host.wait()
    (line,) = capsys.readouterr().out.splitlines()
    assert (line.isprintable(), json.loads(line)["source"]) == (True, name)

    excerpt = host.search()
    assert ([entry.source for entry in excerpt.connections], excerpt.gaps) == ([Name(name)], ())
    _, row, *_ = lines = CliRunner().invoke(connections, ["--since", "0h"]).output.split("\n")
    assert ("refused" in row, all(map(str.isprintable, lines))) == (True, True)


@pytest.mark.parametrize(
    "words",
    ["--since yesterday", "--since 2999-01-01", "--to db1", "--to :0", "--to :1-9", "--from @bob", "--from a*b"],
)
@pytest.mark.usefixtures("host")
def test_a_bad_question_is_an_error_and_not_an_empty_answer(words: str) -> None:
    done = CliRunner().invoke(connections, words.split())
    assert (done.exit_code, "No such connection" in done.output) == (2, False)


def test_whois_names_whoever_has_an_address_or_had_it_last(host: Host) -> None:
    host.connect()
    assert search.describe_address("wesher", WEB1) == "web1 (node)"
    del host.names[WEB1]
    assert search.describe_address("wesher", WEB1).startswith("web1 (former node, last seen ")
    with pytest.raises(CommandError, match="no node or guest"):
        search.describe_address("wesher", NET[99])


def test_why_only_mentions_a_recent_refusal(host: Host) -> None:
    host.connect(CI, 22, is_admitted=False)
    host.wait()
    assert ["refused ci" in line for line in search.describe_recent_refusal("wgoverlay", "ci")] == [True]
    assert search.describe_recent_refusal("wgoverlay", "web1") == []
    host.wait(3601)
    assert search.describe_recent_refusal("wgoverlay", "ci") == []


# --- Unused rules


@pytest.fixture
def clients(monkeypatch: pytest.MonkeyPatch) -> list[Client]:
    """The open TCP connections."""
    clients: list[Client] = []
    monkeypatch.setattr(search, "list_clients", lambda: clients)
    monkeypatch.setattr(search, "list_tracked_clients", list)
    return clients


def list_unused() -> list[str]:
    answer = search.list_rule_uses("wesher")
    return [use.rule for use in answer.uses if answer.is_unused(use)]


def test_a_rule_is_unused_after_30_days_in_force_without_a_connection(host: Host, clients: list[Client]) -> None:
    host.wait(DAY_S)
    host.connect()
    host.settings["allow"] += ",web1:5432+80"
    host.wait()
    host.wait(29 * DAY_S - 11)
    assert list_unused() == []
    host.wait(1)
    assert list_unused() == ["bob-phone:443"]
    host.wait(5 * DAY_S)
    assert len(list_unused()) == 3

    clients.append(Client(WEB2, DB1, 5432))
    assert "web*:5432" not in list_unused()


@pytest.mark.usefixtures("clients")
def test_no_rule_is_unused_across_a_gap_unless_that_only_hides_refusals(host: Host) -> None:
    host.wait(31 * DAY_S)
    host.kernel.get_tally(Stage.ATTEMPTED).overflowed.add(CI)
    assert len(list_unused()) == 2
    host.cut_power()
    assert list_unused() == []
    host.boot()
    host.wait(29 * DAY_S)
    assert list_unused() == []
