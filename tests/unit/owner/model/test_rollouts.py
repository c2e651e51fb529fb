"""Fixed histories, for the kinds of rollout that random ones reach too rarely. Each step checks the promises."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address, ip_interface
from pathlib import Path

import pytest

from tests.unit.owner.desk import Desk
from tests.unit.owner.model.edits import (
    ENDPOINT,
    GUEST_NET,
    ChangeHub,
    DeleteGuest,
    DeleteSecondHub,
    Edit,
    MoveGuests,
    StopServing,
    SwapNames,
    ToggleKey,
    ToggleRule,
    make_guest_key,
)
from tests.unit.owner.model.expiry import SetExpiry
from tests.unit.owner.model.meaning import GATEWAY, HUB, OFFICE, SPARE_HUB
from tests.unit.owner.model.nodes import Trouble
from tests.unit.owner.model.team import OWN_DEVICE, Setup, Team
from tests.unit.owner.model.test_against_a_model import Interruption, Mishap, Promises
from wesher.common.rpc.protocol import Refusal, encode
from wesher.gateway.guests import Guest, GuestsLink, add_guest, make_file
from wesher.owner.process import Outcome

# Bob loses a port and gains another, and his phone loses time.
MIXED_CHANGE = (ToggleRule("web*", "@bob:443"), ToggleRule("web*", "@bob:5432"), SetExpiry("bob-phone", 2))
BOBS_SSH = ToggleRule("web*", "@bob:22")  # unlike port 443, the exit only lets this through if a rule does


@pytest.fixture
def history(desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Promises:
    promises = Promises(Team(desk, tmp_path, monkeypatch))
    promises.start(getattr(request, "param", Setup("public")))
    return promises


def apply(history: Promises, *changes: Edit, mishap: Mishap | None = None) -> None:
    history.apply("anna", changes, mishap, None, cuts_off=False)


def list_guests(history: Promises) -> set[tuple[str, str]]:
    return {(served.hub, served.device.name) for served in history.team.list_tunnels()}


def test_a_guest_is_added_renamed_restricted_expired_and_deleted(history: Promises) -> None:
    history.add_guest("anna", "bob-mac", is_applied=True, interruption=None)
    apply(history, SwapNames("bob-mac", "carl-pc"))
    assert (HUB, "carl-pc") in list_guests(history)
    apply(history, ToggleKey("bob-phone", "exit", True))
    apply(history, SetExpiry("bob-phone", 1))
    history.let_a_day_pass("anna", None)
    history.extend("anna", "bob-phone", 1, is_date=True, mishap=None, interruption=None)
    apply(history, DeleteGuest("bob-phone"))
    history.revoke_guest("anna", "remove", "carl-pc", None, None)
    assert list_guests(history) == {(HUB, OWN_DEVICE)}


def test_a_hub_changes_its_port_network_and_key_and_stops(history: Promises) -> None:
    apply(history, ChangeHub("guest-endpoint", f"{ENDPOINT}:51900"), SetExpiry("bob-phone", 2))
    apply(history, ChangeHub("guest-net", "10.63.0.0/22"))
    history.replace_hub_key("anna", None, None)
    apply(history, StopServing())
    assert not list_guests(history)


def test_the_guests_move_with_their_key(history: Promises) -> None:
    apply(history, MoveGuests())
    assert list_guests(history) == {(SPARE_HUB, OWN_DEVICE), (SPARE_HUB, "bob-phone")}


def test_a_new_hub_waits_for_an_owner_to_bring_its_key(history: Promises) -> None:
    history.move_guests("anna", is_merged=True, mishap=None, interruption=None)
    assert history.world.nodes[HUB].link_key == ""


@pytest.mark.parametrize("history", [Setup("public", has_second_hub=True)], indirect=True, ids=["two hubs"])
def test_a_second_hub_goes_and_returns(history: Promises) -> None:
    apply(history, DeleteSecondHub("bob-phone"))
    history.add_second_hub("anna", "bob-phone", None, None)
    assert (GATEWAY, "bob-phone") in list_guests(history)


@pytest.mark.parametrize("history", [Setup("public", has_guests=False)], indirect=True, ids=["no guests"])
def test_a_guest_that_was_added_by_hand_is_adopted(history: Promises) -> None:
    team = history.team
    key = make_guest_key("by hand")
    text = make_file(GuestsLink(make_guest_key("link"), ip_interface("10.63.0.1/24"), 51821))
    (team.hub.directory / "guests.conf").write_text(
        add_guest(text, Guest("bob-phone", key, ip_address("10.63.0.2"), ()))
    )
    history.world.link_keys[HUB] = team.hub.link_key
    assert team.run("anna", "apply --yes").status == 1

    file = team.read("anna")
    file[HUB] |= {"guest-net": GUEST_NET, "guest-endpoint": f"{ENDPOINT}:51821", "guest-key": team.hub.link_key}
    file["bob-phone"] = {"guest-of": HUB, "public-key": key, "address": "10.63.0.2"}
    team.write("anna", file)
    apply(history)
    assert list_guests(history) == {(HUB, "bob-phone")}


@pytest.mark.parametrize("selected", ["", "web1"])
def test_an_exit_follows_a_rule_even_if_it_is_not_selected(history: Promises, selected: str) -> None:
    apply(history, BOBS_SSH)
    history._edit("anna", [BOBS_SSH, ToggleRule("web*", "@bob:5432")])
    history.team.succeed("anna", f"apply --yes {selected}")
    assert history._plan("anna")


@pytest.mark.parametrize("history", [Setup("guest")], indirect=True, ids=["guest"])
@pytest.mark.parametrize(
    "harm", [DeleteGuest(OWN_DEVICE), SetExpiry(OWN_DEVICE, 1), ToggleRule("*", "anna-*:22")], ids=repr
)
def test_the_guest_that_carries_the_logins_is_spared_while_another_is_cut_off(history: Promises, harm: Edit) -> None:
    apply(history, harm, DeleteGuest("bob-phone"))
    assert list_guests(history) == {(HUB, OWN_DEVICE)}


def test_a_login_through_an_exit_is_spared_while_the_rest_closes(
    history: Promises, monkeypatch: pytest.MonkeyPatch
) -> None:
    team = history.team
    apply(history, ToggleKey(OWN_DEVICE, "exit", True))
    configure_ssh = team._configure_ssh

    def go_through_exit(person: str) -> None:
        configure_ssh(person)
        team.desk.network.source_address = ip_address(team.read("anna")[OWN_DEVICE]["address"])

    monkeypatch.setattr(team, "_configure_ssh", go_through_exit)
    history._edit(
        "anna", [ToggleRule("*", "anna-*:22"), ToggleRule("web*", "anna-*:22"), ToggleRule(GATEWAY, "anna-mac:5432")]
    )
    done = team.run("anna", "apply --yes")
    assert (done.status, f"the exit of {HUB} would cut off your own login" in done.screen) == (1, True)


@pytest.mark.parametrize(
    ("node", "request_name", "skipped"),
    [
        (HUB, "RememberGuests", 0),
        (HUB, "CutOffGuests", 0),
        (HUB, "ServeGuests", 0),
        (HUB, "FilterExit", 0),
        ("web1", "GetPlan", 0),
        ("web1", "Apply", 0),
        (HUB, "ServeGuests", 1),
        (HUB, "FilterExit", 1),
    ],
)
def test_the_next_run_finishes_one_that_failed(history: Promises, node: str, request_name: str, skipped: int) -> None:
    apply(history, BOBS_SSH)
    history._edit("anna", [*MIXED_CHANGE, BOBS_SSH, SwapNames(OWN_DEVICE, "carl-pc"), ToggleRule(HUB, "carl-pc")])
    outcomes = [*[None] * skipped, Outcome(0, encode(Refusal(text="out of order")), "")]
    history.world.nodes[node].faults[request_name] = lambda: outcomes.pop(0) if outcomes else None
    done = history._change("anna", "apply --yes", None)
    assert "out of order" in done.screen
    apply(history)


def test_a_hub_that_cannot_start_its_interface_stops_the_rollout(history: Promises) -> None:
    history._edit("anna", [ChangeHub("guest-net", "10.63.0.0/22"), ToggleRule("web*", "@bob:443")])
    history.team.hub.faults["ServeGuests"] = lambda: Outcome(0, encode(Refusal(text="out of order")), "")
    assert history._change("anna", "apply --yes", None).status == 1
    assert "bob" not in history.world.nodes["web1"].published["allow"]


@pytest.mark.parametrize(
    "trouble", [Trouble.HUNG_AGENT, Trouble.NO_SSH, Trouble.FALLS_ASLEEP, Trouble.FULL_DISK, Trouble.SLOW_CLOCK]
)
def test_access_is_taken_away_despite_a_broken_hub(history: Promises, trouble: Trouble) -> None:
    apply(history, *MIXED_CHANGE, ToggleKey(HUB, "accept-routes", [OFFICE]), mishap=Mishap(HUB, trouble, lasts=False))
    history.revoke_guest("anna", "revoke", "bob-phone", Mishap(HUB, trouble, lasts=False), None)
    apply(history)
    assert list_guests(history) == {(HUB, OWN_DEVICE)}


@pytest.mark.parametrize("changes", range(1, 9))
@pytest.mark.parametrize("edits", [MIXED_CHANGE, [MoveGuests()]], ids=["rules", "move"])
def test_the_next_run_finishes_an_interrupted_one(history: Promises, edits: Sequence[Edit], changes: int) -> None:
    history.apply("anna", edits, None, Interruption(changes, is_repeated=True), cuts_off=False)
    assert history._plan("anna")
