"""Guests whose access expires. model/ has their histories, and tests/e2e sends their packets."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Any, Final

import pytest

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.fake_hosts import FakeHost, make_key
from tests.unit.owner.fake_system import read_clock
from wesher.common.admission.encoding import encode_key
from wesher.common.host import clock
from wesher.common.rpc.protocol import Refusal, encode
from wesher.owner.process import Outcome

DAY_S: Final = 86400
TODAY: Final = int(datetime(2030, 1, 1, tzinfo=UTC).timestamp())
YESTERDAY: Final = "2029-12-31T00:00:00Z"
TOMORROW: Final = "2030-01-02T00:00:00Z"
NEXT_WEEK: Final = "2030-01-08T00:00:00Z"
NEXT_YEAR: Final = "2031-01-01T00:00:00Z"


@dataclass
class Office:
    desk: Desk
    hub1: FakeHost
    now: int = TODAY

    def add(self, name: str, options: str = "") -> Run:
        return self.desk.run(f"guest add {name} --via hub1 --public-key {encode_key(make_key())} {options}")

    def write_expiry(self, expires: str) -> Run:
        """Change or delete the expiry of the last guest in the file, and trust that."""
        text = re.sub("expires = .*\n", "", self.desk.file.read_text())
        self.desk.file.write_text(f"{text}expires = {expires}\n" if expires else text)
        return self.desk.succeed("trust")

    def list_served(self) -> dict[str, int | None]:
        return {guest.name.raw: guest.expires_at for guest in self.hub1.guests}

    def read_json(self, words: str) -> Any:
        return json.loads(self.desk.run(f"{words} --json").out)


@pytest.fixture
def office(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> Office:
    """carl may reach web1 for a week."""
    desk.network.configurations["hub1"] = "hostname 45.33.1.1\n"
    office = Office(desk, desk.own("hub1", "web1")[0])
    monkeypatch.setattr(clock, "wall", lambda: read_clock(office.now))
    desk.append('["*"]\nallow = ["anna*:22"]\n["web*"]\nallow = ["carl:22+443"]')
    desk.succeed("apply")
    assert office.add("anna-mac").status == 0
    assert office.add("carl", "--expires 7d").status == 0
    return office


def test_guest_add_puts_the_expiry_into_the_file_and_on_the_hub(office: Office) -> None:
    assert f"\nexpires = {NEXT_WEEK}\n" in office.desk.file.read_text()
    assert office.list_served() == {"anna-mac": None, "carl": TODAY + 7 * DAY_S}
    office.desk.succeed("plan")


def test_guest_add_says_when_a_device_will_lose_its_dns(office: Office) -> None:
    assert re.search(f"{TOMORROW}.*DNS", office.add("dora", "--names --expires 24h").screen, re.DOTALL)


@pytest.mark.parametrize("duration", ["7", "0d", "-1d", "1y", "1.5d", "d", "999999d", "2020-01-08"])
def test_a_bad_duration_is_a_usage_error(desk: Desk, duration: str) -> None:
    done = desk.run(f"guest add dora --expires={duration}")
    assert (done.status, "No such option" in done.screen) == (2, False)


def test_every_view_says_expired_once_the_time_has_passed_and_none_calls_it_drift(office: Office) -> None:
    desk = office.desk

    def list_views() -> list[str]:
        return [desk.succeed(words).out for words in ("status", "access --from carl", "report")]

    def read_report_without_usage() -> str:
        """That section lists web1's rules, and the one for carl stays."""
        return re.sub(r'(?s)<section id="usage".*?</section>', "", desk.succeed("report").out)

    assert [(NEXT_WEEK in view, "expired" in view) for view in list_views()] == [(True, False)] * 3
    assert office.read_json("access --from carl")["rules"]
    assert "443" in read_report_without_usage()

    office.now += 7 * DAY_S
    assert ["expired" in view for view in list_views()] == [True] * 3
    assert not office.read_json("access --from carl")["rules"]
    assert "443" not in read_report_without_usage()
    guests = office.read_json("status")["guests"]
    assert [(guest["expires"], guest["expired"]) for guest in guests] == [(None, False), (NEXT_WEEK, True)]
    desk.succeed("plan")


@pytest.mark.parametrize(("expires", "is_extended"), [(NEXT_YEAR, True), ("", True), (TOMORROW, False)])
def test_trust_and_both_plans_show_a_new_expiry_and_point_out_an_extension(
    office: Office, expires: str, is_extended: bool
) -> None:
    desk, old = office.desk, office.desk.directory / "old.toml"
    old.write_text(desk.file.read_text())
    reviewed = office.write_expiry(expires)

    plans = [desk.run("plan"), desk.run(f"plan --against {old}")]
    assert [plan.status for plan in plans] == [4, 4]
    for shown in (reviewed, *plans):
        assert (expires in shown.screen, "EXTENDED" in shown.screen) == (True, is_extended)
    assert [change["needs_new_config"] for change in office.read_json("plan")["guests"]] == [False]

    desk.succeed("apply")
    assert office.read_json("status")["guests"][1]["expires"] == (expires or None)


def test_a_new_name_does_not_hide_an_extension(office: Office) -> None:
    office.desk.file.write_text(office.desk.file.read_text().replace("[carl]", "[carl-pc]"))
    assert "EXTENDED" in office.write_expiry("").screen


@pytest.mark.parametrize(("expires", "days"), [(TOMORROW, 1), (NEXT_YEAR, 7), ("", 7)])
def test_an_apply_that_cannot_finish_shortens_access_but_never_extends_it(
    office: Office, expires: str, days: int
) -> None:
    office.desk.network.hosts["web1"].faults["GetPlan"] = lambda: Outcome(0, encode(Refusal(text="broken")), "")
    office.write_expiry(expires)
    assert office.desk.run("apply --yes").status == 1
    assert office.list_served()["carl"] == TODAY + days * DAY_S


def test_an_expiry_in_the_past_cuts_a_guest_off_even_if_the_hub_can_do_nothing_else(office: Office) -> None:
    office.hub1.faults["ServeGuests"] = lambda: Outcome(0, encode(Refusal(text="broken")), "")
    office.write_expiry(YESTERDAY)
    assert office.desk.run("apply --yes").status == 1
    assert office.list_served() == {"anna-mac": None}


@pytest.mark.parametrize("expires", [YESTERDAY, TOMORROW])
def test_the_guest_that_carries_a_login_only_expires_earlier_if_it_is_named(office: Office, expires: str) -> None:
    desk = office.desk
    desk.network.source_address = ip_address(tomllib.loads(desk.file.read_text())["carl"]["address"])
    desk.network.configurations["web1"] = f"hostname {desk.network.hosts['web1'].address}\n"
    del desk.network.configurations["hub1"]
    office.write_expiry(NEXT_YEAR)
    desk.succeed("apply")

    before = office.list_served()
    office.write_expiry(expires)
    refused = desk.run("apply --yes")
    assert (refused.status, "--cut-off carl" in refused.screen, office.list_served()) == (1, True, before)
    desk.succeed("apply --cut-off carl")
    assert office.list_served()["carl"] == datetime.fromisoformat(expires).timestamp()


@pytest.fixture
def unreliable(office: Office) -> Office:
    """The hub's clock is slow, so it would serve carl for too long."""
    office.hub1.clock_lag_s = 30 * DAY_S
    return office


def test_a_hub_that_would_miss_an_expiry_is_never_green_and_gets_no_expiring_guest(unreliable: Office) -> None:
    desk = unreliable.desk
    assert [desk.run(words).status for words in ("status", "plan", "apply --yes")] == [4, 1, 1]
    assert unreliable.read_json("status")["nodes"][0]["problems"][0] in " ".join(desk.run("access").screen.split())

    unreliable.write_expiry("")
    desk.succeed("apply")
    before = desk.file.read_text()
    assert [unreliable.add("dora", f"--expires 1d {option}").status for option in ("", "--no-apply")] == [1, 1]
    assert (desk.file.read_text(), list(unreliable.list_served())) == (before, ["anna-mac", "carl"])


def test_such_a_hub_is_not_said_to_have_shortened_access(unreliable: Office) -> None:
    unreliable.write_expiry(TOMORROW)
    screen = unreliable.desk.run("apply --yes").screen
    assert ("STILL" in screen, "has been taken away" in screen) == (True, False)


def test_apply_cuts_off_a_guest_that_such_a_hub_serves_after_its_time(unreliable: Office) -> None:
    unreliable.now += 7 * DAY_S
    for _ in range(2):
        assert unreliable.desk.run("apply --yes").status == 1
        assert unreliable.list_served() == {"anna-mac": None}


# --- guest extend


def test_an_expired_guest_is_extended_with_one_command(office: Office) -> None:
    office.now += 8 * DAY_S
    office.desk.file.write_text(office.desk.file.read_text().replace(NEXT_WEEK, f"{NEXT_WEEK}  # see ticket 7"))
    done = office.desk.succeed("guest extend carl --expires '2030-02-01 17:00Z'")

    assert "will last until Friday, 2030-02-01" in done.asked[0]
    assert "\nexpires = 2030-02-01T17:00:00Z  # see ticket 7\n" in office.desk.file.read_text()
    assert office.list_served() == {"anna-mac": None, "carl": TODAY + 31 * DAY_S + 17 * 3600}
    office.desk.succeed("plan")
    done = office.desk.succeed("guest extend carl --expires '2030-02-01 17:00Z'")  # as after an interruption
    assert "already lets carl in until Friday, 2030-02-01" in done.screen


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("carl --expires 1d", "lasts until"),
        ("anna-mac --expires 2w", "does not expire"),
        ("karl --expires 2w", "carl?"),
    ],
)
def test_extending_never_shortens(office: Office, words: str, cause: str) -> None:
    before = office.desk.file.read_text(), office.list_served()
    done = office.desk.run(f"guest extend {words}")
    assert (done.status, cause in done.screen) == (1, True)
    assert (office.desk.file.read_text(), office.list_served()) == before


@pytest.mark.parametrize("obstacle", ["declined", "hub down", "revoked"])
def test_an_extension_that_fails_changes_nothing(office: Office, obstacle: str) -> None:
    text = office.desk.file.read_text()
    if obstacle == "declined":
        office.desk.refused = "Apply"
    elif obstacle == "hub down":
        office.hub1.fall_silent()
    else:
        office.desk.succeed("revoke carl")
        office.desk.file.write_text(text)  # an old checkout
        office.desk.succeed("trust")
    served = office.list_served()

    assert office.desk.run("guest extend carl --expires 2w").status != 0
    assert (office.desk.file.read_text(), office.list_served()) == (text, served)


def test_an_extension_can_be_left_to_the_ci(office: Office) -> None:
    office.desk.succeed("guest extend carl --expires 2w --no-apply")
    assert office.list_served()["carl"] == TODAY + 7 * DAY_S
    office.desk.succeed("apply")
    assert office.list_served()["carl"] == TODAY + 14 * DAY_S
