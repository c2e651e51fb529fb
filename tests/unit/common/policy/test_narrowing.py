"""The part of a change that only takes access away."""

from __future__ import annotations

from ipaddress import ip_address
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.common.policy.oracle import is_open_to
from wesher.common.config.changes import check_changes
from wesher.common.config.settings import Settings
from wesher.common.policy.narrowing import narrow, only_narrows
from wesher.warden.rules import matches_name

OFFICE = {"WESHER_ROUTES": "192.168.7.0/24=192.168.7.1"}
OWNER = Settings({"WESHER_OWNER": "AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER"})
GUESTS = Settings(
    {
        "WESHER_ALLOW": "anna:22",
        "WESHER_GUESTS": "anna=172.27.80.2,bob=172.27.80.3",
        "WESHER_ACCEPT_ROUTES": "192.168.9.0/24,172.27.80.0/22=hub1",
    }
)

rule = st.builds(
    "{}{}{}".format,
    st.sampled_from(["*", "anna", "anna*", "WEB1+db*", "web*"]),
    st.sampled_from(["", "", ":192.168.7.0/25", ":192.168.7.0/24", ":192.168.7.200"]),
    st.sampled_from(["", ":22", ":22+443", ":400-500", ":22/tcp", ":22/udp+443", ":*/tcp", ":*"]),
)
rules = st.just("none") | st.lists(rule, max_size=3).map(",".join)


def list_open(text: str) -> set[tuple[object, ...]]:
    parsed = Settings({"WESHER_ALLOW": text}).allow
    names = ("anna", "anna-mac", "web1", "web2", "db1", "other")
    targets = (None, ip_address("192.168.7.5"), ip_address("192.168.7.200"), ip_address("192.168.7.201"))
    return {
        (name, *packet)
        for name, *packet in product(names, targets, (0, 22, 443, 500, 8080), ("tcp", "udp"))
        if not parsed or any(matches_name(one.names, name) and is_open_to(one, *packet) for one in parsed)
    }


@given(rules, rules)
def test_the_narrowed_rules_allow_exactly_what_both_do_and_a_node_takes_them_as_closing(old: str, new: str) -> None:
    present = OWNER | OFFICE | {"WESHER_ALLOW": old}
    changes = narrow(present, present | {"WESHER_ALLOW": new, "WESHER_MTU": "1380"})
    narrowed = present | changes

    assert list_open(narrowed["WESHER_ALLOW"]) == list_open(old) & list_open(new)
    assert changes.keys() <= {"WESHER_ALLOW"}
    assert only_narrows(present, narrowed)
    check_changes(present, changes)


@given(rules, rules)
def test_no_change_that_opens_anything_counts_as_closing(old: str, new: str) -> None:
    if only_narrows(Settings({"WESHER_ALLOW": old}), Settings({"WESHER_ALLOW": new})):
        assert list_open(new) <= list_open(old)


@pytest.mark.parametrize(
    ("guests", "routes", "expected"),
    [
        ("anna=172.27.80.2,carl=172.27.80.4", "172.27.80.0/21=hub1", {"WESHER_GUESTS": "anna=172.27.80.2"}),
        ("bob=172.27.80.2,anna=172.27.80.3", "172.27.80.0/22=hub1", {"WESHER_GUESTS": ""}),
        ("", "", {"WESHER_GUESTS": "", "WESHER_ACCEPT_ROUTES": "192.168.9.0/24"}),
    ],
)
def test_a_guest_only_stays_under_its_name_and_address_and_its_network_goes_with_the_last(
    guests: str, routes: str, expected: dict[str, str]
) -> None:
    changes = narrow(GUESTS, GUESTS | {"WESHER_GUESTS": guests, "WESHER_ACCEPT_ROUTES": routes})
    assert only_narrows(GUESTS, GUESTS | changes)
    rules = changes.pop("WESHER_ALLOW", GUESTS["WESHER_ALLOW"])
    assert changes == expected
    assert ("anna" in rules) == ("anna" in expected["WESHER_GUESTS"]), "a node called anna must not take over"


def test_a_dropped_subnet_takes_its_rules_with_it_and_never_turns_filtering_off() -> None:
    present = OWNER | OFFICE | {"WESHER_ALLOW": "anna:192.168.7.0/24"}
    assert narrow(present, OWNER) == {"WESHER_ROUTES": "", "WESHER_ALLOW": "none"}


@pytest.mark.parametrize(
    "change",
    [
        {"WESHER_MTU": "1380"},
        {"WESHER_ALLOW": ""},
        {"WESHER_GUESTS": "bob=172.27.80.3"},  # the rule for anna would then admit a node of that name
        {"WESHER_GUESTS": "anna=172.27.80.3"},
        {"WESHER_ACCEPT_ROUTES": "172.27.80.0/22=hub1"},
        {"WESHER_ACCEPT_ROUTES": "192.168.9.0/24,172.27.80.0/22"},
        OFFICE,
    ],
)
def test_any_other_change_gets_an_ordinary_trial(change: dict[str, str]) -> None:
    assert not only_narrows(GUESTS, GUESTS | change)


def test_only_the_networks_that_may_enter_both_before_and_after_are_kept() -> None:
    present = Settings({"WESHER_FORWARD_FROM": "192.168.7.0/24,192.168.8.0/24"})
    wanted = Settings({"WESHER_FORWARD_FROM": "192.168.7.0/25,192.168.9.0/24"})
    narrowed = Settings(narrow(present, wanted))
    assert narrowed == {"WESHER_FORWARD_FROM": "192.168.7.0/25"}
    assert [only_narrows(present, new) for new in (narrowed, Settings(), wanted)] == [True, True, False]
    assert narrow(narrowed, present) == {}


HUB = Settings({**GUESTS.variables, "WESHER_ACCEPT_ROUTES": "192.168.9.0/24", "WESHER_ROUTES": "172.27.80.0/22"})


@pytest.mark.parametrize(("old", "new"), [(GUESTS, HUB), (HUB, GUESTS)], ids=["next hub", "former hub"])
def test_a_node_takes_the_narrowing_of_a_move_to_another_hub(old: Settings, new: Settings) -> None:
    present = OWNER | old.variables | {"WESHER_ALLOW": "anna:22,web1:80"}
    changes = narrow(present, OWNER | new.variables)

    check_changes(present, changes)
    assert only_narrows(present, present | changes)
    assert (changes["WESHER_ALLOW"], changes["WESHER_GUESTS"]) == ("none", "")
