"""A node's review of new names, and what it tells systemd-resolved. tests/deploy/test_names.py has the real one."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from wesher.admin.settings import names
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import Instance
from wesher.launcher import domain_handover, split_dns
from wesher.launcher.wireguard.held_names import WrittenName

SPLIT = Settings().with_values({"split-dns": "corp=10.1.0.1+10.2.0.1", "accept-routes": "10.1.0.0/16"})


def review(old: Settings, new: Settings) -> list[str]:
    return list(names.review_names(old, new, "Self.example.org"))


@pytest.mark.parametrize("name", ["self", "ci-7"])
def test_a_new_alias_may_not_hide_a_node(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    held = WrittenName("ci-7.corp", ip_address("10.70.0.7"), "/etc/hosts", has_tunnel=False)
    monkeypatch.setattr(names, "list_written_names", lambda *_: [held])
    clashing = Settings().with_values({"aliases": f"{name}=web1"})
    with pytest.raises(CommandError, match=f"the alias {name} would hide the node"):
        review(Settings(), clashing)

    # A node that has come later must not be able to block other changes.
    assert review(clashing, Settings().with_values({"aliases": f"{name}=web2,wiki=web1"})) == []


def test_a_host_without_systemd_resolved_says_so_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "has_resolved", lambda: False)
    assert (len(review(Settings(), SPLIT)), review(SPLIT, SPLIT)) == (1, [])


@pytest.mark.parametrize("change", [{"split-dns": ""}, {"accept-routes": ""}, {"inside": "10.1.0.0/24"}])
def test_only_resolvers_behind_a_tunnel_go_on_the_interface(
    change: dict[str, str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    calls = []

    def run_program(*words: str) -> CompletedProcess[str]:
        if words[0] == "resolvectl":
            calls.append(" ".join(words[2:]))
        return CompletedProcess(words, 0, "", "")

    monkeypatch.setattr(split_dns, "run_program", run_program)
    monkeypatch.setattr(domain_handover, "_MARKER", f"{tmp_path}/{{unit}}")
    monkeypatch.setattr(domain_handover, "_locate_boot_link", lambda _: f"{tmp_path}/wants/none.service")
    monkeypatch.setattr(domain_handover, "_delete_placeholder", lambda _: None)
    for settings in (SPLIT, SPLIT.with_values(change), SPLIT.with_values(change)):
        domain_handover.release_domains(Instance(), settings)
    assert calls == ["domain wgoverlay ~corp", "dns wgoverlay 10.1.0.1", "revert wgoverlay"]
