"""Rules that name a protocol. tests/contract/test_one_answer.py compares them with the kernel."""

from __future__ import annotations

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.fake_hosts import FakeHost


def change_rules(desk: Desk, rules: str) -> None:
    desk.file.write_text(desk.file.read_text().replace('"web1:22+53", "ci1:80"', rules))


@pytest.fixture
def db1(desk: Desk) -> FakeHost:
    *_, db1 = desk.own("web1", "ci1", "db1")
    desk.append('["*"]\nallow = ["db1:22"]\n["db*"]\nallow = ["web1:22+53", "ci1:80"]')
    desk.succeed("apply")
    return db1


def test_plan_and_access_tell_the_protocols_apart(desk: Desk, db1: FakeHost) -> None:
    change_rules(desk, '"web1:22+53/udp", "ci1:53/tcp"')
    screen = desk.succeed("apply").screen
    assert "no longer allows port 53/tcp from web1" in screen
    assert "opens port 53/tcp to ci1" in screen

    answer = desk.succeed("access db1:53").out
    assert "Port 53/tcp of db1 is open to ci1." in answer
    assert "Port 53/udp of db1 is open to web1." in answer
    assert "ci1" not in desk.succeed("access db1:53/udp").out
    assert "Port 22 of db1 is open to web1." in desk.succeed("access db1:22").out


def test_why_takes_tcp_and_says_that_it_cannot_test_udp(desk: Desk, db1: FakeHost) -> None:
    assert "only test TCP" in desk.run("why web1 db1:53/udp").screen
    assert desk.run("why ci1 db1:53/tcp").screen == desk.run("why ci1 db1:53").screen
