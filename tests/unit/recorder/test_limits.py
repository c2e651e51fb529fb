"""The record stays within its bounds, and says so when it has met one."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.unit.recorder.host import CI, FIRST_DAY, WEB2, Host
from wesher.admin.connections import files, search
from wesher.common.connections.entries import (
    DAY_S,
    MAX_SENT_ENTRIES,
    MAX_TIME,
    Connection,
    Excerpt,
    Gap,
    SearchRecord,
    Visit,
)
from wesher.common.output.messages import CommandError
from wesher.common.rpc import protocol
from wesher.common.wording.text import Name
from wesher.recorder.ledger import MAX_ADMITTED_PER_HOUR, MAX_REFUSED_PER_HOUR


def test_an_idle_node_writes_nothing(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.syncs = 0
    for _ in range(100):
        host.wait(1800)
    assert (host.syncs, capsys.readouterr().out) == (0, "")


def test_a_busy_source_takes_a_line_an_hour(host: Host) -> None:
    for _ in range(2 * 360):
        host.connect(times=50)
        host.wait()
    (day,) = host.directory.glob("*.log")
    assert (len(day.read_text().splitlines()), host.summarize()) == (4, {("web1", 5432, True, 36_000)})


def test_a_scan_pushes_nothing_else_out(host: Host) -> None:
    for port in range(1, 1000):
        host.connect(CI, port, is_admitted=False)
    host.wait()
    host.connect(CI, 5000)
    host.connect(WEB2, 22, is_admitted=False)
    entries = host.summarize()
    assert (len(entries), {("ci", 5000, True, 1), ("web2", 22, False, 1)} < entries) == (MAX_REFUSED_PER_HOUR + 2, True)
    assert (host.list_reasons(), host.list_reasons(sources=(Name("web2"),))) == (["refusals"], [])

    host.wait(3600)
    host.connect(CI, 6000, is_admitted=False)
    assert ("ci", 6000, False, 1) in host.summarize()


def test_made_up_addresses_share_one_quota(host: Host) -> None:
    for number in range(200):
        host.connect(ip_address("192.168.7.0") + number, 22, is_admitted=False)
    assert (len(host.summarize()), host.list_reasons()) == (MAX_REFUSED_PER_HOUR, ["refusals"])


def test_too_many_admitted_connections_leave_a_gap_that_may_hide_one(host: Host) -> None:
    for port in range(1, MAX_ADMITTED_PER_HOUR + 2):
        host.connect(port=port)
    (gap,) = host.search(port=MAX_ADMITTED_PER_HOUR + 1).gaps
    assert (gap.source, gap.reason, gap.may_hide_admissions) == (Name("web1"), "overflow", True)


def test_an_admitted_scan_hides_no_connection_that_carries_data_and_none_after_it(host: Host) -> None:
    for port in range(1, 2 * MAX_ADMITTED_PER_HOUR):
        host.connect(port=port)
    host.connect(port=5432, has_data=True)
    host.wait()
    assert host.summarize(port=5432) == {("web1", 5432, True, 1)}

    host.wait(1)
    since = host.now + 1
    host.connect(port=8080)
    host.wait()
    assert (host.summarize(port=8080), host.list_reasons(since=since)) == ({("web1", 8080, True, 1)}, [])


def test_a_scan_that_never_ends_gets_no_more_than_its_quota_for_each_hour(host: Host) -> None:
    for minute in range(60):
        for port in range(1, 41):
            host.connect(CI, 100 * minute + port, is_admitted=False)
        host.wait(60)
    assert MAX_REFUSED_PER_HOUR < len(host.summarize()) <= 2 * MAX_REFUSED_PER_HOUR


def test_a_day_has_a_size_of_which_refusals_get_half_and_probes_three_quarters(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_DAY_BYTES", 8000)
    tiers = (({"is_admitted": False}, 4000), ({}, 6000), ({"has_data": True}, 8000))
    for number, (tier, size) in enumerate(tiers, start=1):
        for port in range(100 * number, 100 * number + 30):
            host.connect(CI, port, **tier)
            host.wait()
        assert set(host.list_reasons()) == ({"refusals"} if number == 1 else {"refusals", "full"})
        (day,) = host.directory.glob("*.log")
        assert size < day.stat().st_size < size + 500


@pytest.mark.parametrize("is_always_on", [True, False], ids=["a server", "a laptop that never runs for an hour"])
def test_old_days_are_deleted_and_become_a_gap(host: Host, is_always_on: bool) -> None:
    for day in range(33):
        host.connect(port=1 + day)
        host.wait()
        if not is_always_on:
            host.shut_down()
        host.wait(DAY_S)
        if not is_always_on:
            host.boot()
    assert len(list(host.directory.glob("*.log"))) == 30
    assert [(gap.reason, gap.last) for gap in host.search().gaps] == [("start", FIRST_DAY + 3 * DAY_S)]
    assert host.list_reasons(since=host.now - 30 * DAY_S) == []


def test_the_age_can_be_set(host: Host) -> None:
    host.settings["keep-connections"] = "90d"
    host.connect()
    host.shut_down()
    host.boot()
    host.wait(90 * DAY_S)
    assert host.summarize() == {("web1", 5432, True, 1)}


def test_the_longest_answer_fits_into_a_message_and_says_that_it_was_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    address = ip_address(":".join(["abcd"] * 8))
    fields = {"first": MAX_TIME, "last": MAX_TIME, "count": 1 << 40, "source": Name("x" * 63), "address": address}
    connection = Connection(**fields, kind="guest", destination=address, protocol=6, is_admitted=True, rule="x" * 200)
    entries = (connection, Visit(**fields, endpoint=address), Gap(**fields, reason="overflow"))
    connections, visits, gaps = ((entry,) * (MAX_SENT_ENTRIES + 1) for entry in entries)
    monkeypatch.setattr(search, "search", lambda *_: Excerpt(connections=connections, visits=visits, gaps=gaps))

    answer = search.search_for_owner("wesher", SearchRecord(since=0))
    assert (answer.gaps[0].reason, len(protocol.encode(answer)) < protocol.MAX_BYTES) == ("results", True)


def test_root_follows_no_link_in_the_directory(host: Host) -> None:
    (host.directory / "2200-01-01.log").symlink_to(host.directory / "coverage.json")
    with pytest.raises(CommandError, match="cannot read"):
        host.search()
