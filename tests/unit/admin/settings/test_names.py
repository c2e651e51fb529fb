"""A node's review of new names. tests/deploy/test_split_dns.py has the real systemd-resolved."""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.lab.faults import assert_reports
from wesher.admin.settings import names
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.wording.faults import Fault
from wesher.launcher.names import split_dns
from wesher.launcher.names.held_names import WrittenName

SPLIT = Settings().with_values({"split-dns": "corp=10.1.0.1+10.2.0.1", "accept-routes": "10.1.0.0/16"})


def review(old: Settings, new: Settings) -> list[str]:
    return list(names.review_names(old, new, "Self.example.org", "wesher"))


@pytest.mark.parametrize("name", ["self", "ci-7"])
def test_a_new_alias_may_not_hide_a_node(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    held = WrittenName("ci-7.corp", ip_address("10.70.0.7"), "/etc/hosts", has_tunnel=False)
    monkeypatch.setattr(names, "list_written_names", lambda *_: [held])
    clashing = Settings().with_values({"aliases": f"{name}=web1"})
    with pytest.raises(CommandError, match=f"the alias {name} would hide the node"):
        review(Settings(), clashing)

    # A node that has come later must not be able to block other changes.
    assert review(clashing, Settings().with_values({"aliases": f"{name}=web2,wiki=web1"})) == []


def test_a_host_without_systemd_resolved_says_so_at_every_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(split_dns, "has_resolved", lambda: False)
    for old in (Settings(), SPLIT):
        (warning,) = review(old, SPLIT)
        assert_reports(warning, Fault.NO_RESOLVED, domains="corp")


def test_a_node_without_a_route_to_the_resolvers_says_so_once() -> None:
    """A mesh file usually gives the setting to all nodes."""
    unrouted = SPLIT.with_values({"accept-routes": ""})
    (warning,) = review(SPLIT, unrouted)
    assert_reports(warning, Fault.RESOLVER_WITHOUT_ROUTE, address="10.1.0.1")
    assert review(unrouted, unrouted) == []


def test_a_node_in_containers_says_that_it_cannot_use_split_dns() -> None:
    (warning,) = names.review_in_container(SPLIT.variables)
    assert_reports(warning, Fault.DOMAINS_NEED_SERVICE, domains="corp")
    assert list(names.review_in_container({})) == []


@pytest.mark.parametrize("change", [{"split-dns": ""}, {"accept-routes": ""}, {"inside": "10.1.0.0/24"}])
def test_only_resolvers_behind_a_tunnel_are_given_to_systemd_resolved(change: dict[str, str]) -> None:
    assert list(map(str, split_dns.select_tunnelled(SPLIT))) == ["corp=10.1.0.1"]
    assert split_dns.select_tunnelled(SPLIT.with_values(change)) == []
