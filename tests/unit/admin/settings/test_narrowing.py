"""A change that only takes access away stays, unless the helper can't use it."""

from __future__ import annotations

from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest

from privhelper.bounds import Address
from wesher.admin.settings import applying, narrowing, planning
from wesher.admin.settings.clients import Client
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.planning import Proposal
from wesher.common.config.changes import check_settings, list_changes
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service import running_helper
from wesher.common.service.systemd import Service
from wesher.common.wording.text import Name

OWNER = {"WESHER_OWNER": "AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER"}
NEW = {"WESHER_ALLOW": "anna:22"}


def make_restart_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(narrowing, "restart", lambda *_: "wesher.service fails")
    monkeypatch.setattr(narrowing, "start_supervisor_if_abandoned", lambda *_: None)
    monkeypatch.setattr(narrowing, "ignore_signals", lambda: None)
    monkeypatch.setattr(applying, "read_messages", lambda *_: [])


def simulate_login(monkeypatch: pytest.MonkeyPatch, source: Address, local: Address) -> None:
    """Have this host's only connection be one from `source` to port 22 of its address `local`."""
    monkeypatch.setattr(planning, "read_text", lambda _: "")
    monkeypatch.setattr(planning, "list_clients", lambda: [Client(source, local, 22)])
    monkeypatch.setattr(planning, "list_tracked_clients", list)
    monkeypatch.setattr(planning, "find_answer_source", lambda _: local)
    monkeypatch.setattr(planning, "find_untrusted_bridges", lambda _: {})


@pytest.mark.parametrize(
    ("old", "published", "is_helper_running", "is_kept"),
    [
        ("anna:22+80", "anna:22", True, True),  # the agent hangs
        ("anna:22+80", "anna:22", False, True),  # it ends its helper
        ("anna:22+80", "anna:22+80", False, False),  # the launcher has failed
        ("", "anna:22", True, True),
        ("", "anna:22", False, False),  # the first rules may be what ends the helper
    ],
)
def test_only_the_helper_decides_whether_a_failed_restart_is_undone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, published: str, is_helper_running: bool, is_kept: bool
) -> None:
    content = running_helper._Content((("interface", "wgoverlay"), ("allow", published)))
    monkeypatch.setattr(running_helper, "_read_with_pid", lambda _: (content, 1 if is_helper_running else None))
    make_restart_fail(monkeypatch)

    file = SettingsFile(str(tmp_path / "settings"), str(tmp_path / "lock"))
    file.write("old")
    present = OWNER | {"WESHER_ALLOW": old}
    proposal = Proposal(None, Settings(present), check_settings(present | NEW), list_changes(present, NEW), "new")
    if is_kept:
        assert narrowing.apply_narrowing("wesher", file, proposal).warnings
    else:
        with pytest.raises(CommandError):
            narrowing.apply_narrowing("wesher", file, proposal)
    assert (file.read(), file.is_on_trial) == ("new" if is_kept else "old", False)


def test_a_connection_can_be_named_by_its_address_whatever_the_agent_calls_it(monkeypatch: pytest.MonkeyPatch) -> None:
    local = ip_address("10.70.0.1")
    thief = ip_address("10.70.0.9")
    member = SimpleNamespace(name=Name("another-name-each-time"), overlay_addr=thief, state="alive")
    answer = SimpleNamespace(node=SimpleNamespace(overlay_addr=local), members=[member])
    daemon = SimpleNamespace(get=lambda _: answer, settings=SimpleNamespace(find=lambda _: "anna"))
    monkeypatch.setattr(planning, "get_daemon", lambda _: daemon)
    simulate_login(monkeypatch, thief, local)

    present = OWNER | {"WESHER_ALLOW": "anna:22,eve"}
    service = Service((), present, {"ActiveState": "active"}, None)
    proposal = Proposal(service, Settings(present), check_settings(present | NEW), list_changes(present, NEW), "")
    with pytest.raises(planning.CutsConnections):
        list(narrowing.review_narrowing(proposal, []))
    assert list(narrowing.review_narrowing(proposal, [str(thief)]))
