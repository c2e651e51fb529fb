"""`wesher set` where it only writes: without systemd, or with a service that is stopped."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.command_line import Run
from wesher.cli import set as command
from wesher.host.instance import read_variables
from wesher.host.systemd import Service
from wesher.settings.file import SettingsFile


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the settings file of a host without systemd, on which we are root."""
    path = tmp_path / "default" / "wesher"
    monkeypatch.setattr(SettingsFile, "of_service", lambda _: SettingsFile(str(path), str(tmp_path / "lock")))
    monkeypatch.setattr(command, "can_run_services", lambda: False)
    monkeypatch.setattr(command.os, "geteuid", lambda: 0)
    monkeypatch.setattr(command.os, "fchown", lambda *_: None)
    return path


def test_without_systemd_it_checks_and_writes_and_asks_for_a_restart(ask_daemon: Run, path: Path) -> None:
    code, out, _ = ask_daemon("set", "overlay-net=fd00::/64")
    assert (code, "restart it yourself" in out) == (0, True)

    code, _, err = ask_daemon("set", "keepalive=25", "mtu=1000")
    assert (code, err.count("\n"), "too small for the IPv6 overlay" in err) == (1, 1, True)
    assert path.read_text() == "WESHER_OVERLAY_NET=fd00::/64\n"
    assert ask_daemon("set") == (0, "overlay-net=fd00::/64\n", "")


def test_a_stopped_service_gets_its_file_unless_its_command_line_would_win(
    ask_daemon: Run, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unit = {"Id": "wesher.service", "ActiveState": "inactive", "Environment": [], "EnvironmentFiles": [[path, True]]}
    monkeypatch.setattr(command, "_find_service", lambda _: Service(["--profile", "wan", "--no-relay"], {}, unit, None))

    for word in ("profile=lan", "no-relay="):
        assert "is set in a unit or a drop-in" in ask_daemon("set", word)[2]
    assert not path.exists()
    assert ask_daemon("set")[1] == "no-relay=1\nprofile=wan\n"
    assert "wesher.service is not running" in ask_daemon("set", "mtu=1300")[1]
    assert read_variables(path.read_text()) == {"WESHER_MTU": "1300"}
