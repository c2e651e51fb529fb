"""What the page says about nodes that are broken, silent, old or hostile."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from ipaddress import ip_network
from pathlib import Path
from xml.etree.ElementTree import Element
from zipfile import ZipFile

import pytest

from dist.owner.backend import build_wheel
from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import NET, TIMED_OUT, FakeHost
from tests.unit.owner.views.report import company
from tests.unit.owner.views.report.reading import have_say, list_blamed, parse, read
from wesher.common.rpc.protocol import Applicant, Guest, Member, Refusal, Route
from wesher.common.wording.text import Name
from wesher.owner.views.report.page import render

EVIL = "\"'></title><script>{{ 7 * 7 }}</script><img src=//evil>\u202e\udcff"


def count_paths(page: Element) -> list[str]:
    return [one.partition(",")[0] for one in read(page, "section[@id='paths']/header/span/span")]


@pytest.fixture
def hosts(desk: Desk) -> list[FakeHost]:
    found = desk.own("db1", "web1", "web2")
    desk.append('["*"]\nallow = ["web1:22"]')
    desk.succeed("apply")
    for host in found:
        have_say(host)
    return found


def test_a_tunnel_is_broken_if_either_end_says_so(desk: Desk, hosts: list[FakeHost]) -> None:
    have_say(hosts[0], about="web2", broken="web2")
    page = parse(desk.succeed("report").out)
    assert (list_blamed(page), count_paths(page)) == (["db1 web2"], ["2 direct", "1 broken"])


def test_a_tunnel_that_neither_end_has_tested_is_unknown(desk: Desk, hosts: list[FakeHost]) -> None:
    for host in hosts[1:]:
        have_say(host, broken=None)
    assert count_paths(parse(desk.succeed("report").out)) == ["2 direct", "1 unknown"]


def test_a_dead_node_is_mentioned_once(desk: Desk, hosts: list[FakeHost]) -> None:
    hosts[0].faults[""] = lambda: TIMED_OUT
    for host in hosts[1:]:
        have_say(host, failed="db1", about="db1", broken="db1")
    page = parse(desk.succeed("report").out)
    assert (list_blamed(page), count_paths(page)) == (["db1"], ["1 direct"])
    assert read(page, "section[@id='access']//td[@class='unknown']/../th") == ["db1"]
    assert desk.run("status").screen.count("misses db1") == 1
    assert [one["state"] for one in json.loads(desk.run("status --json").out)["nodes"][1:]] == ["affected"] * 2

    have_say(hosts[1], failed="db1", about="db1 web2")
    assert list_blamed(parse(desk.succeed("report").out)) == ["db1", "web1"]


def test_a_member_that_has_left_is_no_finding_unless_a_node_depends_on_it(desk: Desk, hosts: list[FakeHost]) -> None:
    hosts[0].others = [Member(name=Name("office"), state="left")]
    assert list_blamed(parse(desk.succeed("report").out)) == []
    have_say(hosts[0], about="office")
    assert list_blamed(parse(desk.succeed("report").out)) == ["db1"]


@pytest.mark.parametrize("count", [1, 3])
def test_a_failed_login_alone_does_not_mean_that_a_node_is_down(desk: Desk, hosts: list[FakeHost], count: int) -> None:
    for host in hosts[:count]:
        host.faults[""] = lambda: TIMED_OUT
    page = parse(desk.succeed("report").out)
    unknown = read(page, "section[@id='access']//td[@class='unknown']/../th")
    assert list_blamed(page) == unknown == [" ".join(one.name for one in hosts[:count])]
    assert page.find(".//use[@href='#DOWN']") is None


def test_a_guest_that_was_added_by_hand_needs_attention(desk: Desk, hosts: list[FakeHost]) -> None:
    hosts[1].add_guest_by_hand("stray")
    page = parse(desk.succeed("report").out)
    assert ({*list_blamed(page)}, "stray" in read(page, "section[@id='findings']")[0]) == ({"web1"}, True)


def test_each_device_is_shown_with_all_its_groups(desk: Desk, hosts: list[FakeHost]) -> None:
    desk.append('["@bob"]\nmembers = ["web1", "bob-*"]\n["@staff"]\nmembers = ["web*", "bob-*"]')
    desk.succeed("guest add bob-phone --via db1 --endpoint 45.33.1.1 --public-key " + "B" * 42 + "A=")
    hosts[1].add_guest_by_hand("bob-stray")  # so no rule knows its name

    page = parse(desk.succeed("report").out)
    listed = {entry.split()[0]: re.findall(r"@\w+", entry) for entry in read(page, "section[@id='devices']/div/a")}
    both = ["@bob", "@staff"]
    assert listed == {"db1": [], "web1": both, "web2": ["@staff"], "bob-phone": both, "bob-stray": []}
    assert "@bob, @staff" in read(page, "aside/header[h2='bob-phone']/..")[0]


def test_whatever_a_node_says_stays_text(desk: Desk, hosts: list[FakeHost]) -> None:
    name = Name(EVIL)
    hosts[0].false_facts["guests"] = (
        Guest(name=name, reach=(NET,)),
        Guest(name=Name("web1"), reach=()),
    )
    hosts[0].others = [Member(name=one, state="alive", token=name, relay=name) for one in (name, Name(""), Name("db1"))]
    waiting = Applicant(name=name, public_key=bytes(32), gossip_key=bytes(32))
    have_say(hosts[0], about=EVIL, broken=f"{EVIL} db1", unsigned=EVIL, applicants=(waiting,))
    hosts[1].lie = lambda _: Refusal(text=EVIL)
    page = parse(desk.succeed("report").out)
    assert "<script>{{ 7 * 7 }}" in "".join(page.itertext())
    assert not {"script", "img"} & {one.tag for one in page.iter()}
    assert not [value for one in page.iter() for value in one.attrib.values() if "script" in value]


def write_overlapping_rules(bits: int) -> str:
    """Return one rule for each bit, with eight ports of its own. Each name x<n>-* has a code, whose bits say which of
    the rules it is in, so no two of them have the same rights."""
    if bits == 6:
        codes = list(range(48))
    else:
        codes = []
        for high in range(16):
            codes += [1 << high | 1 << low for low in range(high)]

    rules = []
    for bit in range(bits):
        who = "+".join(f"x{n}-*" for n, code in enumerate(codes) if code >> bit & 1)
        ports = "+".join(str(99 * bit + 2 * k + 1) for k in range(8))
        rules.append(f"{who}:{ports}")
    return ",".join(rules)


@pytest.mark.parametrize("bits", [6, 16], ids=["rules that just fit", "rules that do not"])
def test_one_node_can_neither_blow_up_the_page_nor_crowd_out_the_others(
    desk: Desk, hosts: list[FakeHost], bits: int
) -> None:
    names = [Name(f"x{n}-{'<' * 200}") for n in range(2000)]
    nets = [ip_network((11 << 24) + n) for n in range(2000)]
    hosts[0].others = [Member(name=name, state="failed", subnets=(*nets[:8],)) for name in names]
    hosts[0].false_facts["guests"] = tuple(
        Guest(name=name, reach=(NET, *nets[:8], nets[n // 100])) for n, name in enumerate(names)
    )
    allow = write_overlapping_rules(bits)
    routes = tuple(Route(subnet=net, is_healthy=False) for net in nets)
    have_say(hosts[0], about=" ".join(name.raw for name in names), allow=allow, routes=routes)

    text = desk.succeed("report").out
    page = parse(text)
    assert len(text) < 3_000_000
    assert len(list_blamed(page)) < 10
    assert "web1 web2" in read(page, "td/span[.='22']/../../th")
    assert bool(read(page, "aside[@id='omitted']")) == (bits == 16)


def test_a_large_mesh_folds_into_a_few_cards_and_rows() -> None:
    page = parse("".join(render(company.make_fleet(200))))
    assert list_blamed(page) == ["web3", "db2 backup1", "office2"]
    assert [len(read(page, path)) for path in ("g[@class='card']", "tbody/tr", "thead/tr/th")] == [14, 7, 11]


def test_the_wheel_can_write_a_report(tmp_path: Path) -> None:
    with ZipFile(tmp_path / build_wheel(str(tmp_path))) as wheel:
        wheel.extractall(tmp_path)
    command = sys.executable, company.__file__, "5"
    parse(subprocess.check_output(command, env={"PYTHONPATH": str(tmp_path)}, text=True))
